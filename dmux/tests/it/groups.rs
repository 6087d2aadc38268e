//! Anycast groups with unmodified clients and servers in network namespaces.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};

use serde_json::Value;

use crate::hosts::talk;
use crate::protocols::program_on;
use crate::support::members::{self, ATTEMPT, GROUP, WEB};
use crate::support::namespace::{Host, inside};
use crate::support::{
    DMUX, GATEWAY, Gateway, PATIENCE, Process, client_address, host_address, manual, refused, succeed, wait,
};

const NAMES: &str = "198.51.100.20:53/udp";
/// TCP port of the servers.
const PORT: u16 = 8080;
/// Number of clients tried until one reaches a given member.
const CLIENTS: u8 = 40;

/// Starts a TCP server that sends its port number and then echoes.
fn serve(host: &Host, port: u16) {
    members::serve(host, port, SocketAddrV4::new(host_address(port), PORT));
}

/// Starts `dmux member` for a server, without the health check, because the test's own network does not reach the
/// server.
fn join(gateway: &Gateway, group: &str, port: u16, more: &[&str]) -> Process {
    let member = SocketAddrV4::new(host_address(port), PORT).to_string();
    let api = gateway.api.address().to_string();
    let arguments = ["member", "--group", group, "--serve", &member, "--unchecked", "--api", &api];
    // Each member has its own log, even on the same port.
    let process =
        gateway.spawn(&format!("member{port}{}", more.concat().replace('/', "")), &[&arguments, more].concat());
    wait("it is a member", || process.log().contains("is a member of").then_some(()));
    process
}

/// Connects from this client address. Returns the connection and the port number of the server.
fn connect(host: &Host, client: Ipv4Addr) -> Option<(TcpStream, u16)> {
    host.ip(&format!("route replace {} via {GATEWAY} src {client}", GROUP.ip()));
    members::connect(host, ATTEMPT)
}

/// A connection to the server on this port, from any client that reaches it.
fn connect_to(host: &Host, port: u16) -> TcpStream {
    let mut clients = (1..=CLIENTS).cycle().map(|last| client_address(1, last));
    wait("a client reaches the server", || {
        let (stream, at) = connect(host, clients.next()?)?;
        (at == port).then_some(stream)
    })
}

/// Waits until the client's new connections reach the server on this port.
fn wait_for_server(host: &Host, client: Ipv4Addr, port: u16) {
    wait(&format!("{client} reaches the server on port {port}"), || (connect(host, client)?.1 == port).then_some(()));
}

