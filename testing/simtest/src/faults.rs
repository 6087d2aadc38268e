//! Faults of a run, generated from its seed.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::net::DatagramFaults;
use crate::setup::Setup;
use crate::topology::Site;
use crate::topology::{CLUSTER_SITES, SERVERS};
use crate::world::Clock;

/// A fault, or its end.
#[derive(Debug, Clone, PartialEq)]
pub enum Fault {
    /// Drops all traffic from the first site to the second of each pair (`true`), or ends that.
    Cut(Vec<(Site, Site)>, bool),
    /// A controller loses power.
    Crash(Site),
    /// A controller starts.
    Boot(Site),
    /// A controller is permanently partitioned from the others, but not from its switch, and another one replaces it.
    Replace(Site),
    /// A switch loses power.
    SwitchOff(Site),
    /// A switch starts with empty tables.
    SwitchOn(Site),
    /// A wall clock is wrong by this number of seconds.
    Clock(Clock, i64),
    /// Changes loss, duplication and jitter of datagrams.
    Weather(DatagramFaults),
    /// Maximum duration of each disk sync.
    Disk(Site, Option<Duration>),
    /// A router stops, with a deregistration (`true`) or without.
    RouterStop(usize, bool),
    /// A router starts.
    RouterStart(usize),
    /// Anycast routes a router's datagrams to another site.
    RouterMove(usize, Site),
    /// A switch refuses some updates.
    Refuse(Site, u32),
    /// A switch accepts some updates without storing them.
    Forget(Site, u32),
    /// Cuts the Raft connections of a controller, and nothing else, or restores them.
    Sever(Site, bool),
    /// A controller hangs with open connections, or resumes.
    Hang(Site, bool),
    /// Maximum additional latency of a controller's calls to others.
    Stall(Site, Option<Duration>),
    /// A router starts or ends draining.
    RouterDrain(usize, bool),
    /// An operator starts or ends draining a router.
    Drain(usize, bool),
    /// An endpoint stops, with a release of its metalinks (`true`) or without.
    EndpointStop(usize, bool),
    /// An endpoint starts.
    EndpointStart(usize),
    /// Revokes a router's key, or with `true` its provider's.
    Revoke(usize, bool),
    /// A controller loses its power and its disk.
    Wipe(Site),
    /// A firewall drops the calls to a controller, but not its own calls and their answers (`true`), or ends that.
    ClosePort(Site, bool),
    /// A controller's disk is full, or has room again.
    FillDisk(Site, bool),
    /// Cuts the connections between a cluster and its peers, or restores them.
    Isolate(usize, bool),
    /// A server of the group runs and joins at this site from now on, or loses its power.
    Server(usize, Option<Site>),
}

impl Fault {
    /// Whether a router may be charged with a flap because of this fault.
    pub fn may_be_a_flap_of(&self, n: usize) -> bool {
        match self {
            Self::RouterStop(router, _) | Self::RouterMove(router, _) | Self::RouterDrain(router, _) => *router == n,
            // One router's keepalives may be lost or refused while those of others arrive.
            Self::Weather(_) | Self::Clock(..) | Self::Refuse(..) | Self::Forget(..) => true,
            _ => false,
        }
    }
}

/// Kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Partition,
    OneWay,
    Crash,
    Blackout,
    Switch,
    Clock,
    Weather,
    Disk,
    Router,
    Flap,
    Move,
    Liar,
    Succession,
    Wander,
    LastWords,
    Stall,
    Hang,
    Drain,
    Revoke,
    Endpoint,
    ClosedPort,
    FullDisk,
}

const KINDS: [Kind; 19] = [
    Kind::Succession,
    Kind::Partition,
    Kind::OneWay,
    Kind::Crash,
    Kind::Blackout,
    Kind::Switch,
    Kind::Clock,
    Kind::Weather,
    Kind::Disk,
    Kind::Router,
    Kind::Flap,
    Kind::Move,
    Kind::Liar,
    Kind::Wander,
    Kind::LastWords,
    Kind::Stall,
    Kind::Hang,
    Kind::ClosedPort,
    Kind::FullDisk,
];

