//! A gateway as processes: the embedded switch, a controller, and UDP links to hosts that the test plays.

mod api;
pub mod bgp;
pub mod cloud;
pub mod members;
pub mod namespace;
pub mod prometheus;
pub mod shell;
pub mod sites;

use std::fs::File;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dmux_host::link::LinkSpec;
use dmux_host::loopback::free_address;
use dmux_lab::{Cluster, Outcome, Router, SwitchKind, Testbed, far_end, free_link};
use dmux_wire::{MacAddr, ProtocolId, ProviderId};
use tempfile::TempDir;

pub use api::Api;
pub use dmux_lab::Process;
pub use dmux_lab::testing::{PATIENCE, wait};
use namespace::Host;

/// The program under test.
pub const DMUX: &str = env!("CARGO_BIN_EXE_dmux");
/// The files of the gateway program, without their extensions.
pub const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../bmv2-configs/gateway");
/// The gateway's address.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// MAC address of all its ports.
pub const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
/// Address of the host on a port.
pub fn host_address(port: u16) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, port as u8)
}

/// Another address of the host on a port: 198.18.PORT.0/24 is routed to it.
pub fn client_address(port: u16, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, port as u8, last)
}

/// The MAC address of the host on a port.
pub fn host_mac(port: u16) -> MacAddr {
    MacAddr([2, 0, 0, 0, 9, port as u8])
}

/// A testbed in a new folder, with the CA that controllers trust.
pub fn testbed() -> (TempDir, Testbed) {
    let dir = tempfile::tempdir().expect("a folder");
    let testbed = Testbed::new(DMUX.as_ref(), dir.path()).unwrap();
    testbed.create_authority().unwrap();
    (dir, testbed)
}

/// Gateways `g1`, `g2`, … without ports. The controllers of the first `members` form a cluster; the others may join it.
fn gateways(count: usize, members: usize) -> Vec<dmux_lab::Gateway> {
    let mut cluster = Cluster::new(&["g1", "g2", "g3", "g4"][..count], Path::new(PROGRAM)).unwrap();
    cluster.set("cluster.heartbeat_ms", 50);
    for gateway in &mut cluster.gateways {
        gateway.set("data", format!("data{}", gateway.id));
        for node in members + 1..=count {
            gateway.configure(|config| config.without(&format!("cluster.members.{node}")));
        }
    }
    cluster.gateways
}

/// As [`gateways`], with one port each, for controllers that run without a switch.
pub fn controllers<const N: usize>(members: usize) -> [dmux_lab::Gateway; N] {
    let mut gateways = gateways(N, members);
    for gateway in &mut gateways {
        let mac = gateway.mac;
        gateway.configure(|config| config.port(1, "wan", mac));
    }
    gateways.try_into().unwrap()
}

/// Sets several keys of a section of a controller's configuration.
pub fn set_section(gateway: &mut dmux_lab::Gateway, section: &str, keys: &[(&str, &str)]) {
    for (key, value) in keys {
        gateway.set(&format!("{section}.{key}"), *value);
    }
}

/// The text of a page below docs/. It is read when the test runs, so that a change of the manual needs no build.
pub fn manual(page: &str) -> &'static str {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())).leak()
}

/// Takes the lock of the tests that keep the CPUs busy, and of those that check rates or delays. These run one at a time,
/// beside the tests that mostly wait.
///
/// The lock is a file's, because nextest runs each test in a process of its own. Closing the file releases it.
#[must_use]
pub fn reserve_processors() -> Option<File> {
    // A test that has run itself again in a namespace holds the lock already, in its outer process.
    if dmux_lab::namespace::is_inside() {
        return None;
    }
    let file = File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("processors.lock")).expect("a lock file");
    file.lock().expect("the lock");
    Some(file)
}

/// Distinct free loopback addresses for daemons, reserved while the tests run.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    (0..count).map(|_| free_address().expect("a free port")).collect()
}

/// Runs dmux, which must succeed. Returns its output.
pub fn succeed(arguments: &[&str]) -> String {
    dmux_lab::run(Command::new(DMUX).args(arguments)).unwrap_or_else(|error| panic!("{error}"))
}

/// Runs a `dmux` command at the controller with this API address. It must succeed.
pub fn run_at(api: &str, line: &str) -> String {
    succeed(&line.split_whitespace().chain(["--api", api]).collect::<Vec<_>>())
}

/// As [`run_at`], for a command that may fail.
pub fn outcome_at(api: &str, line: &str) -> Outcome {
    dmux_lab::outcome(Command::new(DMUX).args(line.split(' ')).args(["--api", api])).unwrap()
}

/// The answer of `dmux get RESOURCE` at the controller with this API address.
pub fn get(api: &str, resource: &str) -> serde_json::Value {
    serde_json::from_str(&run_at(api, &format!("get {resource} -o json"))).expect("JSON")
}

