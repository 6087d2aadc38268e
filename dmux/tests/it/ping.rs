//! `dmux ping` through a real switch.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};

use crate::support::{GATEWAY, Gateway, free_addresses, host_address, refused, succeed, wait};
use dmux_wire::frame::Datagram;
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId, Shim, ShimKind, ipv6};
use serde_json::Value;

/// Arguments of a ping from the host on port 1. The test releases the host's link.
fn from_host(gateway: &mut Gateway, more: &[&str]) -> Vec<String> {
    let mut arguments: Vec<String> = ["ping", "--protocol", "41", "--client"].map(String::from).to_vec();
    arguments.push(host_address(1).to_string());
    arguments.extend(gateway.link_arguments(1));
    arguments.extend(more.iter().map(|&s| s.to_owned()));
    arguments
}

fn words(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

#[test]
fn a_ping_shows_the_answering_router_and_the_path() {
    let mut gateway = Gateway::start(3);
    let _routers = [gateway.named_router(2, "r2", 7), gateway.named_router(3, "r3", 8)];
    wait("the routers are in the switch", || {
        gateway.api.switch()?.tables.iter().any(|t| t.table == "router" && t.entries == 2).then_some(())
    });
    gateway.api.synced();
    let api = gateway.api.address().to_string();
    let ping = from_host(&mut gateway, &["--count", "3", "--interval-ms", "10", "--explain", &api]);

    let document: Value =
        serde_json::from_str(&succeed(&words(&[&ping[..], &["-o".into(), "json".into()]].concat()))).expect("JSON");
    assert_eq!((&document["sent"], &document["duplicates"]), (&3.into(), &0.into()), "{document:#}");
    assert!(document["received"].as_u64().is_some_and(|n| (1..=3).contains(&n)), "{document:#}");
    let answered = document["replies"][0]["router"].as_str().expect("a router");
    let path = &document["path"];
    let port = answered.rsplit(':').next().expect("the port that its address is of");
    assert_eq!(path["chosen"]["address"], format!("203.0.113.{port}:4000"), "{document:#}");
    assert_eq!((&path["differs"], &path["no_proof"]), (&false.into(), &"".into()));
    assert_eq!(document["replies"][0]["hop_limit"], 64);

    // The other provider's router, in text format.
    let other = if port == "2" { "8" } else { "7" };
    let text = succeed(&words(&[&ping[..], &["--provider".into(), other.into()]].concat()));
    for expected in ["chosen: router", "by the switch: to router", "hop limit 64", "answered", "round trip least"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let other = if port == "2" { "2001:db8::3" } else { "2001:db8::2" };
    assert!(text.contains(&format!("from {other}")), "{text}");
}

/// The example of the README: `dmux router … --echo`, then `dmux ping`.
#[test]
#[ignore = "check"]
fn a_router_that_only_echoes_answers_a_ping_to_all_routers() {
    let mut gateway = Gateway::start(2);
    let _router = gateway.router(2, host_address(2));
    wait("the router is in the switch", || {
        gateway.api.switch()?.tables.iter().any(|t| t.table == "router" && t.entries == 1).then_some(())
    });
    let api = gateway.api.address().to_string();
    let said = succeed(&["ping", "--protocol", "41", "--from-gateway", &api, "--count", "1"]);
    assert!(said.contains("from 2002:cb00:7102::1"), "its 6to4 address: {said}");
}

#[test]
fn an_unanswered_ping_fails_with_a_message() {
    let mut gateway = Gateway::start(1);
    let api = gateway.api.address().to_string();
    let ping = from_host(&mut gateway, &["--count", "2", "--interval-ms", "10", "--timeout-ms", "50", "-o", "json"]);
    refused(&words(&ping), &["none of 2 requests to 198.51.100.1 was answered"]);
    let asked = [&ping[..], &["--via".into(), api]].concat();
    refused(&words(&asked), &["protocol 41 is unknown", "no router"]);
    let absent = free_addresses(1)[0].to_string();
    let gone = [&ping[..], &["--via".into(), absent.clone()]].concat();
    refused(&words(&gone), &[&format!("no controller answers at {absent}")]);
    let elsewhere = ["ping", "--protocol", "41", "--service", "127.0.0.1", "--client", "203.0.113.250"];
    refused(&elsewhere, &["--client 203.0.113.250", "--link"]);
}

#[test]
fn a_controller_pings_through_its_own_switch_and_names_the_registered_router() {
    let mut gateway = Gateway::start(3);
    let routers = [gateway.named_router(2, "r2", 7), gateway.named_router(3, "r3", 8)];
    wait("the routers are in the switch", || {
        gateway.api.switch()?.tables.iter().any(|t| t.table == "router" && t.entries == 2).then_some(())
    });
    gateway.api.synced();
    let api = gateway.api.address().to_string();
    let ping = ["ping", "--protocol", "41", "--from-gateway", &api, "--count", "3", "--interval-ms", "10"];
    for (provider, expected) in [("7", "2"), ("8", "3")] {
        let asked = [&ping[..], &["--provider", provider, "-o", "json"]].concat();
        let document: Value = serde_json::from_str(&succeed(&asked)).expect("JSON");
        let reply = &document["replies"][0];
        assert_eq!(reply["router"], format!("2001:db8::{expected}"), "{document:#}");
        assert_eq!(reply["registered"], format!("203.0.113.{expected}:4000"), "{document:#}");
        assert_eq!(reply["registered"], document["path"]["chosen"]["address"], "{document:#}");
        assert_eq!((&reply["hop_limit"], &reply["ttl"]), (&64.into(), &64.into()), "{document:#}");
        assert_eq!(document["path"]["client"], GATEWAY.to_string());
        assert_eq!(
            document["path"]["proof"][0]["table"], "local_service",
            "no guard looks at what the controller sends"
        );
    }
    let text = succeed(&ping);
    assert!(text.contains("by 203.0.113.") && text.contains("with TTL 64"), "{text}");
    // The switch's tables counted the packet for the router.
    let counted = gateway.api.routers().expect("routers");
    assert!(counted.iter().all(|r| r.packets.is_some_and(|n| n >= 3)), "{counted:?}");

    // For a provider without routers, the switch drops the packet and reports the reason.
    let nobody = [&ping[..], &["--provider", "9"]].concat();
    refused(&nobody, &["none of 3 requests", "the switch drops it: no_route"]);
    drop(routers);
    gateway.switch.kill();
    wait("the switch's absence is noticed", || gateway.api.switch().filter(|s| s.state == "disconnected"));
    refused(&ping, &["the switch is not connected"]);
}

/// The test plays the gateway and the router on a loopback address, and dmux uses a UDP socket.
#[test]
fn a_ping_through_the_kernel_counts_losses_and_answers_by_router() {
    // An address that nothing else on this machine uses.
    let service = SocketAddrV4::new(Ipv4Addr::new(127, 51, 70, 1), DMUX_PORT);
    let socket = UdpSocket::bind(service).expect("an address of the loopback network");
    let router = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x11);
    let answering = std::thread::spawn(move || {
        let mut buffer = [0; 2048];
        for n in 0..4 {
            let (length, from) = socket.recv_from(&mut buffer).expect("a request");
            let asked = Datagram::parse(&buffer[..length]).expect("a datagram");
            assert_eq!(
                (asked.shim.kind, asked.shim.protocol, asked.shim.provider),
                (ShimKind::Data, ProtocolId(41), ProviderId(7))
            );
            let packet = ipv6::echo_answer(asked.payload, Some(router)).expect("a request to all routers");
            // The second answer is lost; the third is duplicated.
            for _ in 0..[1, 0, 2, 1][n] {
                let shim = Shim { kind: ShimKind::Deliver, ..asked.shim };
                socket.send_to(&Datagram { shim, origin: None, payload: &packet }.to_vec(), from).expect("sent");
            }
        }
    });
    let address = service.ip().to_string();
    let ping = ["ping", "--protocol", "41", "--provider", "7", "--service", &address, "--interval-ms", "20"];
    let document: Value =
        serde_json::from_str(&succeed(&[&ping[..], &["--count", "4", "-o", "json"]].concat())).expect("JSON");
    assert_eq!((&document["sent"], &document["received"], &document["duplicates"]), (&4.into(), &3.into(), &1.into()));
    assert_eq!(
        (&document["loss_percent"], &document["routers"]["2001:db8::11"]),
        (&25.0.into(), &3.into()),
        "{document:#}"
    );
    answering.join().expect("every request arrived");
}
