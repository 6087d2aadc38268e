//! Conversations between a client and routers, in virtual time.

mod fuzz;
mod model;

use std::hash::RandomState;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_wire::{Origin, ServiceIndex};
use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::EncodePrivateKey;
use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};

use super::session::KEY_LIFETIME;
use super::session_table::MAX_SESSIONS_PER_SOURCE;
use super::*;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// Time of a message to the other side.
const DELAY: Duration = Duration::from_millis(10);
const PACKET: [u8; 100] = [0x60; 100];

fn credentials(seed: u8) -> Credentials {
    let key = SigningKey::from_bytes(&[seed; 32]);
    let der = key.to_pkcs8_der().unwrap();
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der.as_bytes().into(), &PKCS_ED25519).unwrap();
    let certificate = CertificateParams::default().self_signed(&pair).unwrap();
    // As long as two certificates of `dmux ca`, so that the answer has two parts.
    Credentials { key, chain: vec![certificate.der().to_vec(), vec![0x30; 900]] }
}

fn router(seed: u8, is_required: bool) -> SecureRouter {
    SecureRouter::new(is_required, &credentials(seed), RandomState::new()).unwrap()
}

fn client(is_required: bool) -> SecureClient {
    SecureClient::new(is_required, None, 7).unwrap()
}

fn at(port: u16) -> Origin {
    Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port, service: ServiceIndex(1) }
}

/// A router of an earlier release, or one with encryption. Both return packets in full.
enum Peer<'a> {
    Old,
    New(&'a mut SecureRouter),
}

/// Passes a datagram to the router. Returns the router's answers, and whether the packet was accepted.
fn exchange(peer: &mut Peer<'_>, now: Duration, from: Origin, datagram: &[u8]) -> (Vec<Vec<u8>>, bool) {
    let Peer::New(router) = peer else {
        let is_packet = !message::is_message(datagram);
        return (Vec::from_iter(is_packet.then(|| datagram.to_vec())), is_packet);
    };
    let (packet, session) = match router.received(now, from, datagram) {
        Received::Packet { packet, session } => (packet.to_vec(), session),
        Received::Answer(answer) => {
            assert!(answer.len() <= datagram.len(), "no amplification");
            return (vec![answer], false);
        }
        Received::Dropped => return (Vec::new(), false),
    };
    (router.answers(now, &from, session, Some(packet)), true)
}

/// Exchanges handshake messages until `end`, of which `is_lost` selects the lost ones.
fn run(client: &mut SecureClient, peer: Peer<'_>, now: &mut Duration, end: Duration, is_lost: impl FnMut() -> bool) {
    run_at(at(1000), client, peer, now, end, is_lost);
}

/// As [`run`], for a client at this origin.
fn run_at(
    from: Origin,
    client: &mut SecureClient,
    mut peer: Peer<'_>,
    now: &mut Duration,
    end: Duration,
    mut is_lost: impl FnMut() -> bool,
) {
    while client.due().max(*now) < end {
        *now = client.due().max(*now);
        for message in client.messages(*now) {
            let answers = if is_lost() { Vec::new() } else { exchange(&mut peer, *now, from, &message).0 };
            for answer in answers.into_iter().filter(|_| !is_lost()) {
                client.received(*now + 2 * DELAY, &answer);
            }
        }
        *now += 2 * DELAY;
    }
    *now = end.max(*now);
}

/// The origin of the client's packets for sinks.
fn origin(client: &mut SecureClient, now: Duration) -> Origin {
    let Protected::Encrypted { payloads, .. } = client.protect(now, &PACKET, PACKET.len(), 0) else {
        panic!("there is a session")
    };
    session_origin(message::session_and_counter(&payloads).unwrap().0)
}

/// Sends a packet. Returns whether it was encrypted, and whether the echo has arrived.
fn echo(client: &mut SecureClient, mut peer: Peer<'_>, now: Duration, from: Origin) -> (bool, bool) {
    let (datagram, is_encrypted) = match client.protect(now, &PACKET, PACKET.len(), 0) {
        Protected::Clear => (PACKET.to_vec(), false),
        Protected::Encrypted { payloads, .. } => (payloads, true),
        Protected::Dropped => return (false, false),
    };
    let answers = exchange(&mut peer, now, from, &datagram).0;
    let echoes = answers.iter().filter(|answer| client.received(now + 2 * DELAY, answer) == Some(&PACKET[..]));
    (is_encrypted, echoes.count() == 1)
}

