//! The section "Machines without IPv4" of docs/guide/machines.md.

use dmux_lab::cloud::INTERNET_V6;
use dmux_lab::machine::{HERE, sysctl};

use crate::support::cloud::{Network, UP};
use crate::support::namespace::inside;

/// Two gateways with both families, and a rented machine that has only IPv6.
fn network(machine: &str) -> Network {
    let mut net = Network::new(&format!("berlin paris {machine}"), "visitor");
    net.sh(machine, "ip -4 address flush dev eth0");

    sysctl(HERE, "ipv6/conf/all/forwarding", "1").unwrap();
    for name in ["berlin", "paris", machine] {
        let provider = net.cloud.machines[name].nat.as_ref().unwrap();
        provider.ip(&format!("route add default via {INTERNET_V6}")).unwrap();
    }

    net.start("berlin", UP);
    net.join("paris", "site");
    net
}

#[test]
#[ignore = "long, needs nft"]
fn a_server_without_ipv4_serves_visitors_of_both_families_at_each_gateway() {
    inside(|| {
        let mut net = network("server");
        net.serve_tcp("server", "[::]:80");
        net.join("server", "member --group 80/tcp");
        net.shows("server", "status", "80/tcp is not tested at");
        net.shows("server", "status", "knows no IPv6 address of paris");
        net.visits("visitor", "203.0.113.1:80");
        net.visits("paris", "[2001:db8:1::2]:80");
        net.shows("berlin", "get machines -o wide", "[2001:db8:3::2]");

        // The token had only berlin's IPv6 address. The agent keeps both addresses across a restart.
        net.run("server", "up --gateway [2001:db8:2::2]");
        net.run("server", "down");
        net.process("server").succeeds().unwrap();
        net.start("server", "up");
        net.process("berlin").kill();
        net.visits("visitor", "203.0.113.2:80");
    });
}

#[test]
#[ignore = "long, needs nft"]
fn a_client_joins_at_a_given_address_but_gateways_and_operators_need_ipv4() {
    inside(|| {
        let mut net = network("laptop");
        for kind in ["site", "operator"] {
            let token = net.run("berlin", &format!("invite {kind}"));
            net.refuses("laptop", &format!("join --foreground {token}"), "need IPv4");
        }
        assert!(!net.run("berlin", "get machines").contains("laptop"));

        let token = net.run("berlin", "invite client");
        net.start("laptop", &format!("join --gateway 2001:db8:2::2 {token}"));
        net.run("laptop", "ping --protocol 41 --count 1");
        net.shows("paris", "get machines -o wide", "[2001:db8:3::2]");
    });
}

#[test]
#[ignore = "long, needs nft"]
fn a_server_uses_ipv6_only_while_its_ipv4_leads_nowhere() {
    inside(|| {
        let mut net = network("server");
        // An address and a default route, whose packets the provider drops.
        net.sh("server", "ip address add 10.0.0.2/24 dev eth0; ip route add default via 10.0.0.1");
        let provider = |net: &Network, line| net.cloud.machines["server"].nat.as_ref().unwrap().ip(line).unwrap();
        provider(&net, "rule add priority 1 iif lan blackhole");

        net.serve_tcp("server", "[::]:80");
        net.join("server", "member --group 80/tcp");
        net.visits("visitor", "203.0.113.1:80");

        // The restart only spares the wait for the next search.
        provider(&net, "rule delete priority 1");
        net.run("server", "down");
        net.process("server").succeeds().unwrap();
        net.start("server", "up");
        net.shows("server", "status", "visitors reach the server at 203.0.113.1:80");
    });
}

#[test]
#[ignore = "needs nft"]
fn a_withdrawn_token_and_a_removed_machine_are_kept_out_over_ipv6() {
    inside(|| {
        let mut net = network("server");
        let token = net.run("berlin", "invite client");
        let invitations: serde_json::Value =
            serde_json::from_str(&net.run("berlin", "get invitations --output json")).unwrap();
        for invitation in invitations.as_array().unwrap() {
            net.run("berlin", &format!("invite withdraw {}", invitation["id"].as_str().unwrap()));
        }
        net.refuses("server", &format!("join --foreground {token}"), "withdrawn");

        net.serve("server", "0.0.0.0:53");
        net.join("server", "member --group 53/udp");
        net.reaches("visitor", "203.0.113.1:53");
        net.run("berlin", "machine remove server");
        net.misses("visitor", "203.0.113.1:53");
        net.shows("server", "status", "was removed from the network");
    });
}
