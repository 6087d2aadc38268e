//! The protocol, frame by frame.

use dmux_host_base::credentials::Credentials;
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{self, Attached, Kind, Lease};
use dmux_wire::{CONTROL_MLI, Ethernet, MLI_DISCOVERY, MacAddr, Substrate};
use ed25519_dalek::SigningKey;
use proptest::prelude::*;

use super::gateway::{Gateway, PCP, VID, frame, refused};
use super::*;

const LEASE: Duration = Duration::from_secs(30);

/// VLAN ID, MLI, nonce and message of a frame from the endpoint.
pub(super) fn read(frame: &[u8]) -> (Option<u16>, u32, u64, Kind) {
    let (header, rest) = Ethernet::parse(frame).unwrap();
    let (substrate, rest) = Substrate::parse(rest).unwrap();
    let decoded = metalink::decode(rest).unwrap();
    (header.vlan.map(|v| v.vid), substrate.mli, decoded.nonce, decoded.kind.unwrap())
}

/// Exchanges messages until neither side has one to send. Returns the endpoint's events.
pub(super) fn exchange(
    endpoint: &mut EndpointCore,
    gateway: &mut Gateway,
    now: Duration,
    actions: Vec<Action>,
) -> Vec<Event> {
    let mut events = events_of(&actions);
    let mut frames = sent(&actions);
    while let Some(frame) = frames.pop() {
        if let Some(answer) = gateway.frame(now, &frame) {
            let actions = endpoint.frame(at(now), &answer);
            events.extend(events_of(&actions));
            frames.extend(sent(&actions));
        }
    }
    events
}

pub(super) fn connected(gateway: &mut Gateway, wanted: &[MetalinkRequest]) -> EndpointCore {
    let mut endpoint = endpoint(wanted, 1);
    let now = Duration::from_secs(1);
    let actions = endpoint.start(at(now));
    exchange(&mut endpoint, gateway, now, actions);
    endpoint
}

#[test]
fn an_endpoint_discovers_attaches_connects_and_carries() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = endpoint(&[wanted(41, 15_000_000)], 1);
    let now = Duration::from_secs(1);
    assert_eq!(endpoint.metaframe(0, b"early"), Err(NotSent::NoMetalink));
    let actions = endpoint.start(at(now));
    let [discovery] = &sent(&actions)[..] else { panic!("one frame") };
    let (vid, mli, _, kind) = read(discovery);
    assert_eq!((vid, mli), (None, MLI_DISCOVERY));
    assert!(matches!(kind, Kind::Discover(_)));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    let held = *endpoint.held(0).unwrap();
    let gateway_id = dmux_wire::GatewayId(1);
    let expected = [Event::Found(gateway.offer()), Event::Attached { gateway: gateway_id }, Event::Connected(held)];
    assert_eq!(events, expected);
    assert_eq!((held.mli, held.rate, held.lease, held.until), (1, 15_000_000, Lease::Long, now + LEASE));

    let out = endpoint.metaframe(0, b"metaframe").unwrap();
    let (header, rest) = Ethernet::parse(&out).unwrap();
    assert_eq!(header.vlan.map(|v| (v.vid, v.pcp)), Some((VID, PCP)));
    assert_eq!(Substrate::parse(rest), Ok((Substrate::new(1), &b"metaframe"[..])));
    assert_eq!(endpoint.metaframe(0, &[0; 1401]), Err(NotSent::TooLong { mtu: 1400 }));
    assert_eq!(endpoint.metaframe(1, b"no such"), Err(NotSent::NoMetalink));
    // The same frame with source and destination swapped.
    let turned = Ethernet { dst: header.src, src: header.dst, ..header };
    let mut back = Vec::new();
    turned.emit(&mut back);
    back.extend(rest);
    assert_eq!(endpoint.delivered(&back), Some((0, &b"metaframe"[..])));
    assert_eq!(endpoint.delivered(&out), None, "its own");
    for other in [Ethernet { vlan: None, ..turned }, Ethernet { src: MacAddr([2; 6]), ..turned }] {
        let mut frame = Vec::new();
        other.emit(&mut frame);
        frame.extend(rest);
        assert_eq!(endpoint.delivered(&frame), None, "{other:?}");
    }
}

