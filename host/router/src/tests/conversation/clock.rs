//! Routers with a wrong clock, and gateways with a right one.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
/// Maximum lead of a router's clock that gateways accept.
const MAX_LEAD: Duration = Duration::from_secs(300);

/// A gateway's answer at `time`; `None` where it sends none.
fn answer(time: Duration, request: &Kind) -> Option<Kind> {
    let is_ahead = || u128::from(sequence(request)) > (time + MAX_LEAD).as_micros();
    match request {
        Kind::Register(register) if !register.chain.is_empty() && is_ahead() => Some(refuse(RefusalCode::ClockSkew, 0)),
        Kind::Keepalive(_) if is_ahead() => None,
        _ => Some(Gateway::answer(request)),
    }
}

/// Answers requests until there are none. `ahead`: lead of the router's clock.
fn play(bench: &mut Fixture, ahead: Duration, mut requests: Vec<(u64, Kind)>) {
    while let Some((nonce, request)) = requests.pop() {
        if let Some(answer) = answer(bench.now.unix - ahead, &request) {
            requests.extend(bench.reply(nonce, answer));
        }
    }
}

#[test]
fn a_router_registers_as_soon_as_its_clock_is_right() {
    let mut bench = Fixture::new();
    bench.now.unix += HOUR;
    let hello = bench.start();
    play(&mut bench, HOUR, hello);
    assert!(matches!(bench.events[..], [Event::Refused { code: RefusalCode::ClockSkew, .. }]), "{:?}", bench.events);
    for _ in 0..5 {
        assert_eq!(bench.wait(), [], "the clock is still wrong");
    }
    bench.now.unix -= HOUR;
    let before = bench.now.mono;
    let hello = bench.wait();
    assert!(bench.now.mono - before <= Duration::from_secs(1));
    play(&mut bench, Duration::ZERO, hello);
    assert!(matches!(bench.events[1..], [Event::Registered { .. }]), "{:?}", bench.events);
}

#[test]
fn a_clock_that_is_set_before_its_refusal_causes_no_wait() {
    let mut bench = Fixture::new();
    bench.now.unix += HOUR;
    let hello = bench.start();
    bench.now.unix -= HOUR;
    play(&mut bench, Duration::ZERO, hello);
    assert!(matches!(bench.events[..], [Event::Registered { .. }]), "{:?}", bench.events);
}

#[test]
fn a_registered_router_signs_no_numbers_from_the_future() {
    let mut bench = Fixture::registered();
    let offset = bench.now.unix - bench.now.mono;
    let mut numbers = Vec::new();
    for ahead in [HOUR, Duration::ZERO] {
        bench.now.unix = bench.now.mono + offset + ahead;
        for _ in 0..20 {
            let keepalive = bench.wait();
            let [(_, request @ Kind::Keepalive(_))] = &keepalive[..] else { panic!("{keepalive:?}") };
            let lead = u128::from(sequence(request)).saturating_sub((bench.now.unix - ahead).as_micros());
            assert!(lead < 1_000_000, "{lead} µs ahead");
            numbers.push(sequence(request));
            play(&mut bench, ahead, keepalive);
        }
    }
    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    assert_eq!(bench.events, [], "it stays registered");
}

#[test]
fn a_router_with_a_wrong_clock_retries_rarely() {
    let mut bench = Fixture::new();
    bench.now.unix += HOUR;
    let mut requests = bench.start();
    let began = bench.now.mono;
    while bench.now.mono - began < HOUR {
        play(&mut bench, HOUR, requests);
        requests = bench.wait();
    }
    assert_eq!(bench.events.len(), 120, "every 30 s");
}

/// A router that has registered with a number that is an hour ahead of its clock, because a refusal has named it.
fn continued() -> Fixture {
    let mut bench = Fixture::new();
    let next_sequence = u64::try_from((bench.now.unix + HOUR).as_micros()).unwrap();
    let mut requests = bench.start();
    while let Some((nonce, request)) = requests.pop() {
        let is_signed = matches!(&request, Kind::Register(register) if !register.chain.is_empty());
        let answer = if is_signed && sequence(&request) < next_sequence {
            Kind::Refused(Refused { code: RefusalCode::Replayed.into(), next_sequence, ..Refused::default() })
        } else {
            Gateway::answer(&request)
        };
        requests.extend(bench.reply(nonce, answer));
    }
    bench
}

#[test]
fn a_router_whose_clock_was_set_back_registers_without_a_pause() {
    let bench = continued();
    assert!(matches!(bench.events[..], [Event::Registered { .. }]), "{:?}", bench.events);
}

#[test]
fn keepalives_require_their_cookie_until_the_clock_has_reached_a_named_number() {
    let mut bench = continued();
    for (passed, is_ahead) in [(Duration::ZERO, true), (HOUR, false)] {
        bench.now.unix += passed;
        let requests = bench.wait();
        let [(_, Kind::Keepalive(keepalive))] = &requests[..] else { panic!("{requests:?}") };
        assert_eq!(control::RouterReport::decode(&keepalive.body).unwrap().requires_cookie, is_ahead);
        assert_eq!(SessionBody::decode(&keepalive.body).unwrap().cookie.is_empty(), !is_ahead);
        bench.play(requests);
    }
}

#[test]
fn a_router_returns_to_its_clock_when_no_gateway_has_its_higher_number() {
    let mut bench = continued();
    bench.events.clear();
    let [(nonce, _)] = bench.wait()[..] else { panic!("one keepalive") };
    let hello = bench.reply(nonce, refuse(RefusalCode::NotRegistered, 0));
    play(&mut bench, Duration::ZERO, hello);
    assert!(matches!(bench.events[..], [Event::Forgotten, Event::Registered { .. }]), "{:?}", bench.events);
}
