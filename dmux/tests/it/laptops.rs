//! A host on an access LAN keeps its metalink, or gets it back, whatever happens to a laptop. It has no IPv4.
//!
//! ```text
//!  laptop eth0 ── socket ─┬─ lan1 ── port1 ─┐
//!                   (or)  └─ lan2 ── port2 ─┴─ gateway ── port 3 ── router
//! ```

use std::net::{Ipv6Addr, UdpSocket};
use std::time::Duration;

use dmux_lab::machine::HERE;
use dmux_lab::network::bridge;
use dmux_wire::ipv6::Echo;
use rustix::process::Signal;
use serde_json::Value;

use crate::endpoints::{create_access_link, event, metalinks, ping, router_is_there, user};
use crate::hosts::{SERVER, router, serve};
use crate::support::namespace::{Host, inside, inside_as_root, ip};
use crate::support::{DMUX, Gateway, Process, host_address, host_mac, wait};

/// Starts a gateway with an Ethernet switch at each of its two access ports. `uplink` has the interface of port 3, if any.
fn gateway_with_two_lans(uplink: &[&str]) -> Gateway {
    for n in [1, 2] {
        bridge(HERE, &format!("lan{n}")).unwrap();
        ip(&format!("link add port{n} up type veth peer name trunk{n}"));
        ip(&format!("link set trunk{n} up master lan{n}"));
    }
    Gateway::start_access_on(&[&["port1", "port2"], uplink].concat())
}

fn laptop() -> Host {
    let laptop = Host::unplugged();
    laptop.ip("link set lo up");
    laptop
}

/// Connects the laptop to a LAN by a new interface eth0, which has the MAC address of `host_mac(adapter)`.
fn plug(laptop: &Host, adapter: u16, lan: &str) {
    laptop.plug(adapter, "socket");
    ip(&format!("link set socket master {lan}"));
    laptop.ip(&format!("link set cable{adapter} down"));
    laptop.ip(&format!("link set cable{adapter} name eth0 up"));
}

fn unplug(laptop: &Host) {
    laptop.ip("link delete eth0");
}

fn spawn(gateway: &Gateway, host: &Host, name: &str, line: &str) -> Process {
    Process::spawn(gateway.dir.path(), name, host.command(DMUX).args(line.split(' '))).unwrap()
}

/// Waits until the problem in `dmux DAEMON status` has these words.
fn wait_for_problem(laptop: &Host, daemon: &str, words: &str) {
    wait(words, || {
        let output = laptop.command(DMUX).args([daemon, "status", "-o", "json"]).output().ok()?;
        let status: Value = serde_json::from_slice(&output.stdout).ok()?;
        status[0]["problem"].as_str()?.contains(words).then_some(())
    });
}

#[test]
fn an_endpoint_follows_its_adapter_and_takes_its_capacity_along() {
    inside(|| {
        let mut gateway = gateway_with_two_lans(&[]);
        let _router = gateway.named_router(3, "r", 7);
        create_access_link(&gateway, "3600");
        gateway.run("access-link put --gateway 1 --name lan --capacity 20M --short-lease 3600 --long-lease 3600");
        router_is_there(&gateway);

        let laptop = laptop();
        let (user, carry) = laptop.run(user);
        let line = format!("endpoint -o json --interface eth0 --connect 41@15M:long --carry {carry}");
        let _endpoint = spawn(&gateway, &laptop, "endpoint", &line);
        wait_for_problem(&laptop, "endpoint", "there is no interface eth0");

        // The same adapter twice, then another MAC address, then another port. The link has room for only one lease.
        for (sequence, (adapter, port)) in (1..).zip([(1, 1), (1, 1), (2, 1), (2, 2)]) {
            plug(&laptop, adapter, &format!("lan{port}"));
            ping(&user, sequence);

            let [metalink] = &metalinks(&gateway)[..] else { panic!("one metalink") };
            assert_eq!(metalink["mac"], host_mac(adapter).to_string(), "{metalink}");
            assert_eq!(metalink["port"], port, "{metalink}");
            unplug(&laptop);
        }
    });
}

#[test]
fn a_packet_of_the_offered_size_arrives_and_a_longer_one_is_reported() {
    let mut gateway = Gateway::start_access();
    let _router = gateway.named_router(3, "r", 7);
    create_access_link(&gateway, "3600");
    router_is_there(&gateway);
    let (user, carry) = user();
    let endpoint = gateway.endpoint(1, "endpoint", &["--connect", "41@15M", "--carry", &carry]);
    event(&endpoint, "connected", 0);
    let offered = usize::try_from(event(&endpoint, "found", 0)["mtu"].as_u64().unwrap()).unwrap();

    // An IPv6 header and an echo header.
    const HEADERS: usize = 48;
    let [from, to]: [Ipv6Addr; 2] = ["2001:db8::99", "2001:db8::3"].map(|address| address.parse().unwrap());
    let request = |length: usize| {
        Echo { reply: false, identifier: 7, sequence: 1, data: &vec![7; length - HEADERS] }.packet(from, to).unwrap()
    };
    let mut buffer = [0; 2048];
    let answered = wait("the router's answer", || {
        user.send(&request(offered)).ok()?;
        user.recv(&mut buffer).ok()
    });
    assert_eq!(answered, offered);

    user.send(&request(offered + 1)).unwrap();
    assert_eq!(event(&endpoint, "too_long", 0)["mtu"], offered);
}