#[test]
fn discoveries_are_repeated_with_back_off() {
    let mut endpoint = endpoint(&[wanted(41, 1)], 1);
    let mut now = Duration::ZERO;
    let mut frames = sent(&endpoint.start(at(now)));
    let mut pauses = Vec::new();
    for _ in 0..10 {
        let due = endpoint.deadline().unwrap();
        assert_eq!(endpoint.tick(at(due - Duration::from_micros(1))), []);
        pauses.push(due - now);
        now = due;
        frames.extend(sent(&endpoint.tick(at(now))));
    }
    assert_eq!(frames.len(), 11);
    assert!(frames.iter().all(|frame| *frame == frames[0]), "a repetition is the same frame");
    let timers = RetryPolicy::default();
    assert!(pauses[0] <= timers.first_retry && pauses[1] > pauses[0], "{pauses:?}");
    assert!(pauses[9] >= timers.max_retry * 3 / 4 && pauses[9] <= timers.max_retry, "{pauses:?}");
}

#[test]
fn a_lease_is_renewed_at_half_time_and_again_until_it_is_answered() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    let begun = Duration::from_secs(1);
    let due = endpoint.deadline().unwrap();
    assert!((begun + LEASE * 3 / 8..=begun + LEASE / 2).contains(&due), "{due:?}");
    let lost = sent(&endpoint.tick(at(due)));
    let (vid, mli, nonce, kind) = read(&lost[0]);
    assert_eq!((vid, mli), (Some(VID), CONTROL_MLI));
    assert_eq!(kind, Kind::Renew(metalink::Renew { mli: 1 }));
    let again = endpoint.deadline().unwrap();
    let actions = endpoint.tick(at(again));
    assert_eq!(read(&sent(&actions)[0]).2, nonce);
    let events = exchange(&mut endpoint, &mut gateway, again, actions);
    // The lease counts from the first transmission, because the answer could be to that one.
    let held = *endpoint.held(0).unwrap();
    assert_eq!((events, held.until), (vec![Event::Renewed(held)], due + LEASE));
}

#[test]
fn a_claim_keeps_its_number_until_it_is_decided() {
    let mut gateway = Gateway::new(LEASE);
    gateway.decided_by_owner.insert(metanet(41), None);
    let mut endpoint = endpoint(&[wanted(41, 1000)], 1);
    let now = Duration::from_secs(1);
    let actions = endpoint.start(at(now));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    let retry_after = Duration::from_secs(1);
    assert_eq!(events.last(), Some(&Event::Pending { metanet: metanet(41), retry_after }));
    let now = now + retry_after;
    assert_eq!(endpoint.deadline(), Some(now));
    let actions = endpoint.tick(at(now));
    let (.., Kind::Connect(first)) = read(&sent(&actions)[0]) else { panic!("a claim") };
    exchange(&mut endpoint, &mut gateway, now, actions);
    gateway.decided_by_owner.insert(metanet(41), Some(first.request));
    let now = now + retry_after;
    let actions = endpoint.tick(at(now));
    let (.., Kind::Connect(second)) = read(&sent(&actions)[0]) else { panic!("a claim") };
    assert_eq!(first, second);
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    assert!(matches!(events[..], [Event::Connected(_)]), "{events:?}");
}

#[test]
fn a_refused_claim_is_reported_and_retried_later() {
    let mut gateway = Gateway::new(LEASE);
    gateway.capacity = 999;
    let mut endpoint = endpoint(&[wanted(41, 1000)], 1);
    let now = Duration::from_secs(1);
    let actions = endpoint.start(at(now));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    let Some(Event::Refused { metanet: about, code, text, fits, retry_after }) = events.last() else {
        panic!("refused")
    };
    assert_eq!((*about, *code, *fits), (Some(metanet(41)), RefusalCode::NoRoom, Some(999)));
    assert_eq!(text, "a?reason", "printable");
    assert!(*retry_after >= RetryPolicy::default().refused_retry / 2);
    gateway.capacity = 1000;
    let later = now + *retry_after;
    assert_eq!(endpoint.deadline(), Some(later));
    // The gateway has dropped the attachment meanwhile, and the endpoint expects that.
    let actions = endpoint.tick(at(later));
    assert!(matches!(read(&sent(&actions)[0]).3, Kind::Discover(_)) == (*retry_after >= super::gateway::IDLE));
    exchange(&mut endpoint, &mut gateway, later, actions);
    assert!(endpoint.held(0).is_some());
}

