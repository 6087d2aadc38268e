//! SIGHUP makes a running controller adopt its changed file.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use dmux_lab::Switch;
use dmux_lab::bgp_routers::start_bird;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_wire::checksum::Sum;
use rustix::process::Signal;
use serde_json::Value;

use crate::next_hops::{answered, pinger};
use crate::support::namespace::inside;
use crate::support::{Gateway, PATIENCE, Process, get, host_address, manual, run_at, succeed, testbed, wait};

const API: &str = "127.0.0.1:51710";
const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// A host behind port 3.
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 3, 254);
/// Pause between an answer and the next ping, so that the pings leave the processors to the daemons.
const PING_PAUSE: Duration = Duration::from_micros(500);

/// A site with one uplink. Its timers outlast the stalls of a busy machine.
const SITE: &str = r#"
node = 1
data = "data"
authority = "authority/ca.crt"
gateway = { id = 1, name = "berlin", address = "10.0.1.1" }
switch = { p4runtime = "127.0.0.1:9559" }
cluster = { listen = "127.0.0.1:51720", heartbeat_ms = 50, members = { 1 = "127.0.0.1:51720" } }
api = { listen = "127.0.0.1:51710" }
dmux = { prefix = "198.51.100.0/24", registration = "198.51.100.2", services = { 1 = "198.51.100.1" } }
[[site.ports]]
number = 1
role = "wan"
mac = "02:00:00:00:00:01"
[[site.ports]]
number = 3
role = "wan"
mac = "02:00:00:00:00:03"
address = "10.0.3.1/24"
[site.next_hops]
server = { port = 3, address = "10.0.3.254", mtu = 1500, arp_timeout_ms = 4000 }
upstream = { port = 1, address = "10.0.1.254", mtu = 1500, arp_timeout_ms = 4000 }
[[site.routes]]
prefix = "0.0.0.0/0"
next_hops = ["upstream"]
[[site.routes]]
prefix = "10.0.3.0/24"
next_hops = ["server"]
[announce]
as = 64512
hold_s = 60
[[announce.neighbours]]
address = "10.0.1.254"
as = 65001
bfd_ms = 3000
"#;

/// A second uplink, with iBGP. The name of its next hop comes first, which renumbers the others.
const SECOND_UPLINK: &str = r#"
[[announce.neighbours]]
address = "10.0.2.254"
as = 64512
bfd_ms = 3000
[site.next_hops.backup]
port = 2
address = "10.0.2.254"
mtu = 1500
[[site.ports]]
number = 2
role = "wan"
mac = "02:00:00:00:00:02"
"#;

/// Writes the file, sends SIGHUP, and returns the log line with the outcome.
fn reload(controller: &Process, file: &Path, text: &str) -> String {
    let outcomes = || -> Vec<String> {
        controller.log().lines().filter(|line| line.contains("the configuration is")).map(str::to_owned).collect()
    };
    let earlier = outcomes().len();
    fs::write(file, text).unwrap();
    controller.signal(Signal::HUP).unwrap();
    wait("the reload has an outcome", || outcomes().get(earlier).cloned())
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing in: {text}");
}

/// The machine 10.0.NET.254, behind the interface ethNET of this one.
fn machine(net: u8) -> NetNamespace {
    let machine = NetNamespace::new().unwrap();
    let own = End::here(format!("eth{net}")).address(format!("10.0.{net}.10"), 24);
    cable(own, End::of(&machine, "lan").address(format!("10.0.{net}.254"), 24)).unwrap();
    machine
}

/// Starts BIRD with the example of the manual, which `edit` adapts.
fn bird(machine: &NetNamespace, dir: &Path, name: &str, edit: impl FnOnce(&str) -> String) -> Process {
    let (_, rest) = manual("guide/routing.md").split_once("```bird\n").unwrap();
    let (example, _) = rest.split_once("```").unwrap();
    let dir = dir.join(name);
    fs::create_dir(&dir).unwrap();
    start_bird(machine, &dir, name, &edit(example)).unwrap()
}

/// Pings until the sender is dropped, each time after the answer. The thread panics if a packet is lost.
fn ping_without_loss(socket: UdpSocket) -> (mpsc::Sender<()>, JoinHandle<u32>) {
    const ECHO_REQUEST: u8 = 8;
    const IPV4_HEADER: usize = 20;
    let (stop, stopped) = mpsc::channel();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let thread = std::thread::spawn(move || {
        let mut count = 0_u32;
        while stopped.recv_timeout(PING_PAUSE) == Err(RecvTimeoutError::Timeout) {
            count += 1;
            let mut request = [[ECHO_REQUEST, 0, 0, 0], count.to_be_bytes()].concat();
            let checksum = Sum::default().bytes(&request).finish();
            request[2..4].copy_from_slice(&checksum.to_be_bytes());
            socket.send(&request).unwrap();
            let mut answer = [0; 64];
            while answer[IPV4_HEADER + 4..][..4] != count.to_be_bytes() {
                socket.recv(&mut answer).expect("no ping is lost");
            }
        }
        count
    });
    (stop, thread)
}

