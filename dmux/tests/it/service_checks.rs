//! `dmux up` and `dmux join` succeed only when the service works, and `dmux status` goes on checking it on each machine.

use dmux_lab::cloud::Place;

use crate::support::cloud::{Network, UP, Visit};
use crate::support::namespace::inside;
use crate::support::wait;

/// The command that joins with a new token. On a machine whose agent runs, it ends with its result.
fn join(net: &Network, kind: &str) -> String {
    format!("join {}", net.run("berlin", &format!("invite {kind}")))
}

#[test]
#[ignore = "check"]
fn up_refuses_a_wrong_address_and_ipv6_without_an_uplink() {
    inside(|| {
        let mut net = Network::new("", "");
        net.cloud.add("berlin", Place::Open).unwrap();
        net.refuses("berlin", "up --foreground --address 203.0.113.9", "run `dmux up --address 203.0.113.1`");
        net.refuses("berlin", "up --foreground --address localhost", "/etc/hosts");
        net.refuses("berlin", "up --foreground --ipv6", "has no IPv6 address");
        assert_eq!(net.sh("berlin", "ls"), "");

        net.start("berlin", "up");
        net.refuses("berlin", "up --address 203.0.113.9", "nothing is changed");
        net.shows("berlin", "status", "all is well");
    });
}

#[test]
fn a_server_with_a_public_address_is_visited_and_its_faults_are_named() {
    inside(|| {
        let mut net = Network::new("", "");
        for name in ["berlin", "server"] {
            net.cloud.add(name, Place::Open).unwrap();
        }
        net.serve_tcp("berlin", "0.0.0.0:82");
        net.serve_tcp("server", "0.0.0.0:80");
        net.serve_tcp("server", "127.0.0.1:81");
        net.serve_tcp("server", "0.0.0.0:82");
        net.start("berlin", "up");
        net.join("server", "member --group 80/tcp");
        net.shows("server", "status", "visitors reach the server at 203.0.113.1:80/tcp");
        let mut visit = wait("a visit", || Visit::begin(net.cloud.on("berlin"), "203.0.113.1:80"));

        net.refuses("server", &join(&net, "member --group 81/tcp"), "listens only on 127.0.0.1");
        net.refuses("server", &join(&net, "member --group 82/tcp"), "another process on berlin has that port");
        net.refuses("server", &join(&net, "member --group 83/udp"), "nothing listens on port 83");
        net.run("server", &format!("{} --no-check", join(&net, "member --group 84/tcp")));

        // The failures of other groups are only warnings.
        net.serve("server", "0.0.0.0:85");
        assert!(net.run("server", &join(&net, "member --group 85/udp")).contains("203.0.113.1:85/udp"));
        net.run("berlin", "group remove tcp-84");
        visit.exchange();
    });
}

#[test]
#[ignore = "long, needs nft"]
fn status_shows_what_a_joined_machine_has_and_its_later_faults() {
    inside(|| {
        let mut net = Network::new("berlin", "laptop server");
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", UP);
        net.shows("berlin", "status", "no machine has reached this gateway at 203.0.113.1 yet");
        net.join("laptop", "client");
        net.join("server", "member --group 80/tcp");
        net.shows("berlin", "status", "all is well");

        assert!(net.run("laptop", "up").contains("this machine has the IPv6 address fd64:"));
        assert!(net.run("laptop", "status").starts_with("all is well"));
        assert!(net.run("laptop", "client status").contains("encryption  yes"));
        net.shows("server", "status", "listens only on IPv4");

        let block = "nft 'table ip f { chain c { type filter hook input priority 0; tcp dport 80 drop; }; }'";
        net.sh("berlin", block);
        net.shows("server", "status", "`ufw allow 80/tcp`");
        net.sh("berlin", "ip -6 route delete default");
        net.run("laptop", "status");
        net.refuses("berlin", "up", "has no IPv6 address");
        net.shows("berlin", "status", "has no IPv6 address");

        net.run("berlin", "revoke --machine laptop");
        net.shows("laptop", "status", "revoked");
        net.run("laptop", "down");
        net.refuses("laptop", "status", "agent is stopped");
    });
}

#[test]
#[ignore = "check"]
fn a_server_whose_group_denies_strangers_is_well() {
    inside(|| {
        let mut net = Network::new("berlin", "server");
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", "up --address 203.0.113.1");
        let line = join(&net, "member --group 80/tcp");
        net.run("berlin", "filter deny 0.0.0.0/0 --group tcp-80");

        net.start("server", &line);
        assert!(net.run("server", "status").contains("80/tcp is not tested at berlin: the group denies some clients"));

        net.run("berlin", "filter remove 0.0.0.0/0 --group tcp-80");
        net.shows("server", "status", "visitors reach the server");
        let programs = net.output("berlin", "status --all");
        assert!(programs.lines().any(|line| line.split_whitespace().take(2).eq(["server", "agent"])), "{programs}");
    });
}

#[test]
#[ignore = "needs nft"]
fn a_join_says_what_it_waits_for() {
    inside(|| {
        let mut net = Network::new("berlin", "laptop");
        net.start("berlin", UP);
        net.sh("berlin", "nft 'table ip f { chain c { type filter hook input priority 0; udp dport 51705 drop; }; }'");

        let line = join(&net, "client");
        net.cloud.start("laptop", &line).unwrap();
        wait("the notice", || net.process("laptop").log().find("waiting for a tunnel to a gateway (UDP port 51705)"));
        assert_eq!(net.cloud.success("laptop").unwrap(), None);

        net.sh("berlin", "nft delete table ip f");
        wait("the address", || net.process("laptop").log().find("this machine has the IPv6 address"));
    });
}
