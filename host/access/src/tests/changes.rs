//! Hosts that sleep, move, lose their clock or their controller, and what their status says.

use dmux_wire::internal::encode_offer;
use dmux_wire::metalink::Kind;
use dmux_wire::{MLI_DISCOVERY, Substrate};

use super::conversation::{connected, exchange, read};
use super::gateway::{GATEWAY_MAC, Gateway, VID};
use super::*;
use crate::problem::ReportedProblems;

const LEASE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

/// Follows the endpoint's timers until it has a metalink that the gateway has, too. Returns the time that this took.
fn time_to_connect(
    endpoint: &mut EndpointCore,
    gateway: &mut Gateway,
    start: Duration,
    first: Vec<Action>,
) -> Duration {
    let mut now = start;
    exchange(endpoint, gateway, now, first);
    while endpoint.held(0).is_none() || gateway.metalinks.is_empty() {
        now = endpoint.deadline().unwrap().max(now);
        assert!(now < start + LEASE, "no metalink");
        let actions = endpoint.tick(at(now));
        exchange(endpoint, gateway, now, actions);
    }
    now - start
}

#[test]
fn a_host_has_its_metalink_back_after_a_sleep_of_any_length() {
    for seconds in [3, 40, 59, 61, 80, 200, 400, 86_400] {
        let mut gateway = Gateway::new(LEASE);
        let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
        let woken = seconds * SECOND;
        gateway.tick(woken);

        let actions = endpoint.reconnect(at(woken));
        assert!(time_to_connect(&mut endpoint, &mut gateway, woken, actions) < SECOND / 2, "after {seconds} s");
        assert_eq!(endpoint.held(0).unwrap().mli, gateway.metalinks[&metanet(41)].mli);
    }
}

#[test]
fn a_host_that_has_moved_claims_with_the_successor_of_its_number() {
    let mut old_port = Gateway::new(LEASE);
    let mut endpoint = connected(&mut old_port, &[wanted(41, 1000)]);
    let mut new_port = Gateway::new(LEASE);

    let actions = endpoint.reconnect(at(5 * SECOND));
    assert!(time_to_connect(&mut endpoint, &mut new_port, 5 * SECOND, actions) < SECOND / 2);
    assert_eq!(new_port.metalinks[&metanet(41)].request, old_port.metalinks[&metanet(41)].request + 1);
}

#[test]
fn a_host_that_was_plugged_in_discovers_every_second_until_its_port_forwards() {
    let mut endpoint = endpoint(&[wanted(41, 1000)], 1);
    endpoint.start(at(Duration::ZERO));
    let mut now = 600 * SECOND;
    endpoint.reconnect(at(now));

    for _ in 0..50 {
        let due = endpoint.deadline().unwrap();
        assert!(due <= now + SECOND);
        now = due;
        assert_eq!(sent(&endpoint.tick(at(now))).len(), 1);
    }
}

#[test]
fn a_refusal_on_one_lan_does_not_delay_the_claim_on_the_next() {
    let mut full = Gateway::new(LEASE);
    full.capacity = 0;
    let mut endpoint = connected(&mut full, &[wanted(41, 1000)]);

    let actions = endpoint.reconnect(at(2 * SECOND));
    assert_eq!(time_to_connect(&mut endpoint, &mut Gateway::new(LEASE), 2 * SECOND, actions), Duration::ZERO);
}

#[test]
fn a_host_that_restarts_with_an_earlier_clock_skips_to_the_gateways_number() {
    let mut gateway = Gateway::new(LEASE);
    connected(&mut gateway, &[wanted(41, 1000)]);
    let earlier_run = gateway.metalinks.get_mut(&metanet(41)).unwrap();
    earlier_run.request += 3_600_000_000;
    let earlier_number = earlier_run.request;

    let mut restarted = endpoint(&[wanted(41, 1000)], 2);
    let actions = restarted.start(at(2 * SECOND));
    assert!(time_to_connect(&mut restarted, &mut gateway, 2 * SECOND, actions) < SECOND / 2);
    assert_eq!(gateway.metalinks[&metanet(41)].request, earlier_number + 1);
}

#[test]
fn an_election_does_not_use_up_the_remedies_for_an_earlier_clock() {
    let mut gateway = Gateway::new(LEASE);
    connected(&mut gateway, &[wanted(41, 1000)]);
    gateway.metalinks.get_mut(&metanet(41)).unwrap().request += 3_600_000_000;
    gateway.busy = 3;

    let mut restarted = endpoint(&[wanted(41, 1000)], 2);
    let actions = restarted.start(at(2 * SECOND));
    assert!(time_to_connect(&mut restarted, &mut gateway, 2 * SECOND, actions) < 10 * SECOND);
}

/// Follows the timers of an endpoint whose controller is away. Returns the time of the last step.
fn keep_without_controller(endpoint: &mut EndpointCore, end: Duration) -> Duration {
    let mut now = SECOND;
    while now < end {
        now += SECOND;
        endpoint.extend_unanswered_lease(now, 0);
        endpoint.tick(at(now));
    }
    now
}

