//! Formats, against messages that routers sent.

use proptest::prelude::*;

use super::*;
use crate::bgp::ReceivedRoute;
use crate::bgp::open::GracefulRestart;
use crate::bgp::received_update::ReceivedUpdate;

/// OPEN, then UPDATE with 192.0.2.0/24, without markers.
const FRR_8_4: [&str; 2] = [
    "005e0104fde900b40a0001fe4102060104000100010202800002020200020246000206410400\
     00fde90202060002064504000101010206490402766d0002044002c0780209470700010180000000",
    "0037020000001c400101005002000602010000fde94003040a0001fe8004040000000018c00002",
];
const BIRD_2_0: [&str; 2] = [
    "00350104fdea00f00a0001fd18021601040001000102004002007841040000fdea46004700",
    "002f02000000144001010040020602010000fdea4003040a0001fd18c00002",
];
const GOBGP_3_10: [&str; 2] = [
    "003f0104fdeb005a0a0001fc2202200200490402766d0001040001000141040000fdeb400200140506000100010002",
    "002f02000000144001010240020602010000fdeb4003040a0001fc18c00002",
];

fn recorded(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
    let octet = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    let mut bytes = vec![0xff; 16];
    bytes.extend(digits.chunks(2).map(octet));
    bytes
}

#[test]
fn sessions_with_known_routers_begin_and_carry_their_routes() {
    let restart = |restarting, time_s| Some(GracefulRestart { restarting, time_s, forwarding: false });
    for ([open, update], remote_as, hold_s, last, med, expected_restart) in [
        (FRR_8_4, 65001, 180, 254, Some(0), restart(true, 120)),
        (BIRD_2_0, 65002, 240, 253, None, restart(false, 120)),
        (GOBGP_3_10, 65003, 90, 252, None, restart(false, 20)),
    ] {
        let address = Ipv4Addr::new(10, 0, 1, last);
        let parsed = Open::parse(&recorded(open)[19..]).unwrap();
        assert_eq!((parsed.speaker_as, parsed.hold_s, parsed.router_id), (remote_as, hold_s, address));
        assert_eq!((parsed.four_octet_as, parsed.route_refresh, parsed.families), (true, true, vec![(1, 1)]));
        assert_eq!(parsed.restart, expected_restart);

        let mut session = session_in(State::OpenSent, SessionConfig { remote_as, accepts: Some(9), ..gateway() });
        session.received(START, &recorded(open));
        session.received(START, &message_bytes(MessageType::Keepalive, &[]));
        session.received(START, &recorded(update));
        let route =
            ReceivedRoute { next_hop: address, as_path: vec![remote_as], med, local_pref: None, communities: vec![] };
        assert_eq!(session.routes(), &[(prefix("192.0.2.0/24"), route)].into());
    }
}

#[test]
fn truncated_messages_are_incomplete_and_truncated_bodies_errors() {
    for [open, update] in [FRR_8_4, BIRD_2_0, GOBGP_3_10] {
        let (open, update) = (recorded(open), recorded(update));
        for message in [&open, &update] {
            assert!((0..message.len()).all(|length| message::first(&message[..length]) == Ok(None)));
            assert!(message::first(message).unwrap().is_some());
        }
        assert!((19..open.len()).all(|length| Open::parse(&open[19..length]).is_err()));
        for length in 19..update.len() {
            // Only a cut between prefixes, and here between attributes and prefixes, leaves a valid body.
            let parsed = ReceivedUpdate::parse(&update[19..length], true);
            assert_eq!(parsed.is_ok(), length == update.len() - 4, "{length}");
        }
    }
}

#[test]
fn extended_optional_parameters_are_understood() {
    // RFC 9072: 255, 255, length in two octets; then lengths of parameters in two octets.
    let body = [4, 0xfd, 0xe9, 0, 90, 10, 0, 1, 254, 255, 255, 0, 9, 2, 0, 6, 65, 4, 0, 1, 0, 0];
    let open = Open::parse(&body).unwrap();
    assert_eq!((open.speaker_as, open.four_octet_as), (65536, true));
}

proptest! {
    #![proptest_config(seeded(200, 2))]

    #[test]
    fn an_open_message_is_parsed_as_it_was_written(
        (speaker_as, hold_s, router_id) in (1_u32.., any::<u16>(), any::<u32>()),
        route_refresh in any::<bool>(),
        families in prop::collection::btree_set((any::<u16>(), any::<u8>()), 0..10),
        restart in prop::option::of((any::<bool>(), 0_u16..4096, any::<bool>())),
    ) {
        let restart = restart
            .map(|(restarting, time_s, forwarding)| GracefulRestart { restarting, time_s, forwarding });
        let families = families.into_iter().collect();
        let router_id = router_id.into();
        let open = Open { speaker_as, hold_s, router_id, four_octet_as: true, route_refresh, families, restart };
        prop_assert_eq!(Open::parse(&open_bytes(&open)[19..]), Ok(open));
    }
}
