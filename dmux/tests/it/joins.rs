//! `dmux up` and `dmux join` with bad input, and on bad days.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use dmux_controller::machines::{Caller, Join, Request, TOKEN_PREFIX, create_key};
use dmux_controller::peering::Token;

use crate::support::cloud::{Network, UP};
use crate::support::namespace::{inside, ip};
use crate::support::wait;

#[test]
#[ignore = "needs nft"]
fn up_changes_only_what_down_undoes() {
    inside(|| {
        let mut net = Network::new("berlin", "");
        let kernel = "ip -br link; ip rule; ip -4 route show table all; nft list ruleset; cd /proc/sys/net/ipv6/conf; cat */forwarding */accept_ra";
        let before = net.sh("berlin", kernel);
        net.refuses("berlin", "up --foreground", "10.0.0.2 is private");
        net.refuses("berlin", "up --foreground --address a/b", "a/b");
        net.refuses("berlin", "down", "has no machine");
        let [taken, own] = [51_720, 80]
            .map(|port| net.cloud.on("berlin").run(move || TcpListener::bind(("0.0.0.0", port))).unwrap().unwrap());
        net.refuses("berlin", &format!("{UP} --foreground"), "TCP port 51720 is not free");
        drop(taken);
        net.shows("berlin", &format!("{UP} --dry-run"), "[issuer]");
        assert_eq!(net.sh("berlin", "ls"), "");

        net.start("berlin", UP);
        net.shows("berlin", "status", "1 router");
        let files = "cat dmux/*.toml dmux/machine/*.crt dmux/machine/*.key dmux/issuer/*";
        let written = net.sh("berlin", files);
        net.run("berlin", UP);
        assert_eq!(net.sh("berlin", files), written);
        net.run("berlin", "backup backup");
        assert_eq!(
            net.sh("berlin", "grep -rl 'PRIVATE KEY' backup dmux/data || find . -name '*.key' -type f -perm /077"),
            ""
        );

        net.run("berlin", "invite member --group 80/tcp");
        net.shows("berlin", "status", "port 80/tcp of its machine cannot be opened");
        net.refuses("berlin", "invite member --group 22/tcp", "for their own ssh");
        let _visitor = TcpStream::connect("203.0.113.1:80").unwrap();
        own.accept().unwrap();

        net.run("berlin", "down");
        assert!(net.process("berlin").succeeds().unwrap());
        assert_eq!(net.sh("berlin", kernel), before);
        net.start("berlin", "up");
        net.shows("berlin", "get groups", "tcp-80");
    });
}

#[test]
#[ignore = "long, needs nft"]
fn up_reports_no_success_from_the_files_of_its_last_run() {
    inside(|| {
        let mut net = Network::new("berlin", "laptop");
        net.start("berlin", UP);
        net.join("laptop", "client");
        net.run("berlin", "gateway drain berlin");

        // The agent's tasks start in a random order.
        for _ in 0..4 {
            net.process("laptop").kill();
            net.process("berlin").kill();
            net.cloud.start("laptop", "up").unwrap();
            wait("the laptop has asked its site", || net.process("laptop").log().contains("renewed").then_some(()));
            assert!(net.cloud.success("laptop").unwrap().is_none());

            net.start("berlin", "up");
            net.run("berlin", "get invitations");
            wait("the laptop is connected", || net.cloud.success("laptop").unwrap());
        }
    });
}

#[test]
#[ignore = "needs nft"]
fn bad_tokens_are_refused_with_their_cause() {
    inside(|| {
        let mut net = Network::new("berlin other", "a b c");
        net.start("berlin", UP);
        net.start("other", "up --address 203.0.113.2");
        let withdrawn = net.run("berlin", "invite client");
        let id = net.run("berlin", "get invitations").lines().nth(1).unwrap().trim()[..8].to_owned();
        net.run("berlin", &format!("invite withdraw {id}"));
        let good = net.run("berlin", "invite client");
        let changed = |change: fn(&mut Token)| {
            let mut token = Token::parse_after(TOKEN_PREFIX, "", &good).unwrap();
            change(&mut token);
            token.text_after(TOKEN_PREFIX)
        };
        for (token, cause) in [
            (withdrawn, "withdrawn"),
            (net.run("berlin", "invite client --valid-for 1ms"), "has expired"),
            (good[..good.len() - 9].to_owned(), "cut"),
            ("hello".to_owned(), "dmux invite"),
            ("--file /dev/zero".to_owned(), "cannot be read"),
            (changed(|token| token.addresses = vec!["203.0.113.2".into()]), "another network"),
            (changed(|token| token.addresses = vec!["203.0.113.254".into()]), "no gateway answers"),
            (format!("{good} --port 80"), "another kind"),
            (format!("{good} --name <b>"), "letters"),
            (format!("{good} -- --nonsense"), "--nonsense"),
            (net.run("berlin", "invite endpoint --mac 02:00:00:00:00:99"), "no interface"),
        ] {
            net.refuses("c", &format!("join --foreground {token}"), cause);
        }
        net.refuses("other", &format!("join {good}"), "has joined another network");

        // Two machines at once, and both claim more than the token grants.
        let widened = changed(|token| token.name = "site".into());
        ["a", "b"].iter().for_each(|name| net.cloud.start(name, &format!("join {widened}")).unwrap());
        let mut outcomes = ["a", "b"]
            .map(|name| wait("a result", || net.cloud.success(name).map_err(|why| why.to_string()).transpose()));
        outcomes.sort();
        assert!(
            matches!(&outcomes, [Ok(one), Err(other)] if one.contains("as client,") && other.contains("has been used")),
            "{outcomes:?}"
        );

        std::fs::write(
            net.cloud.dir.join("token"),
            format!("\u{feff}> “{}”\r\n> Bye\r\n", net.run("berlin", "invite client")),
        )
        .unwrap();
        net.start("c", "join --file ../token");
        net.has_ipv6("c");
        assert!(net.sh("c", &format!("{} join --dir dmux - <../token", crate::support::DMUX)).contains("c has joined"));
        let changes = net.run("berlin", "get changes");
        assert!(
            changes.contains("machine c: joins") && changes.contains(&id) && !changes.contains(TOKEN_PREFIX),
            "{changes}"
        );
    });
}

