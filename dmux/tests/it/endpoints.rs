//! Access LANs with the embedded switch, real controllers, `dmux endpoint`, and an IPvN router.

use crate::support;
use std::net::{Ipv6Addr, UdpSocket};
use std::time::Duration;

use crate::support::namespace::{Host, inside, ip};
use crate::support::{DMUX, GATEWAY_MAC, Gateway, Process, host_mac, refused, reserve_processors, succeed, wait};
use dmux_lab::network::{End, cable};
use dmux_wire::ipv6::{Echo, ICMPV6};
use dmux_wire::{CONTROL_MLI, Ethernet, Ipv6, MacAddr, Substrate, Vlan, ethernet};
use serde_json::Value;

/// Port and address of the metanet's router.
const ROUTER_PORT: u16 = 3;
const ROUTER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, ROUTER_PORT);
const ENDPOINT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x99);

/// Creates an access link of 100 Mbit/s with leases of this duration in seconds, and metanet 41, which admits endpoints
/// up to 30 Mbit/s.
pub fn create_access_link(gateway: &Gateway, leases: &str) {
    let put =
        format!("access-link put --gateway 1 --name lan --capacity 100M --short-lease {leases} --long-lease {leases}");
    gateway.run(&put);
    gateway.run("metanet create --protocol 41 --name video --admit-up-to 30M");
}

fn get(gateway: &Gateway, resource: &str) -> Value {
    serde_json::from_str(&gateway.run(&format!("get {resource} -o json"))).expect("JSON")
}

pub fn metalinks(gateway: &Gateway) -> Vec<Value> {
    get(gateway, "metalinks").as_array().expect("a list").clone()
}

fn promised(gateway: &Gateway) -> u64 {
    let capacity = get(gateway, "capacity");
    let sum = |key: &str| capacity[0][key].as_u64().expect("a number");
    sum("long_promised") + sum("short_promised")
}

/// All events that an endpoint has printed.
fn events(endpoint: &Process) -> Vec<Value> {
    endpoint.log().lines().filter(|line| line.starts_with('{')).filter_map(|l| serde_json::from_str(l).ok()).collect()
}

/// Waits for an event of a kind, after `skip` others of that kind.
pub fn event(endpoint: &Process, kind: &str, skip: usize) -> Value {
    wait(&format!("event {kind}"), || events(endpoint).into_iter().filter(|e| e["event"] == kind).nth(skip))
}

/// Number of entries in a table of the switch.
fn entries(gateway: &Gateway, table: &str) -> Option<u64> {
    gateway.api.switch()?.tables.iter().find(|t| t.table == table).map(|t| t.entries)
}

/// Number of packets that the switch has dropped for a reason.
fn dropped(gateway: &Gateway, reason: &str) -> u64 {
    let drops = gateway.api.switch().expect("the switch").drops;
    drops.iter().find(|drop| drop.reason == reason).map_or(0, |drop| drop.packets)
}

/// Socket of a program that uses a metalink, and the endpoint's `--carry` argument for it.
pub fn user() -> (UdpSocket, String) {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let own = socket.local_addr().expect("an address");
    let [endpoint] = support::free_addresses(1)[..] else { panic!("an address") };
    socket.connect(endpoint).expect("connect");
    socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout");
    (socket, format!("41=udp:{endpoint}>{own}"))
}

/// Sends echo requests through a metalink until the router answers.
pub fn ping(user: &UdpSocket, sequence: u16) {
    let echo = |reply| Echo { reply, identifier: 7, sequence, data: b"metaframe" };
    let request = echo(false).packet(ENDPOINT, ROUTER).expect("a packet");
    let mut buffer = [0; 2048];
    wait("the router's answer", || {
        user.send(&request).ok()?;
        while let Ok(length) = user.recv(&mut buffer) {
            let (header, message) = Ipv6::parse(&buffer[..length]).expect("an IPv6 packet");
            assert_eq!((header.src, header.dst, header.next_header), (ROUTER, ENDPOINT, ICMPV6));
            let answer = Echo::parse(message, header.src, header.dst).expect("an echo message");
            if answer == echo(true) {
                return Some(());
            }
        }
        None
    });
}