#[test]
fn an_undecided_claim_is_repeated_unchanged() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = endpoint(&[wanted(41, 1000)], 1);
    let now = Duration::from_secs(1);
    let discovery = sent(&endpoint.start(at(now)));
    let offer = gateway.frame(now, &discovery[0]).unwrap();
    let attach = sent(&endpoint.frame(at(now), &offer));
    let attached = gateway.frame(now, &attach[0]).unwrap();
    let mut claim = sent(&endpoint.frame(at(now), &attached));
    let mut numbers = Vec::new();
    for code in [RefusalCode::ClusterUnavailable, RefusalCode::Busy, RefusalCode::NotProgrammed, RefusalCode::Busy] {
        let (_, mli, nonce, kind) = read(&claim[0]);
        let Kind::Connect(connect) = kind else { panic!("a claim") };
        numbers.push(connect.request);
        endpoint.frame(at(now), &frame(Some(VID), mli, nonce, &refused(code, 0, 0)));
        let due = endpoint.deadline().unwrap();
        claim = sent(&endpoint.tick(at(due)));
    }
    assert_eq!((numbers[0], numbers[1]), (numbers[1], numbers[2]));
    assert!(numbers[2] < numbers[3], "what was given back is claimed anew: {numbers:?}");
}

#[test]
fn a_notice_triggers_a_renewal() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    let now = Duration::from_secs(2);
    gateway.metalinks.get_mut(&metanet(41)).unwrap().rate = 700;
    // A lower rate applies at once; a higher one only after the answer to a renewal.
    for (rate, believed) in [(800, 800), (2000, 800)] {
        let notice = Gateway::notice(metanet(41), 1, rate);
        endpoint.frame(at(now), &notice);
        assert_eq!(endpoint.held(0).unwrap().rate, believed);
    }
    assert_eq!(endpoint.deadline(), Some(now));
    let actions = endpoint.tick(at(now));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    assert!(matches!(events[..], [Event::Adjusted(ActiveMetalink { rate: 700, .. })]), "{events:?}");
    // A notice that the metalink is gone is only a hint as well.
    endpoint.frame(at(now), &Gateway::notice(metanet(41), 1, 0));
    assert!(endpoint.held(0).is_some());
    gateway.revoke(metanet(41));
    let now = endpoint.deadline().unwrap();
    let actions = endpoint.tick(at(now));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    assert!(matches!(events[..], [Event::Gone { why: EndReason::Revoked, .. }]), "{events:?}");
    let again = endpoint.deadline().unwrap();
    assert!(again >= now + RetryPolicy::default().refused_retry / 2, "an operator's will is not run over");
    // A flood of notices must not cause a flood of renewals.
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    let mut renewals = 0;
    for ms in 0..1000 {
        let now = Duration::from_secs(2) + Duration::from_millis(ms);
        let mli = endpoint.held(0).unwrap().mli;
        endpoint.frame(at(now), &Gateway::notice(metanet(41), mli, 1000));
        renewals += sent(&endpoint.tick(at(now))).len();
    }
    assert!((15..=21).contains(&renewals), "{renewals}");
}

#[test]
fn a_lease_that_yields_is_used_to_its_end() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    gateway.metalinks.get_mut(&metanet(41)).unwrap().yields = true;
    let due = endpoint.deadline().unwrap();
    let actions = endpoint.tick(at(due));
    let events = exchange(&mut endpoint, &mut gateway, due, actions);
    assert!(matches!(events[..], [Event::Adjusted(ActiveMetalink { yields: true, .. })]), "{events:?}");
    let end = endpoint.held(0).unwrap().until;
    assert_eq!(endpoint.deadline(), Some(end), "nothing is asked before");
    let events = events_of(&endpoint.tick(at(end)));
    assert!(matches!(events[..], [Event::Gone { why: EndReason::LeaseEnded, .. }]), "{events:?}");
}

