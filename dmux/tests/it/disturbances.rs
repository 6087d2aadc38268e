//! A connection through a group survives what a direct one survives.
//!
//! The client's gateway is g3. Each site has a member, of which s2 has direct return, and all three get flows. So there are
//! flows at one gateway and across two, of both families, beside direct connections to each server.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use dmux_tiers::size;
use dmux_wire::splitmix;
use rustix::process::Signal;

use crate::support::namespace::{inside, ip};
use crate::support::sites::{ALL, GROUP, Site, Sites};
use crate::support::{PATIENCE, Process, reserve_processors, wait};

const GROUP_OVER_IPV6: &str = "[2001:db8::20]:7";
/// Longer than the detection of a failed gateway, and than a member's lease.
const SHORT: Duration = Duration::from_millis(3500);
/// Longer than the time for which a switch may not have saved a new flow.
const UNSAVED_FOR: Duration = Duration::from_millis(2500);

/// What happens to a site for a while.
#[derive(Debug, Clone, Copy)]
enum Disturbance {
    /// All packets between the site and the client's side are lost.
    CutSite,
    CutServer,
    KillSwitch,
    StopSwitch,
    PauseSwitch,
    KillController,
    /// Switch and controller, as in an upgrade.
    StopGateway,
    KillMember,
    Drain,
}

const DISTURBANCES: [Disturbance; 9] = {
    use Disturbance::*;
    [CutSite, CutServer, KillSwitch, StopSwitch, PauseSwitch, KillController, StopGateway, KillMember, Drain]
};

struct Connection {
    stream: TcpStream,
    /// The number with which its server answers.
    server: u8,
}

impl Connection {
    fn open(to: &str) -> std::io::Result<Self> {
        let mut stream = TcpStream::connect_timeout(&to.parse().unwrap(), PATIENCE)?;
        // After a break of 30 s, TCP's next attempt may be as far away.
        stream.set_read_timeout(Some(2 * PATIENCE))?;
        let mut server = [0];
        stream.write_all(b"?")?;
        stream.read_exact(&mut server)?;
        Ok(Self { stream, server: server[0] })
    }

    /// A failure shows in [`Self::has_answer`].
    fn ask(&self) {
        let _ = (&self.stream).write_all(b"?");
    }

    fn has_answer(&self) -> bool {
        let mut server = [0];
        (&self.stream).read_exact(&mut server).is_ok() && server == [self.server]
    }
}

struct Lab {
    gateways: [Site; 3],
    members: [Process; 3],
    through_group: Vec<Connection>,
    direct: Vec<Connection>,
    _servers: [Vec<Process>; 3],
    sites: Sites,
}

impl Lab {
    fn start(connections: usize) -> Self {
        Self::start_in(Sites::with(true).embedded(), connections)
    }

    fn start_in(sites: Sites, connections: usize) -> Self {
        let gateways = sites.start();
        ip("rule add iif client priority 100 table 3");
        ip("route replace 2001:db8::/48 via 2001:db8:3::1");
        sites.run(1, "prefix create 2001:db8::/48");
        let policy = "--affinity no --policy weighted --margin-ms 1000";
        sites.run(1, &format!("group create {GROUP}/tcp --name echo --ipv6 2001:db8::20 {policy}"));

        let _servers = ALL.map(|n| sites.serve(n, &[]));
        let members = ALL.map(|n| {
            let direct = if n == 2 { " --direct" } else { "" };
            sites
                .on_server(n, &format!("member --group {GROUP}/tcp --server 10.1.{n}.2:7 --credentials member{direct}"))
        });
        let mut lab = Self { gateways, members, through_group: Vec::new(), direct: Vec::new(), _servers, sites };
        lab.settle();

        for to in [GROUP, GROUP_OVER_IPV6] {
            lab.through_group.extend(lab.open(to.to_owned(), connections / 2).unwrap());
        }
        for n in ALL {
            lab.direct.extend(lab.open(format!("10.1.{n}.2:7"), 2).unwrap());
        }
        std::thread::sleep(UNSAVED_FOR);
        lab
    }