pub fn router_is_there(gateway: &Gateway) {
    wait("the router is in the switch", || (entries(gateway, "router")? == 1).then_some(()));
}

/// A substrate frame from a station to the gateway.
fn frame(src: MacAddr, vid: u16, mli: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    let vlan = Some(Vlan { pcp: 5, dei: false, vid });
    Ethernet { dst: GATEWAY_MAC, src, vlan, ether_type: ethernet::SUBSTRATE }.emit(&mut frame);
    Substrate::new(mli).emit(&mut frame);
    frame.extend(payload);
    frame
}

#[test]
fn metaframes_reach_a_router_and_spoofed_ones_do_not_use_up_the_meter() {
    let mut gateway = Gateway::start_access();
    let router = gateway.named_router(ROUTER_PORT, "r", 7);
    create_access_link(&gateway, "3600");
    router_is_there(&gateway);
    // Without `--connect`, an endpoint prints the offer and exits.
    let mut looker = gateway.endpoint(1, "looker", &[]);
    assert!(looker.succeeds().unwrap(), "{}", looker.log());
    let found = event(&looker, "found", 0);
    assert_eq!((&found["provisioned_vid"], &found["metanets"][0]["name"]), (&100.into(), &"video".into()), "{found}");
    drop(looker);

    let (user, carry) = user();
    let endpoint = gateway.endpoint(1, "endpoint", &["--connect", "41@15M:long", "--carry", &carry]);
    let connected = event(&endpoint, "connected", 0);
    assert_eq!((&connected["rate"], &connected["lease"]), (&15_000_000.into(), &"long".into()), "{connected}");
    // The endpoint reports the metalink only when the switch is programmed, so the first metaframe is forwarded.
    ping(&user, 1);
    assert_eq!(promised(&gateway), 15_000_000);
    let [metalink] = &metalinks(&gateway)[..] else { panic!("one metalink") };
    assert_eq!((&metalink["mac"], &metalink["port"]), (&host_mac(1).to_string().into(), &1.into()), "{metalink}");
    let mli = u32::try_from(connected["mli"].as_u64().expect("a number")).expect("24 bits");

    // From another port: the endpoint's address and MLI; only its MLI; and the control MLI of a station that is not
    // attached.
    let (own, other) = (host_mac(1), host_mac(2));
    for (bad, reason) in [
        (frame(own, 100, mli, b"spoofed"), "unknown_endpoint"),
        (frame(other, 100, mli, b"another's"), "unknown_endpoint"),
        (frame(other, 100, CONTROL_MLI, b"not attached"), "unknown_endpoint"),
        (frame(other, 300, mli, b"nowhere"), "wrong_vlan"),
        (frame(other, 200, mli, b"not shared"), "unknown_metalink"),
    ] {
        let before = dropped(&gateway, reason);
        gateway.send(2, &bad);
        wait(reason, || (dropped(&gateway, reason) > before).then_some(()));
    }
    // Spoofed frames at the metalink's full rate do not use up its meter.
    let spoofed = frame(own, 100, mli, &[0; 1400]);
    for _ in 0..1000 {
        gateway.send(2, &spoofed);
    }
    for sequence in 2..10 {
        ping(&user, sequence);
    }
    assert_eq!(dropped(&gateway, "metalink_rate"), 0);

    endpoint.terminate().unwrap();
    let gone = event(&endpoint, "gone", 0);
    assert_eq!(gone["why"], "it was released", "{gone}");
    let carried = event(&endpoint, "carried", 0);
    assert!(carried["received"].as_u64() >= Some(9), "{carried}");
    assert_eq!((metalinks(&gateway).len(), promised(&gateway)), (0, 0));
    wait("the metalink is out of the switch", || (entries(&gateway, "metalink_tx")? == 0).then_some(()));
    drop(router);
}

