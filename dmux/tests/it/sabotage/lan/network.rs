//! The machines of docs/guide/access.md. The Ethernet switch passes no VLANs but the guide's. The status is read on berlin.
//!
//! ```text
//!   alice ─┬─ Ethernet switch ── eth1 [berlin] eth0 ── here ── r1
//!   bob ───┘
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use dmux_lab::machine::{HERE, nft, sysctl};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, bridge, cable, forward_ipv6};
use dmux_wire::MacAddr;
use tempfile::TempDir;

use super::faults::Case;
use crate::sabotage::clients::ask_by_udp;
use crate::sabotage::{Setup, Status, sabotaged_dmux};
use crate::support::cloud::echo;
use crate::support::namespace::ip;
use crate::support::{DMUX, Process, shell};

pub const GUIDE: &str = include_str!("../../../../../docs/guide/access.md");
pub const ALICE: MacAddr = MacAddr([2, 0, 0, 0, 5, 2]);
const BOB: MacAddr = MacAddr([2, 0, 0, 0, 5, 3]);
/// The router's own address in its prefix.
const ECHO_SERVER: &str = "[2001:db8:7::1]:7";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Daemon {
    Switch,
    Controller,
    Router,
    Alice,
    /// The endpoint that is never touched.
    Bob,
}

pub struct Network {
    /// A daemon without one is to be started.
    pub processes: BTreeMap<Daemon, Process>,
    pub arguments: BTreeMap<Daemon, Vec<String>>,
    /// It is not to be started.
    pub stopped: Option<Daemon>,
    pub ethernet_switch: NetNamespace,
    berlin: NetNamespace,
    r1: NetNamespace,
    alice: NetNamespace,
    bob: NetNamespace,
    dmux: String,
    folder: TempDir,
}

/// The arguments of the first command of the guide that begins with `dmux` and these words.
fn in_guide(words: &str) -> Vec<String> {
    let commands = GUIDE.lines().filter_map(|line| line.split_once("# dmux ")).map(|(_, command)| command);
    let command = commands.into_iter().find(|command| command.starts_with(words)).expect(words);
    shell::words(command)
}

/// The VLANs that the guide has the Ethernet switches pass.
pub fn vlans() -> Vec<u16> {
    let sentence = GUIDE.lines().find_map(|line| line.strip_prefix("- Ethernet switches that pass the VLANs")).unwrap();
    sentence.split(' ').flat_map(str::parse).collect()
}

impl Network {
    /// Nothing runs yet.
    pub fn new() -> Self {
        let [ethernet_switch, berlin, r1, alice, bob] = [(); 5].map(|()| NetNamespace::new().unwrap());
        let mut network = Self {
            processes: BTreeMap::new(),
            arguments: BTreeMap::new(),
            stopped: None,
            ethernet_switch,
            berlin,
            r1,
            alice,
            bob,
            dmux: sabotaged_dmux(),
            folder: tempfile::tempdir().unwrap(),
        };
        network.connect();
        network.configure();
        echo(network.r1.run(|| UdpSocket::bind("[::]:7")).unwrap().unwrap());
        network
    }

    fn connect(&self) {
        let uplink = End::of(&self.berlin, "eth0").address("10.0.1.10", 24).via("10.0.1.254");
        cable(End::here("berlin").address("10.0.1.254", 24), uplink).unwrap();
        let router = End::of(&self.r1, "eth0").address("203.0.113.100", 24).via("203.0.113.254");
        cable(End::here("r1").address("203.0.113.254", 24), router).unwrap();
        sysctl(HERE, "ipv4/ip_forward", "1").unwrap();
        route_prefix();
        forward_ipv6(&self.r1).unwrap();

        bridge(Some(&self.ethernet_switch), "lan").unwrap();
        let port = |name| End::of(&self.ethernet_switch, name).in_bridge("lan");
        cable(End::of(&self.berlin, "eth1"), port("access")).unwrap();
        cable(End::of(&self.alice, "eth0").mac(ALICE), port("alice")).unwrap();
        cable(End::of(&self.bob, "eth0").mac(BOB), port("bob")).unwrap();

        let passed: Vec<_> = vlans().iter().map(u16::to_string).collect();
        self.drop_frames("vlans", &["access", "alice", "bob"], &format!("vlan id != {{ {} }}", passed.join(", ")));
    }

