//! The commands of docs/guide/protocols.md for MDP: `dmux endpoint --sockets` on two hosts, with a gateway and a router.

use std::path::Path;
use std::process::Command;

use crate::endpoints::{create_access_link, event};
use crate::support::namespace::{Host, inside_as_root, ip};
use crate::support::{DMUX, Gateway, Process, host_address, refused, wait};

/// A command line on a host whose endpoint has this Unix socket.
pub fn command(host: &Host, socket: &Path, line: &str) -> Command {
    let (program, arguments) = line.split_once(' ').expect("a program");
    let program = Path::new(DMUX).with_file_name(program);
    assert!(program.exists(), "run `cargo build --bin mdp` first");
    let mut command = host.command(program.to_str().expect("UTF-8"));
    command.args(arguments.replace("SOCKET", socket.to_str().expect("UTF-8")).split(' ')).env("DMUX_ENDPOINT", socket);
    command
}

fn failure(mut command: Command) -> String {
    let output = command.output().expect("it starts");
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "needs root"]
fn programs_use_a_metalink_and_the_tunnel_as_root() {
    inside_as_root(|| {
        let [alice, bob, there] = [(1, "port1"), (2, "port2"), (3, "port3")].map(|(port, name)| Host::on(port, name));
        let gateway = Gateway::start_access_on(&["port1", "port2", "port3"]);
        create_access_link(&gateway, "3600");
        gateway.run("metanet create 253 --name mdp --admit-up-to 30M");
        let dir = gateway.dir.path();
        let (at_alice, at_bob) = (dir.join("alice/sockets"), dir.join("bob/sockets"));
        let run = |name: &str, host: &Host, socket: &Path, line: &str| {
            Process::spawn(dir, name, &command(host, socket, line)).unwrap()
        };
        let started = |process: Process, line: &str| {
            wait(line, || process.log().contains(line).then_some(()));
            process
        };
        let (credentials, own) = (gateway.certify("r", 7, host_address(3)), host_address(3));
        let adaptor = format!(
            "dmux router --protocol 253 --provider 7 --address {own} --credentials {credentials} --socket 127.0.0.1:6000"
        );
        let _router = (run("router", &there, dir, "mdp router 127.0.0.1:6000"), run("adaptor", &there, dir, &adaptor));

        // Bob has no metalink.
        let bobs = run("bob", &bob, &at_bob, "dmux endpoint -o json --sockets SOCKET --tunnel 198.51.100.1");
        event(&bobs, "listening", 0);
        let _daemon = started(run("daemon2", &bob, &at_bob, "mdp daemon 2"), "host 2");
        let _echo = started(run("echo", &bob, &at_bob, "mdp echo 7"), "listening at 2:7");

        let endpoint =
            "dmux endpoint -o json --sockets SOCKET --tunnel 198.51.100.1 --interface cable1 --connect 253@15M";
        let greet = || {
            let said = wait("bob answers", || {
                let output = command(&alice, &at_alice, "mdp send 2:7 hello").output().expect("it starts");
                output.status.success().then_some(output.stdout)
            });
            assert_eq!(said, b"2:7: hello\n");
        };
        // A killed endpoint leaves its queues, and its devices while a program has a socket.
        let mut killed = run("killed", &alice, &at_alice, endpoint);
        event(&killed, "listening", 0);
        let mut orphan = started(run("orphan", &alice, &at_alice, "mdp daemon 1"), "host 1");
        let _stale = started(run("stale", &alice, &at_alice, "mdp echo 7"), "listening at 1:7");
        assert!(failure(command(&alice, &at_alice, endpoint)).contains("another endpoint listens at"));
        killed.kill();
        assert!(!orphan.succeeds().unwrap() && orphan.log().contains("check that it runs"), "{}", orphan.log());

        let mut alices = run("alice", &alice, &at_alice, endpoint);
        event(&alices, "connected", 0);
        let mut daemon = started(run("daemon1", &alice, &at_alice, "mdp daemon 1"), "host 1");
        greet();
        daemon.kill();
        let counters = event(&alices, "unregistered", 0);
        assert!(counters["sent"] != 0 && counters["received"] != 0 && counters["tunnelled"] == 0, "{counters}");

        // The same sockets go on through the tunnel when the metalink is revoked.
        let _daemon = started(run("daemon1-again", &alice, &at_alice, "mdp daemon 1"), "host 1");
        let _echo = started(run("echo1", &alice, &at_alice, "mdp echo 7"), "listening at 1:7");
        gateway.run("metanet create 253 --name mdp --by-owner");
        gateway.run(&format!("metalink remove {} --gateway 1", event(&alices, "connected", 0)["mli"]));
        event(&alices, "gone", 0);
        wait("alice answers", || {
            command(&bob, &at_bob, "mdp send 1:7 hello").output().expect("it starts").status.success().then_some(())
        });

        alices.terminate().unwrap();
        assert!(alices.succeeds().unwrap());
        assert_ne!(event(&alices, "unregistered", 1)["tunnelled"], 0);
        let links = alice.ip("-oneline link");
        assert!(!links.contains("dmux") && !links.contains("htb") && !at_alice.exists(), "{links}");

        let own_queues = alice.command("tc").args("qdisc add dev cable1 root handle 1: htb".split(' ')).status();
        assert!(own_queues.expect("tc (iproute2)").success());
        assert!(failure(command(&alice, &at_alice, endpoint)).contains("tc qdisc del dev cable1 root"));
    });
}

