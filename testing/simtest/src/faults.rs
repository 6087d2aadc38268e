//! The faults of a run, and their generation from its seed. [`draw`] returns them with their times, and the `Run`
//! applies each.
//!
//! A seed selects a few [`Kind`]s, and then some *episodes* of these kinds. An episode has a time span, a site and a
//! router, and yields one or more [`Fault`]s, usually a failure and its repair. The order of the random draws here
//! determines which run a seed means, and tests name the seeds of rare failures.
//!
//! A *site* is one switch with its controller. *Routers* register at the site to which anycast leads them, *servers*
//! join an anycast group there, and *endpoints* lease a share of a site's LAN (a *metalink*).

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

/// A fault, or its repair. Routers, servers and clusters are named by their numbers.
#[derive(Debug, Clone, PartialEq)]
pub enum Fault {
    /// A controller loses power.
    CrashController(Site),
    /// A controller starts, unless it runs.
    StartController(Site),
    /// A controller loses its power and its disk.
    WipeController(Site),
    /// A controller is permanently partitioned from the others, but not from its switch, and another one replaces it.
    ReplaceController(Site),
    /// A controller hangs with open connections.
    HangController(Site),
    /// A hung controller goes on.
    ResumeController(Site),
    /// A wall clock is ahead by this number of seconds, or behind if that is negative. 0 corrects it.
    SetClockError { clock: Clock, seconds: i64 },
    /// A controller's disk is slow.
    SlowDisk { site: Site, max_sync_time: Duration },
    /// A slow disk is fast again.
    EndSlowDisk(Site),
    /// A controller's disk is full.
    FillDisk(Site),
    /// A full disk has room again.
    FreeDisk(Site),

    /// Drops all traffic from the first site to the second of each pair.
    CutLinks(Vec<(Site, Site)>),
    /// Ends `CutLinks`.
    RestoreLinks(Vec<(Site, Site)>),
    /// Changes loss, duplication and jitter of all datagrams.
    SetDatagramFaults(DatagramFaults),
    /// Cuts a controller's connections to all other controllers. Datagrams still pass.
    CutRaft(Site),
    /// Ends `CutRaft`.
    RestoreRaft(Site),
    /// A firewall drops the calls to a controller, but not its own calls and their answers.
    CloseRaftPort(Site),
    /// Ends `CloseRaftPort`.
    OpenRaftPort(Site),
    /// A controller's calls to the others are delayed.
    DelayCalls { site: Site, max_delay: Duration },
    /// Ends `DelayCalls`.
    EndCallDelay(Site),
    /// Cuts the connections between a cluster and the other clusters.
    CutPeering { cluster: usize },
    /// Ends `CutPeering`.
    RestorePeering { cluster: usize },

    /// A switch loses power.
    SwitchOff(Site),
    /// A switch starts with empty tables.
    SwitchOn(Site),
    /// A switch refuses its next updates.
    RefuseUpdates { site: Site, count: u32 },
    /// A switch accepts its next updates without storing them.
    ForgetUpdates { site: Site, count: u32 },

    /// A router starts, unless it runs.
    StartRouter(usize),
    /// A router deregisters and exits, or loses its power.
    StopRouter { router: usize, deregisters: bool },
    /// Anycast routes a router's datagrams to another site.
    MoveRouter { router: usize, to: Site },
    /// A router begins or ends to *drain*, which is to keep its clients and get no new ones.
    DrainByRouter { router: usize, drains: bool },
    /// The same by an operator's command.
    DrainByOperator { router: usize, drains: bool },
    /// Revokes a router's own key, or that of its provider, who has signed the router's certificate.
    RevokeKey { router: usize, is_providers_key: bool },

    /// A site's endpoint starts, unless it runs.
    StartEndpoint(Site),
    /// A site's endpoint releases its metalink and exits, or loses its power.
    StopEndpoint { site: Site, releases: bool },

    /// A server of the group runs, and joins at this site from now on.
    StartOrMoveServer { server: usize, site: Site },
    /// A server of the group loses power.
    PowerOffServer(usize),
}

