//! Malformed and excessive input.

use proptest::prelude::*;

use super::*;

/// Body of an OPEN: version, AS, hold time, identifier, optional parameters.
fn open_with(version: u8, speaker_as: u16, hold_s: u16, router_id: [u8; 4], parameters: &[u8]) -> Vec<u8> {
    let mut body = vec![version];
    body.extend_from_slice(&speaker_as.to_be_bytes());
    body.extend_from_slice(&hold_s.to_be_bytes());
    body.extend_from_slice(&router_id);
    body.push(u8::try_from(parameters.len()).unwrap());
    body.extend_from_slice(parameters);
    message_bytes(MessageType::Open, &body)
}

#[test]
fn each_error_before_the_session_has_its_notification() {
    let id = [10, 0, 1, 254];
    let mut short = message_bytes(MessageType::Open, &[4; 10]);
    short[17] = 28;
    let mut long = message_bytes(MessageType::Keepalive, &[]);
    long[16..18].copy_from_slice(&[0x10, 1]);
    let mut unknown = message_bytes(MessageType::Keepalive, &[]);
    unknown[18] = 9;
    let cases: [(_, _, _, &[u8]); 15] = [
        ("marker", vec![0; 19], (1, 1), &[]),
        ("short message", short, (1, 2), &[0, 28]),
        ("long message", long, (1, 2), &[0x10, 1]),
        ("keepalive with content", message_bytes(MessageType::Keepalive, &[0]), (1, 2), &[0, 20]),
        ("unknown type", unknown, (1, 3), &[9]),
        ("BGP-3", open_with(3, 65001, 90, id, &[]), (2, 1), &[0, 4]),
        ("other AS", open_with(4, 65002, 90, id, &[]), (2, 2), &[]),
        ("no identifier", open_with(4, 65001, 90, [0; 4], &[]), (2, 3), &[]),
        ("authentication", open_with(4, 65001, 90, id, &[1, 1, 0]), (2, 4), &[]),
        ("hold time 1", open_with(4, 65001, 1, id, &[]), (2, 6), &[]),
        ("hold time 2", open_with(4, 65001, 2, id, &[]), (2, 6), &[]),
        ("IPv6 only", open_with(4, 65001, 90, id, &[2, 6, 1, 4, 0, 2, 0, 1]), (2, 7), &[1, 4, 0, 1, 0, 1]),
        ("parameter too long", open_with(4, 65001, 90, id, &[2, 7, 1, 4, 0, 1, 0, 1]), (2, 0), &[]),
        ("capability too long", open_with(4, 65001, 90, id, &[2, 6, 1, 5, 0, 1, 0, 1]), (2, 0), &[]),
        ("AS number of two octets", open_with(4, 65001, 90, id, &[2, 4, 65, 2, 0, 1]), (2, 0), &[]),
    ];
    for (name, bytes, (code, subcode), data) in cases {
        let mut session = session_in(State::OpenSent, gateway());
        session.received(START, &bytes);
        assert_eq!(closing_notification(&mut session), Some(Notification::new(code, subcode, data)), "{name}");
        assert_eq!(session.rejected(), 1, "{name}");
    }
}

#[test]
fn a_notification_without_content_is_not_answered() {
    let mut session = session_in(State::OpenSent, gateway());
    session.received(START, &message_bytes(MessageType::Notification, &[]));
    assert_eq!(closing_notification(&mut session), None);
}

#[test]
fn our_own_identifier_is_refused_within_our_as_only() {
    let open = Open { router_id: gateway().router_id, ..router_open() };
    let mut external = session_in(State::OpenSent, gateway());
    external.received(START, &open_bytes(&open));
    assert_eq!(external.state(), State::OpenConfirm);

    let mut internal = session_in(State::OpenSent, SessionConfig { remote_as: 64512, ..gateway() });
    internal.received(START, &open_bytes(&Open { speaker_as: 64512, ..open }));
    assert_eq!(closing_notification(&mut internal), Some(Notification::new(2, 3, &[])));
}

#[test]
fn malformed_attributes_cost_their_routes_and_not_the_session() {
    let origin = [0x40, 1, 1, 0];
    let path = [0x40, 2, 6, 2, 1, 0, 0, 0xfd, 0xe9];
    let next_hop = [0x40, 3, 4, 10, 0, 1, 254];
    let good = [&origin[..], &path, &next_hop].concat();
    let with = |more: &[u8]| [&good[..], more].concat();
    let cases = [
        ("all in order", good.clone(), 1, 0),
        ("unknown attribute", with(&[0xc0, 99, 2, 1, 2]), 1, 0),
        ("unknown well-known attribute", with(&[0x40, 99, 0]), 1, 0),
        ("second ORIGIN", with(&[0x40, 1, 1, 9]), 1, 0),
        ("aggregator of 3 octets", with(&[0xc0, 7, 3, 1, 2, 3]), 1, 0),
        ("no NEXT_HOP", [&origin[..], &path].concat(), 0, 1),
        ("no attributes", Vec::new(), 0, 1),
        ("ORIGIN 3", [&[0x40, 1, 1, 3][..], &path, &next_hop].concat(), 0, 1),
        ("optional NEXT_HOP", [&origin[..], &path, &[0xc0, 3, 4, 10, 0, 1, 254]].concat(), 0, 1),
        ("segment without numbers", [&origin[..], &[0x40, 2, 2, 2, 0], &next_hop].concat(), 0, 1),
        ("segment longer than the path", [&origin[..], &[0x40, 2, 6, 2, 2, 0, 0, 0, 1], &next_hop].concat(), 0, 1),
        ("communities of 3 octets", with(&[0xc0, 8, 3, 0, 0, 0]), 0, 1),
        ("attribute longer than the list", with(&[0xc0, 99, 200, 1]), 0, 1),
        ("own AS in the path", [&origin[..], &[0x40, 2, 6, 2, 1, 0, 0, 0xfc, 0], &next_hop].concat(), 0, 0),
    ];
    for (name, attributes, routes, rejected) in cases {
        let mut session = session_in(State::Established, SessionConfig { accepts: Some(9), ..gateway() });
        session.received(START, &update(&attributes, &[24, 192, 0, 2]));
        assert_eq!(session.state(), State::Established, "{name}");
        assert_eq!((session.routes().len(), session.rejected()), (routes, rejected), "{name}");
    }
}