/// Runs dmux, which must exit with status 1 and one line on standard error that contains all of these words and no
/// repetition.
pub fn refused(arguments: &[&str], words: &[&str]) {
    let output = Command::new(DMUX).args(arguments).output().expect("dmux runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {said}");
    assert_eq!(said.lines().count(), 1, "{said}");
    assert_no_repeated_errors(&said);
    for word in words {
        assert!(said.contains(word), "{arguments:?} does not say {word:?}: {said}");
    }
}

/// Checks that an operating system error appears only once in a chain of causes.
pub fn assert_no_repeated_errors(said: &str) {
    let parts: Vec<_> = said.trim_end().split(": ").filter(|part| part.contains("os error")).collect();
    for (n, part) in parts.iter().enumerate() {
        assert!(!parts[n + 1..].iter().any(|later| later.contains(part)), "{part:?} is repeated: {said}");
    }
}

/// Options of a test gateway.
struct Site<'a> {
    /// Number of hosts on the access LAN, from port 1, and of hosts on the WAN ports after them.
    lan: u16,
    wan: u16,
    /// Keepalive timers, ms.
    keepalive: u32,
    expire_after: u32,
    /// Options of the switch's ports, such as ",loss=1%".
    port_options: &'a str,
    /// Network interfaces that replace the links of the first ports.
    interfaces: &'a [&'a str],
    /// Number of other controllers in the cluster. Their gateways have no switch.
    others: usize,
    /// Starts a proxy for the switch's P4Runtime address, and returns the proxy's address.
    before: Option<&'a dyn Fn(SocketAddr) -> SocketAddr>,
    /// `None`: the kind of all tests.
    switch: Option<SwitchKind>,
    /// The value of `switch.pipeline`.
    program: &'a str,
}

const SITE: Site<'_> = Site {
    lan: 0,
    wan: 0,
    keepalive: 200,
    expire_after: 1000,
    port_options: "",
    interfaces: &[],
    others: 0,
    before: None,
    switch: None,
    program: PROGRAM,
};
const ACCESS: Site<'_> = Site { lan: 2, wan: 1, ..SITE };

/// A gateway with hosts on its first ports.
pub struct Gateway {
    pub switch: Process,
    pub controller: Process,
    pub api: Api,
    /// Prometheus address of the controller.
    pub metrics: SocketAddr,
    /// Raft address of the controller.
    pub cluster: SocketAddr,
    /// The other controllers in the cluster, and their APIs.
    pub others: Vec<(Process, Api)>,
    /// For each host: the test's socket, and the host's end of the link.
    links: Vec<(UdpSocket, LinkSpec)>,
    pub testbed: Testbed,
    /// Dropped last, because the processes of a failed test print their logs when they are dropped.
    pub dir: TempDir,
}

impl Gateway {
    /// Starts a gateway with this number of WAN hosts, and waits until its switch is programmed.
    pub fn start(hosts: u16) -> Self {
        Self::start_with(hosts, 200, 1000)
    }

    /// As `start_on`, with this kind of switch.
    pub fn start_with_switch(kind: SwitchKind, interfaces: &[&str], hosts: u16) -> Self {
        Self::start_site(&Site { wan: hosts, interfaces, switch: Some(kind), ..SITE })
    }

    /// Starts a gateway with two WAN hosts, this kind of switch, and this value of `switch.pipeline`.
    pub fn start_with_program(kind: SwitchKind, program: &str) -> Self {
        Self::start_site(&Site { wan: 2, switch: Some(kind), program, ..SITE })
    }

    /// As `start_with_program`, in a cluster with two other gateways' controllers, which have the built-in program.
    pub fn start_cluster_with_program(program: &str) -> Self {
        Self::start_site(&Site { wan: 2, others: 2, program, ..SITE })
    }

    /// Starts a gateway with network interfaces instead of the first hosts' links.
    pub fn start_on(interfaces: &[&str], hosts: u16) -> Self {
        Self::start_site(&Site { wan: hosts, interfaces, ..SITE })
    }

    /// Starts a gateway with a host in a namespace on each of its ports. Their cables end here as `port1`, `port2`, ….
    pub fn start_with_hosts<const N: usize>() -> ([Host; N], Self) {
        let interfaces = &["port1", "port2", "port3"][..N];
        let hosts = std::array::from_fn(|index| Host::on(index as u16 + 1, interfaces[index]));
        (hosts, Self::start_on(interfaces, N as u16))
    }

    /// As `start_on`, in a cluster with two other gateways' controllers.
    pub fn start_cluster_on(interfaces: &[&str], hosts: u16) -> Self {
        Self::start_site(&Site { wan: hosts, interfaces, others: 2, ..SITE })
    }

