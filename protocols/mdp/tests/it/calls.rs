//! The calls of programs.

use std::io::ErrorKind;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc;

use dmux_mdp::daemon::{Ports, registration};
use dmux_mdp::{Address, MAX_DATA, NAME};
use dmux_metanet::{Endpoint, Error, Grant, Protocol, Refusal, RefusalCode, SocketId, User};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::support::{FAST, Lab, PATIENCE, PROTOCOL, assert_refused, receive, wait};

#[test]
#[ignore = "needs root"]
fn each_socket_gets_only_its_own_datagrams_as_root() {
    let lab = Lab::with_mdp(FAST, |_| {});
    let (client, stranger) = (lab.bind(1, 0), lab.bind(1, 0));
    let servers: Vec<_> = (1..=300).map(|port| lab.bind(2, port)).collect();
    for server in &servers {
        client.send_to(server.local.to_string().as_bytes(), server.local).unwrap();
    }
    for server in &servers {
        assert_eq!(receive(server), (server.local.to_string(), client.local));
    }
    for length in [0, 1, MAX_DATA] {
        servers[0].send_to("x".repeat(length).as_bytes(), client.local).unwrap();
        assert_eq!(receive(&client), ("x".repeat(length), Address { host: 2, port: 1 }));
    }
    let error = client.send_to(&[0; MAX_DATA + 1], servers[0].local).unwrap_err();
    assert_eq!(error.to_string(), "the packet has 1457 bytes: send at most 1456");

    servers[0].packets.connect(&client.local.to_string()).unwrap();
    stranger.send_to(b"ignored", servers[0].local).unwrap();
    client.send_to(b"accepted", servers[0].local).unwrap();
    assert_eq!(receive(&servers[0]).0, "accepted");
}

#[test]
#[ignore = "needs root"]
fn invalid_calls_are_refused_with_a_remedy_as_root() {
    let lab = Lab::with_mdp(FAST, |_| {});
    assert_refused(lab.open(1, "other\n"), RefusalCode::UnknownProtocol, "start its control daemon, or use one of mdp");
    let (first, second) = (lab.open(1, "253").unwrap(), lab.open(1, NAME).unwrap());
    assert_refused(first.bind("2:7"), RefusalCode::Invalid, "write PORT or 1:PORT");
    assert_refused(first.bind(&"7".repeat(2000)), RefusalCode::Invalid, "1024 bytes or less");
    assert_refused(first.connect("nowhere"), RefusalCode::Invalid, "write HOST:PORT");
    assert_refused(first.bind("7"), RefusalCode::Invalid, "is bound to 1:16384 already");
    assert_eq!(second.bind("1:7").unwrap().text, "1:7");
    assert_refused(lab.open(1, NAME).unwrap().bind("7"), RefusalCode::InUse, "1:7 is in use");
    for foreign in [OwnedFd::from(lab.open(2, NAME).unwrap()), std::fs::File::open("/dev/null").unwrap().into()] {
        let socket = dmux_metanet::Socket::from_descriptor(&lab.host(1).endpoint, foreign);
        assert_refused(socket.bind("8"), RefusalCode::Ended, "no socket of this endpoint");
    }
}

#[test]
fn a_missing_endpoint_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let error = dmux_metanet::Socket::open(&Endpoint::at(dir.path().join("absent")), NAME).unwrap_err();
    assert!(matches!(error, Error::NoEndpoint { .. }) && error.errno() == libc::ENETDOWN, "{error}");
    assert!(error.to_string().contains("start `dmux endpoint --sockets`"), "{error}");
}

/// Reports each call.
struct Recorded(Ports, mpsc::Sender<String>);

impl Protocol for Recorded {
    fn open(&mut self, socket: SocketId, user: User) -> Result<Grant, Refusal> {
        assert_eq!(user.pid, std::process::id().cast_signed());
        self.1.send(format!("open {}", socket.0)).unwrap();
        Ok(Grant::default())
    }

    fn bind(&mut self, socket: SocketId, address: &str) -> Result<Grant, Refusal> {
        self.1.send(format!("bind {} {address:?}", socket.0)).unwrap();
        self.0.bind(socket, address)
    }

    fn connect(&mut self, socket: SocketId, address: &str) -> Result<Grant, Refusal> {
        self.1.send(format!("connect {} {address:?}", socket.0)).unwrap();
        self.0.connect(socket, address)
    }

    fn close(&mut self, socket: SocketId) {
        let _ = self.1.send(format!("close {}", socket.0));
    }
}

#[test]
#[ignore = "needs root"]
fn the_daemon_is_asked_for_calls_and_never_for_packets_as_root() {
    let (lab, (record, calls)) = (Lab::new(FAST, |_| {}), mpsc::channel());
    lab.serve(1, registration(NAME, PROTOCOL), Recorded(Ports::new(1), record));
    lab.serve(2, registration(NAME, PROTOCOL), Ports::new(2));
    let (server, packets) = (lab.bind(2, 7), lab.open(1, NAME).unwrap());
    let (local, remote) = packets.connect("2:7").unwrap();
    assert_eq!((&local.text[..], remote.bytes), ("1:16384", vec![0, 0, 0, 2, 0, 7]));

    // The socket lives as long as any copy of its descriptor.
    let copy = packets.as_fd().try_clone_to_owned().unwrap();
    drop(packets);
    let packets = dmux_metanet::Socket::from_descriptor(&lab.host(1).endpoint, copy);
    let client = dmux_mdp::Socket { packets, local: local.text.parse().unwrap() };
    client.send_to(b"hello", server.local).unwrap();
    assert_eq!(receive(&server).0, "hello");
    assert_eq!(calls.try_iter().collect::<Vec<_>>(), ["open 1", "bind 1 \"\"", "connect 1 \"2:7\""]);
    drop(client);
    assert_eq!(calls.recv_timeout(PATIENCE).unwrap(), "close 1");

    drop(server);
    // A program that another test is starting may hold a copy for a moment.
    wait("the port is free again", || lab.open(2, NAME).unwrap().bind("7").ok());
}

#[tokio::test]
#[ignore = "needs root"]
async fn tokio_waits_for_datagrams_and_for_the_end_as_root() {
    let mut lab = Lab::with_mdp(FAST, |_| {});
    let (client, server) = (lab.bind(1, 0), lab.bind(2, 7));
    server.packets.set_nonblocking(true).unwrap();
    // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
    let server = unsafe { AsyncFd::register(server) }.unwrap();
    let next = async || {
        let received = server.async_io(Interest::READABLE, |socket| socket.recv_from(&mut [0; MAX_DATA]));
        tokio::time::timeout(PATIENCE, received).await.unwrap()
    };
    // `join!` polls in order, so each `next` waits before its event.
    let (received, ()) = tokio::join!(next(), async { client.send_to(b"hello", server.get_ref().local).unwrap() });
    assert_eq!(received.unwrap(), (5, client.local));
    let (ended, ()) = tokio::join!(next(), async { lab.hosts[1].stop() });
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::ConnectionAborted);
    assert_eq!(next().await.unwrap_err().kind(), ErrorKind::ConnectionAborted);
}
