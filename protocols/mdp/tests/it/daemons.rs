//! Control daemons: their permissions, conflicts and failures.

use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::thread;

use dmux_host::sockets::SocketsConfig;
use dmux_mdp::daemon::{Ports, registration};
use dmux_mdp::{MAX_DATA, NAME};
use dmux_metanet::messages::{Addresses, Answer};
use dmux_metanet::{ControlDaemon, Instruction, RefusalCode, Registration, channel};
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::support::{FAST, Lab, PATIENCE, PROTOCOL, assert_refused, fail, receive, succeed, wait};

const DAEMONS: &str = "60010";
const USERS: &str = "60020";

fn groups(config: &mut SocketsConfig) {
    (config.daemon_group, config.socket_group) = (DAEMONS.into(), Some(USERS.into()));
}

#[test]
#[ignore = "needs root"]
fn daemons_and_programs_need_their_group_and_no_privilege_as_root() {
    let lab = Lab::new(FAST, groups);
    let refusal = fail(&mut lab.mdp(1, USERS, "daemon 1"));
    assert!(refusal.contains("may not register a protocol") && refusal.contains("usermod -aG 60010"), "{refusal}");
    let _daemons = [1, 2].map(|host| lab.start(&lab.mdp(host, "60010,60020", &format!("daemon {host}"))));
    let refusal = fail(&mut lab.mdp(2, DAEMONS, "echo 7"));
    assert!(refusal.contains("user 60001 may not open sockets") && refusal.contains("usermod -aG 60020"), "{refusal}");
    let _echo = lab.start(&lab.mdp(2, USERS, "echo 7"));
    assert_eq!(succeed(&mut lab.mdp(1, USERS, "send 2:7 hello")), "2:7: hello\n");
}

#[test]
#[ignore = "needs root"]
fn invalid_registrations_disturb_no_other_protocol_as_root() {
    let lab = Lab::with_mdp(FAST, |_| {});
    let (client, server) = (lab.bind(1, 0), lab.bind(2, 7));
    let register = |registration| ControlDaemon::register(&lab.host(1).endpoint, registration);
    for same in [registration("other", PROTOCOL), registration(NAME, 254)] {
        assert_refused(register(same), RefusalCode::InUse, "has registered mdp as metanet 253: stop it");
    }
    assert_refused(register(registration("other", 99)), RefusalCode::Denied, "--connect 99@RATE or --tunnel");
    let filter = vec![Instruction(0x05, 0, 0, u32::MAX), Instruction(0x06, 0, 0, 1)];
    let endless = Registration { filter, ..registration("other", 254) };
    assert_refused(register(endless), RefusalCode::Invalid, "does not end after instruction 0");

    // A daemon whose addresses do not fit its registration.
    let mut short = registration("other", 254);
    (short.source[0].length, short.destination[0].length) = (4, 4);
    lab.serve(1, short, Ports::new(1));
    assert_refused(lab.open(1, "other").unwrap().bind("7"), RefusalCode::Failed, "must grant an address of 4 bytes");
    client.send_to(b"hello", server.local).unwrap();
    assert_eq!(receive(&server).0, "hello");
}

#[test]
#[ignore = "needs root"]
fn a_daemon_that_hangs_stops_only_calls_of_its_protocol_as_root() {
    let lab = Lab::new(FAST, groups);
    let daemon = lab.start(&lab.mdp(1, "60010,60020", "daemon 1"));
    lab.serve(1, registration("other", 254), Ports::new(1));
    lab.serve(2, registration(NAME, PROTOCOL), Ports::new(2));
    let (client, server) = (lab.bind(1, 0), lab.bind(2, 7));
    daemon.signal(Signal::STOP).unwrap();
    waitpid(Pid::from_raw(daemon.pid().cast_signed()), WaitOptions::UNTRACED).unwrap();
    assert_refused(lab.open(1, NAME), RefusalCode::Timeout, "of mdp has not answered within 2s: restart it");
    lab.open(1, "other").unwrap();
    client.send_to(b"hello", server.local).unwrap();
    assert_eq!(receive(&server).0, "hello");
    daemon.signal(Signal::CONT).unwrap();
    wait("the daemon answers again", || lab.open(1, NAME).ok());
}

#[test]
#[ignore = "needs root"]
fn a_daemon_that_dies_takes_its_sockets_along_as_root() {
    let mut lab = Lab::new(FAST, groups);
    lab.serve(2, registration(NAME, PROTOCOL), Ports::new(2));
    let daemon = lab.start(&lab.mdp(1, "60010,60020", "daemon 1"));
    let (waiting, sending, server) = (lab.bind(1, 7), lab.bind(1, 8), lab.bind(2, 7));
    let readers = thread::scope(|scope| {
        let readers = [(); 3].map(|()| scope.spawn(|| waiting.recv_from(&mut [0; MAX_DATA]).unwrap_err()));
        drop(daemon);
        readers.map(|reader| reader.join().unwrap().kind())
    });
    assert_eq!(readers, [ErrorKind::ConnectionAborted; 3]);
    assert!(lab.unregistered(1).0 >= 2);
    for _ in 0..2 {
        let error = sending.send_to(b"late", server.local).unwrap_err();
        assert!(error.to_string().contains("has ended with its control daemon"), "{error}");
    }
    assert_refused(sending.packets.connect("2:7"), RefusalCode::Ended, "open a new one");

    // The addresses are free, though programs keep the old descriptors.
    lab.serve(1, registration(NAME, PROTOCOL), Ports::new(1));
    lab.bind(1, 7).send_to(b"again", server.local).unwrap();
    assert_eq!(receive(&server).0, "again");

    lab.hosts[0].stop();
    let links = lab.host(1).namespace.ip("-oneline link").unwrap();
    assert!(!links.contains("dmux") && !links.contains("htb"), "{links}");
}

#[test]
#[ignore = "needs root"]
fn a_flood_of_requests_stops_only_its_user_as_root() {
    let lab = Lab::with_mdp(FAST, |_| {});
    let connect = || {
        let connection = Socket::new(Domain::UNIX, Type::SEQPACKET, None).unwrap();
        connection.set_read_timeout(Some(PATIENCE)).unwrap();
        connection.connect(&SockAddr::unix(lab.dir.path().join("host2")).unwrap()).unwrap();
        connection
    };
    let garbage = connect();
    garbage.send(b"GET / HTTP/1.1").unwrap();
    let (answer, _) = channel::receive::<Answer<Addresses>>(garbage.as_fd()).unwrap();
    assert_refused(Result::from(answer).map_err(Into::into), RefusalCode::Invalid, "the request is invalid");

    let mut silent = Vec::new();
    let refusal = (0..4).find_map(|_| {
        silent.extend((0..100).map(|_| connect()));
        lab.open(2, NAME).err()
    });
    assert_refused(refusal.map_or(Ok(()), Err), RefusalCode::Limit, "user 0 has 128 unanswered requests");
    let _echo = lab.start(&lab.mdp(2, USERS, "echo 7"));
    drop(silent);
    wait("the endpoint accepts requests again", || lab.open(2, NAME).ok());
}
