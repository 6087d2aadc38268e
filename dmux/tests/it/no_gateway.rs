//! A router reports that no gateway answers, and that it drops all packets.

use std::net::UdpSocket;

use dmux_wire::{ProtocolId, ProviderId};

use crate::support::namespace::{inside, ip};
use crate::support::{testbed, wait};

#[test]
#[ignore = "check"]
fn a_router_reports_that_no_gateway_answers_and_that_it_drops_packets() {
    inside(|| {
        ip("address add 203.0.113.1/32 dev lo");
        let (_folder, testbed) = testbed();
        testbed.issue_provider(ProviderId(7), &[ProtocolId(41)]).unwrap();
        let credentials = testbed.issue_router("r", ProviderId(7), [203, 0, 113, 1].into()).unwrap();
        // Receives packets and answers none, as an address behind a firewall.
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let registration = silent.local_addr().unwrap().to_string();
        let router = ["router", "--address", "203.0.113.1", "--port", "4000", "--protocol", "41", "--provider", "7"];
        let unrouted = router.map(|word| if word == "4000" { "4001" } else { word });
        let more = ["--credentials", &credentials, "--registration", &registration];
        let router = testbed.start("router", &[&router[..], &more].concat()).unwrap();
        wait("the silence is reported", || router.log().contains("no gateway answers").then_some(()));
        let log = router.log();
        for words in [&registration[..], "does not respond", "all packets of clients are dropped", "--tun", "--socket"]
        {
            assert!(log.contains(words), "{words}: {log}");
        }

        let elsewhere = ["--credentials", &credentials, "--registration", "198.51.100.2:51700"];
        let router = testbed.start("unrouted", &[&unrouted[..], &elsewhere].concat()).unwrap();
        wait("the cause is named", || router.log().contains("this host has no route to 198.51.100.2").then_some(()));
    });
}
