//! Three gateways as in docs/guide/sites.md. BIRD spreads the clients over all of them, and the protocol router and
//! the members are at site 2, so clients need the paths between the sites. The status is read at site 3, whose daemons are never touched.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use dmux_lab::machine::{HERE, sysctl};

use super::disks::{Disk, keep_mounts_private};
use super::faults::{Fault, Place, SPOILT_SITE};
use crate::sabotage::clients::{ask_by_tcp, ask_by_udp};
use crate::sabotage::{Setup, Status, sabotaged_dmux};
use crate::support::bgp::{ROUTER_AS, SITE_AS};
use crate::support::namespace::ip;
use crate::support::shell::path_with_dmux;
use crate::support::sites::{ALL, CONTROLLER, GROUP, SERVER, Sites};
use crate::support::{DMUX, Process};

pub const GUIDE: &str = include_str!("../../../../../docs/guide/sites.md");
const GROUP_OVER_IPV6: &str = "[2001:db8::20]:7";
const SERVICES: [&str; 3] = [
    "prefix create 2001:db8::/48",
    "group create 198.51.100.20:7/tcp --name tcp --ipv6 2001:db8::20",
    "group create 198.51.100.20:7/udp --name udp",
];
/// Flows of each kind, which the upstream router spreads over the gateways.
const FLOWS: usize = 12;
const UNTOUCHED_SITE: usize = 3;
/// What the daemons read and write. The gateway of site 2 also has the registrations.
pub const DIRECTORIES: [(Machine, &str); 8] = [
    (Machine::Gateway(1), "dmux/data"),
    (Machine::Gateway(1), "switch-state"),
    (Machine::Gateway(1), "own"),
    (Machine::Gateway(1), "dmux/authority"),
    (Machine::Gateway(2), "dmux/data"),
    (Machine::Gateway(2), "switch-state"),
    (Machine::Server, "member"),
    (Machine::Server, "router"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Machine {
    Gateway(usize),
    /// The server of site 2.
    Server,
}

pub struct Daemon {
    pub name: String,
    pub machine: Machine,
    pub program: String,
    pub arguments: Vec<String>,
    /// `None` while it is to be started.
    pub process: Option<Process>,
    /// It is not to be started.
    pub is_stopped: bool,
}

impl Daemon {
    pub fn may_be_touched(&self) -> bool {
        self.machine != Machine::Gateway(UNTOUCHED_SITE)
    }
}

pub struct Network {
    pub daemons: Vec<Daemon>,
    /// Those of [`DIRECTORIES`], or none.
    pub disks: Vec<Disk>,
    /// `None` only during its restart.
    bird: Option<Process>,
    pub sites: Sites,
}

impl Network {
    /// Nothing runs yet.
    pub fn new() -> Self {
        let sites = Sites::without_bgp_router(true).embedded();
        for n in ALL {
            sites.edit(n, |text| text + "bfd_ms = 1000\n");
        }
        let bird = Some(start_bird(&sites));
        sysctl(HERE, "ipv6/conf/all/keep_addr_on_down", "1").unwrap();

        let dmux = sabotaged_dmux();
        let daemon = |name: String, machine, line: &str| Daemon {
            name,
            machine,
            program: dmux.clone(),
            arguments: line.split(' ').map(str::to_owned).collect(),
            process: None,
            is_stopped: false,
        };
        let mut daemons = Vec::new();
        let switch = GUIDE.lines().find_map(|line| line.strip_prefix("dmux switch ")).unwrap();
        for n in ALL {
            daemons.push(daemon(format!("the switch of g{n}"), Machine::Gateway(n), &format!("switch {switch}")));
            daemons.push(daemon(format!("the controller of g{n}"), Machine::Gateway(n), CONTROLLER));
        }
        let router = "router --address 10.1.2.2 --protocol 41 --provider 7 --credentials router --echo";
        daemons.push(daemon("the router".into(), Machine::Server, router));
        for transport in ["tcp", "udp"] {
            let member = format!("member --group {GROUP}/{transport} --server 10.1.2.2:7 --credentials member");
            daemons.push(daemon(format!("the member of {transport}"), Machine::Server, &member));
        }
        let arguments = ["-c", SERVER, "2"].map(str::to_owned).into();
        daemons.push(Daemon {
            program: "python3".into(),
            arguments,
            ..daemon("the server".into(), Machine::Server, "")
        });
        Self { daemons, disks: Vec::new(), bird, sites }
    }

    /// With a disk for each of [`DIRECTORIES`]. The switches save their registers, as the package's unit has them do.
    pub fn with_disks() -> Self {
        keep_mounts_private();
        let mut network = Self::new();
        for (machine, directory) in DIRECTORIES {
            let site = if let Machine::Gateway(n) = machine { n } else { 2 };
            network.disks.push(Disk::under(network.sites.path(site, directory)));
        }
        for switch in network.daemons.iter_mut().filter(|daemon| daemon.name.starts_with("the switch")) {
            switch.arguments.push("--state-dir=switch-state".into());
        }
        network
    }

    /// Runs commands that must succeed, in the directory of the spoilt site. Returns their output.
    pub fn shell(&self, place: Place, script: &str) -> String {
        let mut shell = match place {
            Place::Router => Command::new("sh"),
            Place::Gateway => self.sites.gateways[SPOILT_SITE - 1].command("sh"),
        };
        shell.args(["-ec", script]).env("PATH", path_with_dmux()).current_dir(self.sites.path(SPOILT_SITE, ""));
        dmux_lab::run(&mut shell).unwrap()
    }

    pub fn set_link(&self, interface: &str, state: &str) {
        ip(&format!("link set {interface} {state}"));
        if state == "up" {
            // The kernel has dropped it.
            ip(&format!("address replace fe80::1/64 dev {interface} nodad"));
        }
    }
}

impl Setup for Network {
    type Fault = Fault;

    fn start(&mut self) {
        for daemon in &mut self.daemons {
            let is_running = daemon.process.as_mut().is_some_and(|process| process.check().is_ok());
            if is_running || daemon.is_stopped {
                continue;
            }
            let (namespace, site) = match daemon.machine {
                Machine::Gateway(n) => (&self.sites.gateways[n - 1], n),
                Machine::Server => (&self.sites.servers[1], 2),
            };
            let mut command = namespace.command(&daemon.program);
            command.args(&daemon.arguments).current_dir(self.sites.path(site, ""));
            daemon.process = Some(self.sites.spawn(&command));
        }
    }

    fn wipe(&mut self) {
        for daemon in &mut self.daemons {
            daemon.process = None;
        }
        for n in ALL {
            // It is missing before the first start, and only emptied if it is a disk of its own.
            let _ = fs::remove_dir_all(self.sites.path(n, "dmux/data"));
        }
    }

    /// Fails without a quorum, which the status then has to report.
    fn complete(&self) {
        if self.sites.output(UNTOUCHED_SITE, "get groups").1.contains("udp") {
            return;
        }
        for command in SERVICES {
            if self.sites.output(UNTOUCHED_SITE, command).0 != Some(0) {
                return;
            }
        }
    }

    /// One fault after the other makes the router count as flapping. The command fails if it has no penalty.
    fn forgive(&self) {
        self.sites.output(UNTOUCHED_SITE, "router clear-penalty 10.1.2.2:51700");
    }

    /// BIRD can stay in the state `flush` after a controller has restarted without IPv6; see docs/guide/routing.md.
    fn restart_stuck_program(&mut self, fault: &Fault) -> bool {
        let concerns_ipv6 = matches!(fault, Fault::Key { what, .. } if what.starts_with("site.ipv6"));
        if !concerns_ipv6 {
            return false;
        }

        let mut birdc = Command::new("birdc");
        birdc.args(["-s", "bird.ctl", "show", "protocols"]).current_dir(self.sites.folder.path());
        let protocols = dmux_lab::outcome(&mut birdc).unwrap().text;
        if !protocols.split_whitespace().any(|word| word == "flush") {
            return false;
        }

        self.bird = None;
        self.bird = Some(start_bird(&self.sites));
        true
    }

    fn status(&self) -> Status {
        let (code, text) = self.sites.output(UNTOUCHED_SITE, "status");
        Status { code, text }
    }

    fn failing_clients(&self) -> Vec<&'static str> {
        let flows = |visit: fn(SocketAddr) -> std::io::Result<()>, to: &str| {
            let to = to.parse().unwrap();
            let all = move || (0..FLOWS).all(|_| visit(to).is_ok());
            self.sites.client.run(all).unwrap()
        };
        let ping = |service: &str| {
            let mut command = self.sites.client.command(DMUX);
            command
                .args(["ping", "--protocol", "41", "--count", "1", "--service", service])
                .output()
                .unwrap()
                .status
                .success()
        };

        std::thread::scope(|scope| {
            let clients = [
                ("TCP", scope.spawn(|| flows(visit_by_tcp, GROUP))),
                ("UDP", scope.spawn(|| flows(ask_by_udp, GROUP))),
                ("TCP over IPv6", scope.spawn(|| flows(visit_by_tcp, GROUP_OVER_IPV6))),
                ("UDP over IPv6", scope.spawn(|| flows(ask_by_udp, GROUP_OVER_IPV6))),
                ("tunnel", scope.spawn(|| (0..FLOWS / 3).all(|_| ping("198.51.100.1")))),
                ("tunnel over IPv6", scope.spawn(|| ping("2001:db8::1"))),
            ];
            clients.into_iter().filter_map(|(name, client)| (!client.join().unwrap()).then_some(name)).collect()
        })
    }
}

/// The upstream router of all sites, configured as in docs/guide/routing.md and ipv6.md.
fn start_bird(sites: &Sites) -> Process {
    let mut config = "
        router id 10.0.1.254;
        protocol device { scan time 1; }
        protocol kernel { merge paths on; ipv4 { export all; }; }
        protocol kernel { merge paths on; ipv6 { export all; }; }
        protocol bfd { }
        ipv4 table site2;
        protocol pipe { table master4; peer table site2; export where from = 10.0.2.10; import none; }
        protocol kernel { kernel table 2; ipv4 { table site2; export all; }; }"
        .to_owned();
    for n in ALL {
        config += &format!(
            "
            protocol bgp {{
                local 10.0.{n}.254 as {ROUTER_AS}; neighbor 10.0.{n}.10 as {SITE_AS}; direct; bfd on;
                error wait time 1, 1; connect delay time 1;
                ipv4 {{ import where net = 198.51.100.0/24; export none; }};
                ipv6 {{ import where net = 2001:db8::/48; export none; next hop address 2001:db8:{n}::fe; }};
            }}"
        );
    }

    fs::write(sites.folder.path().join("bird.conf"), config).unwrap();
    let mut command = Command::new("bird");
    sites.spawn(command.args(["-f", "-c", "bird.conf", "-s", "bird.ctl"]).current_dir(sites.folder.path()))
}

fn visit_by_tcp(to: SocketAddr) -> std::io::Result<()> {
    ask_by_tcp(to, b"?")
}