#[test]
fn programs_share_an_address() {
    inside(|| {
        let ([here, first, second], mut gateway) = Gateway::start_with_hosts();
        (1..=CLIENTS).for_each(|last| drop(here.ip(&format!("address add {}/32 dev cable1", client_address(1, last)))));
        let api = gateway.api.address().to_string();
        let get = |what: &str| -> Value {
            serde_json::from_str(&succeed(&["get", what, "-o", "json", "--api", &api])).expect("JSON")
        };
        serve(&first, 2);
        serve(&second, 3);

        refused(
            &["member", "--group", WEB, "--serve", "203.0.113.2:8080", "--unchecked", "--api", &api],
            &["no such group"],
        );
        refused(&["group", "create", "203.0.113.9:80/tcp", "--name", "web", "--api", &api], &["anycast prefix"]);
        succeed(&["group", "create", WEB, "--name", "web", "--api", &api]);
        let mut first_member = join(&gateway, WEB, 2, &[]);
        let mut old = connect_to(&here, 2);
        talk(&mut old);

        // New clients are distributed over both members, and existing connections stay with theirs.
        let mut second_member = join(&gateway, WEB, 3, &[]);
        let mut new = connect_to(&here, 3);
        talk(&mut new);
        talk(&mut old);
        assert_eq!(get("groups")[0]["members"], 2);
        let members = get("members");
        assert!(members[1]["packets"].as_u64().is_some_and(|packets| packets > 100), "{members}");

        // The member of a connection comes from the switch, and the member of the next one from the plan.
        let from = old.local_addr().expect("its end");
        let (client, port) = (from.ip().to_string(), from.port().to_string());
        let explain = |more: &[&str]| {
            let arguments = ["explain", "--client", &client, "--client-port", &port, "--group", WEB, "--api", &api];
            succeed(&[&arguments, more].concat())
        };
        let explained: Value = serde_json::from_str(&explain(&["-o", "json"])).expect("JSON");
        assert_eq!(explained["flow"]["end"]["member"], format!("{}:{PORT}", host_address(2)), "{explained}");
        assert!(explained["flow"]["ends_in_ms"].as_u64().is_none_or(|ms| ms > 7_000_000), "{explained}");
        assert!(explained["differs"] == false && explained["proof"].as_array().is_some_and(|p| p.len() == 4));
        let text = explain(&[]);
        assert!(text.contains(&format!("from port {port}: member ")) && text.contains("new flows: member"), "{text}");
        let unknown = ["explain", "--client", &client, "--group", "198.51.100.20:81/tcp", "--api", &api];
        refused(&unknown, &["no such group"]);

        // Connections survive a restart of the controller, which reads the members from the switch.
        gateway.controller.kill();
        talk(&mut old);
        gateway.restart_controller();
        gateway.api.synced();
        talk(&mut old);
        assert_eq!(get("groups")[0]["members"], 2);

        // Other members are not affected when a member leaves.
        second_member.interrupt().unwrap();
        assert!(second_member.succeeds().unwrap());
        talk(&mut old);
        for last in 1..=CLIENTS {
            wait_for_server(&here, client_address(1, last), 2);
        }
        // A backup gets clients when there is no other member.
        let backup = join(&gateway, WEB, 3, &["--backup"]);
        wait_for_server(&here, client_address(1, 1), 2);
        first_member.terminate().unwrap();
        assert!(first_member.succeeds().unwrap());
        wait_for_server(&here, client_address(1, 1), 3);

        succeed(&["group", "delete", WEB, "--api", &api]);
        wait("connections to the deleted group fail", || connect(&here, client_address(1, 1)).is_none().then_some(()));
        drop(backup);
    });
}

#[test]
fn a_question_by_udp_is_answered_from_the_groups_address() {
    inside(|| {
        let ([here, there], gateway) = Gateway::start_with_hosts();
        succeed(&["group", "create", NAMES, "--name", "names", "--api", &gateway.api.address().to_string()]);
        let member = join(&gateway, NAMES, 2, &[]);
        there.run(|| {
            let server = UdpSocket::bind((host_address(2), PORT)).expect("bound");
            std::thread::spawn(move || {
                let mut question = [0; 2048];
                while let Ok((length, from)) = server.recv_from(&mut question) {
                    server.send_to(&question[..length], from).expect("sent");
                }
            });
        });
        here.run(|| {
            let client = UdpSocket::bind((host_address(1), 0)).expect("bound");
            // A connected socket receives packets from this address only.
            client.connect("198.51.100.20:53").expect("connected");
            client.set_read_timeout(Some(PATIENCE / 10)).expect("a timeout");
            let mut answer = [0; 2048];
            for length in [1, 512, 1472] {
                wait("an answer", || {
                    client.send(&answer[..length]).ok()?;
                    (client.recv(&mut answer).ok()? == length).then_some(())
                });
            }
        });
        drop(member);
    });
}

/// Starts a server on all addresses that sends each client the source address that it sees.
fn serve_who(host: &Host) {
    host.run(|| {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, GROUP.port())).expect("bound");
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.expect("a connection");
                let client = stream.peer_addr().expect("its end").ip().to_string();
                stream.write_all(client.as_bytes()).expect("written");
            }
        });
    });
}