#[test]
#[ignore = "check"]
fn a_failed_endpoints_capacity_is_released_when_its_lease_expires() {
    let mut gateway = Gateway::start_access();
    create_access_link(&gateway, "2");
    let mut endpoint = gateway.endpoint(1, "endpoint", &["--connect", "41@15M"]);
    event(&endpoint, "connected", 0);
    // The lease is renewed several times.
    event(&endpoint, "renewed", 5);
    assert!(!events(&endpoint).iter().any(|e| e["event"] == "gone"), "{}", endpoint.log());
    assert_eq!(promised(&gateway), 15_000_000);
    endpoint.kill();
    wait("its lease ends", || (promised(&gateway) == 0).then_some(()));
    assert_eq!(metalinks(&gateway).len(), 0);
    wait("the metalink is out of the switch", || (entries(&gateway, "metalink_tx")? == 0).then_some(()));
}

#[test]
#[ignore = "check"]
fn an_endpoint_receives_notices_of_operators_changes() {
    let mut gateway = Gateway::start_access();
    create_access_link(&gateway, "3600");
    let endpoint = gateway.endpoint(1, "endpoint", &["--connect", "41@15M:long"]);
    let mli = event(&endpoint, "connected", 0)["mli"].as_u64().expect("a number");
    gateway.run(&format!("metalink adjust --gateway 1 --mli {mli} --rate 5M"));
    wait("less", || events(&endpoint).iter().any(|e| e["event"] == "adjusted" && e["rate"] == 5_000_000).then_some(()));
    gateway.run(&format!("metalink adjust --gateway 1 --mli {mli} --rate 25M"));
    wait("more", || {
        events(&endpoint).iter().any(|e| e["event"] == "adjusted" && e["rate"] == 25_000_000).then_some(())
    });
    gateway.run(&format!("metalink revoke --gateway 1 --mli {mli}"));
    assert_eq!(event(&endpoint, "gone", 0)["why"], "it was revoked");
    wait("the metalink is out of the switch", || (entries(&gateway, "metalink_tx")? == 0).then_some(()));
    let api = gateway.api.address().to_string();
    refused(&["metalink", "renew", "--gateway", "1", "--mli", &mli.to_string(), "--api", &api], &["no such metalink"]);
}

#[test]
#[ignore = "check"]
fn lost_frames_cost_repetitions_and_nothing_else() {
    let mut gateway = Gateway::start_lossy_access();
    create_access_link(&gateway, "3");
    let endpoint = gateway.endpoint(1, "endpoint", &["--connect", "41@15M"]);
    let mli = event(&endpoint, "connected", 0)["mli"].clone();
    event(&endpoint, "renewed", 5);
    let all = events(&endpoint);
    assert!(!all.iter().any(|e| e["event"] == "gone" || e["event"] == "refused"), "{all:?}");
    let [metalink] = &metalinks(&gateway)[..] else { panic!("one metalink") };
    assert_eq!(metalink["id"]["mli"], mli, "{metalink}");
}

#[test]
#[ignore = "long"]
fn a_controller_that_restarts_finds_its_endpoints_as_they_were() {
    // The controller must be back within the lease.
    let _processors = reserve_processors();
    let mut gateway = Gateway::start_access();
    let router = gateway.named_router(ROUTER_PORT, "r", 7);
    create_access_link(&gateway, "6");
    router_is_there(&gateway);
    let (user, carry) = user();
    let endpoint = gateway.endpoint(1, "endpoint", &["--connect", "41@15M", "--carry", &carry]);
    let mli = event(&endpoint, "connected", 0)["mli"].clone();
    ping(&user, 1);
    gateway.controller.kill();
    // The switch forwards packets without its controller.
    ping(&user, 2);
    gateway.restart_controller();
    gateway.api.synced();
    let renewals = events(&endpoint).iter().filter(|e| e["event"] == "renewed").count();
    event(&endpoint, "renewed", renewals);
    ping(&user, 3);
    let [metalink] = &metalinks(&gateway)[..] else { panic!("one metalink") };
    assert_eq!(metalink["id"]["mli"], mli, "{metalink}");
    assert!(!events(&endpoint).iter().any(|e| e["event"] == "gone"), "{}", endpoint.log());
    // The controller programs a restarted switch again.
    gateway.restart_switch();
    router_is_there(&gateway);
    ping(&user, 4);
    drop(router);
}