#[test]
fn packets_are_encrypted_after_two_round_trips() {
    let (mut client, mut router, mut now) = (client(false), router(1, false), Duration::ZERO);
    assert_eq!(echo(&mut client, Peer::New(&mut router), now, at(1000)), (false, true));
    run(&mut client, Peer::New(&mut router), &mut now, 4 * DELAY, || false);
    assert_eq!((now, client.take_change(), client.take_change()), (4 * DELAY, Some(true), None));
    assert_eq!(echo(&mut client, Peer::New(&mut router), now, at(1000)), (true, true));
}

/// A client and a router that both require encryption, and have had a session for some seconds.
fn established() -> (SecureClient, SecureRouter, Duration) {
    let mut client = client(true);
    let mut router = router(1, true);
    let mut now = Duration::ZERO;
    run(&mut client, Peer::New(&mut router), &mut now, 2 * SECOND, || false);
    (client, router, now)
}

fn sealed(client: &mut SecureClient, now: Duration) -> Vec<u8> {
    let Protected::Encrypted { payloads, .. } = client.protect(now, &PACKET, PACKET.len(), 0) else {
        panic!("there is a session")
    };
    payloads
}

#[test]
fn a_new_port_of_a_nat_gets_packets_after_one_packet_and_a_handshake() {
    // Sinks answer solicitations and probes, and not the packets that they forward.
    for answer in [Some(PACKET.to_vec()), None] {
        let (mut client, mut router, mut now) = established();
        let before = origin(&mut client, now);
        let packet = sealed(&mut client, now);
        let Received::Packet { session, .. } = router.received(now, at(2000), &packet) else { panic!("it is valid") };
        assert!(router.answers(now, &at(1000), session, None).is_empty(), "the address of the handshake");
        let answers = router.answers(now, &at(2000), session, answer.clone());
        let received: Vec<_> =
            answers.iter().filter_map(|answer| client.received(now, answer).map(<[u8]>::to_vec)).collect();
        assert_eq!(received, Vec::from_iter(answer));
        assert_eq!(router.address(&before), Some(at(1000)), "the new address may be forged");
        let end = now + 4 * DELAY;
        run_at(at(2000), &mut client, Peer::New(&mut router), &mut now, end, || false);
        assert_eq!(router.address(&origin(&mut client, now)), Some(at(2000)));
    }
}

#[test]
fn a_new_port_in_the_middle_of_a_handshake_restarts_it() {
    let mut client = client(true);
    let mut router = router(1, true);
    let mut now = Duration::ZERO;
    run(&mut client, Peer::New(&mut router), &mut now, 2 * DELAY, || false);
    run_at(at(2000), &mut client, Peer::New(&mut router), &mut now, SECOND + 4 * DELAY, || false);
    assert_eq!(router.address(&origin(&mut client, now)), Some(at(2000)));
}

#[test]
fn optional_encryption_accepts_nothing_in_the_clear_during_a_session() {
    let mut client = client(false);
    let mut router = router(1, false);
    let mut now = Duration::ZERO;
    assert_eq!(client.received(now, &PACKET), Some(&PACKET[..]));
    run(&mut client, Peer::New(&mut router), &mut now, SECOND, || false);
    assert!(client.status().active);
    assert_eq!(client.received(now, &PACKET), None);
}

#[test]
fn keys_expire_on_both_sides_if_no_handshake_replaces_them() {
    let (mut client, mut router, mut now) = established();
    let own = origin(&mut client, now);
    while now < KEY_LIFETIME - 20 * SECOND {
        let end = now + 10 * SECOND;
        run(&mut client, Peer::New(&mut router), &mut now, end, || true);
        assert_eq!(echo(&mut client, Peer::New(&mut router), now, at(1000)), (true, true));
    }
    let upload = sealed(&mut client, now);
    let Protected::Encrypted { payloads: download, .. } = router.protect(now, &own, &PACKET, PACKET.len(), 0) else {
        panic!("there is a session")
    };
    now = KEY_LIFETIME + SECOND;
    assert_eq!(router.protect(now, &own, &PACKET, PACKET.len(), 0), Protected::Dropped);
    assert!(matches!(router.received(now, at(1000), &upload), Received::Answer(_)));
    assert_eq!(client.received(now, &download), None);
    assert_eq!(client.protect(now, &PACKET, PACKET.len(), 0), Protected::Dropped);
    assert_eq!((client.status().active, client.take_change()), (false, Some(false)));
}

