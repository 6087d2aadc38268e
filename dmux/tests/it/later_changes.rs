//! The section "Later changes" of docs/guide/machines.md: machines leave, return, move and are restored.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use dmux_lab::cloud::Place;

use crate::support::cloud::{Network, UP};
use crate::support::namespace::{inside, ip};
use crate::support::{DMUX, wait};

/// Runs `dmux leave`, which also ends the machine's process.
fn leave(net: &mut Network, name: &str, options: &str) {
    assert!(net.run(name, &format!("leave {options}")).contains("has left"));
    net.process(name).succeeds().unwrap();
    assert_eq!(net.sh(name, "find dmux -type f"), "");
}

fn open_network(names: &[&str]) -> Network {
    let mut net = Network::new("", "");
    for name in names {
        net.cloud.add(name, Place::Open).unwrap();
    }
    net
}

#[test]
#[ignore = "long"]
fn machines_leave_and_start_over() {
    inside(|| {
        let mut net = open_network(&["berlin", "paris", "server"]);
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", "up");
        net.join("paris", "site");
        net.join("server", "member --group 80/tcp");

        // Without a quorum, nothing is half done.
        ip("link set paris nomaster");
        net.refuses("server", "leave", "nothing is deleted");
        net.visits("berlin", "203.0.113.1:80");
        ip("link set paris master internet");
        net.shows("berlin", "status", "all is well");

        leave(&mut net, "berlin", "");
        net.shows("paris", "status", "1 of 1 answer");
        net.forgets("paris", "berlin");
        net.refuses("paris", "leave --only-here", "is a gateway");
        net.refuses("paris", "leave", "would end for 1 other machine");
        net.forgets("server", "berlin");
        leave(&mut net, "server", "");
        assert_eq!(net.run("paris", "get machines").lines().count(), 2);
        assert!(net.run("paris", "get changes").contains("machine server: leaves"));
        net.forgets("paris", "server");
        leave(&mut net, "paris", "");

        net.start("berlin", "up");
        net.join("paris", "site");
        net.join("server", "member --group 80/tcp");
        net.visits("berlin", "203.0.113.2:80");
    });
}

#[test]
#[ignore = "long"]
fn a_server_follows_gateways_that_come_and_go_without_a_restart() {
    inside(|| {
        let mut net = open_network(&["berlin", "paris", "oslo", "server"]);
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", "up");
        net.join("server", "member --group 80/tcp");

        net.join("paris", "site");
        net.join("oslo", "site");
        net.shows("server", "status", "203.0.113.2:80/tcp, 203.0.113.3:80/tcp");
        net.visits("berlin", "203.0.113.3:80");

        net.run("berlin", "machine remove oslo");
        net.shows("oslo", "status", "was removed");
        net.forgets("server", "oslo");
        net.shows("server", "status", "all is well");
        assert_eq!(net.process("server").log().matches("starting dmux member").count(), 1);
    });
}

#[test]
fn a_removed_machine_joins_again_with_one_command() {
    inside(|| {
        let mut net = open_network(&["berlin", "server"]);
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", "up");
        net.join("server", "member --group 80/tcp");
        net.run("berlin", "machine remove server");

        let said =
            net.run("server", &format!("join --name server {}", net.run("berlin", "invite member --group 80/tcp")));
        assert!(said.contains("server has joined") && said.contains("visitors reach the server"), "{said}");
    });
}

#[test]
#[ignore = "long"]
fn a_reinstalled_gateway_is_told_to_remove_its_former_self() {
    inside(|| {
        let mut net = open_network(&["berlin", "paris", "oslo"]);
        net.start("berlin", "up");
        net.join("paris", "site");
        net.join("oslo", "site");
        net.shows("berlin", "status", "all is well");
        net.wipe("oslo");
        net.shows("berlin", "status", "`dmux machine remove oslo`");

        let token = net.run("berlin", "invite site");
        net.refuses("oslo", &format!("join --foreground --name oslo {token}"), "`dmux machine remove oslo`");
        assert_eq!(net.run("berlin", "get invitations").lines().count(), 2, "the token is unused");

        net.run("berlin", "machine remove oslo");
        net.join("oslo", "site");
        net.shows("berlin", "status", "3 of 3 answer");
        assert!(!net.run("berlin", "get machines").contains("oslo+"));
    });
}

#[test]
#[ignore = "long, needs nft and conntrack"]
fn one_gateway_of_one_then_of_two_then_of_three_gets_a_new_address() {
    inside(|| {
        let mut net = Network::new("berlin paris oslo", "server");
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", UP);
        net.join("server", "member --group 80/tcp");

        net.readdress("berlin", "203.0.113.21");
        let said = net.output("berlin", "up --address 203.0.113.21");
        assert!(said.contains("berlin is up") && said.contains(" 203.0.113.21"), "{said}");
        net.refuses("server", "up --gateway 203.0.113.254", "no gateway of this machine's network");
        net.run("server", "up --gateway 203.0.113.21");
        net.shows("server", "status", "visitors reach the server at 203.0.113.21:80/tcp");

        net.shows("berlin", "get nodes -o wide", "203.0.113.21:51720");
        net.join("paris", "site");

        // Either of two gateways needs the other one for a majority.
        net.readdress("paris", "203.0.113.22");
        net.run("paris", "up --address 203.0.113.22");
        // If paris has won the election meanwhile, it first hands over, because it cannot test its own address.
        net.shows("paris", "get nodes -o wide", "203.0.113.22:51720");
        net.join("oslo", "site");
        net.shows("server", "status", "203.0.113.3:80/tcp");

        // The server learns this address from the other gateways.
        net.readdress("oslo", "203.0.113.23");
        net.run("oslo", "up --address 203.0.113.23");
        let knows_address = || net.sh("server", "cat dmux/machine/network.json").contains("203.0.113.23");
        wait("the server knows the new address", || knows_address().then_some(()));
        net.visits("paris", "203.0.113.23:80");
        net.shows("berlin", "status", "all is well");
    });
}

