//! Three sites as in docs/guide/sites.md, around one BGP router, which is the test's namespace. It distributes the client's
//! flows over all gateways that announce. A server reaches its own site's gateway while that announces.
//!
//! ```text
//!   client 10.2.0.2 ── router ─┬─ gateway N: 10.0.N.1, its machine 10.0.N.10
//!                              └─ server N: 10.1.N.2
//! ```

use std::fs;
use std::process::Command;

use dmux_controller::speaker::CollectedRoutes;
use dmux_lab::machine::{HERE, disable_tx_offload, sysctl};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, routed_machine};
use dmux_lab::{Switch, SwitchKind};
use tempfile::TempDir;

use super::bgp::{ROUTER_AS, SITE_AS, start_router};
use super::namespace::ip;
use super::{DMUX, Process, wait};

pub const ALL: [usize; 3] = [1, 2, 3];
pub const GROUP: &str = "198.51.100.20:7";
pub const CONTROLLER: &str = "controller --config dmux/controller.toml --bootstrap";
const PREFIX: &str = "198.51.100.0/24";

/// Answers each datagram and each byte of a connection with its argument.
pub const SERVER: &str = "import asyncio, sys
class Server(asyncio.Protocol):
    def connection_made(self, transport): self.transport = transport
    def data_received(self, data): self.transport.write(sys.argv[1].encode() * len(data))
    def datagram_received(self, data, source): self.transport.sendto(sys.argv[1].encode(), source)
loop = asyncio.new_event_loop()
loop.run_until_complete(loop.create_server(Server, None, 7, backlog=1000))
loop.run_until_complete(loop.create_datagram_endpoint(Server, ('0.0.0.0', 7)))
loop.run_forever()";

fn route(routes: &CollectedRoutes) {
    let hops: Vec<_> = routes.values().flat_map(|routes| routes.values()).map(|route| route.next_hop).collect();
    let set = |table: &str, hops: Vec<String>| match hops.is_empty() {
        true => ip(&format!("route replace throw {PREFIX} table {table}")),
        false => ip(&format!("route replace {PREFIX} table {table} nexthop via {}", hops.join(" nexthop via "))),
    };
    for n in ALL {
        set(
            &n.to_string(),
            hops.iter().filter(|hop| usize::from(hop.octets()[2]) == n).map(ToString::to_string).collect(),
        );
    }
    set("main", hops.iter().map(ToString::to_string).collect());
}

/// A machine with the address NET.LAST. The router's end of its cable has this name and the address NET.254.
fn machine(name: &str, net: &str, last: u8) -> NetNamespace {
    let machine = routed_machine(End::here(name), format!("{net}.254"), format!("{net}.{last}")).unwrap();
    if SwitchKind::of_tests() != SwitchKind::Embedded {
        disable_tx_offload(HERE, name).unwrap();
    }
    machine
}

pub struct Site {
    pub switch: Process,
    pub controller: Process,
}

pub struct Sites {
    pub client: NetNamespace,
    pub gateways: [NetNamespace; 3],
    pub servers: [NetNamespace; 3],
    pub folder: TempDir,
    switch: SwitchKind,
}

impl Sites {
    /// Cables and configurations, with provider 7.
    pub fn new() -> Self {
        Self::with(false)
    }

    /// With IPv6, the client is 2001:db8:c::2, and gateway N 2001:db8:N::1. The routes to the IPv6 prefix are static.
    pub fn with(has_ipv6: bool) -> Self {
        let sites = Self::without_bgp_router(has_ipv6);
        if has_ipv6 {
            ip("route add 2001:db8::/48 via 2001:db8:1::1");
        }
        start_router(([0, 0, 0, 0], 179).into(), &ALL.map(|n| [10, 0, n as u8, 10].into()), route);
        sites
    }

    /// The caller starts a BGP daemon, which fills the main routing table, and table N for the server of site N.
    pub fn without_bgp_router(has_ipv6: bool) -> Self {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
        rustix::process::setrlimit(
            rustix::process::Resource::Nofile,
            rustix::process::Rlimit { current: files, maximum: files },
        )
        .unwrap();
        for (key, value) in [
            ("ip_forward", "1"),
            ("fib_multipath_hash_policy", "1"),
            ("conf/all/rp_filter", "0"),
            ("conf/default/rp_filter", "0"),
        ] {
            sysctl(HERE, &format!("ipv4/{key}"), value).unwrap();
        }

        let sites = Self {
            client: machine("client", "10.2.0", 2),
            gateways: ALL.map(|n| machine(&format!("g{n}"), &format!("10.0.{n}"), 10)),
            servers: ALL.map(|n| machine(&format!("s{n}"), &format!("10.1.{n}"), 2)),
            folder: tempfile::tempdir().unwrap(),
            switch: SwitchKind::of_tests(),
        };
        if has_ipv6 {
            sysctl(HERE, "ipv6/conf/all/forwarding", "1").unwrap();
            for ((name, net), machine) in [("g1", 1), ("g2", 2), ("g3", 3), ("client", 0xc)]
                .into_iter()
                .zip(sites.gateways.iter().chain([&sites.client]))
            {
                ip(&format!("address add 2001:db8:{net:x}::fe/64 dev {name} nodad"));
                ip(&format!("address add fe80::1/64 dev {name} nodad"));
                machine.ip(&format!("address add 2001:db8:{net:x}::2/64 dev eth0 nodad")).unwrap();
                machine.ip("route add default via fe80::1 dev eth0").unwrap();
            }
        }

        ALL.iter().for_each(|n| fs::create_dir_all(sites.path(*n, "dmux/authority")).unwrap());
        sites.run(1, "ca init --out ../controllers --name controllers");
        sites.run(1, "ca init --out ../authority --name network");
        sites.run(1, "ca provider --ca ../authority --id 7 --protocol 41 --name provider --out ../provider");
        for n in ALL {
            ip(&format!("rule add iif s{n} priority 100 table {n}"));
            fs::copy(sites.path(n, "../authority/ca.crt"), sites.path(n, "dmux/authority/ca.crt")).unwrap();
            sites.run(n, &format!("ca controller --ca ../controllers --name g{n} --host 10.0.{n}.10 --out own"));
            sites.run(n, &format!("ca member --ca ../authority --group {GROUP}/tcp --group {GROUP}/udp --address 10.1.{n}.2 --name s{n} --out member"));
            sites.run(n, &format!("ca router --ca ../provider --address 10.1.{n}.2 --name r{n} --out router"));
            let ipv6 = if has_ipv6 { format!(" --ipv6-address 2001:db8:{n}::1") } else { String::new() };
            let first = ALL.map(|n| format!("{n}=10.0.{n}.10:51720")).join(",");
            sites.run(n, &format!("site new --id {n} --name g{n} --address 10.0.{n}.1 --interface eth0 --credentials own --controller {first}{ipv6} --out dmux"));
            sites.edit(n, |text| format!("{text}\n[announce]\nas = {SITE_AS}\n[[announce.neighbours]]\naddress = '10.0.{n}.254'\nas = {ROUTER_AS}\n"));
        }
        sites
    }