#[test]
fn failed_decryptions_are_counted_on_both_sides() {
    let (mut client, mut router, now) = established();
    let own = origin(&mut client, now);
    let upload = sealed(&mut client, now);
    let Protected::Encrypted { payloads: download, .. } = router.protect(now, &own, &PACKET, PACKET.len(), 0) else {
        panic!("there is a session")
    };
    // A damaged message, the message itself, and a replay.
    for cut in [1, 0, 0] {
        router.received(now, at(1000), &upload[..upload.len() - cut]);
        client.received(now, &download[..download.len() - cut]);
    }
    assert_eq!((client.status().failed_decryptions, router.status().failed_decryptions), (1, 1));
}

#[test]
fn one_address_cannot_fill_the_table_of_sessions() {
    let (mut victim, mut router, mut now) = established();
    let attacker = |port| Origin::Client { address: Ipv4Addr::new(198, 18, 0, 2), port, service: ServiceIndex(1) };
    let mut client = client(true);
    for port in 0..MAX_SESSIONS_PER_SOURCE as u16 + 10 {
        client.path_changed(now);
        let end = now + 4 * DELAY;
        run_at(attacker(port), &mut client, Peer::New(&mut router), &mut now, end, || false);
        assert!(client.take_new_keys());
    }
    assert_eq!(router.status().sessions, MAX_SESSIONS_PER_SOURCE + 1);
    assert_eq!(echo(&mut victim, Peer::New(&mut router), now, at(1000)), (true, true));
}

#[test]
fn only_a_router_that_requires_encryption_answers_a_query() {
    for is_required in [false, true] {
        let mut router = router(1, is_required);
        let mut query = RequirementQuery::default();
        exchange(&mut Peer::New(&mut router), SECOND, at(1000), &PACKET);
        let message = query.unanswered(SECOND).or_else(|| query.unanswered(2 * SECOND)).unwrap();
        for answer in exchange(&mut Peer::New(&mut router), 2 * SECOND, at(1000), &message).0 {
            query.lets_through(2 * SECOND, &answer);
        }
        assert_eq!(query.problem(2 * SECOND).is_some(), is_required);
        assert_eq!(router.status().refused_in_clear, u64::from(is_required));
    }
}

#[test]
fn a_client_distinguishes_a_router_without_encryption_from_silence() {
    let mut client = client(true);
    let mut now = Duration::ZERO;
    run(&mut client, Peer::Old, &mut now, 4 * SECOND, || false);
    assert!(client.status().problem.is_some_and(|problem| problem.contains("in the clear only")));
    run(&mut client, Peer::Old, &mut now, 60 * SECOND, || true);
    assert_eq!(client.status().problem, None);
    let end = now + 8 * SECOND;
    run(&mut client, Peer::New(&mut router(1, true)), &mut now, end, || false);
    assert!(client.status().active);
}

#[test]
fn changes_of_the_path_do_not_prevent_the_fallback_to_the_clear() {
    let mut client = client(false);
    let mut now = Duration::ZERO;
    run(&mut client, Peer::New(&mut router(1, false)), &mut now, SECOND, || false);
    assert_eq!(echo(&mut client, Peer::Old, now, at(1000)), (true, false));
    for second in 2..8 {
        client.path_changed(now);
        run(&mut client, Peer::Old, &mut now, second * SECOND, || false);
    }
    assert_eq!(echo(&mut client, Peer::Old, now, at(1000)), (false, true));
}