#[test]
fn updates_without_a_clear_structure_end_the_session() {
    let cases = [
        ("withdrawn routes too long", message_bytes(MessageType::Update, &[0, 9, 0, 0]), (3, 1)),
        ("attributes too long", message_bytes(MessageType::Update, &[0, 0, 0, 1]), (3, 1)),
        ("two lists of prefixes", update(&[0x80, 14, 0, 0x80, 14, 0], &[]), (3, 1)),
        ("prefix of 33 bits", update(&[], &[33, 1, 2, 3, 4, 5]), (3, 10)),
        ("half a prefix", update(&[], &[24, 192]), (3, 10)),
        ("half a withdrawn prefix", message_bytes(MessageType::Update, &[0, 1, 24, 0, 0]), (3, 10)),
    ];
    for (name, bytes, (code, subcode)) in cases {
        let mut session = session_in(State::Established, gateway());
        session.received(START, &bytes);
        assert_eq!(closing_notification(&mut session), Some(Notification::new(code, subcode, &[])), "{name}");
    }
}

fn update(attributes: &[u8], prefixes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(attributes.len()).unwrap().to_be_bytes();
    message_bytes(MessageType::Update, &[&[0, 0], &length, attributes, prefixes].concat())
}

#[test]
fn bytes_that_trickle_form_messages_but_do_not_extend_the_time() {
    let mut session = session_in(State::OpenSent, gateway());
    for byte in open_bytes(&router_open()) {
        session.received(START, &[byte]);
    }
    assert_eq!(session.state(), State::OpenConfirm);

    let mut slow = session_in(State::OpenSent, gateway());
    for (second, byte) in (0..).zip(open_bytes(&router_open())).take(31) {
        let now = START + Duration::from_secs(second);
        slow.received(now, &[byte]);
        slow.tick(now);
    }
    assert!(is_error(&slow, &SessionError::OpenTimeout));
}

#[test]
fn a_full_table_is_discarded_in_bounded_memory() {
    let mut session = session_in(State::Established, gateway());
    let attributes = [&[0x40, 1, 1, 0, 0x40, 2, 0, 0x40, 3, 4, 10, 0, 1, 254][..], &[0xd0, 99, 0x0b, 0xb8], &[7; 3000]];
    let bytes = update(&attributes.concat(), &[24, 192, 0, 2]).repeat(20);
    for _ in 0..1000 {
        session.received(START, &bytes[..50_000]);
        session.received(START, &bytes[50_000..]);
    }
    assert_eq!((session.state(), session.rejected()), (State::Established, 0));
    assert!(session.input_capacity() < 4096);
    assert!(session.routes().is_empty());
}

#[test]
fn shutdown_communications_are_shown_without_control_characters() {
    let text = "maintenance\x1b[2J\r\n\u{202e}until 5";
    let data = [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let shown = Notification::new(6, 2, &data).to_string();
    assert_eq!(shown, r#"Cease, Administrative Shutdown (6/2): "maintenance[2Juntil 5""#);
    assert_eq!(Notification::new(6, 2, &[200, b'x']).to_string(), r#"Cease, Administrative Shutdown (6/2): "x""#);
    assert_eq!(Notification::new(6, 2, &[]).to_string(), "Cease, Administrative Shutdown (6/2)");
    assert!(Notification::new(6, 2, &[b'x'; 4000]).to_string().len() < 200);
}

proptest! {
    #![proptest_config(seeded(200, 1))]

    #[test]
    fn no_message_makes_a_session_panic(
        state in prop::sample::select(vec![State::OpenSent, State::OpenConfirm, State::Established]),
        messages in prop::collection::vec((0_u8..7, prop::collection::vec(any::<u8>(), 0..60)), 0..20),
        attributes in prop::collection::vec(any::<u8>(), 0..60),
    ) {
        let mut session = session_in(state, SessionConfig { accepts: Some(5), ..gateway() });
        session.received(START, &update(&attributes, &[8, 10]));
        for (kind, body) in messages {
            let mut bytes = message_bytes(MessageType::Update, &body);
            bytes[18] = kind;
            session.received(START, &bytes);
        }
        prop_assert!(session.routes().len() <= 5);
        prop_assert!(session.input_capacity() < 4096);
    }
}
