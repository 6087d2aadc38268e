//! Each service of dmux under each hardship of real networks and machines. The system tests require that nothing is given
//! up, and the benchmarks print the table.
//!
//! ```text
//!        site                     Internet: this namespace, the next hop of all
//!   g1   the gateway ─┐          ┌─ isp      BIRD, with BGP and BFD to g1
//!   r7   its routers ─┤          ├─ laptop   a client of g1       server   members at g1 and at g2
//!   desk its clients ─┼── line ──┼─ g2       the second gateway, with its routers r8 and its client phone
//!   lan ── line ── g1 ┘          ├─ rome     the gateway of another operator, with its router r9
//!                                └─ berlin   the gateway of `dmux up` ── line ── home   its joined server
//! ```
//!
//! The traffic of each service crosses one line. A pause stops g1 and berlin, and a flood aims at both.

mod line;
mod load;
mod probes;
mod world;

use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use self::line::Quality;
use self::load::Load;
use self::world::World;
use crate::SwitchKind;

/// Longer than the hold time of BGP would be a failure by its definition.
const PAUSE: Duration = Duration::from_secs(5);
/// Time after a hardship in which the verdicts that it has caused reach the logs.
const AFTERMATH: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hardship {
    /// TCP with CUBIC fills the lines' buffers of one second.
    Saturation,
    RoundTrip(Duration),
    /// 5 % in each direction.
    Loss,
    /// More small packets than the switches forward.
    Flood,
    /// Four other processes for each CPU.
    BusyCpus,
    /// The gateways' machines stand still for five seconds.
    Pause,
}

impl Hardship {
    pub const ALL: [Self; 7] = [
        Self::Saturation,
        Self::RoundTrip(Duration::from_millis(700)),
        Self::RoundTrip(Duration::from_secs(2)),
        Self::Loss,
        Self::Flood,
        Self::BusyCpus,
        Self::Pause,
    ];

    /// The interval of BFD that docs/guide/routing.md advises. The router ends a session after three, whatever dmux does.
    fn bfd_ms(self) -> u32 {
        match self {
            Self::Loss | Self::Flood | Self::BusyCpus => 100,
            Self::Saturation | Self::RoundTrip(_) => 1_000,
            Self::Pause => 3_000,
        }
    }

    fn quality(self) -> Quality {
        let good = Quality::default();
        match self {
            Self::Saturation => Quality { bits_per_second: Some(2_000_000), ..good },
            Self::RoundTrip(time) => Quality { delay: time / 2, ..good },
            Self::Loss => Quality { loss_percent: 5, ..good },
            Self::Pause => Quality { is_stopped: true, ..good },
            Self::Flood | Self::BusyCpus => good,
        }
    }
}

impl fmt::Display for Hardship {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Saturation => f.write_str("full buffer"),
            Self::RoundTrip(time) => write!(f, "round trip of {} ms", time.as_millis()),
            Self::Loss => f.write_str("5 % loss"),
            Self::Flood => f.write_str("flood"),
            Self::BusyCpus => f.write_str("busy CPUs"),
            Self::Pause => f.write_str("pause"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    Tunnel,
    Metalink,
    TranslatedGroup,
    DirectGroup,
    GroupAcrossGateways,
    /// Needs `nft`.
    JoinedMachine,
    Multicast,
    I3,
    Peering,
    /// With BFD. Needs BIRD.
    Bgp,
}

impl Service {
    pub const ALL: [Self; 10] = [
        Self::Tunnel,
        Self::Metalink,
        Self::TranslatedGroup,
        Self::DirectGroup,
        Self::GroupAcrossGateways,
        Self::JoinedMachine,
        Self::Multicast,
        Self::I3,
        Self::Peering,
        Self::Bgp,
    ];
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tunnel => "tunnel",
            Self::Metalink => "metalink",
            Self::TranslatedGroup => "translated group",
            Self::DirectGroup => "direct group",
            Self::GroupAcrossGateways => "group across two gateways",
            Self::JoinedMachine => "joined machine",
            Self::Multicast => "multicast",
            Self::I3 => "i3",
            Self::Peering => "peering",
            Self::Bgp => "BGP with BFD",
        })
    }
}

/// What a hardship has done to a service.
#[derive(Debug)]
pub struct Cell {
    pub service: Service,
    /// The log lines about withdrawn routes and removed registrations, and the errors of open connections.
    pub false_failovers: Vec<String>,
    /// The time from the hardship's end until a new client is served.
    pub recovery: Duration,
}

/// Starts the services in this namespace, which must be empty, and puts them through a hardship.
///
/// # Errors
/// A service does not start or never recovers, or the hardship has had no effect on the network.
pub fn run(
    dmux: &Path,
    dir: &Path,
    switch: SwitchKind,
    services: &[Service],
    hardship: Hardship,
    duration: Duration,
) -> anyhow::Result<Vec<Cell>> {
    let mut world = World::start(dmux, dir, switch, services, hardship)?;
    let watches: Vec<_> = services.iter().map(|service| world.watch(*service)).collect::<anyhow::Result<_>>()?;

    world.set_lines(hardship.quality());
    let load = Load::start(&world, hardship)?;
    std::thread::sleep(if hardship == Hardship::Pause { PAUSE } else { duration });
    let effect = load.stop(&world);
    world.set_lines(Quality::default());
    let ended = Instant::now();
    effect?;

    let recoveries: Vec<_> = std::thread::scope(|scope| {
        let waits: Vec<_> = watches.iter().map(|watch| scope.spawn(|| watch.recovery(ended))).collect();
        waits.into_iter().map(|wait| wait.join().expect("a probe returns its errors")).collect()
    });
    std::thread::sleep(AFTERMATH);
    world.check()?;

    let mut cells = Vec::new();
    for (watch, recovery) in watches.into_iter().zip(recoveries) {
        cells.push(Cell { service: watch.service, recovery: recovery?, false_failovers: watch.false_failovers() });
    }
    Ok(cells)
}
