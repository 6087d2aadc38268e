//! Operation of group members without access to their servers: draining, weights, events and figures.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream, UdpSocket};
use std::process::Command;

use dmux_api::v1::event::What;
use rustix::process::Signal;
use serde_json::Value;

use crate::hosts::talk;
use crate::support::members::{self, ATTEMPT, GROUP, WEB};
use crate::support::namespace::{Host, inside};
use crate::support::{
    DMUX, GATEWAY, Gateway, PATIENCE, Process, get, host_address, prometheus, refused, succeed, wait,
};

/// TCP port of the servers.
const PORT: u16 = 8080;
/// New connections after which each of two equal members has had one, with a probability of 1 - 2⁻²³.
const CONNECTIONS: usize = 24;

/// Starts a TCP server that sends its port number and then echoes.
fn serve(host: &Host, port: u16) {
    serve_at(host, port, PORT);
}

fn serve_at(host: &Host, port: u16, at: u16) {
    members::serve(host, port, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, at));
}

fn server(port: u16) -> String {
    SocketAddrV4::new(host_address(port), PORT).to_string()
}

/// Starts `dmux member` for a server, without the health check, because the test's own network does not reach the
/// server.
fn join(gateway: &Gateway, port: u16, name: &str) -> Process {
    let (server, api) = (server(port), gateway.api.address().to_string());
    let arguments = ["member", "--group", WEB, "--server", &server, "--no-health-check", "--api", &api];
    let process = gateway.spawn(name, &arguments);
    wait("it is a member", || process.log().contains("is a member of").then_some(()));
    process
}

/// Connects to the group. Returns the connection and the port number of the server.
fn connect(client: &Host) -> Option<(TcpStream, u16)> {
    members::connect(client, ATTEMPT)
}

/// The servers of several new connections.
fn served_by(client: &Host) -> Vec<u16> {
    let mut ports: Vec<_> = (0..CONNECTIONS).filter_map(|_| connect(client)).map(|(_, port)| port).collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}

#[test]
fn a_member_whose_output_is_closed_leaves_its_group() {
    let gateway = Gateway::start(1);
    let api = gateway.api.address().to_string();
    gateway.run(&format!("group create {WEB} --name web"));
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    // Its first line, which reports the join, meets the closed pipe.
    let arguments = ["member", "--group", WEB, "--server", &server(1), "--no-health-check", "--api", &api];
    let status = Command::new(DMUX).args(arguments).stdout(writer).status().unwrap();

    assert!(status.success(), "{status}");
    let members = get(&api, "members");
    assert!(members.as_array().unwrap().iter().all(|member| member["state"] != "serving"), "{members}");
}

