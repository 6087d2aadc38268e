//! `dmux machine remove` and `withdraw`, and what `dmux revoke --machine` shares with them.

use std::time::Duration;

use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{Machine, SiteIssuer};
use dmux_lab::cloud::INTERNET_V6;
use dmux_raft_store::{TlsConfig, who_listens};
use rustix::process::Signal;

use crate::support::cloud::{Network, UP};
use crate::support::namespace::inside;
use crate::support::wait;

/// A network in which berlin and these gateways run.
fn with_gateways(others: &str, homes: &str) -> Network {
    let mut net = Network::new(&format!("berlin {others}"), homes);
    net.start("berlin", UP);
    for name in others.split_whitespace() {
        net.join(name, "site");
    }

    // A gateway behind a NAT warns until the first machine has reached it, so a single one is not well yet.
    let settled = if others.is_empty() { "1 of 1 take clients" } else { "all is well" };
    net.shows("berlin", "status", settled);
    net
}

/// Stops a machine, and deletes its key and all its data.
fn wipe(net: &mut Network, name: &str) {
    let agent = net.process(name);
    if agent.terminate().is_ok() {
        agent.succeeds().unwrap();
    }
    net.sh(name, "rm -r dmux");
}

#[track_caller]
fn assert_unlisted(net: &Network, at: &str, name: &str) {
    for list in ["machines", "gateways", "nodes", "routers", "revocations"] {
        let output = net.run(at, &format!("get {list}"));
        assert!(!output.contains(name), "{output}");
    }
}

#[test]
#[ignore = "needs nft"]
fn a_removed_laptop_returns_only_with_a_new_key_and_a_new_token() {
    inside(|| {
        let mut net = with_gateways("", "laptop");
        let token = net.run("berlin", "invite client --uses 2");
        net.start("laptop", &format!("join {token}"));
        net.has_ipv6("laptop");

        net.run("berlin", "machine remove laptop");
        assert_unlisted(&net, "berlin", "laptop");
        net.refuses("berlin", "revoke --undo --machine laptop", "cannot be undone");
        net.misses("laptop", &format!("[{INTERNET_V6}]:7"));
        wait("the laptop names the cause", || net.process("laptop").log().contains("was removed").then_some(()));
        assert!(net.run("berlin", "machine remove laptop").contains("removed already"));
        net.shows("berlin", "get changes", "machine laptop (client): removed");

        wipe(&mut net, "laptop");
        net.refuses("laptop", &format!("join --foreground {token}"), "withdrawn");
        net.join("laptop", "client");
        net.has_ipv6("laptop");
        assert!(!net.run("berlin", "get machines").contains("laptop+"));
    });
}

#[test]
#[ignore = "needs nft"]
fn the_name_of_a_reinstalled_laptop_selects_neither_of_its_entries() {
    inside(|| {
        let mut net = with_gateways("", "laptop");
        net.join("laptop", "client");
        wipe(&mut net, "laptop");
        // `Network::join` would wait for a report under the first name.
        let token = net.run("berlin", "invite client");
        net.cloud.start("laptop", &format!("join {token}")).unwrap();
        net.has_ipv6("laptop");

        net.refuses("berlin", "revoke --machine laptop", "laptop+3");
        net.refuses("berlin", "machine remove laptop", "laptop+2");
        net.run("berlin", "machine remove laptop+2");
        net.has_ipv6("laptop");

        net.run("berlin", "revoke --machine laptop+3");
        net.misses("laptop", &format!("[{INTERNET_V6}]:7"));
    });
}

#[test]
#[ignore = "needs nft"]
fn the_tokens_of_an_operator_end_with_it_and_other_tokens_stay() {
    inside(|| {
        let mut net = with_gateways("", "desk laptop");
        net.run("desk", &format!("join --name desk {}", net.run("berlin", "invite operator --role admin")));
        let of_desk = net.run("desk", "invite client");
        let of_berlin = net.run("berlin", "invite client");
        net.shows("berlin", "get invitations", "operator desk");

        assert!(net.run("berlin", "machine remove desk").contains("invitations withdrawn"));
        net.shows("desk", "get machines", "was removed");
        net.refuses("laptop", &format!("join --foreground {of_desk}"), "withdrawn");
        net.start("laptop", &format!("join {of_berlin}"));
    });
}

#[test]
#[ignore = "needs nft"]
fn the_leader_of_two_gateways_is_removed_and_its_name_is_free() {
    inside(|| {
        let mut net = with_gateways("paris", "");
        let token = net.run("berlin", "invite site");
        net.refuses("berlin", "machine remove berlin", "cannot remove itself");
        net.run("paris", "machine remove berlin --dry-run");

        assert!(net.run("paris", "machine remove berlin").contains("node 1 is removed"));
        assert_unlisted(&net, "paris", "berlin");
        net.refuses("paris", "machine remove paris", "last gateway");

        wipe(&mut net, "berlin");
        net.refuses("berlin", &format!("join --foreground {token}"), "withdrawn");
        net.start("berlin", &format!("join {}", net.run("paris", "invite site")));
        let machines = net.run("berlin", "get machines");
        assert!(machines.contains("gateway 3") && !machines.contains("berlin+"), "{machines}");
    });
}

