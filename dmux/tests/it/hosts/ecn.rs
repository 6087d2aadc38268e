//! Congestion marks on a tunnel's datagrams reach the packets in them (RFC 6040).

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use socket2::SockRef;

use super::network::Network;
use super::{connect, talk};
use crate::support::namespace::{Host, inside_as_root};
use crate::support::wait;

const ECT_0: u32 = 0b10;
const DISCARD_PORT: u16 = 9;

/// Marks all ECN-capable IPv4 packets to a host, as a congested hop would, and counts the marked IPv6 packets that arrive.
fn congest(host: &Host) {
    let rules = "ip ecn != not-ect ip ecn set ce; ip6 ecn ce counter drop;";
    let table = format!("table inet hop {{ chain in {{ type filter hook input priority 0; {rules} }}; }}");
    host.nft(&table);
}

fn has_received_a_mark(host: &Host) -> bool {
    !host.nft("list table inet hop").contains("packets 0 ")
}

fn send_with_ecn(from: &Host, to: IpAddr) {
    let socket = from.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("bound"));
    SockRef::from(&socket).set_tclass_v6(ECT_0).expect("a traffic class");
    // The route may not exist yet.
    let _ = socket.send_to(b"ECN", SocketAddr::new(to, DISCARD_PORT));
}

fn marks_pass_in_both_directions(network: &Network) {
    congest(&network.here);
    congest(&network.there);

    wait("a mark reaches the server", || {
        send_with_ecn(&network.here, network.server.ip());
        has_received_a_mark(&network.there).then_some(())
    });
    wait("a mark reaches the client", || {
        send_with_ecn(&network.there, network.address().into());
        has_received_a_mark(&network.here).then_some(())
    });
}

#[test]
#[ignore = "needs root and nft"]
fn marks_pass_a_tunnel() {
    inside_as_root(|| {
        let network = Network::start();
        let _client = network.client(&[]);
        marks_pass_in_both_directions(&network);
    });
}

#[test]
#[ignore = "needs root and nft"]
fn marks_pass_again_after_the_router_has_restarted() {
    inside_as_root(|| {
        let mut network = Network::start();
        wait("the router is registered", || network.router.log().contains(" registered ").then_some(()));
        let _client = network.client(&[]);
        talk(&mut connect(&network.here, network.server));

        network.restart_router();
        marks_pass_in_both_directions(&network);
    });
}

#[test]
#[ignore = "needs root and nft"]
fn marks_pass_an_encrypted_tunnel() {
    inside_as_root(|| {
        let network = Network::start();
        let _client = network.client(&["--encrypt", "require"]);
        marks_pass_in_both_directions(&network);
    });
}
