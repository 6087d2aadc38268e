//! What the section measures, for how long, and which trials run side by side. Pure.

use std::fmt::{self, Display};
use std::time::Duration;

use clap::ValueEnum;

/// The rate of the lease that carries the video, bit/s.
const VIDEO_LEASE: u64 = 5_000_000;
const VIDEO_DURATION: Duration = Duration::from_secs(5);

/// The gateway's switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    Embedded,
    Bmv2,
}

/// What limits a host's rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limiter {
    Metalink,
    /// The host has a tunnel, which passes this queueing discipline.
    Qdisc(Qdisc),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Qdisc {
    Tbf,
    Cake,
}

/// The way from the gateway to the protocol router, on whose machine the server runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distance {
    Near,
    Far,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the server to the host.
    Down,
    Up,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CongestionControl {
    Cubic,
    Bbr,
}

/// A kind of TCP stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stream {
    pub control: CongestionControl,
    pub direction: Direction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    /// One TCP stream, with pings beside it.
    Tcp(Stream),
    Video,
}

/// The conditions under which the limiters are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Case {
    pub switch: Switch,
    /// In bit/s.
    pub rate: u64,
    pub distance: Distance,
    pub load: Load,
}

/// The measurement of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trial {
    pub case: Case,
    pub limiter: Limiter,
}

#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The start of a stream, which is not measured.
    pub warm_up: Duration,
    pub measured: Duration,
}

/// Trials that run at the same time.
#[derive(Debug)]
pub struct Round {
    pub trials: Vec<Trial>,
    pub timing: Timing,
}

/// A rate at which TCP is measured.
#[derive(Debug, Clone, Copy)]
pub struct Lease {
    /// In bit/s.
    pub rate: u64,
    /// Hosts in a round: as many as leave the CPUs, and BMv2's packet rate, well below their limits.
    side_by_side: usize,
    timing: Timing,
}

impl Lease {
    const fn new(rate: u64, side_by_side: usize, warm_up_s: u64, measured_s: u64) -> Self {
        let timing = Timing { warm_up: Duration::from_secs(warm_up_s), measured: Duration::from_secs(measured_s) };
        Self { rate, side_by_side, timing }
    }
}

/// This lease carries 25 packets a second, so an error of 2 % would be a dozen packets.
const SLOWEST: Lease = Lease::new(300_000, 16, 5, 25);
const EMBEDDED_LEASES: [Lease; 4] =
    [SLOWEST, Lease::new(2_000_000, 16, 3, 10), Lease::new(20_000_000, 8, 2, 8), Lease::new(200_000_000, 1, 2, 5)];
/// The last one is the whole capacity of the site in docs/guide/bmv2.md.
const BMV2_LEASES: [Lease; 3] = [SLOWEST, Lease::new(2_000_000, 4, 3, 7), Lease::new(10_000_000, 1, 2, 4)];

impl Switch {
    pub const ALL: [Self; 2] = [Self::Embedded, Self::Bmv2];

    pub fn leases(self) -> &'static [Lease] {
        match self {
            Self::Embedded => &EMBEDDED_LEASES,
            Self::Bmv2 => &BMV2_LEASES,
        }
    }

    /// The capacity of the access link, bit/s, as in the switch's guide.
    pub fn capacity(self) -> u64 {
        match self {
            Self::Embedded => 900_000_000,
            Self::Bmv2 => 10_000_000,
        }
    }

    /// The cases of TCP at one rate.
    fn streams(self, rate: u64) -> Vec<Case> {
        let at = |distance| Stream::ALL.map(|stream| Case { switch: self, rate, distance, load: Load::Tcp(stream) });
        Distance::ALL.into_iter().flat_map(at).collect()
    }

    pub fn video(self, distance: Distance) -> Case {
        Case { switch: self, rate: VIDEO_LEASE, distance, load: Load::Video }
    }

    /// All rounds. The limiters of a case follow each other, because the machine's speed drifts.
    pub fn rounds(self, limiters: &[Limiter]) -> Vec<Round> {
        let mut rounds = Vec::new();
        for lease in self.leases() {
            for trials in trials(&self.streams(lease.rate), limiters).chunks(lease.side_by_side) {
                rounds.push(Round { trials: trials.to_vec(), timing: lease.timing });
            }
        }

        let videos = Distance::ALL.map(|distance| self.video(distance));
        let timing = Timing { warm_up: Duration::ZERO, measured: VIDEO_DURATION };
        rounds.push(Round { trials: trials(&videos, limiters), timing });
        rounds
    }
}

fn trials(cases: &[Case], limiters: &[Limiter]) -> Vec<Trial> {
    cases.iter().flat_map(|&case| limiters.iter().map(move |&limiter| Trial { case, limiter })).collect()
}

impl Distance {
    pub const ALL: [Self; 2] = [Self::Near, Self::Far];
    /// The round-trip time that the link to the far router adds.
    pub const FAR_ROUND_TRIP: Duration = Duration::from_millis(30);
}

impl Stream {
    pub const ALL: [Self; 4] = [
        Self { control: CongestionControl::Cubic, direction: Direction::Down },
        Self { control: CongestionControl::Cubic, direction: Direction::Up },
        Self { control: CongestionControl::Bbr, direction: Direction::Down },
        Self { control: CongestionControl::Bbr, direction: Direction::Up },
    ];
}

impl Case {
    pub fn mbit_per_second(&self) -> f64 {
        self.rate as f64 / 1e6
    }
}

impl Display for Switch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Embedded => "embedded",
            Self::Bmv2 => "BMv2",
        })
    }
}

impl Display for Qdisc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tbf => "tbf",
            Self::Cake => "CAKE",
        })
    }
}

impl Display for Distance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Near => f.write_str("0 ms"),
            Self::Far => write!(f, "{} ms", Self::FAR_ROUND_TRIP.as_millis()),
        }
    }
}

impl Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Tcp(stream) = self else { return f.write_str("video") };
        let control = match stream.control {
            CongestionControl::Cubic => "CUBIC",
            CongestionControl::Bbr => "BBR",
        };
        let direction = match stream.direction {
            Direction::Down => "down",
            Direction::Up => "up",
        };
        write!(f, "{control} {direction}")
    }
}

impl Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} Mbit/s, {}, {}", self.switch, self.mbit_per_second(), self.distance, self.load)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leases_of_each_round_fit_the_access_link() {
        let limiters = [Limiter::Metalink, Limiter::Qdisc(Qdisc::Tbf), Limiter::Qdisc(Qdisc::Cake)];
        for switch in Switch::ALL {
            for round in [switch.rounds(&limiters[..2]), switch.rounds(&limiters)].iter().flatten() {
                let metalinks = round.trials.iter().filter(|trial| trial.limiter == Limiter::Metalink);
                let leased: u64 = metalinks.map(|trial| trial.case.rate).sum();
                assert!(leased <= switch.capacity(), "{round:?}");
            }
        }
    }
}