/// Waits until the session with a neighbour is up, with BFD. Returns its status.
fn session(neighbour: &str) -> Value {
    wait("BGP and BFD are up", || {
        let announcements = get(API, "announcements");
        let session =
            announcements[0]["sessions"].as_array()?.iter().find(|session| session["address"] == neighbour)?;
        (session["state"] == "established" && session["bfd"] == "up").then(|| session.clone())
    })
}

#[test]
#[ignore = "needs bird"]
fn uplinks_and_neighbours_change_without_a_lost_packet_or_a_closed_session() {
    inside(|| {
        let (dir, testbed) = testbed();
        let [first, second, server] = [1, 2, 3].map(machine);
        first.ip("address add 10.0.1.253/24 dev lan").unwrap();
        first.ip("route add 10.0.3.0/24 via 10.0.1.1").unwrap();
        server.ip("route add default via 10.0.3.1").unwrap();
        let internal = |example: &str| example.replace("10.0.1.", "10.0.2.").replace("as 65001", "as 64512");
        let _birds = [bird(&first, dir.path(), "1", str::to_owned), bird(&second, dir.path(), "2", internal)];
        let route = |router: &NetNamespace| router.ip("route show 198.51.100.0/24").unwrap();
        let path = testbed.path("controller.toml");
        fs::write(&path, SITE).unwrap();
        let mut switch = Switch { p4runtime: ([127, 0, 0, 1], 9559).into(), ..Switch::new().unwrap() };
        (1..=3).for_each(|port| switch.add_port(port, &format!("eth{port}")));
        let _switch = testbed.start_switch("switch", &switch).unwrap();
        let controller = testbed.start("controller", &["controller", "--config", &path, "--bootstrap"]).unwrap();
        let reload = |text: &str| reload(&controller, path.as_ref(), text);
        wait("the first router has the route", || route(&first).contains("via 10.0.1.1 ").then_some(()));
        let established = session("10.0.1.254")["established"].clone();
        let socket = first.run(|| pinger(SERVER)).unwrap();
        answered(&socket);
        let (stop, pings) = ping_without_loss(socket);

        assert_has(&reload(&format!("{SITE}{SECOND_UPLINK}")), "is reloaded");
        session("10.0.2.254");
        let off_link = "next hop 10.0.1.1 is not on the link of neighbour 10.0.2.254";
        assert_has(&run_at(API, "get announcements"), off_link);
        assert_has(&succeed(&["controller", "--check", &path]), off_link);
        assert_has(&controller.log(), off_link);

        let both = format!("{SITE}{SECOND_UPLINK}address = \"10.0.2.1/24\"\n");
        assert_has(&reload(&both), "is reloaded");
        wait("the second router has the route", || route(&second).contains("via 10.0.2.1 ").then_some(()));
        answered(&second.run(|| pinger(SERVICE)).unwrap());
        wait("the warning ends", || (!run_at(API, "get announcements").contains(off_link)).then_some(()));
        assert_eq!(session("10.0.2.254")["established"], 1);

        // The pings' route gets a next hop that has to be resolved first.
        let moved = SITE.replace("upstream", "another").replace("\"10.0.1.254\", mtu", "\"10.0.1.253\", mtu");
        assert_has(&reload(&format!("{moved}med = 7\n")), "is reloaded");
        assert_has(&run_at(API, "get next-hops"), "10.0.1.253");
        wait("the removed neighbour has no route", || route(&second).is_empty().then_some(()));
        wait("the switch has the plan", || run_at(API, "get switches").contains("synced").then_some(()));

        drop(stop);
        assert_ne!(pings.join().unwrap(), 0);
        assert_eq!(session("10.0.1.254")["established"], established);
    });
}

#[test]
fn a_reload_changes_authority_and_access_links_names_other_keys_and_ignores_a_bad_file() {
    let mut gateway = Gateway::start_access();
    let file = gateway.dir.path().join("controller1.toml");
    let original = fs::read_to_string(&file).unwrap();
    succeed(&["ca", "init", "--name", "earlier", "--out", &gateway.testbed.path("earlier")]);
    assert_has(&original, "authority/ca.crt");
    fs::write(&file, original.replace("authority/ca.crt", "earlier/ca.crt")).unwrap();
    gateway.restart_controller();
    gateway.api.synced();

    let renamed = original.replace("name = \"lan\"", "name = \"floor\"");
    for (bad, why) in [
        (renamed.replace("authority/ca.crt", "missing.crt"), "missing.crt: No such file"),
        (renamed.replace("provisioned_vid = 100", "provisioned_vid = 0"), "0 is not a VLAN id"),
    ] {
        let outcome = reload(&gateway.controller, &file, &bad);
        assert_has(&outcome, "is not reloaded");
        assert_has(&outcome, why);
    }
    assert!(!gateway.run("get ports").contains("floor"));

    let outcome = reload(&gateway.controller, &file, &renamed.replace("heartbeat_ms = 50", "heartbeat_ms = 60"));
    assert_has(&outcome, "except for keys that need a restart: cluster.heartbeat_ms");
    assert_has(&gateway.run("get ports"), "floor");
    let _router = gateway.router(3, host_address(3));
    wait("a router of the new authority registers", || gateway.api.routers().filter(|routers| routers.len() == 1));
}
