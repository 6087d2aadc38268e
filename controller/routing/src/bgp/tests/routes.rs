//! Routes that a router receives from a gateway.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::bgp::ReceivedRoute;
use crate::bgp::open::GracefulRestart;

const PREFIX: &str = "198.51.100.0/24";
const END_OF_RIB: [u8; 4] = [0; 4];

fn route(gateway: SessionConfig, announcement: Announcement) -> ReceivedRoute {
    let router = SessionConfig { local_as: gateway.remote_as, remote_as: gateway.local_as, ..router() };
    let (mut gateway, mut router) = connected_pair(gateway, router);
    gateway.announce(START, announcement);
    exchange(START, &mut gateway, &mut router);
    router.routes()[&prefix(PREFIX)].clone()
}

fn with_path(change: impl FnOnce(&mut PathConfig)) -> SessionConfig {
    let mut config = gateway();
    change(&mut config.path);
    config
}

#[test]
fn routes_have_the_gateway_as_next_hop_and_the_configured_attributes() {
    let plain = route(gateway(), announcement(&[PREFIX]));
    let next_hop = Ipv4Addr::new(10, 0, 1, 1);
    let expected =
        ReceivedRoute { next_hop, as_path: vec![64512], med: None, local_pref: None, communities: Vec::new() };
    assert_eq!(plain, expected);

    // 70 communities need a length of two octets.
    let communities: Vec<u32> = (1..=70).collect();
    let configured = with_path(|path| {
        (path.prepend, path.med, path.communities) = (2, Some(50), communities.clone());
    });
    let expected = ReceivedRoute { as_path: vec![64512; 3], med: Some(50), communities, ..expected };
    assert_eq!(route(configured, announcement(&[PREFIX])), expected);
}

#[test]
fn a_standby_gateway_has_a_longer_path_and_a_draining_one_the_longest() {
    let standby = || with_path(|path| path.standby = true);
    let length = |config, announcement| route(config, announcement).as_path.len();
    assert_eq!(length(standby(), announcement(&[PREFIX])), 4);
    assert_eq!(length(gateway(), draining(&[PREFIX])), 7);
    assert_eq!(length(standby(), draining(&[PREFIX])), 10);
    assert_eq!(route(gateway(), draining(&[PREFIX])).communities, [0xffff_0000]);
}

#[test]
fn within_an_as_the_local_preference_takes_the_place_of_the_path() {
    let internal = |standby| SessionConfig { remote_as: 64512, ..with_path(|path| path.standby = standby) };
    for (config, announcement, preference) in [
        (internal(false), announcement(&[PREFIX]), 100),
        (internal(true), announcement(&[PREFIX]), 50),
        (internal(false), draining(&[PREFIX]), 0),
    ] {
        let route = route(config, announcement);
        assert_eq!((route.as_path, route.local_pref), (vec![], Some(preference)));
    }
}

#[test]
fn neighbours_with_short_as_numbers_receive_the_long_ones_separately() {
    let mut session = session_in(State::OpenSent, SessionConfig { local_as: 4_200_000_001, ..gateway() });
    session.announce(START, announcement(&[PREFIX]));
    session.received(START, &open_bytes(&Open { four_octet_as: false, ..router_open() }));
    take_output(&mut session);
    session.received(START, &message_bytes(MessageType::Keepalive, &[]));
    let attributes = [
        &[0x40, 1, 1, 0][..],
        &[0x40, 2, 4, 2, 1, 0x5b, 0xa0],
        &[0x40, 3, 4, 10, 0, 1, 1],
        &[0xc0, 17, 6, 2, 1, 0xfa, 0x56, 0xea, 0x01],
    ];
    let body = [&[0, 0, 0, 27][..], &attributes.concat(), &[24, 198, 51, 100]].concat();
    let expected = [(MessageType::Update, body), (MessageType::Update, END_OF_RIB.to_vec())];
    assert_eq!(messages(&take_output(&mut session)), expected);
}

#[test]
fn until_the_announcement_is_decided_the_neighbour_keeps_the_previous_routes() {
    let mut session = session_in(State::Established, gateway());
    session.tick(START + Duration::from_secs(2));
    assert!(take_output(&mut session).is_empty());
    session.announce(START, announcement(&[PREFIX]));
    let sent = messages(&take_output(&mut session));
    assert_eq!((sent.len(), sent[1].1.as_slice()), (2, &END_OF_RIB[..]));

    let mut undecided = session_in(State::Established, SessionConfig { restart_s: 1, ..gateway() });
    assert_eq!(undecided.deadline(), Some(START + Duration::from_secs(1)));
    undecided.tick(START + Duration::from_secs(1));
    assert_eq!(messages(&take_output(&mut undecided)), [(MessageType::Update, END_OF_RIB.to_vec())]);
}