#[test]
#[ignore = "needs root"]
fn sockets_use_the_tunnel_while_the_cable_of_their_metalink_is_pulled_as_root() {
    inside_as_root(|| {
        let [alice, there] = [(1, "port1"), (3, "port3")].map(|(port, name)| Host::on(port, name));
        alice.plug(2, "port2");
        let gateway = Gateway::start_access_on(&["port1", "port2", "port3"]);
        create_access_link(&gateway, "3600");
        gateway.run("metanet create 253 --name mdp --admit-up-to 30M");
        let dir = gateway.dir.path();
        let socket = dir.join("alice/sockets");
        let run = |name: &str, host: &Host, line: &str, started: &str| {
            let process = Process::spawn(dir, name, &command(host, &socket, line)).unwrap();
            wait(line, || process.log().contains(started).then_some(()));
            process
        };
        let own = host_address(3);
        let credentials = gateway.certify("r", 7, own);
        let adaptor = format!(
            "dmux router --protocol 253 --provider 7 --address {own} --credentials {credentials} --socket 127.0.0.1:6000"
        );
        let _router = (run("router", &there, "mdp router 127.0.0.1:6000", ""), run("adaptor", &there, &adaptor, ""));
        let line = "dmux endpoint -o json --sockets SOCKET --tunnel 198.51.100.1 --interface cable2 --connect 253@15M";
        let endpoint = run("alice", &alice, line, "connected");
        let _daemon = run("daemon", &alice, "mdp daemon 1", "host 1");
        let _echo = run("echo", &alice, "mdp echo 7", "listening at 1:7");
        // Packets between two sockets of one host go through the router.
        let is_answered =
            || command(&alice, &socket, "mdp send 1:7 hello").output().expect("it starts").status.success();
        wait("an answer by the metalink", || is_answered().then_some(()));

        ip("link set port2 down");
        event(&endpoint, "silent", 0);
        wait("an answer by the tunnel", || is_answered().then_some(()));
        ip("link set port2 up");
        event(&endpoint, "answering", 0);
        ip("link set port1 down");
        wait("an answer by the metalink again", || is_answered().then_some(()));
    });
}

#[test]
fn sockets_need_a_way_to_the_metanets_and_privileges() {
    refused(&["endpoint", "--sockets"], &["give --interface and --connect for metalinks, or --tunnel"]);
    refused(&["endpoint", "--sockets", "--interface", "eth0"], &["give --connect"]);
    // Root of a user namespace may not load BPF programs.
    let mut unprivileged = dmux_host::namespace::apart(Path::new(DMUX));
    unprivileged.args(["endpoint", "--sockets", "--tunnel", "198.51.100.1"]);
    assert!(failure(unprivileged).contains("sockets require Linux 6.6 or later, and root"));
}