#[test]
#[ignore = "check"]
fn a_client_names_the_cause_of_its_missing_metalink() {
    inside(|| {
        let gateway = gateway_with_two_lans(&[]);
        create_access_link(&gateway, "3600");
        let laptop = laptop();
        let _client = spawn(&gateway, &laptop, "client", "client --interface eth0 --rate 50M");
        wait_for_problem(&laptop, "client", "there is no interface eth0");

        plug(&laptop, 1, "lan1");
        wait_for_problem(&laptop, "client", "refused the metalink: the rate is more");

        ip("link set socket down");
        wait_for_problem(&laptop, "client", "eth0 has no carrier");

        ip("link set socket nomaster up");
        wait_for_problem(&laptop, "client", "no gateway answers on the LAN");
    });
}

#[test]
#[ignore = "check"]
fn a_one_way_stream_outlasts_its_lease_while_the_controller_is_away() {
    inside(|| {
        let there = Host::on(3, "port3");
        let gateway = gateway_with_two_lans(&["port3"]);
        let credentials = gateway.certify("r", 7, host_address(3));
        let _router = router(&gateway, &there, 3, &credentials);
        serve(&there);
        create_access_link(&gateway, "3");
        let laptop = laptop();
        plug(&laptop, 1, "lan1");
        let client = spawn(&gateway, &laptop, "client", "client --interface eth0");

        let sink = there.run(|| UdpSocket::bind((SERVER, 0))).unwrap();
        sink.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let source = laptop.run(|| UdpSocket::bind("[::]:0")).unwrap();
        let pass = |number: u8| {
            wait("a datagram arrives", || {
                // The pace of the stream.
                std::thread::sleep(Duration::from_millis(50));
                source.send_to(&[number], sink.local_addr().unwrap()).ok()?;
                let mut received = [0];
                while received != [number] {
                    sink.recv(&mut received).ok()?;
                }
                Some(())
            });
        };
        pass(1);

        // More than a lease.
        gateway.controller.signal(Signal::STOP).unwrap();
        let log_before = client.log();
        (2..100).for_each(pass);
        let log = client.log();
        gateway.controller.signal(Signal::CONT).unwrap();
        assert!(!log[log_before.len()..].contains("another path"), "{log}");
    });
}

#[test]
#[ignore = "needs root"]
fn sockets_stay_open_while_their_adapter_is_replaced_as_root() {
    inside_as_root(|| {
        let there = Host::on(3, "port3");
        let gateway = gateway_with_two_lans(&["port3"]);
        create_access_link(&gateway, "3600");
        gateway.run("metanet create 253 --name mdp --admit-up-to 30M");
        let socket = gateway.dir.path().join("laptop/sockets");
        let command = |host: &Host, line: &str| crate::sockets::command(host, &socket, line);
        let run = |name: &str, host: &Host, line: &str, started: &str| {
            let process = Process::spawn(gateway.dir.path(), name, &command(host, line)).unwrap();
            wait(line, || process.log().contains(started).then_some(()));
            process
        };

        let own = host_address(3);
        let credentials = gateway.certify("r", 7, own);
        let adaptor = format!(
            "dmux router --protocol 253 --provider 7 --address {own} --credentials {credentials} --socket 127.0.0.1:6000"
        );
        let _router = run("router", &there, "mdp router 127.0.0.1:6000", "");
        let _adaptor = run("adaptor", &there, &adaptor, "");

        let laptop = laptop();
        let line = "dmux endpoint --sockets SOCKET --interface eth0 --connect 253@15M";
        let _endpoint = run("endpoint", &laptop, line, "listening");
        let _daemon = run("daemon", &laptop, "mdp daemon 1", "host 1");
        let _echo = run("echo", &laptop, "mdp echo 7", "listening at 1:7");

        // Packets between two sockets of one host go through the router.
        for adapter in [1, 1, 2] {
            plug(&laptop, adapter, "lan1");
            wait("an answer", || command(&laptop, "mdp send 1:7 hello").output().ok()?.status.success().then_some(()));

            let classes = laptop.command("tc").args(["-s", "class", "show", "dev", "eth0"]).output().unwrap();
            assert!(String::from_utf8_lossy(&classes.stdout).contains("rate 15Mbit"), "{classes:?}");
            unplug(&laptop);
        }
    });
}