#[test]
fn only_a_new_process_has_restarted() {
    let restart = |session: &mut Session| {
        session.connected(START);
        Open::parse(&messages(&take_output(session))[0].1).unwrap().restart.unwrap()
    };
    let mut session = session_in(State::Connect, gateway());
    assert_eq!(restart(&mut session), GracefulRestart { restarting: true, time_s: 10, forwarding: true });

    let mut session = session_in(State::Established, gateway());
    session.failed(START, SessionError::Closed);
    assert_eq!(restart(&mut session), GracefulRestart { restarting: false, time_s: 10, forwarding: true });
}

#[test]
fn a_route_refresh_is_answered_with_all_routes() {
    let mut session = session_in(State::Established, gateway());
    session.announce(START, announcement(&[PREFIX, "203.0.113.0/24"]));
    let first = messages(&take_output(&mut session));
    session.received(START, &message_bytes(MessageType::RouteRefresh, &[0, 1, 0, 1]));
    assert_eq!(messages(&take_output(&mut session)), first[..1]);
    session.received(START, &message_bytes(MessageType::RouteRefresh, &[0, 2, 0, 1]));
    assert_eq!((take_output(&mut session), session.rejected()), (vec![], 1));
}

#[test]
fn many_prefixes_are_sent_in_messages_of_legal_length() {
    let all: BTreeSet<Ipv4Prefix> = (0..5000_u32).map(|n| Ipv4Prefix::host((0x0a00_0000 + n).into())).collect();
    let (mut gateway, mut router) = connected_pair(gateway(), router());
    gateway.announce(START, Announcement::Prefixes { prefixes: all.clone(), draining: false });
    exchange(START, &mut gateway, &mut router);
    assert!(router.has_received_end_of_rib());
    assert!(router.routes().keys().eq(&all));
    gateway.announce(START, announcement(&[]));
    exchange(START, &mut gateway, &mut router);
    assert!(router.routes().is_empty());
}

#[test]
fn a_neighbour_that_does_not_read_takes_no_memory_and_loses_its_session() {
    let mut session = session_in(State::Established, SessionConfig { hold_s: 0, ..gateway() });
    for n in 0..100_000 {
        session.announce(START, if n % 2 == 0 { announcement(&[PREFIX]) } else { announcement(&[]) });
    }
    assert!(session.output().len() < 70_000);
    let deadline = session.deadline().unwrap();
    assert_eq!(deadline, START + Duration::from_secs(480));
    session.tick(deadline);
    assert!(is_error(&session, &SessionError::SendHoldTimer));
}

proptest! {
    #![proptest_config(seeded(100, 3))]

    #[test]
    fn a_router_has_exactly_the_last_announcement(
        steps in prop::collection::vec(
            (prop::collection::btree_set((any::<u32>(), 0_u8..=32), 0..8), any::<bool>(), any::<bool>()),
            1..8,
        ),
    ) {
        let (mut gateway, mut router) = connected_pair(gateway(), router());
        for (prefixes, draining, refresh) in steps {
            let prefixes: BTreeSet<Ipv4Prefix> =
                prefixes.into_iter().map(|(address, length)| Ipv4Prefix::containing(address.into(), length)).collect();
            gateway.announce(START, Announcement::Prefixes { prefixes: prefixes.clone(), draining });
            if refresh {
                gateway.received(START, &message_bytes(MessageType::RouteRefresh, &[0, 1, 0, 1]));
            }
            exchange(START, &mut gateway, &mut router);
            prop_assert!(router.routes().keys().eq(&prefixes));
            prop_assert!(router.routes().values().all(|route| (route.as_path.len() == 7) == draining));
        }
    }
}

#[test]
fn changed_attributes_replace_the_routes_within_the_session() {
    let (mut session, mut router) = connected_pair(gateway(), router());
    session.announce(START, announcement(&[PREFIX]));
    exchange(START, &mut session, &mut router);
    session.set_path(START, gateway().path);
    assert!(session.output().is_empty());

    let next_hop = Ipv4Addr::new(10, 0, 11, 1);
    session.set_path(START, PathConfig { next_hop, ..gateway().path });
    assert_eq!(messages(session.output()).len(), 1, "no withdrawal");
    exchange(START, &mut session, &mut router);
    assert_eq!(router.routes()[&prefix(PREFIX)].next_hop, next_hop);
}

#[test]
fn a_deconfigured_neighbour_keeps_no_routes() {
    let (session, mut router) = connected_pair(gateway(), router());
    router.received(START, &session.deconfigure());
    assert!(is_error(&router, &SessionError::Notification(Notification::new(6, 3, &[]))));
    assert_eq!(router.kept_after_end(), None);
}