#[test]
#[ignore = "long, needs nft"]
fn a_removal_needs_a_quorum_before_and_after_and_completes_an_interrupted_one() {
    inside(|| {
        let mut net = with_gateways("paris oslo", "");
        net.process("oslo").kill();
        net.shows("berlin", "get nodes", "silent");
        net.shows("berlin", "machine remove paris", "would have no quorum, because node 3 is down");
        net.shows("berlin", "node remove paris", "would have no quorum, because node 3 is down");
        net.shows("berlin", "node demote paris", "would have no quorum, because node 3 is down");

        // An interruption leaves this state.
        net.run("berlin", "node remove oslo");
        net.run("berlin", "machine remove oslo");
        assert_unlisted(&net, "berlin", "oslo");

        net.process("paris").kill();
        net.shows("berlin", "get nodes", "silent");
        net.shows("berlin", "machine remove paris", "has no quorum");
        assert!(net.run("berlin", "get machines").contains("paris"));
    });
}

/// A controller's certificate from the CA of a gateway, for a key that the cluster has never seen.
fn certified_by(net: &Network, gateway: &str) -> TlsConfig {
    let dir = net.cloud.dir.join(gateway).join("dmux");
    let config = ConfigFile::read(&dir.join("controller.toml")).unwrap();
    let issuer = SiteIssuer::create(config.issuer.as_ref().unwrap()).unwrap();

    let key_file = net.cloud.dir.join("new.key");
    let public_key = dmux_cli::key_file::load_or_create(&key_file).unwrap().verifying_key().to_bytes();
    let machine = Machine { name: "new".into(), number: 9, public_key, grants: ["site 9".parse().unwrap()].into() };
    let (_, files) = issuer.issue(&machine, "new".into(), dmux_cli::input::unix_now().as_secs()).unwrap();
    let (_, certificate) = files.into_iter().find(|(name, _)| name == "controller.crt").unwrap();

    TlsConfig {
        cert_pem: certificate.into_bytes(),
        key_pem: std::fs::read(key_file).unwrap(),
        ca_pem: std::fs::read(dir.join("machine/ca.crt")).unwrap(),
        server_name: "controllers.dmux".into(),
    }
}

#[test]
#[ignore = "needs nft"]
fn a_controller_whose_agent_hangs_refuses_the_authority_of_a_removed_gateway() {
    inside(|| {
        let mut net = with_gateways("paris", "");
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let call_berlin = |tls| runtime.block_on(who_listens("203.0.113.1:51720", Some(tls), Duration::from_secs(30)));
        let of_paris = certified_by(&net, "paris");
        let of_berlin = certified_by(&net, "berlin");
        wait("berlin accepts the CA of paris", || call_berlin(&of_paris).ok());

        let authority = net.sh("paris", "cat dmux/issuer/controllers.crt");
        let is_in_file = |net: &Network| net.sh("berlin", "cat dmux/machine/ca.crt").contains(&authority);
        wait("berlin's agent has stored that CA", || is_in_file(&net).then_some(()));
        net.process("berlin").signal(Signal::STOP).unwrap();

        net.run("berlin", "machine remove paris");
        wait("berlin refuses only the CA of paris", || {
            let refuses_paris = (0..3).all(|_| call_berlin(&of_paris).is_err());
            (refuses_paris && call_berlin(&of_berlin).is_ok()).then_some(())
        });
        assert!(is_in_file(&net));
        net.process("berlin").signal(Signal::CONT).unwrap();
    });
}

#[test]
#[ignore = "needs nft"]
fn a_server_that_ignores_a_withdrawal_loses_that_group_and_keeps_the_other() {
    const WITHDRAW: &str = "machine withdraw server --group 7000/udp";
    const WITHDRAWN: &str = "203.0.113.1:7000";
    const KEPT: &str = "203.0.113.1:7001";

    inside(|| {
        let mut net = with_gateways("", "server visitor");
        net.serve("server", "0.0.0.0:7000");
        net.serve("server", "0.0.0.0:7001");
        let token = net.run("berlin", "invite member --group 7000/udp --uses 2");
        net.start("server", &format!("join {token}"));
        net.join("server", "member --group 7001/udp");
        net.reaches("visitor", WITHDRAWN);
        net.reaches("visitor", KEPT);

        assert!(net.run("berlin", &format!("{WITHDRAW} --dry-run")).contains("7000/udp withdrawn"));
        assert!(net.run("berlin", "get machines").contains("7000/udp"));

        // The agent cannot ask for news, so its member goes on renewing with a valid certificate.
        let deaf = "table ip deaf { chain out { type filter hook output priority 0; tcp dport 51712 reject; }; }";
        net.sh("server", &format!("nft '{deaf}'"));
        assert!(net.run("berlin", WITHDRAW).contains("invitations withdrawn"));
        assert!(!net.run("berlin", "get members").contains("7000/udp"));
        wait("a renewal is refused", || net.process("server").log().contains("no grant for the group").then_some(()));
        let members = net.run("berlin", "get members");
        assert!(!members.contains("7000/udp") && members.contains("7001/udp"), "{members}");
        net.misses("visitor", WITHDRAWN);
        net.reaches("visitor", KEPT);

        assert!(net.run("berlin", WITHDRAW).contains("has no grant"));
        net.refuses("berlin", "machine withdraw server --group udp-7001", "dmux machine remove");
        net.shows("berlin", "get changes", "machine server: group 198.51.100.3:7000/udp withdrawn");

        // `dmux up` makes the agent ask at once.
        net.sh("server", "nft delete table ip deaf");
        net.run("server", "up");
        net.forgets("server", ":7000");
        net.refuses("server", &format!("join --foreground {token}"), "withdrawn");
        net.reaches("visitor", KEPT);

        net.join("server", "member --group 7000/udp");
        net.reaches("visitor", WITHDRAWN);
    });
}