#[test]
#[ignore = "needs nft"]
fn a_wrong_clock_and_a_flood_leave_the_token_usable() {
    inside(|| {
        let mut net = Network::new("berlin", "router");
        net.start("berlin", UP);
        let text = net.run("berlin", "invite router --protocol 253");
        let token = Token::parse_after(TOKEN_PREFIX, "", &text).unwrap();
        let caller = Caller::new(&create_key(&net.cloud.dir.join("key")).unwrap()).unwrap();
        let join = async |secret| {
            let request =
                Request { join: Some(Join { secret, name: "early".into(), unix_s: 0 }), ..Request::default() };
            caller.ask("203.0.113.1", &token.authorities, &request).await.unwrap_err().to_string()
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        assert!(runtime.block_on(join(token.secret)).contains("clock is"));

        let _stalled: Vec<_> = (0..300)
            .filter_map(|_| TcpStream::connect("203.0.113.1:51712").ok())
            .inspect(|mut stream| _ = stream.write(&[22]))
            .collect();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (0..5).for_each(|_| {
                    drop(runtime.block_on(futures_util::future::join_all((0..100).map(|n| join([n; 32])))))
                })
            });
            net.start("router", &format!("join {text} -- --echo"));
        });
        net.shows("berlin", "status", "2 routers");
        assert!(!net.run("berlin", "get changes").contains("early"));
    });
}

#[test]
#[ignore = "long, needs nft"]
fn an_interrupted_command_succeeds_at_the_next_try() {
    inside(|| {
        let mut net = Network::new("berlin paris", "laptop");
        let interrupt = |net: &mut Network, name, line: &str| {
            for ms in std::iter::successors(Some(20), |ms| Some(ms * 5 / 4)).take(20) {
                net.cloud.start(name, line).unwrap();
                std::thread::sleep(Duration::from_millis(ms));
                net.process(name).check().unwrap();
                net.process(name).kill();
            }
            net.start(name, line);
        };
        interrupt(&mut net, "berlin", UP);
        for (name, kind) in [("paris", "site"), ("laptop", "client")] {
            let line = format!("join {}", net.run("berlin", &format!("invite {kind}")));
            interrupt(&mut net, name, &line);
        }
        net.has_ipv6("laptop");
        assert_eq!(net.run("paris", "get machines").lines().count(), 4);
    });
}

#[test]
#[ignore = "long, needs nft"]
fn without_a_quorum_joins_wait_and_joined_machines_are_served() {
    inside(|| {
        let mut net = Network::new("berlin paris oslo", "laptop late");
        net.start("berlin", UP);
        [("paris", "site"), ("oslo", "site"), ("laptop", "client")]
            .iter()
            .for_each(|(name, kind)| net.join(name, kind));
        net.shows("berlin", "status", "all is well");
        let token = net.run("berlin", "invite client");
        ["paris", "oslo"].iter().for_each(|name| drop(ip(&format!("link set {name} nomaster"))));
        net.refuses("late", &format!("join --foreground {token}"), "the token stays valid");
        for name in ["berlin", "laptop"] {
            net.process(name).kill();
            net.start(name, "up");
        }
        net.has_ipv6("laptop");

        ip("link set paris master internet");
        net.shows("berlin", "invite client", TOKEN_PREFIX);
        net.start("late", &format!("join {token}"));
        net.has_ipv6("late");
    });
}

#[test]
#[ignore = "long, needs nft"]
fn the_status_names_a_joined_router_that_has_never_registered() {
    inside(|| {
        let mut net = Network::new("berlin", "attic laptop");
        net.start("berlin", "up --address 203.0.113.1");
        net.join("laptop", "client");
        net.shows("berlin", "status", "clients ask for protocol 41");

        // No application listens at the socket, so the router does not register.
        net.join_with("attic", "router --protocol 41", "--socket 127.0.0.1:6000");
        net.shows("berlin", "status", "machine attic has joined as its router");
        let status = net.output("berlin", "status");
        assert!(status.contains("critical [no-router]") && !status.contains("clients ask for"), "{status}");

        net.run("berlin", "machine remove attic");
        net.shows("berlin", "status", "clients ask for protocol 41");
    });
}