#[test]
fn packets_for_a_session_never_leave_in_the_clear() {
    let (mut client, mut other, mut now) = (client(false), client(false), Duration::ZERO);
    let mut router = router(1, false);
    run(&mut client, Peer::New(&mut router), &mut now, 2000 * MS, || false);
    let own = origin(&mut client, now);
    let Protected::Encrypted { payloads, .. } = router.protect(now, &own, &PACKET, PACKET.len(), 0) else {
        panic!("there is a session")
    };
    assert_eq!(client.received(now, &payloads), Some(&PACKET[..]));
    assert_eq!(router.received(now, own, &PACKET), Received::Dropped, "no gateway sends this origin");
    // To sinks, another client is at the same address.
    let answer = exchange(&mut Peer::New(&mut router), now, at(1000), &PACKET);
    assert_eq!(answer, (vec![PACKET.to_vec()], true));

    // The next handshake of any client removes old sessions.
    now += 300_000 * MS;
    exchange(&mut Peer::New(&mut router), now, at(3000), &other.messages(now).remove(0));
    assert_eq!(router.protect(now, &own, &PACKET, PACKET.len(), 0), Protected::Dropped);
}

#[test]
fn a_unidirectional_stream_causes_few_handshakes() {
    let (mut client, mut router, mut now) = (client(false), router(1, false), Duration::ZERO);
    let mut sessions = std::collections::BTreeSet::new();
    for second in 1..=60 {
        run(&mut client, Peer::New(&mut router), &mut now, second * 1000 * MS, || false);
        if let Protected::Encrypted { payloads, .. } = client.protect(now, &PACKET, PACKET.len(), 0) {
            sessions.insert(message::session_and_counter(&payloads).unwrap().0);
        }
    }
    assert_eq!(sessions.len(), 5);
}

#[test]
fn required_encryption_lets_nothing_pass_in_the_clear() {
    let (mut strict, mut lenient, mut now) = (client(true), client(false), Duration::ZERO);
    let mut router = router(1, true);
    assert_eq!(strict.protect(now, &PACKET, PACKET.len(), 0), Protected::Dropped);
    assert_eq!(strict.received(now, &PACKET), None);
    assert_eq!(echo(&mut lenient, Peer::New(&mut router), now, at(1000)), (false, false));
    assert_eq!(router.protect(now, &at(1000), &PACKET, PACKET.len(), 0), Protected::Dropped);
    run(&mut strict, Peer::New(&mut router), &mut now, 4 * DELAY, || false);
    assert_eq!(echo(&mut strict, Peer::New(&mut router), now, at(1000)), (true, true));
    assert_eq!(strict.received(now, &PACKET), None);
}

#[test]
fn lost_messages_are_repeated() {
    for lost in 0..12 {
        let (mut client, mut router, mut now, mut n) = (client(true), router(1, true), Duration::ZERO, 0);
        let is_lost = || {
            n += 1;
            n == lost || n == lost + 2
        };
        run(&mut client, Peer::New(&mut router), &mut now, 2000 * MS, is_lost);
        assert_eq!(echo(&mut client, Peer::New(&mut router), now, at(1000)), (true, true), "{lost}");
    }
}

#[test]
fn another_router_is_used_after_one_lost_packet_and_a_handshake() {
    let (mut client, mut first, mut second, mut now) =
        (client(false), router(1, false), router(2, false), Duration::ZERO);
    run(&mut client, Peer::New(&mut first), &mut now, 5000 * MS, || false);
    let own = origin(&mut client, now);
    assert_eq!(echo(&mut client, Peer::New(&mut second), now, at(1000)), (true, false));
    let end = now + 6 * DELAY;
    run(&mut client, Peer::New(&mut second), &mut now, end, || false);
    assert_eq!(echo(&mut client, Peer::New(&mut second), now, at(1000)), (true, true));
    // A packet that the first router has sent before.
    let Protected::Encrypted { payloads, .. } = first.protect(now, &own, &PACKET, PACKET.len(), 0) else {
        panic!("the first router still has the session")
    };
    assert_eq!(client.received(now, &payloads), Some(&PACKET[..]));
}

#[test]
fn an_old_router_gets_packets_in_the_clear_only_after_it_has_answered() {
    let (mut client, mut router, mut now) = (client(false), router(1, false), Duration::ZERO);
    run(&mut client, Peer::New(&mut router), &mut now, 1000 * MS, || false);
    // No network: packets remain encrypted.
    assert!(matches!(client.protect(now, &PACKET, PACKET.len(), 0), Protected::Encrypted { .. }));
    let end = now + 60_000 * MS;
    run(&mut client, Peer::Old, &mut now, end, || true);
    assert!(matches!(client.protect(now, &PACKET, PACKET.len(), 0), Protected::Encrypted { .. }));
    let end = now + 40_000 * MS;
    run(&mut client, Peer::Old, &mut now, end, || false);
    assert_eq!(echo(&mut client, Peer::Old, now, at(1000)), (false, true));
}