#[test]
fn a_server_with_the_groups_address_sees_its_clients() {
    inside(|| {
        let ([here, there], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        succeed(&["group", "create", WEB, "--name", "web", "--api", &api]);
        let credentials = gateway.certify_member("member", WEB, 2);
        let address = host_address(2);
        serve_who(&there);
        let serve = format!("{address}:{}", GROUP.port());
        let member = |name: &str| {
            let mut command = there.command(DMUX);
            command.args(["member", "--group", WEB, "--serve", &serve, "--credentials", &credentials, "--direct"]);
            let process = Process::spawn(gateway.dir.path(), name, &command).unwrap();
            wait("it is a member", || process.log().contains("is a member of").then_some(()));
            process
        };
        // The client's address as the server sees it.
        let seen = || -> String {
            here.run(|| {
                wait("an answer", || {
                    let mut stream = TcpStream::connect_timeout(&GROUP.into(), ATTEMPT).ok()?;
                    stream.set_read_timeout(Some(ATTEMPT)).ok()?;
                    let mut client = String::new();
                    stream.read_to_string(&mut client).ok().filter(|length| *length > 0)?;
                    Some(client)
                })
            })
        };
        let mut direct = member("direct");
        // The member joins with translated addresses first, which the switch may use a moment longer.
        wait("the client's own address", || (seen() == host_address(1).to_string()).then_some(()));
        let members: Value =
            serde_json::from_str(&succeed(&["get", "members", "-o", "json", "--api", &api])).expect("JSON");
        assert!(members[0]["direct"] == true && members[0]["packets"].as_u64().is_some_and(|n| n > 0), "{members}");
        direct.interrupt().unwrap();
        assert!(direct.succeeds().unwrap());

        // A network that drops packets whose source is not the host's own address.
        there.ip("rule add from 198.51.100.20 prohibit");
        let translated = member("translated");
        assert!(
            translated.log().contains("drops this host's packets from the group's address"),
            "{}",
            translated.log()
        );
        assert_eq!(seen(), GATEWAY.to_string());
    });
}

#[test]
fn a_policy_determines_the_members_for_new_flows() {
    inside(|| {
        let ([here, first, second], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        serve(&first, 2);
        serve(&second, 3);
        succeed(&["group", "create", WEB, "--name", "web", "--api", &api]);
        let full = gateway.dir.path().join("full");
        let full_while = ["--full-while", full.to_str().expect("a path")];
        let _members = [join(&gateway, WEB, 2, &full_while), join(&gateway, WEB, 3, &[])];
        let met = || -> Vec<u16> {
            let mut met: Vec<u16> =
                (0..16).filter_map(|_| connect(&here, host_address(1))).map(|(_, port)| port).collect();
            met.sort_unstable();
            met.dedup();
            met
        };
        wait("both are members", || {
            let groups = succeed(&["get", "groups", "-o", "json", "--api", &api]);
            (serde_json::from_str::<Value>(&groups).ok()?[0]["members"] == 2).then_some(())
        });
        assert_eq!(met().len(), 1, "a client reaches the same server again");
        succeed(&["group", "set", WEB, "--affinity", "no", "--api", &api]);
        wait("each connection goes by itself", || (met() == [2, 3]).then_some(()));
        let shown = succeed(&["get", "groups", "-o", "wide", "--api", &api]);
        assert!(shown.contains("closest, no client affinity") && shown.contains(" web "), "{shown}");

        // A full member gets no new connections while there is another one.
        std::fs::write(&full, "").expect("written");
        wait("the full member gets no connections", || (met() == [3]).then_some(()));
        std::fs::remove_file(&full).expect("removed");
        wait("both members get connections again", || (met() == [2, 3]).then_some(()));

        // Some clients use another group's members, while it has any.
        let near = "198.51.100.21:81/tcp";
        succeed(&["group", "create", near, "--name", "near", "--api", &api]);
        let client = format!("{}/32", host_address(1));
        let scope = ["group", "scope", WEB, "--clients", &client, "--api", &api];
        succeed(&[&scope[..], &["--to", near]].concat());
        let member = join(&gateway, near, 2, &["--weight", "7"]);
        wait("the scope's member gets all", || (met() == [2]).then_some(()));
        let explain = ["explain", "--client", &host_address(1).to_string(), "--group", WEB, "--api", &api];
        let explained = succeed(&explain);
        assert!(explained.contains(&format!("new flows: member {}:{PORT}", host_address(2))), "{explained}");
        assert!(succeed(&["get", "groups", "-o", "wide", "--api", &api]).contains(&format!("{client} to {near}")));
        drop(member);
        wait("the group's own members serve the client again", || (met() == [2, 3]).then_some(()));
        succeed(&[&scope[..], &["--delete"]].concat());
        refused(&[&scope[..], &["--to", WEB]].concat(), &["give another group"]);

        refused(&["group", "create", NAMES, "--api", &api], &["needs a name"]);
        refused(&["group", "set", WEB, "--copies", "2", "--api", &api], &["need udp"]);
        refused(&["group", "set", WEB, "--policy", "closest-router", "--api", &api], &["do not support the policy"]);
        refused(&["group", "set", WEB, "--api", &api], &["nothing to change"]);
        refused(&["group", "set", NAMES, "--name", "names", "--api", &api], &["there is no group"]);
    });
}

#[test]
fn several_servers_get_a_question() {
    inside(|| {
        let ([here, first, second], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        succeed(&["group", "create", NAMES, "--name", "names", "--copies", "2", "--api", &api]);
        for (port, host) in [(2, &first), (3, &second)] {
            host.run(move || {
                let server = UdpSocket::bind((host_address(port), PORT)).expect("bound");
                std::thread::spawn(move || {
                    while let Ok((_, from)) = server.recv_from(&mut [0; 9]) {
                        server.send_to(&[port as u8], from).expect("sent");
                    }
                });
            });
        }
        let _members = [2, 3].map(|port| join(&gateway, NAMES, port, &[]));
        here.run(|| {
            wait("both answer one question", || {
                // From a new port each time, because flows of the same port stay with their member.
                let client = UdpSocket::bind((host_address(1), 0)).expect("bound");
                client.connect("198.51.100.20:53").expect("connected");
                client.set_read_timeout(Some(PATIENCE / 10)).expect("a timeout");
                client.send(b"who?").ok()?;
                let mut answers = [[0]; 2];
                for answer in &mut answers {
                    client.recv(answer).ok()?;
                }
                answers.sort_unstable();
                (answers == [[2], [3]]).then_some(())
            });
        });
    });
}

#[test]
fn a_prefix_is_served_by_its_own_gateways() {
    inside(|| {
        let ([here, there], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        serve(&there, 2);
        let put =
            ["prefix", "put", "198.51.100.16/28", "--gateways", "1", "--registration", "198.51.100.17", "--api", &api];
        succeed(&[&put[..], &["--shared"]].concat());
        succeed(&["group", "create", WEB, "--name", "web", "--api", &api]);
        let _member = join(&gateway, WEB, 2, &[]);
        wait_for_server(&here, host_address(1), 2);
        succeed(&put);
        let shown = succeed(&["get", "prefixes", "-o", "wide", "--api", &api]);
        assert!(shown.contains("198.51.100.16/28") && shown.contains("198.51.100.17"), "{shown}");
        wait_for_server(&here, host_address(1), 2);
        refused(
            &["prefix", "put", "198.51.100.0/28", "--gateways", "1", "--registration", "198.51.100.3", "--api", &api],
            &["which every gateway serves"],
        );
        refused(&["prefix", "delete", "192.0.2.0/24", "--api", &api], &["there is no anycast prefix"]);
        succeed(&["prefix", "delete", "198.51.100.16/28", "--api", &api]);
        wait_for_server(&here, host_address(1), 2);
    });
}

#[test]
fn peers_find_each_other() {
    inside(|| {
        let (hosts, gateway) = Gateway::start_with_hosts::<3>();
        let (dir, api) = (gateway.dir.path(), gateway.api.address().to_string());
        succeed(&["group", "create", NAMES, "--name", "peers", "--affinity", "no", "--api", &api]);
        let _members = [1, 2, 3].map(|port| join(&gateway, NAMES, port, &[]));
        let file = dir.join("peer.py");
        std::fs::write(&file, program_on(manual("guide/groups.md"), "peer.py")).expect("written");
        let address = |port| SocketAddrV4::new(host_address(port), PORT).to_string();
        let peers: Vec<_> = (1..)
            .zip(&hosts)
            .map(|(port, host)| {
                let mut command = host.command("python3");
                command.arg(&file).args(["198.51.100.20:53", &address(port), "2"]);
                Process::spawn(dir, &format!("peer{port}"), &command).unwrap()
            })
            .collect();
        for (port, peer) in (1..).zip(&peers) {
            let others: Vec<_> = (1..=3).filter(|other| *other != port).map(address).collect();
            wait(&format!("peer {port} has found the others"), || peer.log().contains(&others.join(" ")).then_some(()));
        }
        let discovered =
            succeed(&["group", "discover", NAMES, "--count", "9", "--exclude", &address(1), "--api", &api]);
        let mut discovered: Vec<_> = discovered.lines().collect();
        discovered.sort_unstable();
        assert_eq!(discovered, [address(2), address(3)]);
    });
}
