//! The lists of a network that `dmux up` has made show public addresses and the names of machines.

use std::net::UdpSocket;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cloud::{Network, UP};
use crate::support::namespace::inside;
use crate::support::wait;

fn list(net: &Network, at: &str, resource: &str) -> Value {
    serde_json::from_str(&net.run(at, &format!("get {resource} -o json"))).unwrap()
}

/// The visitor is the test's own namespace, which has routes to both addresses of each gateway.
#[track_caller]
fn wait_for_response(address: &str) {
    let visitor = UdpSocket::bind(if address.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" }).unwrap();
    visitor.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    visitor.connect(address).unwrap();
    wait(&format!("{address} responds"), || visitor.send(b"?").and_then(|_| visitor.recv(&mut [0; 64])).ok());
}

#[test]
#[ignore = "long, needs nft"]
fn a_group_answers_at_each_address_that_the_lists_show() {
    inside(|| {
        let mut net = Network::new("berlin paris", "server");
        net.start("berlin", UP);
        net.join("paris", "site");
        net.serve("server", "0.0.0.0:7000");
        let _mute_server = net.cloud.on("server").run(|| UdpSocket::bind("0.0.0.0:7001")).unwrap().unwrap();
        net.join("server", "member --group 7000/udp --group 7001/udp");

        // Each controller has to learn the other machine's IPv6 address.
        let of_group = ["203.0.113.1:7000", "[2001:db8:1::2]:7000", "203.0.113.2:7000", "[2001:db8:2::2]:7000"];
        for gateway in ["berlin", "paris"] {
            net.shows(gateway, "get gateways", "203.0.113.1, 2001:db8:1::2");
            net.shows(gateway, "get gateways", "203.0.113.2, 2001:db8:2::2");
            net.shows(gateway, "get groups", &of_group.join(", "));
        }
        assert_eq!(list(&net, "berlin", "gateways")[1]["public_addresses"], json!(["203.0.113.2", "2001:db8:2::2"]));
        assert_eq!(list(&net, "berlin", "groups")[0]["public_addresses"], json!(of_group));
        for address in of_group {
            wait_for_response(address);
        }

        // A UDP flow is listed only while a request has no response.
        let visitor = UdpSocket::bind("0.0.0.0:0").unwrap();
        wait("a flow has the server's name", || {
            visitor.send_to(b"?", "203.0.113.1:7001").unwrap();
            net.run("berlin", "get flows").contains("MEMBER NAME").then_some(())
        });
        assert_eq!(list(&net, "berlin", "flows")[0]["member_machine"], "server");
        wait("the server has a gateway", || (list(&net, "paris", "machines server")[0]["gateway"] != 0).then_some(()));
    });
}