    pub fn embedded(self) -> Self {
        Self { switch: SwitchKind::Embedded, ..self }
    }

    pub fn path(&self, n: usize, file: &str) -> std::path::PathBuf {
        self.folder.path().join(n.to_string()).join(file)
    }

    pub fn edit(&self, n: usize, change: impl FnOnce(String) -> String) {
        let file = self.path(n, "dmux/controller.toml");
        fs::write(&file, change(fs::read_to_string(&file).unwrap())).unwrap();
    }

    fn command(&self, machines: &[NetNamespace], n: usize, program: &str, line: &str) -> Command {
        let mut command = machines[n - 1].command(program);
        command.args(line.split(' ')).current_dir(self.path(n, ""));
        command
    }

    /// Runs `dmux LINE` on a gateway's machine. Returns the exit status and all output.
    pub fn output(&self, n: usize, line: &str) -> (Option<i32>, String) {
        let outcome = dmux_lab::outcome(&mut self.command(&self.gateways, n, DMUX, line)).unwrap();
        (outcome.code, outcome.text)
    }

    pub fn run(&self, n: usize, line: &str) -> String {
        let (status, text) = self.output(n, line);
        assert_eq!(status, Some(0), "{line}: {text}");
        text
    }

    /// Waits until `dmux status` has this exit status and text at each of some gateways.
    pub fn until_status(&self, at: &[usize], status: i32, text: &str) {
        for n in at {
            let mut last = Default::default();
            let is_so = || {
                last = self.output(*n, "status");
                (last.0 == Some(status) && last.1.contains(text)).then_some(())
            };
            assert!(dmux_lab::wait::until(super::PATIENCE, text, is_so).is_ok(), "{status}, {text} at {n}: {last:?}");
        }
    }

    pub fn daemon(&self, n: usize, program: &str, line: &str) -> Process {
        self.spawn(&self.command(&self.gateways, n, program, line))
    }

    pub fn spawn(&self, command: &Command) -> Process {
        Process::spawn_numbered(self.folder.path(), "daemon", command).unwrap()
    }

    pub fn start(&self) -> [Site; 3] {
        self.start_with(DMUX, DMUX)
    }

    /// Starts the gateways with these programs, and waits until all announce.
    pub fn start_with(&self, switch: &str, controller: &str) -> [Site; 3] {
        let mut on_eth0 = Switch::on_eth0(self.switch);
        let is_this_release = self.switch == SwitchKind::Embedded && switch == DMUX;
        if is_this_release {
            on_eth0.add_options(&["--state-dir=switch-state"]);
        }
        let switch = on_eth0.command(Command::new(switch), false).unwrap();
        let sites = ALL.map(|n| Site {
            switch: self.spawn(
                self.gateways[n - 1]
                    .command(switch.get_program().to_str().unwrap())
                    .args(switch.get_args())
                    .current_dir(self.path(n, "")),
            ),
            controller: self.daemon(n, controller, CONTROLLER),
        });
        self.until_routes(&ALL);
        self.until_status(&[1], 0, "all is well");
        sites
    }

    /// Waits until the router uses exactly these gateways.
    pub fn until_routes(&self, to: &[usize]) {
        wait(&format!("the routes to {to:?}"), || {
            let routes = ip(&format!("route show {PREFIX}"));
            ALL.iter().all(|n| routes.contains(&format!("via 10.0.{n}.1 ")) == to.contains(n)).then_some(())
        });
    }

    /// Runs `dmux LINE` on a site's server.
    pub fn on_server(&self, n: usize, line: &str) -> Process {
        self.spawn(&self.command(&self.servers, n, DMUX, line))
    }

    /// A program that answers with the site's number, and its members of the groups of these transports.
    pub fn serve(&self, n: usize, transports: &[&str]) -> Vec<Process> {
        let mut processes =
            vec![self.spawn(self.servers[n - 1].command("python3").args(["-c", SERVER, &n.to_string()]))];
        for transport in transports {
            self.run(n, &format!("group create {GROUP}/{transport} --name {transport}"));
            let member = self.on_server(
                n,
                &format!("member --group {GROUP}/{transport} --server 10.1.{n}.2:7 --credentials member"),
            );
            wait("the server joins", || member.log().contains("is a member").then_some(()));
            processes.push(member);
        }
        processes
    }
}