impl Fault {
    /// Whether this fault may rightly give the `n`th router a penalty for *flapping*, which is coming and going.
    pub fn may_be_a_flap_of(&self, n: usize) -> bool {
        match self {
            Self::StopRouter { router, .. } | Self::MoveRouter { router, .. } | Self::DrainByRouter { router, .. } => {
                *router == n
            }
            // One router's keepalives may be lost or refused while those of others arrive.
            Self::SetDatagramFaults(_)
            | Self::SetClockError { .. }
            | Self::RefuseUpdates { .. }
            | Self::ForgetUpdates { .. } => true,
            _ => false,
        }
    }
}

/// The kinds of episodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A site is cut off from all others.
    Partition,
    /// One direction between two sites is cut.
    OneWay,
    Crash,
    /// All controllers lose power.
    Blackout,
    SwitchRestart,
    WrongClock,
    BadDatagrams,
    SlowDisk,
    RouterStop,
    /// A router stops and starts repeatedly.
    Flap,
    RouterMove,
    /// A switch refuses or forgets updates.
    FaultySwitch,
    Replacement,
    /// A router moves on from a site whose controller is partitioned.
    MoveFromPartition,
    /// A router dies soon after a move.
    DeathAfterMove,
    /// A silent router returns while the command that would expire its registration is delayed.
    StalledExpiry,
    Hang,
    Drain,
    Revoke,
    EndpointStop,
    ClosedPort,
    FullDisk,
}

/// The kinds that every run may have. The others need a feature of the [`Setup`].
const KINDS: [Kind; 19] = [
    Kind::Replacement,
    Kind::Partition,
    Kind::OneWay,
    Kind::Crash,
    Kind::Blackout,
    Kind::SwitchRestart,
    Kind::WrongClock,
    Kind::BadDatagrams,
    Kind::SlowDisk,
    Kind::RouterStop,
    Kind::Flap,
    Kind::RouterMove,
    Kind::FaultySwitch,
    Kind::MoveFromPartition,
    Kind::DeathAfterMove,
    Kind::StalledExpiry,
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
    // The constant is arbitrary. It makes these draws independent of the others from the same seed.
    let mut random = StdRng::seed_from_u64(seed ^ 0xfa17);
    let kinds = draw_kinds(&mut random, setup);

    let mut faults = Vec::new();
    for _ in 0..random.random_range(3..12) {
        let begin = Duration::from_millis(random.random_range(from.as_millis() as u64..to.as_millis() as u64));
        let end = begin + Duration::from_millis(random.random_range(300..8_000));
        let Some(&kind) = kinds.choose(&mut random) else { continue };
        let site = random.random_range(0..sites);
        let router = random.random_range(0..routers);
        Episode { random: &mut random, faults: &mut faults, setup, sites, site, router, begin, end }.draw(kind);
    }

    faults.sort_by_key(|(at, _)| *at);
    faults
}

/// A run has few kinds, several times each, so that some runs focus on one kind and others mix many.
fn draw_kinds(random: &mut StdRng, setup: &Setup) -> Vec<Kind> {
    let mut kinds = Vec::new();
    for _ in 0..random.random_range(1..6) {
        kinds.extend(KINDS.choose(random).copied());
    }

    for (is_enabled, kind) in [
        (setup.dampening, Kind::Flap),
        (setup.draining, Kind::Drain),
        (setup.revocation, Kind::Revoke),
        (setup.endpoints, Kind::EndpointStop),
    ] {
        if is_enabled {
            kinds.push(kind);
        }
    }
    kinds
}

/// One episode while it is drawn. Each kind uses what it needs of the site, the router and the times.
struct Episode<'a> {
    random: &'a mut StdRng,
    faults: &'a mut Vec<(Duration, Fault)>,
    setup: &'a Setup,
    sites: usize,
    site: Site,
    router: usize,
    begin: Duration,
    end: Duration,
}