    /// Starts a gateway with other keepalive timers, ms.
    pub fn start_with(hosts: u16, keepalive: u32, expire_after: u32) -> Self {
        Self::start_site(&Site { wan: hosts, keepalive, expire_after, ..SITE })
    }

    /// Starts a gateway with all hosts on one access LAN, whose provisioned VLAN is 100 and multipoint VLAN 200.
    pub fn start_lan(hosts: u16) -> Self {
        Self::start_site(&Site { lan: hosts, ..SITE })
    }

    /// Starts a gateway with hosts on two ports of an access LAN, and one on WAN port 3.
    pub fn start_access() -> Self {
        Self::start_site(&ACCESS)
    }

    /// As `start_access`, with a proxy between controller and switch.
    pub fn start_access_behind(before: &dyn Fn(SocketAddr) -> SocketAddr) -> Self {
        Self::start_site(&Site { before: Some(before), ..ACCESS })
    }

    /// As `start_access`, with losses on the links to the hosts.
    pub fn start_lossy_access() -> Self {
        Self::start_site(&Site { port_options: ",loss=25%", ..ACCESS })
    }

    /// As `start_access`, with network interfaces as the first ports.
    pub fn start_access_on(interfaces: &[&str]) -> Self {
        Self::start_site(&Site { interfaces, ..ACCESS })
    }

    /// As `start_access`, in a cluster with two other gateways' controllers.
    pub fn start_cluster_access() -> Self {
        Self::start_site(&Site { others: 2, ..ACCESS })
    }

    fn start_site(site: &Site<'_>) -> Self {
        let (dir, testbed) = testbed();
        let nodes = 1 + site.others;
        let mut gateways = gateways(nodes, nodes);
        for gateway in &mut gateways {
            gateway.set("dmux.keepalive_ms", site.keepalive);
            gateway.set("dmux.expire_after_ms", site.expire_after);
            let (lan, wan) = if gateway.id == 1 { (site.lan, site.wan) } else { (0, 1) };
            add_hosts(gateway, lan, wan);
        }
        let (own, others) = gateways.split_first_mut().expect("a gateway");
        own.switch.kind = site.switch.unwrap_or(own.switch.kind);
        own.set_pipeline(Path::new(site.program));
        let mut links = Vec::new();
        for port in 1..=site.lan + site.wan {
            let link = free_link().unwrap();
            let socket = UdpSocket::bind(link.local).expect("a socket");
            socket.connect(link.remote).expect("connect");
            socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout");
            links.push((socket, link));
            let interface = site.interfaces.get(usize::from(port) - 1);
            let device = interface.map_or_else(|| far_end(link).to_string(), |&name| name.to_owned());
            own.switch.add_port(port, &(device + site.port_options));
        }
        if let Some(before) = site.before {
            own.set("switch.p4runtime", before(own.switch.p4runtime).to_string());
        }
        let metrics = free_address().expect("a free port");
        own.set("metrics.listen", metrics.to_string());
        let [switch, controller] = testbed.start_gateway(own).unwrap();
        let start = |other: &dmux_lab::Gateway| {
            (testbed.start_controller(other, &["--bootstrap"]).unwrap(), Api::new(other.api))
        };
        let others = others.iter().map(start).collect();
        let api = Api::new(own.api);
        api.synced();
        Self { switch, controller, api, metrics, cluster: own.raft, others, links, testbed, dir }
    }

    /// Runs a `dmux` command at the gateway's controller. It must succeed.
    pub fn run(&self, line: &str) -> String {
        run_at(&self.api.address().to_string(), line)
    }

    /// Starts `dmux ARGUMENTS…` beside the gateway.
    pub fn spawn(&self, name: &str, arguments: &[&str]) -> Process {
        self.testbed.start(name, arguments).unwrap()
    }

    /// Starts the controller again with the same files.
    pub fn restart_controller(&mut self) {
        self.controller.restart().unwrap();
    }

    /// Starts the switch again, with empty tables.
    pub fn restart_switch(&mut self) {
        self.switch.restart().unwrap();
    }

    /// Sends a frame from the host on a port.
    pub fn send(&self, port: u16, frame: &[u8]) {
        self.links[usize::from(port) - 1].0.send(frame).expect("sent");
    }

    /// The same for a switch that may not have opened its port yet.
    pub fn try_send(&self, port: u16, frame: &[u8]) -> Option<usize> {
        self.links[usize::from(port) - 1].0.send(frame).ok()
    }

    /// Waits for the next frame to the host on a port.
    pub fn receive(&self, port: u16, what: &str) -> Vec<u8> {
        wait(what, || self.try_receive(port))
    }