/// Generates the faults that begin between `from` and `to`, and their ends, in order of time.
pub fn draw(
    seed: u64,
    setup: &Setup,
    sites: usize,
    routers: usize,
    from: Duration,
    to: Duration,
) -> Vec<(Duration, Fault)> {
    let mut random = StdRng::seed_from_u64(seed ^ 0xfa17);
    let mut drawn = Vec::new();
    // Few kinds per run, several times each, so that some runs focus on one kind and others mix many.
    let mut of: Vec<Kind> = (0..random.random_range(1..6)).filter_map(|_| KINDS.choose(&mut random).copied()).collect();
    for (on, kind) in [
        (setup.dampening, Kind::Flap),
        (setup.draining, Kind::Drain),
        (setup.revocation, Kind::Revoke),
        (setup.endpoints, Kind::Endpoint),
    ] {
        of.extend(on.then_some(kind));
    }
    for _ in 0..random.random_range(3..12) {
        let at = Duration::from_millis(random.random_range(from.as_millis() as u64..to.as_millis() as u64));
        let until = at + Duration::from_millis(random.random_range(300..8_000));
        if let Some(kind) = of.choose(&mut random) {
            one(&mut random, *kind, setup, sites, routers, at, until, &mut drawn);
        }
    }
    drawn.sort_by_key(|(at, _)| *at);
    drawn
}