#[test]
#[ignore = "long, needs nft"]
fn an_idle_server_is_up_again_just_after_its_gateway_has_rebooted() {
    inside(|| {
        let mut net = Network::new("berlin", "server");
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", UP);
        net.join("server", "member --group 80/tcp");

        // The gateway loses the tunnel and the member, and cannot tell the server.
        ip("link set berlin nomaster");
        net.run("berlin", "down");
        net.process("berlin").succeeds().unwrap();
        net.start("berlin", "up");
        ip("link set berlin master internet");

        let said = net.run("server", "up");
        assert!(said.contains("visitors reach the server at 203.0.113.1:80/tcp"), "{said}");
    });
}

#[test]
#[ignore = "needs nft"]
fn a_gateway_answers_from_the_address_that_machines_know() {
    inside(|| {
        // The server's NAT drops answers from any other address.
        let mut net = Network::new("", "server");
        net.cloud.add("berlin", Place::Open).unwrap();
        net.serve_tcp("server", "0.0.0.0:80");

        // The kernel chooses neither of these as a source.
        net.sh("berlin", "ip address add 203.0.113.21/24 dev eth0; ip address add 203.0.113.22/32 dev lo");
        net.start("berlin", "up --address 203.0.113.21");
        net.join("server", "member --group 80/tcp");
        net.visits("server", "203.0.113.21:80");

        net.run("berlin", "up --address 203.0.113.22");
        net.run("server", "up --gateway 203.0.113.22");
        net.visits("server", "203.0.113.22:80");
        net.shows("berlin", "status", "all is well");
    });
}

#[test]
#[ignore = "needs nft"]
fn the_only_gateway_is_restored_with_one_command() {
    inside(|| {
        let mut net = Network::new("berlin spare", "laptop late");
        net.start("berlin", UP);
        net.join("laptop", "client");
        net.run("berlin", "backup --with-keys ../berlin.backup");
        assert_eq!(net.sh("berlin", "stat -c %a ../berlin.backup"), "600\n");
        net.refuses("spare", "up --foreground --restore ../berlin.backup", "still runs at 203.0.113.1");
        net.sh("spare", "head -c 3000 ../berlin.backup >cut");
        net.refuses("spare", "up --foreground --restore cut", "no whole file");

        // Its keys outlast its data.
        net.run("berlin", "down");
        net.process("berlin").succeeds().unwrap();
        net.sh("berlin", "rm -r dmux/data");
        net.refuses("berlin", "up --foreground", "has lost its data");

        net.sh("berlin", "rm -r dmux");
        net.start("berlin", "up --restore ../berlin.backup");
        net.has_ipv6("laptop");
        net.join("late", "client");
        net.has_ipv6("late");
        net.shows("berlin", "status", "all is well");
    });
}

#[test]
#[ignore = "long"]
fn a_gateway_keeps_its_machines_whatever_becomes_of_its_name() {
    inside(|| {
        // Each dmux gets this file as /etc/hosts.
        let directory = tempfile::tempdir().unwrap();
        let hosts = directory.path().join("hosts");
        let wrapper = directory.path().join("dmux");
        let bind = format!("mount --bind {} /etc/hosts", hosts.display());
        fs::write(&wrapper, format!("#!/bin/sh\nexec unshare --mount sh -ec '{bind}; exec {DMUX} \"$@\"' - \"$@\"\n"))
            .unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        let set_records = |numbers: &[u8]| {
            let records: Vec<_> = numbers.iter().map(|n| format!("203.0.113.{n} gateway.example\n")).collect();
            fs::write(&hosts, records.concat()).unwrap();
        };

        let mut net = Network::of_program(&wrapper, "", "");
        for name in ["berlin", "paris", "server", "late"] {
            net.cloud.add(name, Place::Open).unwrap();
        }
        set_records(&[1]);
        net.start("berlin", "up --address gateway.example");
        net.join("paris", "site");
        for name in ["server", "late"] {
            net.serve_tcp(name, "0.0.0.0:80");
        }
        net.join("server", "member --group 80/tcp");
        assert!(net.run("paris", "get nodes -o wide").contains("203.0.113.1:51720"));

        let serves_at_berlin =
            |net: &Network, name: &str| net.shows(name, "status", "reach the server at gateway.example:80/tcp");
        set_records(&[2, 1]);
        net.join("late", "member --group 80/tcp");
        serves_at_berlin(&net, "late");

        set_records(&[2]);
        for name in ["server", "paris"] {
            net.run(name, "down");
            net.process(name).succeeds().unwrap();
            net.start(name, "up");
        }
        serves_at_berlin(&net, "server");
        wait("paris reaches berlin", || net.output("paris", "status").contains("all is well").then_some(()));
    });
}