#[test]
fn certificates_are_sent_only_if_required() {
    let key = SigningKey::from_bytes(&[3; 32]);
    let mut gateway = Gateway::new(LEASE);
    gateway.authenticate = Some(key.verifying_key());
    let now = Duration::from_secs(1);
    let mut without = endpoint(&[wanted(41, 1000)], 1);
    let actions = without.start(at(now));
    let events = exchange(&mut without, &mut gateway, now, actions);
    assert_eq!(events, [Event::Found(gateway.offer()), Event::NoCertificate]);
    let config = EndpointConfig { mac: MAC, wanted: vec![wanted(41, 1000)], timers: RetryPolicy::default() };
    let credentials = Credentials { key, chain: vec![vec![0x30; 400]] };
    let mut with = EndpointCore::new(config, Some(credentials), [1; 32]);
    let actions = with.start(at(now));
    exchange(&mut with, &mut gateway, now, actions);
    assert!(with.held(0).is_some());
}

#[test]
fn renewed_certificates_keep_the_metalinks() {
    let [old, new] = [3, 4].map(|seed| SigningKey::from_bytes(&[seed; 32]));
    let mut gateway = Gateway::new(LEASE);
    gateway.authenticate = Some(new.verifying_key());
    let config = EndpointConfig { mac: MAC, wanted: vec![wanted(41, 1000)], timers: RetryPolicy::default() };
    let credentials = |key: &SigningKey| Credentials { key: key.clone(), chain: vec![vec![0x30; 400]] };
    let mut endpoint = EndpointCore::new(config, Some(credentials(&old)), [1; 32]);
    assert_eq!(endpoint.renew(at(Duration::ZERO), credentials(&old)), [], "it has not begun");
    let now = Duration::from_secs(1);
    let actions = endpoint.start(at(now));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    assert!(matches!(events[..], [Event::Found(_), Event::Refused { .. }]), "{events:?}");
    let actions = endpoint.renew(at(now), credentials(&new));
    exchange(&mut endpoint, &mut gateway, now, actions);
    let held = *endpoint.held(0).unwrap();

    gateway.authenticate = Some(old.verifying_key());
    let actions = endpoint.renew(at(now), credentials(&old));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    assert!(matches!(events[..], [Event::Found(_), Event::Attached { .. }]), "{events:?}");
    assert_eq!(endpoint.held(0), Some(&held));
    endpoint.stop(at(now));
    assert_eq!(endpoint.renew(at(now), credentials(&new)), [], "it leaves");
}

#[test]
fn a_refused_attachment_is_tried_again_later() {
    let mut endpoint = endpoint(&[wanted(41, 1000)], 1);
    let mut gateway = Gateway::new(LEASE);
    let now = Duration::from_secs(1);
    let discovery = sent(&endpoint.start(at(now)));
    let offer = gateway.frame(now, &discovery[0]).unwrap();
    let attach = sent(&endpoint.frame(at(now), &offer));
    let nonce = read(&attach[0]).2;
    let foreign = frame(None, MLI_DISCOVERY, nonce ^ 1, &refused(RefusalCode::NoMetalinks, 0, 0));
    assert_eq!(endpoint.frame(at(now), &foreign), [], "another nonce");
    let refusal = frame(None, MLI_DISCOVERY, nonce, &refused(RefusalCode::NoMetalinks, 0, 5000));
    let events = events_of(&endpoint.frame(at(now), &refusal));
    assert!(matches!(events[..], [Event::Refused { metanet: None, .. }]), "{events:?}");
    assert_eq!(endpoint.deadline(), Some(now + Duration::from_secs(5)));
    let late = frame(None, MLI_DISCOVERY, nonce, &Kind::Attached(Attached { idle_after_ms: 1 }));
    assert_eq!(endpoint.frame(at(now), &late), [], "an answer is spent");
}