#[allow(clippy::too_many_arguments, reason = "what a run is made of, each once")]
fn one(
    random: &mut StdRng,
    kind: Kind,
    setup: &Setup,
    sites: usize,
    routers: usize,
    at: Duration,
    until: Duration,
    out: &mut Vec<(Duration, Fault)>,
) {
    let site = random.random_range(0..sites);
    let router = random.random_range(0..routers);
    let mut for_a_while = |begin: Fault, end: Fault| out.extend([(at, begin), (until, end)]);
    match kind {
        Kind::Partition => {
            let pairs: Vec<_> = (0..sites).filter(|&s| s != site).flat_map(|s| [(site, s), (s, site)]).collect();
            for_a_while(Fault::Cut(pairs.clone(), true), Fault::Cut(pairs, false));
        }
        Kind::OneWay => {
            let pair = vec![(site, (site + random.random_range(1..sites)) % sites)];
            for_a_while(Fault::Cut(pair.clone(), true), Fault::Cut(pair, false));
        }
        Kind::Crash => for_a_while(Fault::Crash(site), Fault::Boot(site)),
        Kind::Blackout => {
            for site in 0..sites {
                let later = Duration::from_millis(random.random_range(0..1_000));
                out.extend([(at, Fault::Crash(site)), (until + later, Fault::Boot(site))]);
            }
        }
        Kind::Switch => for_a_while(Fault::SwitchOff(site), Fault::SwitchOn(site)),
        Kind::Clock => {
            let whose = if random.random_bool(0.7) { Clock::Site(site) } else { Clock::Router(router) };
            // A router whose clock was ahead may be refused after a restart until true time reaches its last accepted
            // sequence number, and a gateway whose clock is ahead suppresses flapping routers for longer. So the error
            // must be small in these cases.
            let most = if matches!(whose, Clock::Site(_)) && !setup.dampening { 600 } else { 15 };
            let seconds = random.random_range(1..=most);
            for_a_while(
                Fault::Clock(whose, if random.random_bool(0.5) { seconds } else { -seconds }),
                Fault::Clock(whose, 0),
            );
        }
        Kind::Weather => {
            let weather = DatagramFaults {
                loss: random.random_range(0.0..0.4),
                duplicates: random.random_range(0.0..0.3),
                jitter: Duration::from_millis(random.random_range(1..500)),
                ..DatagramFaults::FAIR
            };
            for_a_while(Fault::Weather(weather), Fault::Weather(DatagramFaults::FAIR));
        }
        Kind::Hang => for_a_while(Fault::Hang(site, true), Fault::Hang(site, false)),
        Kind::ClosedPort => for_a_while(Fault::ClosePort(site, true), Fault::ClosePort(site, false)),
        Kind::FullDisk => for_a_while(Fault::FillDisk(site, true), Fault::FillDisk(site, false)),
        Kind::Succession => out.push((at, Fault::Replace(site))),
        Kind::Disk => {
            let time = Duration::from_millis(random.random_range(20..800));
            for_a_while(Fault::Disk(site, Some(time)), Fault::Disk(site, None));
        }
        Kind::Router => {
            let farewell = random.random_bool(0.5);
            out.push((at, Fault::RouterStop(router, farewell)));
            if random.random_bool(0.7) {
                out.push((until, Fault::RouterStart(router)));
            }
        }
        Kind::Flap => {
            let mut time = at;
            while time < until {
                out.push((time, Fault::RouterStop(router, random.random_bool(0.5))));
                time += Duration::from_millis(random.random_range(50..900));
                out.push((time, Fault::RouterStart(router)));
                time += Duration::from_millis(random.random_range(50..900));
            }
        }
        Kind::Move => {
            out.push((at, Fault::RouterMove(router, site)));
            if random.random_bool(0.5) {
                out.push((until, Fault::RouterMove(router, random.random_range(0..sites))));
            }
        }
        Kind::Wander => {
            // A partitioned controller's proposals arrive late, after the router has moved to another site.
            let next = (site + random.random_range(1..sites)) % sites;
            let on = at + Duration::from_millis(random.random_range(1_200..2_500));
            let joined = on + Duration::from_millis(random.random_range(500..3_000));
            out.extend([
                (at, Fault::Sever(site, true)),
                (at, Fault::RouterStart(router)),
                (at, Fault::RouterMove(router, site)),
                (on, Fault::RouterMove(router, next)),
                (joined, Fault::Sever(site, false)),
            ]);
        }
        Kind::LastWords => {
            let last = at + Duration::from_millis(random.random_range(300..1_800));
            out.extend([(at, Fault::RouterMove(router, site)), (last, Fault::RouterStop(router, false))]);
        }
        Kind::Stall => {
            // The router is silent, and returns while its expiry is being proposed.
            let back = at + Duration::from_millis(random.random_range(3_000..10_000));
            let time = Duration::from_millis(random.random_range(500..12_000));
            out.extend([
                (at, Fault::RouterStop(router, false)),
                (back, Fault::RouterStart(router)),
                (at + Duration::from_secs(2), Fault::Stall(site, Some(time))),
                (at + Duration::from_millis(random.random_range(3_000..6_000)), Fault::Stall(site, None)),
            ]);
        }
        Kind::Drain => {
            // Either the router or an operator drains, because an operator's end of draining also overrides the router.
            let fault = |drains| {
                if router.is_multiple_of(2) { Fault::RouterDrain(router, drains) } else { Fault::Drain(router, drains) }
            };
            out.push((at, fault(true)));
            if random.random_bool(0.5) {
                out.push((until, fault(false)));
            }
        }
        Kind::Endpoint => {
            out.push((at, Fault::EndpointStop(site, random.random_bool(0.5))));
            if random.random_bool(0.7) {
                out.push((until, Fault::EndpointStart(site)));
            }
        }
        Kind::Revoke => out.push((at, Fault::Revoke(router, random.random_bool(0.5)))),
        Kind::Liar => {
            let updates = random.random_range(1..20);
            let fault =
                if random.random_bool(0.5) { Fault::Refuse(site, updates) } else { Fault::Forget(site, updates) };
            out.push((at, fault));
        }
    }
}

/// Generates the starts of the group's servers at the start of `time`, and then their failures and moves, at most `max_pause`
/// apart.
pub fn of_servers(seed: u64, time: Range<Duration>, max_pause: Duration) -> Vec<(Duration, Fault)> {
    let mut random = StdRng::seed_from_u64(seed ^ 0x5e4);
    let mut drawn: Vec<_> =
        SERVERS.map(|n| (time.start, Fault::Server(n, Some(random.random_range(0..CLUSTER_SITES))))).collect();
    let mut at = time.start;
    while at < time.end {
        at += max_pause.mul_f64(random.random_range(0.0..1.0));
        let site = random.random_bool(0.4).then(|| random.random_range(0..CLUSTER_SITES));
        drawn.push((at, Fault::Server(random.random_range(SERVERS), site)));
    }
    drawn
}