#[test]
#[ignore = "long"]
fn a_drained_member_keeps_its_connections_and_gets_no_new_ones() {
    inside(|| {
        let ([here, first, second], mut gateway) = Gateway::start_with_hosts();
        here.ip(&format!("route replace {} via {GATEWAY}", GROUP.ip()));
        let api = gateway.api.address().to_string();
        serve(&first, 2);
        serve(&second, 3);
        succeed(&["group", "create", WEB, "--name", "web", "--affinity", "no", "--api", &api]);
        let mut events = gateway.api.watch();
        let mut first_member = join(&gateway, 2, "first");
        let _second_member = join(&gateway, 3, "second");
        let members = || -> Value { get(&api, "members") };
        let operate = |command: &[&str]| succeed(&[&["member"], command, &["--api", &api]].concat());
        wait("both servers get connections", || (served_by(&here) == [2, 3]).then_some(()));
        let mut old = wait("a connection to the first server", || {
            let (stream, port) = connect(&here)?;
            (port == 2).then_some(stream)
        });

        // The setting is in the replicated state, so it may reach the switch a moment later.
        operate(&["drain", WEB, &server(2)]);
        wait("the drained member gets no connections", || (served_by(&here) == [3]).then_some(()));
        talk(&mut old);
        let listed = members();
        assert_eq!((&listed[0]["state"], &listed[1]["state"]), (&"drained".into(), &"serving".into()), "{listed}");
        assert_eq!(listed[0]["gateway"], 1);
        let drained = gateway.api.next(&mut events, "the member is drained", |event| match &event.what {
            Some(What::Member(event)) if event.now == "drained" => Some((event.member.clone(), event.before.clone())),
            _ => None,
        });
        assert_eq!(drained, (server(2), "serving".into()));

        // It outlasts the controller and `dmux member`, and so do the connections.
        gateway.restart_controller();
        gateway.api.synced();
        talk(&mut old);
        first_member.kill();
        let _first_member = join(&gateway, 2, "again");
        assert_eq!((served_by(&here), &members()[0]["state"]), (vec![3], &"drained".into()));
        talk(&mut old);

        wait("its connection is counted", || (members()[0]["flows"] == 1).then_some(()));
        let metrics = prometheus::scrape(gateway.metrics).expect("the controller's metrics");
        prometheus::has(&metrics, &[&format!("dmux_group_members{{group=\"{WEB}\",state=\"drained\"}} 1")]);
        let flows: Value = serde_json::from_str(&succeed(&[
            "get",
            "flows",
            "--group",
            WEB,
            "--member",
            &server(2),
            "-o",
            "json",
            "--api",
            &api,
        ]))
        .expect("JSON");
        let client = old.local_addr().expect("its end").to_string();
        assert_eq!((&flows[0]["client"], &flows[1]), (&client.clone().into(), &Value::Null), "{flows}");
        let source = flows[0]["source"].as_str().expect("the gateway's address and port");
        let connections = first.command("ss").args(["-Htn", "state", "established"]).output().expect("ss runs");
        assert!(String::from_utf8_lossy(&connections.stdout).contains(source), "{source}: {connections:?}");
        assert!(succeed(&["get", "flows", "--api", &api]).contains(&client));
        refused(&["get", "flows", "--group", "198.51.100.20:81/tcp", "--api", &api], &["no such group"]);

        let waiting = ["member", "drain", WEB, &server(2), "--wait", "--api", &api];
        refused(&[&waiting[..], &["--timeout", "1s"]].concat(), &["has flows left: 1"]);
        refused(&["member", "drain", WEB, "203.0.113.9:8080", "--wait", "--api", &api], &["is not a member of"]);
        drop(old);
        assert!(succeed(&waiting).ends_with("flows left: 0\n"));

        // Without another member, the drained ones serve.
        operate(&["drain", WEB, &server(3)]);
        wait("both servers get connections", || (served_by(&here) == [2, 3]).then_some(()));
        operate(&["undrain", WEB, &server(2)]);
        wait("the first server gets all", || (served_by(&here) == [2]).then_some(()));
        operate(&["weight", WEB, &server(2), "7"]);
        wait("it has the weight", || (members()[0]["weight"] == 7).then_some(()));
        operate(&["weight", WEB, &server(2), "0"]);
        wait("it has its own weight again", || (members()[0]["weight"] == 1).then_some(()));

        let changes = succeed(&["get", "changes", "--api", &api]);
        assert!(changes.contains(&format!("member {} of {WEB}: drained", server(2))), "{changes}");
        refused(&["member", "drain", "198.51.100.20:81/tcp", &server(2), "--api", &api], &["no such group"]);
    });
}