    /// The next frame to the host on a port, if one arrives soon.
    pub fn try_receive(&self, port: u16) -> Option<Vec<u8>> {
        let mut buffer = [0; 2048];
        let length = self.links[usize::from(port) - 1].0.recv(&mut buffer).ok()?;
        Some(buffer[..length].to_vec())
    }

    /// Waits for a frame to the host on a port for which `take` returns a value. Repeats `frame` meanwhile, because the
    /// switch's meters or a busy machine may drop it.
    pub fn ask<T>(&self, port: u16, frame: &[u8], what: &str, take: impl Fn(&[u8]) -> Option<T>) -> T {
        let socket = &self.links[usize::from(port) - 1].0;
        let mut buffer = [0; 2048];
        wait(what, || {
            self.send(port, frame);
            while let Ok(length) = socket.recv(&mut buffer) {
                if let Some(found) = take(&buffer[..length]) {
                    return Some(found);
                }
            }
            None
        })
    }

    /// Releases the host's end of a port's link, for a process.
    fn release_link(&mut self, port: u16) -> LinkSpec {
        let (socket, link) = &mut self.links[usize::from(port) - 1];
        *socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        *link
    }

    /// Arguments `--link`, `--mac` and `--gateway-mac` for a command on a port. The test releases its end of the link.
    pub fn link_arguments(&mut self, port: u16) -> [String; 6] {
        let link = self.release_link(port).to_string();
        ["--link", &link, "--mac", &host_mac(port).to_string(), "--gateway-mac", &GATEWAY_MAC.to_string()]
            .map(String::from)
    }

    /// Starts `dmux endpoint -o json` on a port of the access LAN. The test releases its end of the link.
    pub fn endpoint(&mut self, port: u16, name: &str, more: &[&str]) -> Process {
        let link = self.release_link(port).to_string();
        let arguments = ["endpoint", "--output", "json", "--link", &link, "--mac", &host_mac(port).to_string()];
        self.spawn(name, &[&arguments, more].concat())
    }

    /// Starts `dmux router` on a port with a certificate for `certified`.
    pub fn router(&mut self, port: u16, certified: Ipv4Addr) -> Process {
        self.router_with(port, certified, &[])
    }

    /// As `router`, with more arguments.
    pub fn router_with(&mut self, port: u16, certified: Ipv4Addr, more: &[&str]) -> Process {
        self.start_router(port, "r", 7, certified, more)
    }

    /// Starts a provider's router on a port. It answers at 2001:db8::PORT, and to requests to all routers.
    pub fn named_router(&mut self, port: u16, name: &str, provider: u32) -> Process {
        let address = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, port).to_string();
        self.start_router(port, name, provider, host_address(port), &["--echo-address", &address])
    }

    /// Issues a router's certificate. Returns the directory with it.
    pub fn certify(&self, name: &str, provider: u32, certified: Ipv4Addr) -> String {
        self.testbed.issue_provider(ProviderId(provider), &[ProtocolId(41), ProtocolId(253)]).unwrap();
        self.testbed.issue_router(name, ProviderId(provider), certified).unwrap()
    }

    /// Issues a certificate with the name `s` to a group's member on the host at a port. Returns the path of `folder`,
    /// which then has it.
    pub fn certify_member(&self, folder: &str, group: &str, port: u16) -> String {
        let issued = self.testbed.issue_member("s", &[group.to_owned()], host_address(port)).unwrap();
        let credentials = self.testbed.path(folder);
        std::fs::rename(issued, &credentials).unwrap();
        credentials
    }

    fn start_router(&mut self, port: u16, name: &str, provider: u32, certified: Ipv4Addr, more: &[&str]) -> Process {
        self.certify(name, provider, certified);
        let router = Router {
            name,
            address: host_address(port),
            protocol: ProtocolId(41),
            provider: ProviderId(provider),
            link: self.release_link(port),
            mac: host_mac(port),
            gateway_mac: GATEWAY_MAC,
        };
        self.testbed.start_router(&router, &[&["--echo"], more].concat()).unwrap()
    }
}

/// Configures the ports of an access LAN and then WAN ports, each with a host and the clients behind it.
fn add_hosts(gateway: &mut dmux_lab::Gateway, lan: u16, wan: u16) {
    if lan > 0 {
        gateway.configure(|config| config.access_lan("lan", 1..=lan, GATEWAY_MAC, 0));
    }
    for port in 1..=lan + wan {
        if port > lan {
            gateway.configure(|config| config.port(port, "wan", GATEWAY_MAC));
        }
        let prefixes = [format!("{}/32", host_address(port)), format!("{}/24", client_address(port, 0))];
        gateway.configure(|config| config.next_hop(port, &format!("h{port}"), host_mac(port), &prefixes));
    }
}
