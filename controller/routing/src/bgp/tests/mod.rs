mod malformed;
mod messages;
mod routes;
mod timers;
mod transitions;

use std::net::Ipv4Addr;
use std::time::Duration;

use proptest::test_runner::{Config as ProptestConfig, RngSeed};

use super::message::{self, MessageType};
use super::open::Open;
use super::{Action, Notification, PathConfig, Session, SessionConfig, SessionError, State};
use crate::Announcement;
use dmux_wire::Ipv4Prefix;

/// The same cases in each run.
fn seeded(cases: u32, seed: u64) -> ProptestConfig {
    let rng_seed = RngSeed::Fixed(seed);
    ProptestConfig { cases, rng_seed, failure_persistence: None, ..ProptestConfig::default() }
}

const START: Duration = Duration::from_secs(100);

/// A gateway's session with the router of [`router`].
fn gateway() -> SessionConfig {
    SessionConfig {
        local_as: 64512,
        remote_as: 65001,
        router_id: Ipv4Addr::new(10, 0, 1, 1),
        hold_s: 9,
        restart_s: 10,
        path: PathConfig {
            next_hop: Ipv4Addr::new(10, 0, 1, 1),
            prepend: 0,
            standby: false,
            med: None,
            communities: Vec::new(),
        },
        is_passive: false,
        accepts: None,
    }
}

fn router() -> SessionConfig {
    SessionConfig {
        local_as: 65001,
        remote_as: 64512,
        router_id: Ipv4Addr::new(10, 0, 1, 254),
        is_passive: true,
        accepts: Some(100_000),
        ..gateway()
    }
}

/// The OPEN of a plain router.
fn router_open() -> Open {
    Open {
        speaker_as: 65001,
        hold_s: 90,
        router_id: Ipv4Addr::new(10, 0, 1, 254),
        four_octet_as: true,
        route_refresh: true,
        families: Vec::new(),
        restart: None,
    }
}

fn open_bytes(open: &Open) -> Vec<u8> {
    let mut bytes = Vec::new();
    open.append(&mut bytes);
    bytes
}

fn message_bytes(kind: MessageType, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    message::append(&mut bytes, kind, |body| body.extend_from_slice(content));
    bytes
}

/// A session in a state, with no output and no pending action.
fn session_in(state: State, config: SessionConfig) -> Session {
    let open = Open { speaker_as: config.remote_as, ..router_open() };
    let mut session = Session::new(config, START, 1);
    if state >= State::Connect {
        session.tick(START);
        assert_eq!(session.next_action(), Some(Action::Connect));
    }
    if state >= State::OpenSent {
        session.connected(START);
    }
    if state >= State::OpenConfirm {
        session.received(START, &open_bytes(&open));
    }
    if state >= State::Established {
        session.received(START, &message_bytes(MessageType::Keepalive, &[]));
    }
    assert_eq!(session.state(), state);
    take_output(&mut session);
    session
}

fn take_output(session: &mut Session) -> Vec<u8> {
    let mut output = Vec::new();
    while !session.output().is_empty() {
        output.extend_from_slice(session.output());
        session.sent(START, session.output().len());
    }
    output
}

/// Types and bodies of the messages in a stream.
fn messages(mut stream: &[u8]) -> Vec<(MessageType, Vec<u8>)> {
    let mut list = Vec::new();
    while let Some(message) = message::first(stream).unwrap() {
        list.push((message.kind, message.body.to_vec()));
        stream = &stream[message.length()..];
    }
    assert!(stream.is_empty(), "the last message is incomplete");
    list
}

/// The NOTIFICATION with which the session has just closed its connection.
fn closing_notification(session: &mut Session) -> Option<Notification> {
    let Some(Action::Close(bytes)) = session.next_action() else { panic!("the connection stays open") };
    assert_eq!(session.state(), State::Idle);
    messages(&bytes).pop().map(|(kind, body)| {
        assert_eq!(kind, MessageType::Notification);
        Notification::parse(&body)
    })
}

/// Passes the bytes of both until neither has any.
fn exchange(now: Duration, one: &mut Session, other: &mut Session) {
    while !one.output().is_empty() || !other.output().is_empty() {
        pass(now, one, other);
        pass(now, other, one);
    }
}

fn pass(now: Duration, from: &mut Session, to: &mut Session) {
    let bytes = from.output().to_vec();
    from.sent(now, bytes.len());
    to.received(now, &bytes);
}

/// Connects a gateway with a router.
fn connected_pair(gateway: SessionConfig, router: SessionConfig) -> (Session, Session) {
    let (mut gateway, mut router) = (session_in(State::Connect, gateway), Session::new(router, START, 2));
    gateway.connected(START);
    router.connected(START);
    exchange(START, &mut gateway, &mut router);
    assert_eq!((gateway.state(), router.state()), (State::Established, State::Established));
    (gateway, router)
}

fn announcement(prefixes: &[&str]) -> Announcement {
    Announcement::Prefixes { prefixes: prefixes.iter().map(|text| prefix(text)).collect(), draining: false }
}

fn draining(prefixes: &[&str]) -> Announcement {
    Announcement::Prefixes { prefixes: prefixes.iter().map(|text| prefix(text)).collect(), draining: true }
}

fn prefix(text: &str) -> Ipv4Prefix {
    text.parse().unwrap()
}

fn is_error(session: &Session, error: &SessionError) -> bool {
    session.last_error() == Some(error)
}