impl Episode<'_> {
    fn draw(&mut self, kind: Kind) {
        let Self { site, router, begin, end, .. } = *self;
        match kind {
            Kind::Crash => self.for_a_while(Fault::CrashController(site), Fault::StartController(site)),
            Kind::Hang => self.for_a_while(Fault::HangController(site), Fault::ResumeController(site)),
            Kind::Replacement => self.add(begin, Fault::ReplaceController(site)),
            Kind::Blackout => self.blackout(),
            Kind::FullDisk => self.for_a_while(Fault::FillDisk(site), Fault::FreeDisk(site)),
            Kind::SlowDisk => {
                let max_sync_time = self.millis(20..800);
                self.for_a_while(Fault::SlowDisk { site, max_sync_time }, Fault::EndSlowDisk(site));
            }
            Kind::WrongClock => self.wrong_clock(),

            Kind::Partition => {
                let others = (0..self.sites).filter(|&other| other != site);
                self.cut(others.flat_map(|other| [(site, other), (other, site)]).collect());
            }
            Kind::OneWay => {
                let other = self.other_site();
                self.cut(vec![(site, other)]);
            }
            Kind::ClosedPort => self.for_a_while(Fault::CloseRaftPort(site), Fault::OpenRaftPort(site)),
            Kind::BadDatagrams => self.bad_datagrams(),

            Kind::SwitchRestart => self.for_a_while(Fault::SwitchOff(site), Fault::SwitchOn(site)),
            Kind::FaultySwitch => {
                let count = self.random.random_range(1..20);
                let refuses = self.random.random_bool(0.5);
                let fault =
                    if refuses { Fault::RefuseUpdates { site, count } } else { Fault::ForgetUpdates { site, count } };
                self.add(begin, fault);
            }

            Kind::RouterStop => {
                let deregisters = self.random.random_bool(0.5);
                self.maybe_for_ever(Fault::StopRouter { router, deregisters }, 0.7, Fault::StartRouter(router));
            }
            Kind::RouterMove => {
                self.add(begin, Fault::MoveRouter { router, to: site });
                if self.random.random_bool(0.5) {
                    let next = self.random.random_range(0..self.sites);
                    self.add(end, Fault::MoveRouter { router, to: next });
                }
            }
            Kind::DeathAfterMove => {
                let death = begin + self.millis(300..1_800);
                self.add(begin, Fault::MoveRouter { router, to: site });
                self.add(death, Fault::StopRouter { router, deregisters: false });
            }
            Kind::Flap => self.flap(),
            Kind::MoveFromPartition => self.move_from_partition(),
            Kind::StalledExpiry => self.stalled_expiry(),
            Kind::Drain => {
                // Either the router or an operator drains, because an operator's end of draining also overrides the
                // router.
                let drain = |drains| {
                    if router.is_multiple_of(2) {
                        Fault::DrainByRouter { router, drains }
                    } else {
                        Fault::DrainByOperator { router, drains }
                    }
                };
                self.maybe_for_ever(drain(true), 0.5, drain(false));
            }
            Kind::Revoke => {
                let is_providers_key = self.random.random_bool(0.5);
                self.add(begin, Fault::RevokeKey { router, is_providers_key });
            }

            Kind::EndpointStop => {
                let releases = self.random.random_bool(0.5);
                self.maybe_for_ever(Fault::StopEndpoint { site, releases }, 0.7, Fault::StartEndpoint(site));
            }
        }
    }

    fn add(&mut self, at: Duration, fault: Fault) {
        self.faults.push((at, fault));
    }

    fn for_a_while(&mut self, fault: Fault, repair: Fault) {
        self.add(self.begin, fault);
        self.add(self.end, repair);
    }

    fn maybe_for_ever(&mut self, fault: Fault, probability_of_repair: f64, repair: Fault) {
        self.add(self.begin, fault);
        if self.random.random_bool(probability_of_repair) {
            self.add(self.end, repair);
        }
    }

    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range))
    }

    fn other_site(&mut self) -> Site {
        (self.site + self.random.random_range(1..self.sites)) % self.sites
    }

    fn cut(&mut self, pairs: Vec<(Site, Site)>) {
        self.for_a_while(Fault::CutLinks(pairs.clone()), Fault::RestoreLinks(pairs));
    }

    fn blackout(&mut self) {
        for site in 0..self.sites {
            let boot_at = self.end + self.millis(0..1_000);
            self.add(self.begin, Fault::CrashController(site));
            self.add(boot_at, Fault::StartController(site));
        }
    }

    fn wrong_clock(&mut self) {
        let clock = if self.random.random_bool(0.7) { Clock::Controller(self.site) } else { Clock::Host(self.router) };

        // A router whose clock was ahead may be refused after a restart until true time reaches its last accepted
        // sequence number, and a gateway whose clock is ahead suppresses flapping routers for longer. So the error must
        // be small in these cases.
        let max_seconds = if matches!(clock, Clock::Controller(_)) && !self.setup.dampening { 600 } else { 15 };
        let seconds = self.random.random_range(1..=max_seconds);
        let error = if self.random.random_bool(0.5) { seconds } else { -seconds };
        self.for_a_while(Fault::SetClockError { clock, seconds: error }, Fault::SetClockError { clock, seconds: 0 });
    }

    fn bad_datagrams(&mut self) {
        let faults = DatagramFaults {
            loss: self.random.random_range(0.0..0.4),
            duplicates: self.random.random_range(0.0..0.3),
            jitter: self.millis(1..500),
            ..DatagramFaults::NORMAL
        };
        self.for_a_while(Fault::SetDatagramFaults(faults), Fault::SetDatagramFaults(DatagramFaults::NORMAL));
    }

    fn flap(&mut self) {
        let mut at = self.begin;
        while at < self.end {
            let deregisters = self.random.random_bool(0.5);
            self.add(at, Fault::StopRouter { router: self.router, deregisters });
            at += self.millis(50..900);
            self.add(at, Fault::StartRouter(self.router));
            at += self.millis(50..900);
        }
    }

    /// A partitioned controller's proposals arrive late, after the router has moved to another site.
    fn move_from_partition(&mut self) {
        let Self { site, router, begin, .. } = *self;
        let next = self.other_site();
        let move_at = begin + self.millis(1_200..2_500);
        let rejoin_at = move_at + self.millis(500..3_000);

        self.add(begin, Fault::CutRaft(site));
        self.add(begin, Fault::StartRouter(router));
        self.add(begin, Fault::MoveRouter { router, to: site });
        self.add(move_at, Fault::MoveRouter { router, to: next });
        self.add(rejoin_at, Fault::RestoreRaft(site));
    }

    /// The router is silent, and returns while its expiry is being proposed.
    fn stalled_expiry(&mut self) {
        let Self { site, router, begin, .. } = *self;
        let return_at = begin + self.millis(3_000..10_000);
        let max_delay = self.millis(500..12_000);
        let stall_end = begin + self.millis(3_000..6_000);

        self.add(begin, Fault::StopRouter { router, deregisters: false });
        self.add(return_at, Fault::StartRouter(router));
        self.add(begin + Duration::from_secs(2), Fault::DelayCalls { site, max_delay });
        self.add(stall_end, Fault::EndCallDelay(site));
    }
}

/// Generates the starts of the group's servers at the start of `time`, and then their failures and moves, at most
/// `max_pause` apart.
pub fn draw_server_events(seed: u64, time: Range<Duration>, max_pause: Duration) -> Vec<(Duration, Fault)> {
    let mut random = StdRng::seed_from_u64(seed ^ 0x5e4);
    let mut drawn: Vec<_> = SERVERS
        .map(|n| (time.start, Fault::StartOrMoveServer { server: n, site: random.random_range(0..CLUSTER_SITES) }))
        .collect();

    let mut at = time.start;
    while at < time.end {
        at += max_pause.mul_f64(random.random_range(0.0..1.0));
        let runs = random.random_bool(0.4);
        let site = if runs { Some(random.random_range(0..CLUSTER_SITES)) } else { None };
        let server = random.random_range(SERVERS);
        let fault = match site {
            Some(site) => Fault::StartOrMoveServer { server, site },
            None => Fault::PowerOffServer(server),
        };
        drawn.push((at, fault));
    }
    drawn
}