#[test]
fn a_working_metalink_outlasts_its_lease_until_the_controller_is_back() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    let back = keep_without_controller(&mut endpoint, 10 * LEASE);
    assert!(endpoint.metaframe(0, b"still").is_ok());

    // The controller ends the lease, and says so.
    gateway.tick(back);
    let actions = endpoint.frame(at(back), &Gateway::notice(metanet(41), 1, 0));
    assert!(time_to_connect(&mut endpoint, &mut gateway, back, actions) < 2 * SECOND);
}

#[test]
fn a_lease_that_yields_is_not_kept() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    gateway.metalinks.get_mut(&metanet(41)).unwrap().yields = true;
    let actions = endpoint.reconnect(at(2 * SECOND));
    exchange(&mut endpoint, &mut gateway, 2 * SECOND, actions);

    endpoint.reconnect(at(3 * SECOND));
    keep_without_controller(&mut endpoint, LEASE + 2 * SECOND);
    assert_eq!(endpoint.held(0), None);
}

#[test]
fn a_metalink_is_not_kept_against_a_controller_that_refuses_the_endpoint() {
    let mut gateway = Gateway::new(LEASE);
    let mut endpoint = connected(&mut gateway, &[wanted(41, 1000)]);
    gateway.restart_controller();
    gateway.authenticate = Some(ed25519_dalek::SigningKey::from_bytes(&[3; 32]).verifying_key());

    for now in (2..120).map(|seconds| seconds * SECOND) {
        endpoint.extend_unanswered_lease(now, 0);
        let actions = endpoint.tick(at(now));
        exchange(&mut endpoint, &mut gateway, now, actions);
    }
    assert_eq!(endpoint.held(0), None);
}

/// The MTU that an endpoint reports and enforces after an offer of 1400 bytes, of which 1300 reach a router.
fn mtu_after_offer(mut endpoint: EndpointCore) -> usize {
    let mut gateway = Gateway::new(LEASE);
    let discovery = sent(&endpoint.start(at(SECOND)));
    let (_, _, nonce, _) = read(&discovery[0]);
    let message = encode_offer(nonce, &gateway.offer(), 1300).unwrap();
    let offer = frames::frame(GATEWAY_MAC, MAC, None, Substrate::new(MLI_DISCOVERY), &message);

    let actions = endpoint.frame(at(SECOND), &offer);
    let events = exchange(&mut endpoint, &mut gateway, SECOND, actions);
    let Event::Found(found) = &events[0] else { panic!("{events:?}") };
    let mtu = usize::from(found.mtu);
    assert!(endpoint.metaframe(0, &vec![0; mtu]).is_ok());
    assert_eq!(endpoint.metaframe(0, &vec![0; mtu + 1]), Err(NotSent::TooLong { mtu }));
    mtu
}

#[test]
fn a_host_sends_only_what_reaches_a_router_and_fits_its_interface() {
    let host = || endpoint(&[wanted(41, 1000)], 1);
    assert_eq!(mtu_after_offer(host()), 1300);

    let mut router = host();
    router.is_router = true;
    assert_eq!(mtu_after_offer(router), 1400);

    let mut narrow = host();
    narrow.set_interface_mtu(1280);
    assert_eq!(mtu_after_offer(narrow), 1276);
}

/// The problem of an endpoint after a second at this gateway, which receives the messages that `passes` selects.
fn problem_at(mut gateway: Gateway, passes: fn(&Kind) -> bool) -> Option<MetalinkProblem> {
    let mut endpoint = endpoint(&[wanted(41, 1000)], 1);
    let mut refusals = ReportedProblems::default();
    let mut actions = endpoint.start(at(SECOND));
    for tenth in 10..20 {
        let now = tenth * SECOND / 10;
        events_of(&actions).iter().for_each(|event| refusals.record(event));
        let frames = sent(&actions).into_iter().filter(|frame| passes(&read(frame).3));
        let answers: Vec<_> = frames.filter_map(|frame| gateway.frame(now, &frame)).collect();

        actions = endpoint.tick(at(now));
        for answer in answers {
            actions.extend(endpoint.frame(at(now), &answer));
        }
    }
    refusals.problem(&endpoint, 0, false)
}

#[test]
fn each_cause_of_a_missing_metalink_is_named() {
    let gateway = || Gateway::new(LEASE);
    assert_eq!(problem_at(gateway(), |_| true), None);
    assert_eq!(problem_at(gateway(), |_| false), Some(MetalinkProblem::NoGateway));

    let untagged = |kind: &Kind| matches!(kind, Kind::Discover(_) | Kind::Attach(_));
    assert_eq!(problem_at(gateway(), untagged), Some(MetalinkProblem::NoAnswerInVlan(VID)));

    let mut full = gateway();
    full.capacity = 0;
    assert_eq!(problem_at(full, |_| true), Some(MetalinkProblem::Refused("a?reason".into())));

    let mut strict = gateway();
    strict.authenticate = Some(ed25519_dalek::SigningKey::from_bytes(&[3; 32]).verifying_key());
    assert_eq!(problem_at(strict, |_| true), Some(MetalinkProblem::NoCertificate));

    let mut undecided = gateway();
    undecided.decided_by_owner.insert(metanet(41), None);
    assert_eq!(problem_at(undecided, |_| true), Some(MetalinkProblem::Pending));
}