    fn configure(&mut self) {
        let printed = dmux_lab::run(&mut self.command(&self.berlin, &in_guide("site new"))).unwrap();
        let commands = printed.lines().filter_map(|line| line.strip_prefix("  dmux "));
        for (daemon, command) in [Daemon::Switch, Daemon::Controller].into_iter().zip(commands) {
            self.arguments.insert(daemon, command.split(' ').map(str::to_owned).collect());
        }

        for words in ["ca provider", "ca router"] {
            dmux_lab::run(&mut self.command(&self.berlin, &in_guide(words))).unwrap();
        }
        self.arguments.insert(Daemon::Router, in_guide("router"));
        self.arguments.insert(Daemon::Alice, in_guide("client"));

        // The hosts share /etc/machine-id, from which both would derive one address.
        let identity = ["--identity", "bob-identity"].map(str::to_owned);
        self.arguments.insert(Daemon::Bob, [in_guide("client"), identity.into()].concat());
    }

    /// Has the Ethernet switch drop the frames that match and come in at these ports. `table` names the rule.
    pub fn drop_frames(&self, table: &str, ports: &[&str], matching: &str) {
        let mut chains = String::new();
        for port in ports {
            chains +=
                &format!("chain {port} {{ type filter hook ingress device {port} priority 0; {matching} drop; }};");
        }
        self.nft(&format!("table netdev {table} {{ {chains} }}"));
    }

    pub fn nft(&self, script: &str) {
        nft(Some(&self.ethernet_switch), script).unwrap();
    }

    pub fn configuration(&self) -> PathBuf {
        self.folder.path().join("dmux/controller.toml")
    }

    fn command(&self, machine: &NetNamespace, arguments: &[String]) -> Command {
        // Bob needs `--identity`, which 0.1.2 lacks.
        let mut command = machine.command(if std::ptr::eq(machine, &self.bob) { DMUX } else { &self.dmux });
        command.args(arguments).current_dir(&self.folder).env_remove("DMUX_API");
        command.env("XDG_CONFIG_HOME", self.folder.path()).env("XDG_STATE_HOME", self.folder.path());
        command
    }

    fn at_berlin(&self, arguments: &[String]) -> Status {
        Status::of(&mut self.command(&self.berlin, arguments))
    }

    fn run_at_berlin(&self, line: &str) -> Status {
        self.at_berlin(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }
}

/// The upstream router's route to the anycast prefix. The kernel drops it with the link.
pub fn route_prefix() {
    ip("route replace 198.51.100.0/24 via 10.0.1.1");
}

impl Setup for Network {
    type Fault = Case;

    fn start(&mut self) {
        for (&daemon, arguments) in &self.arguments {
            let is_running = self.processes.get_mut(&daemon).is_some_and(|process| process.check().is_ok());
            if is_running || self.stopped == Some(daemon) {
                continue;
            }
            let machine = match daemon {
                Daemon::Switch | Daemon::Controller => &self.berlin,
                Daemon::Router => &self.r1,
                Daemon::Alice => &self.alice,
                Daemon::Bob => &self.bob,
            };

            // The guide starts the endpoints last. One that is refused asks again only after 30 s.
            if daemon == Daemon::Alice {
                self.await_controller();
                self.complete();
            }
            let process = Process::spawn(self.folder.path(), &format!("{daemon:?}"), &self.command(machine, arguments));
            self.processes.insert(daemon, process.unwrap());
        }
    }

    fn wipe(&mut self) {
        self.processes.clear();
        // It is missing before the first start.
        let _ = fs::remove_dir_all(self.folder.path().join("dmux/data"));
    }

    fn complete(&self) {
        if !self.has_controller() || self.run_at_berlin("get metanets").text.contains("video") {
            return;
        }
        if self.at_berlin(&in_guide("access-link create")).is_well() {
            self.at_berlin(&in_guide("metanet create"));
        }
    }

    /// One fault after the other makes the router count as flapping. The command fails if it has no penalty.
    fn forgive(&self) {
        self.run_at_berlin("router clear-penalty 203.0.113.100:51700");
    }

    fn status(&self) -> Status {
        self.run_at_berlin("status")
    }

    fn failing_clients(&self) -> Vec<&'static str> {
        std::thread::scope(|scope| {
            let clients = [("alice", &self.alice), ("bob", &self.bob)]
                .map(|(name, machine)| (name, scope.spawn(move || machine.run(ask_router).unwrap())));
            clients.into_iter().filter_map(|(name, client)| client.join().unwrap().err().map(|_| name)).collect()
        })
    }
}

impl Network {
    /// Other commands would wait for a controller that hangs.
    fn has_controller(&self) -> bool {
        self.status().text.contains("leader: ")
    }

    /// Gives up soon, because the fault may keep it from starting.
    fn await_controller(&self) {
        let _ = dmux_lab::wait::until(Duration::from_secs(4), "a leader", || self.has_controller().then_some(()));
    }
}

fn ask_router() -> io::Result<()> {
    ask_by_udp(ECHO_SERVER.parse().unwrap())
}
