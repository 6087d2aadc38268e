//! Programs behind `dmux router --socket` and `dmux client --socket`.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::process::Command;
use std::thread;
use std::time::Duration;

use dmux_host::router::WAY_LEN;
use dmux_kit::{host, router};

use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, PATIENCE, Process, client_address, free_addresses, host_address, wait};

/// Programs without the library, as the manual of release 2427219 has them.
const HOST: &str = r#"import socket, struct, sys

SERVICE = ("198.51.100.1", 51700)
SHIM = struct.pack("!BBHI", 0x10, 0, 253, 1)

own, *words = sys.argv[1:]
network = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
network.settimeout(0.5)
to, text = words or ("", "")
unanswered = 0
while True:
    network.sendto(SHIM + "\n".join([to, own, text]).encode(), SERVICE)
    unanswered += 1
    if unanswered == 10:
        print("no router answers; trying on", file=sys.stderr)
    try:
        while True:
            packet, source = network.recvfrom(2000)
            if source != SERVICE:
                continue
            _, sender, answer = packet[8:].decode().split("\n")
            unanswered = 0
            if sender:
                print(f"{sender}: {answer}", flush=True)
                sys.exit()
    except TimeoutError:
        pass  # send again, which also keeps NATs open
    except ValueError:
        pass  # no packet of this protocol
"#;
const ROUTER: &str = r#"import socket

adaptor = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
adaptor.bind(("127.0.0.1", 6000))
paths = {}
while True:
    datagram, dmux = adaptor.recvfrom(10000)
    path, packet = datagram[:22], datagram[22:]
    try:
        to, sender, text = packet.decode().split("\n")
    except ValueError:
        continue  # no packet of this protocol: anyone can send datagrams
    paths[sender] = path
    if to in paths:
        adaptor.sendto(paths[to] + packet, dmux)
        adaptor.sendto(path + f"{sender}\n{to}\nheard".encode(), dmux)
    else:
        adaptor.sendto(path + f"{sender}\n\n".encode(), dmux)
"#;

/// Source text of a program on a page.
pub fn program_on(page: &str, name: &str) -> String {
    let start = format!("```python {name}\n");
    let (_, rest) = page.split_once(&start).expect("the page has the program");
    rest.split_once("```").expect("the program ends").0.to_owned()
}

