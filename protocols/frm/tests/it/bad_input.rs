//! Messages that no honest host sends, and the fuzzers of all parsers.

use std::time::Instant;

use dmux_frm::message::{Request, ToHost, ToRouter};
use dmux_frm::simulation::path;
use dmux_frm::{igmp, ip};
use dmux_kit::router::ReturnPath;
use dmux_overlay::encoding::{decode, encode, padded};
use dmux_overlay::hosts::MAX_HOSTS_PER_ADDRESS;
use dmux_wire::checksum::Sum;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::*;

/// The router's answers to a message.
fn exchange(network: &mut Simulation, path: ReturnPath, message: &[u8]) -> Vec<Vec<u8>> {
    let router = network.routers[0].as_mut().unwrap();
    router.receive_from_host(network.now, path, message);
    let answers = router.output().0.extract_if(.., |(paths, _)| *paths == [path]);
    answers.map(|(_, answer)| answer).collect()
}

fn message(cookie: u64, request: Request, payload: &[u8]) -> Vec<u8> {
    encode(&ToRouter { cookie, request }, payload)
}

fn refresh(cookie: u64) -> Vec<u8> {
    padded(&ToRouter { cookie, request: Request::Refresh { sequence: 0 } }, 48)
}

fn attachment(cookie: u64, identity: &Identity) -> Vec<u8> {
    message(cookie, Request::Attach { proof: identity.prove(cookie), scope: Scope::default() }, &[])
}

fn join(cookie: u64, group: Ipv4Addr) -> Vec<u8> {
    message(cookie, Request::Report { sequence: 1 }, &igmp::report(Change::Exclude, group, &[]))
}

fn cookie_of(network: &mut Simulation, path: ReturnPath) -> u64 {
    match decode(&exchange(network, path, &refresh(0))[0]).unwrap().0 {
        ToHost::Challenge { cookie, .. } => cookie,
        other => panic!("{other:?}"),
    }
}

/// A network with two honest hosts, and the cookie of a third one at `path(1)`.
fn with_third_host() -> (Simulation, u64) {
    let mut network = network(2, &[(0, 1)], &[0, 0]);
    let cookie = cookie_of(&mut network, path(1));
    exchange(&mut network, path(1), &attachment(cookie, &IDENTITIES[2]));
    assert_eq!(status(&network, 0).hosts, 3);
    (network, cookie)
}

#[test]
fn a_forged_path_gets_no_stream_and_no_more_bytes_than_were_sent() {
    let (mut network, cookie) = with_third_host();
    for forged in
        [attachment(cookie, &IDENTITIES[2]), join(cookie, GROUP), refresh(cookie), message(1, Request::Packet, &[])]
    {
        assert!(exchange(&mut network, path(2), &forged).concat().len() <= forged.len());
    }
    assert_eq!(copies(&mut network, 0, GROUP), [0, 1]);
    assert_eq!((status(&network, 0).hosts, status(&network, 0).to_hosts), (3, 1));
}

#[test]
fn an_old_cookie_keeps_no_stream_alive() {
    let (mut network, cookie) = with_third_host();
    for _ in 0..70 {
        exchange(&mut network, path(1), &refresh(cookie));
        exchange(&mut network, path(1), &join(cookie, GROUP));
        network.run(SECOND);
    }
    assert_eq!(status(&network, 0).hosts, 2);
}

#[test]
fn bad_messages_are_counted_and_reach_no_host() {
    let (mut network, cookie) = with_third_host();
    let [victim, _, own, _] = IDENTITIES.each_ref().map(|identity| identity.sources.ipv4);
    let packet = |source, group| message(cookie, Request::Packet, &ip::udp(source, group, 32, b"bad"));
    let whole = packet(own, GROUP);
    let stolen = Request::Attach { proof: IDENTITIES[0].prove(cookie + 1), scope: Scope::default() };
    let mut cases = vec![
        (join(cookie, Ipv4Addr::new(10, 0, 0, 1)), DropReason::NotAGroup),
        (packet(own, victim), DropReason::NotAGroup),
        (packet(own, Ipv4Addr::new(224, 0, 0, 1)), DropReason::LocalScope),
        (packet(victim, GROUP), DropReason::ForgedSource),
        (message(cookie, stolen, &[]), DropReason::ForgedSource),
        (message(cookie, Request::Packet, &igmp::queries()[0]), DropReason::Malformed),
        (message(cookie, Request::Packet, &ip::udp(own, GROUP, 32, &[0; 1400])), DropReason::Malformed),
    ];
    cases.extend((0..whole.len()).map(|length| (whole[..length].to_vec(), DropReason::Malformed)));
    for (message, reason) in cases {
        let before = dropped(&network, 0, reason);
        exchange(&mut network, path(1), &message);
        assert_eq!(dropped(&network, 0, reason), before + 1, "{message:02x?}");
    }
    assert_eq!(copies(&mut network, 0, GROUP), [0, 1]);
}