#[test]
fn pending_requests_are_repeated_after_the_attachment() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = endpoint(&[wanted(41, 1000)], 1);
    let mut now = Duration::from_secs(1);
    let discovery = sent(&endpoint.start(at(now)));
    let offer = gateway.frame(now, &discovery[0]).unwrap();
    let attach = sent(&endpoint.frame(at(now), &offer));
    let attached = gateway.frame(now, &attach[0]).unwrap();
    let claim = sent(&endpoint.frame(at(now), &attached));
    // The gateway's controller has restarted, and its switch drops frames on the control MLI.
    let mut actions = Vec::new();
    while !events_of(&actions).contains(&Event::Lost) {
        now = endpoint.deadline().unwrap();
        actions = endpoint.tick(at(now));
    }
    let discovery = sent(&actions).into_iter().find(|frame| matches!(read(frame).3, Kind::Discover(_)));
    let events = exchange(&mut endpoint, &mut gateway, now, vec![Action::Send(discovery.unwrap())]);
    assert!(matches!(events.last(), Some(Event::Connected(_))), "{events:?}");
    let Kind::Connect(first) = read(&claim[0]).3 else { panic!("a claim") };
    assert_eq!(gateway.metalinks[&metanet(41)].request, first.request);
}

#[test]
fn an_endpoint_attaches_again_to_release_its_metalinks() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    gateway.restart_controller();
    let now = Duration::from_secs(5);
    let actions = endpoint.stop(at(now));
    let events = exchange(&mut endpoint, &mut gateway, now, actions);
    assert_eq!(events, [Event::Lost]);
    while !endpoint.is_stopped() {
        let due = endpoint.deadline().unwrap();
        assert!(due < now + RetryPolicy::default().farewell);
        let actions = endpoint.tick(at(due));
        exchange(&mut endpoint, &mut gateway, due, actions);
    }
    assert!(gateway.metalinks.is_empty());
}

#[test]
fn metalinks_are_requested_again_at_another_gateway() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    let mut other = Gateway::new(LEASE);
    other.id = 2;
    let mut actions = Vec::new();
    let mut now = Duration::ZERO;
    while !events_of(&actions).contains(&Event::Lost) {
        now = endpoint.deadline().unwrap();
        actions = endpoint.tick(at(now));
    }
    let discovery = sent(&actions).into_iter().find(|frame| matches!(read(frame).3, Kind::Discover(_)));
    let events = exchange(&mut endpoint, &mut other, now, vec![Action::Send(discovery.unwrap())]);
    let gone = events.iter().position(|e| matches!(e, Event::Gone { why: EndReason::Moved, .. }));
    let connected = events.iter().position(|e| matches!(e, Event::Connected(_)));
    assert!(gone.is_some() && gone < connected, "{events:?}");
    assert_eq!(other.metalinks.len(), 1);
}

proptest! {
    #[test]
    fn no_frame_panics(start in 0usize..3, noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut gateway = Gateway::new(LEASE);
        let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
        let notice = Gateway::notice(metanet(41), 1, 5);
        let starts = [&[][..], &notice[..18], &notice[..22]];
        let bytes = [starts[start], &noise].concat();
        endpoint.frame(at(Duration::from_secs(2)), &bytes);
        endpoint.delivered(&bytes);
    }
}

#[test]
fn a_metalink_that_its_gateway_has_forgotten_returns_within_two_seconds() {
    for outage_ms in (0..60_000).step_by(700) {
        let mut endpoint = connected(&mut Gateway::new(Duration::from_hours(1)), &[wanted(41, 1000)]);
        let mut restored = Gateway::new(LEASE);
        let checked = Duration::from_secs(5);
        let back = checked + Duration::from_millis(outage_ms);
        endpoint.check(at(checked));

        while restored.metalinks.is_empty() {
            let now = endpoint.deadline().unwrap();
            // The check itself begins 0.3 s after the first lost packet.
            assert!(now < back + Duration::from_millis(1_700), "an outage of {outage_ms} ms");
            let mut actions = endpoint.tick(at(now));
            let passes = |frame: &[u8]| now >= back && (restored.attached.is_some() || read(frame).1 == MLI_DISCOVERY);
            actions.retain(|action| matches!(action, Action::Send(frame) if passes(frame)));
            exchange(&mut endpoint, &mut restored, now, actions);
        }
        assert!(endpoint.held(0).is_some());
    }
}