    fn open(&self, to: String, count: usize) -> std::io::Result<Vec<Connection>> {
        self.sites.client.run(move || (0..count).map(|_| Connection::open(&to)).collect()).unwrap()
    }

    /// Waits until new connections of both families reach all servers.
    fn settle(&self) {
        self.sites.until_routes(&ALL);
        wait("all members serve", || {
            (self.sites.output(3, "get members").1.matches("serving").count() == 3).then_some(())
        });
        for to in [GROUP, GROUP_OVER_IPV6] {
            wait("all servers get flows", || {
                let servers: BTreeSet<_> = self.open(to.to_owned(), 15).ok()?.iter().map(|new| new.server).collect();
                (servers.len() == 3).then_some(())
            });
        }
    }

    fn begin(&mut self, disturbance: Disturbance, n: usize) {
        let Site { switch, controller } = &mut self.gateways[n - 1];
        match disturbance {
            Disturbance::CutSite | Disturbance::CutServer => set_blackholes("add", disturbance, n),
            Disturbance::KillSwitch => switch.kill(),
            Disturbance::StopSwitch => stop(switch),
            Disturbance::PauseSwitch => switch.signal(Signal::STOP).unwrap(),
            Disturbance::KillController => controller.kill(),
            Disturbance::StopGateway => {
                stop(controller);
                stop(switch);
            }
            Disturbance::KillMember => self.members[n - 1].kill(),
            Disturbance::Drain => drop(self.sites.run(n, &format!("gateway drain g{n}"))),
        }
    }

    fn end(&mut self, disturbance: Disturbance, n: usize) {
        let Site { switch, controller } = &mut self.gateways[n - 1];
        match disturbance {
            Disturbance::CutSite | Disturbance::CutServer => set_blackholes("delete", disturbance, n),
            Disturbance::KillSwitch | Disturbance::StopSwitch => switch.restart().unwrap(),
            Disturbance::PauseSwitch => switch.signal(Signal::CONT).unwrap(),
            Disturbance::KillController => controller.restart().unwrap(),
            Disturbance::StopGateway => {
                switch.restart().unwrap();
                controller.restart().unwrap();
            }
            Disturbance::KillMember => self.members[n - 1].restart().unwrap(),
            Disturbance::Drain => drop(self.sites.run(n, &format!("gateway undrain g{n}"))),
        }
    }

    /// Uses all connections in the middle of a disturbance and after it.
    fn disturb(&mut self, disturbance: Disturbance, n: usize, duration: Duration) {
        self.begin(disturbance, n);
        std::thread::sleep(duration / 2);
        self.direct.iter().chain(&self.through_group).for_each(Connection::ask);
        std::thread::sleep(duration / 2);
        self.end(disturbance, n);

        let case = format!("{disturbance:?} at site {n} for {duration:?}");
        self.assert_answers(&case);
        self.direct.iter().chain(&self.through_group).for_each(Connection::ask);
        self.assert_answers(&case);
        println!("all connections have survived {case}");
    }

    fn assert_answers(&self, case: &str) {
        assert!(self.direct.iter().all(Connection::has_answer), "{case} ends direct connections, too");
        if let Some(lost) = self.through_group.iter().find(|connection| !connection.has_answer()) {
            panic!("{case} ends a connection to s{}: {:?}", char::from(lost.server), lost.stream);
        }
    }
}

fn stop(process: &mut Process) {
    process.terminate().unwrap();
    assert!(process.succeeds().unwrap());
}

fn set_blackholes(verb: &str, disturbance: Disturbance, n: usize) {
    let selectors = match disturbance {
        Disturbance::CutSite if n == 3 => vec!["iif client".to_owned()],
        Disturbance::CutSite => {
            vec![
                format!("iif g{n} to 10.0.3.0/24"),
                format!("iif g3 to 10.0.{n}.0/24"),
                format!("iif client to 10.1.{n}.2"),
            ]
        }
        _ => vec![format!("iif s{n}"), format!("to 10.1.{n}.2")],
    };
    for selector in selectors {
        ip(&format!("rule {verb} priority 50 {selector} blackhole"));
    }
}