#[test]
fn a_protocol_of_ones_own_gets_from_host_to_host() {
    inside(|| {
        let ([alice, bob, there], gateway) = Gateway::start_with_hosts();
        let dir = gateway.dir.path().to_owned();
        let python = |host: &Host, name: &str, program: &str, arguments: &[&str]| -> (Command, String) {
            let file = dir.join(name);
            fs::write(&file, program).expect("written");
            let mut command = host.command("python3");
            command.arg(file).args(arguments);
            (command, format!("{name}{}", arguments.concat()))
        };
        let run = |(command, name): (Command, String)| Process::spawn(&dir, &name, &command).unwrap();

        let router = run(python(&there, "router.py", ROUTER, &[]));
        let (credentials, own) = (gateway.certify("r", 7, host_address(3)), host_address(3).to_string());
        let mut command = there.command(DMUX);
        command.args(["router", "--protocol", "253", "--provider", "7", "--address", &own]);
        let adaptor = Process::spawn(
            &dir,
            "adaptor",
            command.args(["--credentials", &credentials, "--socket", "127.0.0.1:6000"]),
        )
        .unwrap();
        let host = HOST.to_owned();
        let mut waits = run(python(&bob, "host.py", &host, &["bob"]));
        // This host uses `dmux client` for the tunnel.
        let mut command = alice.command(DMUX);
        let client =
            Process::spawn(&dir, "client", command.args(["client", "--protocol", "253", "--socket", "127.0.0.1:6001"]))
                .unwrap();
        let mut without = host;
        for (with, instead) in [
            (r#"("198.51.100.1", 51700)"#, r#"("127.0.0.1", 6001)"#),
            (r#"struct.pack("!BBHI", 0x10, 0, 253, 1)"#, r#"b"""#),
            ("packet[8:]", "packet"),
        ] {
            assert!(without.contains(with), "{with}");
            without = without.replace(with, instead);
        }
        let mut says = run(python(&alice, "alice.py", &without, &["alice", "bob", "hello"]));
        wait("bob receives alice's message", || waits.log().contains("alice: hello").then_some(()));
        wait("alice receives bob's answer", || says.log().contains("bob: heard").then_some(()));
        assert!(waits.succeeds().unwrap() && says.succeeds().unwrap());
        drop((adaptor, router, client));
    });
}

#[test]
#[ignore = "check"]
fn a_router_is_registered_only_while_its_program_runs() {
    inside(|| {
        let ([there], gateway) = Gateway::start_with_hosts();
        let dir = gateway.dir.path();
        let credentials = gateway.certify("r", 7, host_address(1));
        let mut command = there.command(DMUX);
        command.args(["router", "--protocol", "253", "--provider", "7", "--address", &host_address(1).to_string()]);
        command.args(["--credentials", &credentials, "--socket", "127.0.0.1:6000"]);
        let adaptor = Process::spawn(dir, "adaptor", &command).unwrap();
        for _ in 0..2 {
            wait("the router is not registered, and its status says why", || {
                let output = there.command(DMUX).args(["router", "status"]).output().expect("dmux runs");
                let shown = String::from_utf8_lossy(&output.stdout);
                let is_shown =
                    shown.contains("not registered") && shown.contains("no application listens at 127.0.0.1:6000");
                (is_shown && gateway.api.routers()?.is_empty()).then_some(())
            });
            let program = there.run(|| UdpSocket::bind("127.0.0.1:6000").expect("bound"));
            wait("the router is registered", || (!gateway.api.routers()?.is_empty()).then_some(()));
            drop(program);
        }
        drop(adaptor);
    });
}

/// The test plays the network: the service address for the host, and `dmux router` for the router.
#[test]
#[ignore = "check"]
fn the_programs_ignore_datagrams_that_are_no_text() {
    let (dir, service) = (tempfile::tempdir().expect("a folder"), UdpSocket::bind("127.0.0.1:0").expect("a socket"));
    service.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let start = |name: &str, source: &str, before: &str, after: &str| {
        let file = dir.path().join(name);
        assert!(source.contains(before), "{before}");
        fs::write(&file, source.replace(before, after)).expect("written");
        Process::spawn(dir.path(), name, Command::new("python3").arg(file).arg("bob")).unwrap()
    };
    let others = [&b"\xff\xfe"[..], b"", b"two\nfields"];
    let mut buffer = [0; 2000];

    let address = service.local_addr().expect("an address");
    let own = format!("(\"{}\", {})", address.ip(), address.port());
    let mut host = start("host.py", HOST, r#"("198.51.100.1", 51700)"#, &own);
    wait("the host reports that no router answers", || host.log().contains("no router answers").then_some(()));
    let (_, from) = service.recv_from(&mut buffer).expect("a packet of the host");
    for packet in others.into_iter().chain([&b"bob\n\n"[..], b"bob\nalice\nhello"]) {
        service.send_to(&[&[0; 8][..], packet].concat(), from).expect("sent");
    }
    wait("the host receives the message", || host.log().contains("alice: hello").then_some(()));
    assert!(host.succeeds().unwrap());

    let adaptor = free_addresses(1)[0];
    let router = start("router.py", ROUTER, "6000", &adaptor.port().to_string());
    service.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout");
    let path = [7; WAY_LEN];
    wait("the router answers, after other datagrams", || {
        for packet in others.into_iter().chain([&b"\nbob\n"[..]]) {
            service.send_to(&[&path[..], packet].concat(), (adaptor.ip(), adaptor.port())).ok()?;
        }
        let (length, _) = service.recv_from(&mut buffer).ok()?;
        (buffer[..length] == *[&path[..], b"bob\n\n"].concat()).then_some(())
    });
    drop(router);
}

/// Runs a test with a host and a router's program. Its last argument moves the host to another address.
fn with_moving_host(options: &[&str], test: impl FnOnce(&Host, router::Router, &dyn Fn())) {
    inside(|| {
        let ([here, there], gateway) = Gateway::start_with_hosts();
        let start = |host: &Host, line: String| {
            let mut command = host.command(DMUX);
            command.args(line.split(' ')).args(["--protocol", "253"]).args(options);
            Process::spawn(gateway.dir.path(), &line[..6], &command).unwrap()
        };
        let own = host_address(2);
        let credentials = gateway.certify("r", 7, own);
        let program = there.run(|| router::Router::bind("127.0.0.1:6000".parse().unwrap()).unwrap());
        let _router = start(
            &there,
            format!("router --provider 7 --address {own} --credentials {credentials} --socket 127.0.0.1:6000"),
        );
        let _client = start(&here, "client --socket 127.0.0.1:6001".into());
        test(&here, program, &|| {
            let new = client_address(1, 9);
            here.ip(&format!("address add {new}/32 dev cable1"));
            here.ip(&format!("address del {}/32 dev cable1", host_address(1)));
        });
    });
}

const SHORTLY: Option<Duration> = Some(Duration::from_millis(100));

#[test]
#[ignore = "check"]
fn both_programs_learn_that_a_listening_host_has_moved() {
    with_moving_host(&["--events"], |here, mut router, relocate| {
        let mut host = here.run(|| host::Host::connect("127.0.0.1:6001".parse().unwrap()).unwrap());
        let mut until = |expected: host::Message| {
            wait(&format!("{expected:?}"), || host.receive(SHORTLY).unwrap().filter(|message| *message == expected));
        };
        until(host::Message::Event(host::Event::Connected));
        relocate();
        until(host::Message::Event(host::Event::PathChanged));
        let mut alive = Vec::new();
        let (old, new) = wait("the router's program learns it", || match router.receive(SHORTLY).unwrap()? {
            router::Message::Event(router::Event::Moved { old, new }) => Some((old, new)),
            router::Message::Event(router::Event::Alive { path }) => {
                alive.push(path);
                None
            }
            router::Message::Event(_) => None,
            packet @ router::Message::Packet { .. } => panic!("the host has sent no {packet:?}"),
        });
        assert!(alive.contains(&old) && old != new);
        router.send(&new, b"news").unwrap();
        until(host::Message::Packet(b"news".to_vec()));

        drop(router);
        until(host::Message::Event(host::Event::NoRouter));
        wait("the status names the cause", || {
            let shown = here.command(DMUX).args(["client", "status"]).output().unwrap().stdout;
            String::from_utf8(shown).unwrap().contains("a gateway answers, but no router of protocol 253").then_some(())
        });
    });
}

#[test]
#[ignore = "check"]
fn the_last_packet_of_a_program_without_events_is_repeated_on_its_new_path() {
    with_moving_host(&[], |here, mut router, relocate| {
        let host = here.run(|| UdpSocket::bind("127.0.0.1:0").unwrap());
        let mut next_path = || match router.receive(SHORTLY).unwrap()? {
            router::Message::Packet { path, packet } if packet == b"subscribe" => Some(path),
            other => panic!("{other:?} without --events"),
        };
        let old = wait("the subscription arrives", || {
            host.send_to(b"subscribe", "127.0.0.1:6001").unwrap();
            next_path()
        });
        relocate();
        wait("it arrives on the new path", || next_path().filter(|path| *path != old));
    });
}

/// Starts a server that returns every IPv4 packet to its source by swapping addresses and ports.
fn mirror(host: &Host) -> SocketAddr {
    host.run(|| {
        let adaptor = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let address = adaptor.local_addr().expect("an address");
        thread::spawn(move || {
            let mut buffer = [0; 2000];
            while let Ok((length, from)) = adaptor.recv_from(&mut buffer) {
                let packet = &mut buffer[WAY_LEN..length];
                if packet.first().is_some_and(|byte| byte >> 4 == 4) {
                    let (sources, destinations) = (packet[12..16].to_vec(), packet[16..20].to_vec());
                    packet[12..16].copy_from_slice(&destinations);
                    packet[16..20].copy_from_slice(&sources);
                    let port = [packet[20], packet[21]];
                    packet.copy_within(22..24, 20);
                    packet[22..24].copy_from_slice(&port);
                }
                let _ = adaptor.send_to(&buffer[..length], from);
            }
        });
        address
    })
}

#[test]
#[ignore = "check"]
fn a_protocol_may_have_packets_as_the_kernel_makes_them() {
    inside(|| {
        let ([here, there], gateway) = Gateway::start_with_hosts();
        let (dir, dmux) = (gateway.dir.path(), DMUX);
        let (credentials, own, program) =
            (gateway.certify("r", 7, host_address(2)), host_address(2).to_string(), mirror(&there).to_string());
        let mut router = there.command(dmux);
        router.args(["router", "--protocol", "253", "--provider", "7", "--address", &own]);
        let router =
            Process::spawn(dir, "router", router.args(["--credentials", &credentials, "--socket", &program])).unwrap();
        let mut client = here.command(dmux);
        client.args(["client", "--protocol", "253", "--address", "10.7.0.2/16"]);
        let client = Process::spawn(dir, "client", &client).unwrap();
        let socket = here.run(|| wait("the address is there", || UdpSocket::bind("10.7.0.2:5000").ok()));
        socket.set_read_timeout(Some(Duration::from_millis(200))).expect("a timeout");
        let mut buffer = [0; 10];
        wait("a datagram comes back", || {
            socket.send_to(b"hello", "10.7.99.1:53").expect("sent");
            socket.recv_from(&mut buffer).ok().filter(|back| *back == (5, "10.7.99.1:53".parse().expect("an address")))
        });
        assert!(buffer.starts_with(b"hello"));
        drop((client, router));
    });
}