#[test]
#[ignore = "long"]
fn metalinks_survive_the_failure_of_one_of_three_controllers() {
    let mut gateway = Gateway::start_cluster_access();
    let router = gateway.named_router(ROUTER_PORT, "r", 7);
    wait("the cluster takes commands", || {
        let gateways = gateway.api.gateways()?;
        (gateways.len() == 3 && gateways.iter().any(|g| g.role == "leader")).then_some(())
    });
    create_access_link(&gateway, "6");
    router_is_there(&gateway);
    let (first_user, carry) = user();
    let first = gateway.endpoint(1, "first", &["--connect", "41@15M", "--carry", &carry]);
    event(&first, "connected", 0);
    ping(&first_user, 1);
    for other in [0, 1] {
        let (_, api) = &gateway.others[other];
        let elsewhere = wait("another controller reports the metalink", || {
            let all = succeed(&["get", "metalinks", "-o", "json", "--api", &api.address().to_string()]);
            serde_json::from_str::<Vec<Value>>(&all).ok().filter(|all| all.len() == 1)
        });
        assert_eq!(elsewhere[0]["mac"], host_mac(1).to_string());
    }
    // Works whether this is the leader or not.
    gateway.others[0].0.kill();
    let (second_user, carry) = user();
    let second = gateway.endpoint(2, "second", &["--connect", "41@15M:long", "--carry", &carry]);
    event(&second, "connected", 0);
    ping(&second_user, 1);
    event(&first, "renewed", 1);
    assert_eq!(promised(&gateway), 30_000_000);
    assert!(!events(&first).iter().any(|e| e["event"] == "gone"), "{}", first.log());
    drop(router);
}

#[test]
#[ignore = "check"]
fn on_an_interface_it_is_all_the_same() {
    inside(on_an_interface);
}

fn on_an_interface() {
    let mac = host_mac(1);
    cable(End::here("lan").mac(mac), End::here("port")).unwrap();
    let mut gateway = Gateway::start_access_on(&["port"]);
    let router = gateway.named_router(ROUTER_PORT, "r", 7);
    create_access_link(&gateway, "3600");
    router_is_there(&gateway);
    let (user, carry) = user();
    let arguments =
        ["endpoint", "--output", "json", "--interface", "lan", "--connect", "41@15M:long", "--carry", &carry];
    let endpoint = gateway.spawn("endpoint", &arguments);
    event(&endpoint, "connected", 0);
    ping(&user, 1);
    let [metalink] = &metalinks(&gateway)[..] else { panic!("one metalink") };
    assert_eq!(metalink["mac"], mac.to_string(), "{metalink}");
    endpoint.terminate().unwrap();
    assert_eq!(event(&endpoint, "gone", 0)["why"], "it was released");
    drop(router);
}