#[test]
#[ignore = "long"]
fn floods_of_joins_and_of_hosts_are_limited() {
    let (mut network, cookie) = with_third_host();
    for _ in 0..10_000 {
        exchange(&mut network, path(1), &join(cookie, GROUP));
    }
    assert_eq!(dropped(&network, 0, DropReason::JoinRate), 2000);

    let crowd = (0..MAX_HOSTS_PER_ADDRESS + 1).map(|n| {
        let path = path((9 << 16) + n);
        let cookie = cookie_of(&mut network, path);
        let answer = exchange(&mut network, path, &attachment(cookie, &Identity::new(key(1000 + n))));
        matches!(decode(&answer[0]).unwrap().0, ToHost::Attached { .. })
    });
    assert_eq!(crowd.filter(|is_attached| *is_attached).count(), MAX_HOSTS_PER_ADDRESS);
    network.add_host(0, &IDENTITIES[3], Scope::default());
    network.run(MOMENT);
    assert_eq!(copies(&mut network, 2, GROUP), [1, 1, 0]);
}

fn mutate(random: &mut StdRng, bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..random.random_range(1..4) {
        let at = random.random_range(0..=bytes.len());
        match random.random_range(0..8) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, random.random()),
            kind => {
                bytes.get_mut(at).into_iter().for_each(|byte| *byte = if kind < 4 { kind - 2 } else { random.random() })
            }
        }
    }
    bytes
}

/// A mutant of a report's records, in a packet with correct lengths and checksums.
fn mutated_report(random: &mut StdRng) -> Vec<u8> {
    let mut body = mutate(random, &igmp::report(Change::Allow, Ipv4Addr::new(232, 0, 0, 1), &[GROUP; 7])[24..]);
    body.resize(body.len().max(4), 0);
    body[2..4].fill(0);
    let address = std::net::Ipv6Addr::UNSPECIFIED;
    let is_mld: bool = random.random();
    let mut sum = Sum::default();
    if is_mld {
        body[0] = [131, 132, 143][random.random_range(0..3)];
        sum = sum.pseudo_v6(address, address, ip::ICMPV6, body.len() as u32);
    }
    let checksum = sum.bytes(&body).finish();
    body[2..4].copy_from_slice(&checksum.to_be_bytes());
    if is_mld { ip::ipv6(address, address, ip::ICMPV6, &body) } else { ip::ipv4(GROUP, GROUP, &[], ip::IGMP, &body) }
}

/// `DMUX_FUZZ_SECONDS` prolongs it. Updates and trees have their fuzzers in `router/`.
#[test]
fn fuzz_the_messages_of_hosts_and_routers() {
    let time = std::env::var("DMUX_FUZZ_SECONDS").map_or(Duration::ZERO, |text| SECOND * text.parse().unwrap());
    let began = Instant::now();
    for seed in (0..).take_while(|seed| *seed < 4 || began.elapsed() < time) {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut network, cookie) = with_third_host();
        let mut victim = dmux_frm::host::Host::new(IDENTITIES[3].clone(), Scope::default(), 5);
        let packet = ip::udp(IDENTITIES[2].sources.ipv4, Ipv4Addr::new(232, 0, 0, 1), 32, b"news");
        let attached = ToHost::Attached { answered: 5, cookie: 5, instance: 1, queries: true, exceeded: None };
        let samples = [
            attachment(cookie, &IDENTITIES[2]),
            refresh(cookie),
            message(cookie, Request::Packet, &packet),
            message(cookie, Request::Packet, &igmp::queries()[1]),
            encode(&attached, &[]),
            encode(&ToHost::Packet { instance: 1 }, &packet),
            packet.clone(),
        ];
        for sequence in 0..5000 {
            let mut mutant = mutate(&mut random, &samples[sequence as usize % samples.len()]);
            let report = mutated_report(&mut random);
            assert!(exchange(&mut network, path(2), &mutant).concat().len() <= mutant.len(), "seed {seed}");
            exchange(&mut network, path(1), &mutant);
            exchange(&mut network, path(1), &message(cookie, Request::Report { sequence }, &report));
            victim.receive_from_router(network.now, &mutant);
            [&mutant, &report].into_iter().for_each(|bytes| victim.receive_from_kernel(network.now, bytes));
            network.routers[0].as_mut().unwrap().receive_from_router(
                network.now,
                dmux_frm::simulation::address(1),
                &mut mutant,
            );
        }
        assert!(!victim.status(network.now).groups.is_empty(), "seed {seed}: no mutant was valid");
        assert_eq!(copies(&mut network, 0, GROUP), [0, 1], "seed {seed}");
    }
}