#[test]
fn forged_messages_cannot_end_a_session() {
    let (mut client, mut router, mut now) = (client(false), router(1, false), Duration::ZERO);
    run(&mut client, Peer::New(&mut router), &mut now, 2000 * MS, || false);
    let Protected::Encrypted { payloads, .. } = client.protect(now, &PACKET, PACKET.len(), 0) else {
        panic!("there is a session")
    };
    let (session, counter) = message::session_and_counter(&payloads).unwrap();
    let due = client.due();
    for (session, counter) in [(session ^ 1, counter), (session, counter + 1)] {
        client.received(now, &message::Message::Unknown { session, counter }.to_vec());
        assert_eq!(client.due(), due, "it names no packet that was sent");
    }
    client.received(now, &message::Message::Unknown { session, counter }.to_vec());
    assert!(client.due() <= now, "a handshake starts");
    // Packets from the client's address, which is easy to forge.
    for n in 0..=0xff {
        exchange(&mut Peer::New(&mut router), now, at(1000), &[n; 1200]);
    }
    assert_eq!(echo(&mut client, Peer::New(&mut router), now, at(1000)), (true, true));
}

#[test]
fn many_handshakes_need_a_cookie() {
    let (mut router, now) = (router(1, false), Duration::ZERO);
    let hello = |client: &mut SecureClient| client.messages(now).remove(0);
    let retries = (0..300).filter(|port| {
        let (answers, _) = exchange(&mut Peer::New(&mut router), now, at(*port), &hello(&mut client(false)));
        answers.iter().any(|answer| matches!(message::Message::parse(answer), Some(message::Message::Retry { .. })))
    });
    assert_eq!(retries.count(), 100);
    let (mut client, mut end) = (client(true), now);
    run(&mut client, Peer::New(&mut router), &mut end, 500 * MS, || false);
    assert_eq!(echo(&mut client, Peer::New(&mut router), end, at(1000)), (true, true));
}

#[test]
fn a_client_checks_the_certificate_and_the_key() {
    let accepted = credentials(1).chain;
    let check = move |_: Duration, chain: &[Vec<u8>]| {
        if *chain == accepted { Ok("r1".to_owned()) } else { Err("the chain is another one".to_owned()) }
    };
    let check: Arc<CheckChain> = Arc::new(check);
    for (seed, is_accepted) in [(1, true), (2, false)] {
        let mut client = SecureClient::new(true, Some(check.clone()), 7).unwrap();
        let (mut router, mut now) = (router(seed, true), Duration::ZERO);
        run(&mut client, Peer::New(&mut router), &mut now, 500 * MS, || false);
        assert_eq!(echo(&mut client, Peer::New(&mut router), now, at(1000)), (is_accepted, is_accepted));
        let status = client.status();
        assert_eq!((status.active, status.router.as_deref()), (is_accepted, is_accepted.then_some("r1")));
        assert_eq!(status.problem.as_deref(), (!is_accepted).then_some("the chain is another one"));
    }
    let stolen = Credentials { chain: credentials(1).chain, ..credentials(2) };
    assert!(SecureRouter::new(true, &stolen, RandomState::new()).is_err());
}

#[test]
fn keys_are_renewed_without_loss() {
    let (mut client, mut router, mut now) = (client(true), router(1, true), Duration::ZERO);
    let mut sessions = std::collections::BTreeSet::new();
    for second in 1..=1300 {
        run(&mut client, Peer::New(&mut router), &mut now, second * 1000 * MS, || false);
        if let Protected::Encrypted { payloads, .. } = client.protect(now, &PACKET, PACKET.len(), 0) {
            sessions.insert(message::session_and_counter(&payloads).unwrap().0);
        }
        assert_eq!(echo(&mut client, Peer::New(&mut router), now, at(1000)), (true, true), "{second}");
    }
    assert_eq!(sessions.len(), 3);
}