#[test]
#[ignore = "long"]
fn connections_survive_a_break_between_gateways_and_restarts_of_their_own_gateway() {
    let _processors = reserve_processors();
    inside(|| {
        let mut lab = Lab::start(60);
        lab.disturb(Disturbance::CutSite, 1, SHORT);
        lab.disturb(Disturbance::KillSwitch, 3, Duration::ZERO);
        lab.disturb(Disturbance::StopGateway, 3, Duration::ZERO);
    });
}

/// g3 keeps flows to g1 only. It attracts the client again at once, and has to find the other connections at g2.
#[test]
#[ignore = "long"]
fn a_gateway_that_returns_finds_the_connections_that_began_without_it() {
    let _processors = reserve_processors();
    inside(|| {
        let mut lab = Lab::start(60);
        // Closes the connections to the other servers, so that g3 keeps no flow to g2.
        lab.through_group.retain(|connection| connection.server == b'1');
        assert!(!lab.through_group.is_empty());

        // The switch ends first, so that the controller withdraws its route. The IPv6 route is moved by hand.
        lab.begin(Disturbance::StopSwitch, 3);
        lab.sites.until_routes(&[1, 2]);
        lab.begin(Disturbance::KillController, 3);
        ip("route replace 2001:db8::/48 via 2001:db8:1::1");

        for to in [GROUP, GROUP_OVER_IPV6] {
            let to_s2 = || lab.open(to.to_owned(), 1).ok()?.pop().filter(|new| new.server == b'2');
            let connection = wait("a connection reaches s2", to_s2);
            lab.through_group.push(connection);
        }

        lab.end(Disturbance::StopGateway, 3);
        lab.sites.until_routes(&ALL);
        ip("route replace 2001:db8::/48 via 2001:db8:3::1");

        let returned_at = Instant::now();
        while returned_at.elapsed() < SHORT {
            lab.direct.iter().chain(&lab.through_group).for_each(Connection::ask);
            lab.assert_answers("the return of g3");
        }
    });
}

/// This needs no saved flows, so it also holds on BMv2.
#[test]
#[ignore = "long"]
fn connections_survive_a_break_and_a_killed_controller_on_any_switch() {
    let _processors = reserve_processors();
    inside(|| {
        let mut lab = Lab::start_in(Sites::with(true), 24);
        lab.disturb(Disturbance::CutSite, 1, SHORT);
        lab.disturb(Disturbance::KillController, 3, SHORT);
    });
}

/// `DMUX_TEST_SEED` selects another sequence.
#[test]
#[ignore = "long"]
fn connections_survive_each_disturbance_of_each_site_in_a_seeded_order() {
    let _processors = reserve_processors();
    inside(|| {
        let mut seed = std::env::var("DMUX_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
        let mut cases = Vec::new();
        for disturbance in DISTURBANCES {
            cases.extend(ALL.map(|n| (disturbance, n)));
        }
        cases.sort_by_cached_key(|_| splitmix::next(&mut seed));

        let mut lab = Lab::start(60);
        for (disturbance, n) in cases {
            let duration = SHORT.mul_f64((splitmix::next(&mut seed) % 1000) as f64 / 500.0);
            lab.disturb(disturbance, n, duration);
        }
    });
}

#[test]
#[ignore = "long, alone"]
fn ten_thousand_connections_survive_breaks_of_half_a_minute_and_a_killed_switch() {
    let _processors = reserve_processors();
    inside(|| {
        let mut lab = Lab::start(size(1_000, 10_000));
        lab.disturb(Disturbance::CutSite, 1, Duration::from_secs(30));
        lab.disturb(Disturbance::CutServer, 3, Duration::from_secs(30));
        lab.disturb(Disturbance::KillSwitch, 3, SHORT);
    });
}
