//! The agent of a joined machine follows changes of its files and of the sites.

use std::net::UdpSocket;
use std::os::unix::fs::symlink;
use std::time::Duration;

use dmux_lab::cloud::Place;

use crate::support::cloud::{Network, UP};
use crate::support::namespace::{inside, ip};
use crate::support::{DMUX, wait};

/// berlin, with a server that it publishes at UDP port 7. It has no NATs, so it needs no other programs.
fn with_a_server() -> Network {
    let mut net = Network::new("", "");
    for name in ["berlin", "server", "visitor"] {
        net.cloud.add(name, Place::Open).unwrap();
    }
    net.serve("server", "0.0.0.0:7");
    net.start("berlin", "up");
    net.join("server", "member --group 7/udp");
    net.reaches("visitor", "203.0.113.1:7");
    net
}

#[test]
fn a_server_joins_and_follows_its_settings_until_it_is_stopped() {
    inside(|| {
        let mut net = with_a_server();
        net.shows("server", "agent status", "gateway  berlin");

        net.sh("server", "echo 'no TOML' >dmux/machine/options.toml");
        wait("the agent names the file", || net.process("server").log().contains("options.toml").then_some(()));
        net.sh("server", r#"echo 'arguments."member-198.51.100.3:7/udp" = ["--backup"]' >dmux/machine/options.toml"#);
        net.shows("berlin", "get members", "backup");

        net.run("server", "down");
        assert!(net.process("server").succeeds().unwrap());
        net.refuses("server", "agent status", "dmux up");
    });
}

#[test]
#[ignore = "check"]
fn an_agent_takes_a_new_key_and_exits_without_its_directory() {
    inside(|| {
        let mut net = with_a_server();
        net.sh("server", "rm dmux/machine/machine.key");
        net.run("server", &format!("join --name second {}", net.run("berlin", "invite member --group 7/udp")));
        net.shows("berlin", "get members", "198.19.0.3:7");

        net.sh("server", "rm -rf dmux/machine");
        assert!(!net.process("server").succeeds().unwrap());
        assert!(net.process("server").log().contains("was deleted"));
    });
}

#[test]
#[ignore = "needs nft"]
fn machines_and_operators_leave_a_revoked_site_that_claims_a_quorum() {
    inside(|| {
        // berlin is the issuer and the only site of both machines.
        let mut net = Network::new("berlin paris oslo", "laptop desk");
        net.start("berlin", UP);
        net.join("laptop", "client");
        net.join("paris", "site");
        net.join("oslo", "site");
        net.run("desk", &format!("join --name desk {}", net.run("berlin", "invite operator --role admin")));
        net.shows("desk", "status", "all is well");
        wait("the laptop knows oslo", || net.sh("laptop", "cat dmux/machine/network.json").find("oslo"));
        for name in ["berlin", "laptop"] {
            net.sh(name, "ip route add unreachable 203.0.113.2/31");
        }

        net.run("berlin", "down");
        net.process("berlin").succeeds().unwrap();
        net.run("berlin", "node force-new-cluster --config dmux/controller.toml");
        net.start("berlin", "up");
        // The laptop's tunnel must work again. Otherwise it would leave berlin only because berlin is unresponsive.
        net.has_ipv6("laptop");
        net.shows("paris", "revoke --machine berlin", "revoked ");

        // The laptop reaches only one of the remaining sites.
        net.sh("laptop", "ip route add 203.0.113.2 via 10.0.0.1");
        net.forgets("laptop", "berlin");
        net.shows("laptop", "agent status", "gateway  paris");

        // Only the remaining sites know of the revocation.
        net.shows("oslo", "get machines", "revoked");
        net.shows("desk", "get machines", "revoked");
        ip("link set berlin nomaster");
        net.run("desk", "invite client");
    });
}

#[test]
#[ignore = "check"]
fn the_route_of_a_former_prefix_is_removed() {
    inside(|| {
        let mut net = Network::new("", "");
        for name in ["berlin", "laptop"] {
            net.cloud.add(name, Place::Open).unwrap();
        }
        net.start("berlin", "up");
        net.join("laptop", "client");
        net.run("laptop", "down");
        net.process("laptop").succeeds().unwrap();

        // A stolen gateway has left a false prefix, and the agent starts with it.
        net.sh("laptop", "sed -i 's|198.51.100.0/24|192.0.2.0/24|' dmux/machine/network.json");
        net.sh("laptop", "ip route add unreachable 203.0.113.1");
        net.cloud.start("laptop", "up").unwrap();
        wait("the false route", || net.sh("laptop", "ip route").find("192.0.2.0/24"));

        net.sh("laptop", "ip route delete unreachable 203.0.113.1");
        wait("the true route", || net.sh("laptop", "ip route").find("198.51.100.0/24"));
        assert!(!net.sh("laptop", "ip route").contains("192.0.2.0/24"));
    });
}

const GATEWAYS_FIRST: [&str; 5] = ["berlin", "paris", "oslo", "server", "laptop"];
const GATEWAYS_LAST: [&str; 5] = ["laptop", "server", "oslo", "paris", "berlin"];

/// Builds a network with the program `dmux-RELEASE` on PATH, and restarts its machines with this build in an order.
fn upgrade_in_order(release: &str, order: [&str; 5]) {
    let directory = tempfile::tempdir().unwrap();
    let installed = directory.path().join("dmux");
    symlink(dmux_lab::on_path(&format!("dmux-{release}")).unwrap(), &installed).unwrap();

    let mut net = Network::of_program(&installed, "berlin paris oslo", "server laptop visitor");
    net.start("berlin", UP);
    net.join("paris", "site");
    net.join("oslo", "site");
    net.join("laptop", "client");
    net.join_with("server", "member --group 7/udp", "--direct --weight 5");
    net.serve("server", "198.51.100.3:7");
    net.serve_tcp("server", "[::]:80");
    net.serve_tcp("server", "[::]:8080");
    net.join("server", "member --group 80/tcp");
    net.run("server", &format!("join {} --port 8080", net.run("berlin", "invite member --group 81/tcp")));
    let address = || net.sh("laptop", "ip -6 -brief address show dev dmux0 scope global");
    let earlier_address = wait("the laptop's address", || Some(address()).filter(|list| list.contains("fd64")));
    let earlier_token = net.run("berlin", "invite client");

    // Requests go on during the restarts.
    let traffic = net.cloud.on("laptop").run(|| UdpSocket::bind("[::]:0")).unwrap().unwrap();
    std::thread::spawn(move || {
        for to in ["[::ffff:203.0.113.1]:7", "[::ffff:198.51.100.3]:7", "[2001:db8:ffff::9]:7"].iter().cycle() {
            let _ = traffic.send_to(b"?", to);
            std::thread::sleep(Duration::from_millis(10));
        }
    });

    std::fs::remove_file(&installed).unwrap();
    symlink(DMUX, &installed).unwrap();
    // The agent of 0.1.1 gives `--direct` also to the member with a port of its own, which therefore cannot start.
    let mut serves_own_port = release != "0.1.1";
    for name in order {
        if release == "0.1.1" {
            net.shows(name, "agent status", "still runs 0.1.1");
        }
        net.run(name, "down");
        assert!(net.process(name).succeeds().unwrap());
        net.start(name, "up");
        serves_own_port |= name == "server";

        net.has_ipv6("laptop");
        net.reaches("laptop", "198.51.100.3:7");
        for gateway in ["203.0.113.1:7", "203.0.113.2:7", "203.0.113.3:7"] {
            wait("the server sees its visitor", || (net.reaches("visitor", gateway) == "203.0.113.6").then_some(()));
        }
        net.visits("visitor", "203.0.113.1:80");
        if serves_own_port {
            net.visits("visitor", "203.0.113.2:81");
            net.shows("paris", "status", "all is well");
        } else {
            net.shows("paris", "status", ": 1 problem");
            net.shows("paris", "status", "[no-member] group tcp-81");
        }
    }

    assert_eq!(net.sh("laptop", "ip -6 -brief address show dev dmux0 scope global"), earlier_address);
    net.run("berlin", "up --admin-group");
    assert!(net.process("server").log().contains("--weight 5"));
    net.start("visitor", &format!("join {earlier_token}"));
    net.has_ipv6("visitor");
    net.shows("berlin", "machine remove visitor", "is removed");
    net.misses("visitor", "[2001:db8:ffff::9]:7");
}

#[test]
#[ignore = "long, alone, needs nft and dmux-0.1.2"]
fn a_network_of_the_last_release_upgrades_its_gateways_first() {
    inside(|| upgrade_in_order("0.1.2", GATEWAYS_FIRST));
}

#[test]
#[ignore = "long, alone, needs nft and dmux-0.1.2"]
fn a_network_of_the_last_release_upgrades_its_gateways_last() {
    inside(|| upgrade_in_order("0.1.2", GATEWAYS_LAST));
}

#[test]
#[ignore = "long, alone, needs nft and dmux-0.1.1"]
fn the_agents_of_0_1_1_work_with_these() {
    inside(|| upgrade_in_order("0.1.1", GATEWAYS_LAST));
}
