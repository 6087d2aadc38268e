//! The faults of a long loss of Raft's quorum. Gateways must go on serving clients without a quorum, also while
//! controllers, switches and routers restart, and routers die and move. [`draw`] generates the loss and these events.
//! Runs and scenarios schedule them, and restore the quorum themselves afterwards.
//!
//! A *site* is one gateway: a switch with its controller. Routers register at the site to which anycast leads them.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::faults::Fault;
use crate::topology::Site;

/// Downtime of a controller, a switch or a router that restarts, ms.
const RESTART_MS: Range<u64> = 300..5_000;

/// Generates the loss at the start of `time`, and events until its end, at most `max_pause` apart. The seed's remainder
/// by 5 selects the kind of loss. No event repairs it.
pub(crate) fn draw(
    seed: u64,
    sites: usize,
    routers: usize,
    time: Range<Duration>,
    max_pause: Duration,
) -> Vec<(Duration, Fault)> {
    // The constant is arbitrary. It makes these draws independent of the others from the same seed.
    let mut random = StdRng::seed_from_u64(seed ^ 0x1055);
    let site = random.random_range(0..sites);
    let loss = loss_of_quorum(seed, sites, site);
    let mut drawn: Vec<_> = loss.iter().map(|fault| (time.start, fault.clone())).collect();
    let mut at = time.start;
    while at < time.end {
        let any: Site = random.random_range(0..sites);

        // A controller whose crash has cost the quorum must stay off.
        let running = if loss.contains(&Fault::CrashController(any)) { site } else { any };
        let router = random.random_range(0..routers);
        let restart_at = at + Duration::from_millis(random.random_range(RESTART_MS));
        let stop = Fault::StopRouter { router, deregisters: random.random_bool(0.3) };

        // Restarts of a controller are twice as likely as each other event.
        match random.random_range(0..7) {
            0 | 1 => {
                drawn.extend([(at, Fault::CrashController(running)), (restart_at, Fault::StartController(running))])
            }
            2 => drawn.extend([(at, Fault::SwitchOff(running)), (restart_at, Fault::SwitchOn(running))]),
            3 => drawn.extend([(at, stop), (restart_at, Fault::StartRouter(router))]),
            4 => drawn.push((at, stop)),
            5 => drawn.push((at, Fault::StartRouter(router))),
            _ => drawn.push((at, Fault::MoveRouter { router, to: any })),
        }
        at += max_pause.mul_f64(random.random_range(0.0..1.0));
    }
    drawn
}

/// The faults by which `site` loses the quorum.
fn loss_of_quorum(seed: u64, sites: usize, site: Site) -> Vec<Fault> {
    let others = (0..sites).filter(|other| *other != site);
    match seed % 5 {
        0 => others.map(Fault::CrashController).collect(),
        1 => others.map(Fault::CutRaft).collect(),
        2 => others.map(Fault::FillDisk).collect(),
        3 => (0..sites).map(Fault::CloseRaftPort).collect(),
        // The others keep their quorum.
        _ => vec![Fault::CutRaft(site)],
    }
}