#[test]
#[ignore = "check"]
fn metaframes_use_the_tunnel_while_the_metalink_is_silent() {
    inside(|| {
        let here = Host::on(1, "port1");
        here.plug(2, "port2");
        here.ip("link set lo up");
        let mut gateway = Gateway::start_access_on(&["port1", "port2"]);
        let router = gateway.named_router(ROUTER_PORT, "r", 7);
        create_access_link(&gateway, "3600");
        router_is_there(&gateway);
        let (user, carry) = here.run(user);
        let mut command = here.command(DMUX);
        command.args("endpoint -o json --interface cable2 --connect 41@15M:long --tunnel 198.51.100.1".split(' '));
        let endpoint = Process::spawn(gateway.dir.path(), "endpoint", command.args(["--carry", &carry])).unwrap();
        event(&endpoint, "connected", 0);
        ping(&user, 1);

        let count = |kind: &str| events(&endpoint).iter().filter(|event| event["event"] == kind).count();
        let is_silent = || count("silent") > count("answering");
        ip("link set port2 down");
        ping(&user, 2);
        assert!(is_silent());
        ip("link set port2 up");
        wait("the metalink answers", || (!is_silent()).then_some(()));

        // A failure that the host cannot see: all frames are lost.
        tc(&here, "qdisc add dev cable2 root pfifo limit 0");
        ping(&user, 3);
        assert!(is_silent());
        tc(&here, "qdisc del dev cable2 root");
        wait("the metalink answers", || (!is_silent()).then_some(()));
        assert_eq!(count("connected"), 1, "the lease has lasted");
        drop(router);
    });
}

fn tc(host: &Host, arguments: &str) {
    assert!(host.command("tc").args(arguments.split(' ')).status().expect("tc (iproute2)").success());
}

#[test]
#[ignore = "check"]
fn where_no_certificate_is_asked_for_any_will_do() {
    let mut gateway = Gateway::start_access();
    create_access_link(&gateway, "3600");
    gateway.run("access-link put --gateway 1 --name lan --capacity 100M");
    let path = |name: &str| gateway.dir.path().join(name).display().to_string();
    let (authority, others, mac) = (path("authority"), path("others"), host_mac(2).to_string());
    succeed(&["ca", "endpoint", "--ca", &authority, "--mac", &mac, "--name", "e", "--out", &others]);
    let endpoint = gateway.endpoint(1, "endpoint", &["--connect", "41@15M", "--credentials", &others]);
    event(&endpoint, "connected", 0);
    assert!(endpoint.log().contains("access links that ask for certificates refuse"), "{}", endpoint.log());
}

#[test]
#[ignore = "long"]
fn where_certificates_are_asked_for_only_its_own_is_good_enough() {
    let mut gateway = Gateway::start_access();
    create_access_link(&gateway, "3600");
    gateway.run("access-link put --gateway 1 --name lan --capacity 100M --authenticate");
    let dir = gateway.dir.path().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let (authority, own, others) = (path("authority"), path("own"), path("others"));
    for (mac, out) in [(host_mac(1), &own), (host_mac(2), &others)] {
        succeed(&["ca", "endpoint", "--ca", &authority, "--mac", &mac.to_string(), "--name", "e", "--out", out]);
    }
    let without = gateway.endpoint(1, "without", &["--connect", "41@15M"]);
    event(&without, "no_certificate", 0);
    drop(without);
    let wrong = gateway.endpoint(1, "wrong", &["--connect", "41@15M", "--credentials", &others]);
    event(&wrong, "refused", 0);
    assert!(wrong.log().contains("does not name endpoint"), "{}", wrong.log());
    drop(wrong);
    let right = gateway.endpoint(1, "right", &["--connect", "41@15M", "--credentials", &own]);
    event(&right, "connected", 0);

    // The endpoint uses a new certificate, and gets a metalink again after the old one is revoked.
    let old = path("old.crt");
    std::fs::copy(path("own/endpoint.crt"), &old).unwrap();
    let mac = host_mac(1).to_string();
    succeed(&["ca", "endpoint", "--ca", &authority, "--mac", &mac, "--name", "again", "--out", &path("again")]);
    for file in ["endpoint.crt", "endpoint.key"] {
        std::fs::copy(path(&format!("again/{file}")), path(&format!("own/{file}"))).unwrap();
    }
    event(&right, "attached", 1);
    assert_eq!(metalinks(&gateway).len(), 1);
    gateway.run(&format!("revoke --cert {old}"));
    event(&right, "connected", 1);
}