#[test]
#[ignore = "check"]
fn an_idle_client_gets_a_reset_when_its_member_has_left() {
    inside(|| {
        let ([here, first, second], gateway) = Gateway::start_with_hosts();
        here.ip(&format!("route replace {} via {GATEWAY}", GROUP.ip()));
        serve(&first, 2);
        serve(&second, 3);
        gateway.run(&format!("group create {WEB} --name web"));
        let leaving = join(&gateway, 2, "leaving");
        let (mut idle, _) = wait("a connection to the member", || connect(&here));
        let _staying = join(&gateway, 3, "staying");

        leaving.signal(Signal::INT).unwrap();

        idle.set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(idle.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
    });
}

#[test]
fn connections_outlast_restarts_until_an_operator_closes_them() {
    inside(|| {
        let ([here, first, second], mut gateway) = Gateway::start_with_hosts();
        here.ip(&format!("route replace {} via {GATEWAY}", GROUP.ip()));
        let api = gateway.api.address().to_string();
        serve_at(&first, 2, GROUP.port());
        serve(&second, 3);
        succeed(&["group", "create", WEB, "--name", "web", "--api", &api]);
        let dir = gateway.dir.path().to_owned();
        let credentials = gateway.certify_member("member", WEB, 2);
        let full = gateway.testbed.path("full");
        let direct = format!("{}:{}", host_address(2), GROUP.port());
        let start = |name: &str| {
            let mut command = first.command(DMUX);
            command.args(["member", "--group", WEB, "--server", &direct, "--credentials", &credentials]);
            let process = Process::spawn(&dir, name, command.args(["--direct", "--full-while", &full])).unwrap();
            wait("it is a member", || process.log().contains("is a member of").then_some(()));
            process
        };
        let state = || get(&api, "members")[0]["state"].clone();
        let mut member = start("direct");
        let mut old = wait("a connection with direct return", || {
            let (stream, _) = connect(&here)?;
            let client = stream.local_addr().ok()?.to_string();
            let is_direct = |flow: &Value| flow["client"] == client && flow["source"] == "";
            get(&api, "flows").as_array()?.iter().any(is_direct).then_some(stream)
        });
        let _other = join(&gateway, 3, "other");

        member.terminate().unwrap();
        assert!(member.succeeds().unwrap());
        wait("new connections go to the other member", || (connect(&here)?.1 == 3).then_some(()));
        assert_eq!(state(), "stopping");
        std::fs::write(&full, "").expect("written");
        let _member = start("again");
        talk(&mut old);

        wait("it is full", || (state() == "backup").then_some(()));
        gateway.controller.kill();
        gateway.restart_controller();
        gateway.api.synced();
        talk(&mut old);
        assert_eq!((state(), served_by(&here)), ("backup".into(), vec![3]));

        let closed = succeed(&["member", "drain", WEB, &direct, "--close-after", "1s", "--api", &api]);
        assert!(closed.contains("are closed"), "{closed}");
        wait("the connection is reset", || {
            let error = old.write_all(b"x").and_then(|()| old.read_exact(&mut [0])).err()?;
            (error.kind() == ErrorKind::ConnectionReset).then_some(())
        });
        assert!(succeed(&["get", "members", "--api", &api]).contains("drained, closed"));
        std::fs::remove_file(&full).expect("removed");
        succeed(&["member", "undrain", WEB, &direct, "--api", &api]);
        succeed(&["member", "drain", WEB, &server(3), "--api", &api]);
        wait("it serves again", || (connect(&here)?.1 == 2).then_some(()));
    });
}

#[test]
#[ignore = "check"]
fn a_udp_socket_leaves_a_server_whose_checks_fail() {
    inside(|| {
        const NAMES: &str = "198.51.100.20:53/udp";
        let ([here, first, second], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        succeed(&["group", "create", NAMES, "--name", "names", "--api", &api]);
        for (port, host) in [(2, &first), (3, &second)] {
            let socket = host.run(move || UdpSocket::bind((host_address(port), PORT)).expect("bound"));
            std::thread::spawn(move || {
                while let Ok((_, from)) = socket.recv_from(&mut [0; 9]) {
                    socket.send_to(&[port as u8], from).expect("sent");
                }
            });
        }
        let [script, sick] = ["check.sh", "sick"].map(|name| gateway.dir.path().join(name));
        std::fs::write(&script, format!("#!/bin/sh\ntest ! -e {}", sick.display())).expect("written");
        std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("executable");
        let member = |port: u16, more: &[&str]| {
            let server = server(port);
            let arguments = ["member", "--group", NAMES, "--server", &server, "--api", &api];
            gateway.spawn(&format!("member{port}"), &[&arguments, more].concat())
        };
        let _first = member(2, &["--check", &format!("script:{}", script.display())]);
        let client = here.run(|| UdpSocket::bind((host_address(1), 0)).expect("bound"));
        client.set_read_timeout(Some(ATTEMPT)).expect("a timeout");
        let reaches = |port: u8| {
            let mut answer = [0];
            client.send_to(b"?", (*GROUP.ip(), 53)).and_then(|_| client.recv(&mut answer)).ok()?;
            (answer == [port]).then_some(())
        };
        wait("the first server answers", || reaches(2));
        let _backup = member(3, &["--backup", "--no-health-check"]);
        std::fs::write(&sick, "").expect("written");
        wait("the backup answers the same socket", || reaches(3));
    });
}
