mod clock;
mod outages;

use proptest::prelude::*;

use super::*;

/// A core with its clock and its events.
struct Fixture {
    core: RouterCore,
    now: Now,
    events: Vec<Event>,
}

impl Fixture {
    fn new() -> Self {
        let core = RouterCore::new(config(), credentials(), [5; 32]);
        let now = Now { mono: Duration::from_secs(50), unix: Duration::from_secs(1_800_000_000) };
        Self { core, now, events: Vec::new() }
    }

    /// The requests among the actions.
    fn sent(&mut self, actions: Vec<Action>) -> Vec<(u64, Kind)> {
        let mut sent = Vec::new();
        for action in actions {
            match action {
                Action::Send { to, bytes } => {
                    assert_eq!(to, REGISTRATION);
                    sent.push(Gateway::read(&bytes));
                }
                Action::Tell(event) => self.events.push(event),
            }
        }
        sent
    }

    fn start(&mut self) -> Vec<(u64, Kind)> {
        let actions = self.core.start(self.now);
        self.sent(actions)
    }

    fn stop(&mut self) -> Vec<(u64, Kind)> {
        let actions = self.core.stop(self.now);
        self.sent(actions)
    }

    fn reply(&mut self, nonce: u64, kind: Kind) -> Vec<(u64, Kind)> {
        let actions = self.core.datagram(self.now, REGISTRATION, &Gateway::write(nonce, kind));
        self.sent(actions)
    }

    /// Advances the clock to the next deadline.
    fn wait(&mut self) -> Vec<(u64, Kind)> {
        let at = self.core.deadline().expect("a deadline");
        let pass = at.saturating_sub(self.now.mono);
        self.now.mono += pass;
        self.now.unix += pass;
        let actions = self.core.tick(self.now);
        self.sent(actions)
    }

    /// Answers requests as a gateway that accepts everything, until there are none.
    fn play(&mut self, mut requests: Vec<(u64, Kind)>) {
        while let Some((nonce, request)) = requests.pop() {
            requests.extend(self.reply(nonce, Gateway::answer(&request)));
        }
    }

    fn registered() -> Self {
        let mut bench = Self::new();
        let hello = bench.start();
        bench.play(hello);
        assert!(matches!(bench.events[..], [Event::Registered { gateway: GatewayId(1), .. }]), "{:?}", bench.events);
        bench.events.clear();
        bench
    }
}

fn refuse(code: RefusalCode, retry_after_ms: u32) -> Kind {
    Kind::Refused(Refused { code: code.into(), text: "because\x1b[2J".into(), retry_after_ms, next_sequence: 0 })
}

fn sequence(kind: &Kind) -> u64 {
    match kind {
        Kind::Register(r) => RegisterBody::decode(&r.body).unwrap().sequence,
        Kind::Keepalive(k) => SessionBody::decode(&k.body).unwrap().sequence,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_running_router_answers_checks_of_its_protocol_from_any_gateway() {
    let gateway = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 9), 51700);
    let answers = |bench: &mut Fixture, protocol| {
        let check = Gateway::write(77, Kind::Check(control::Check { protocol }));
        match &bench.core.datagram(bench.now, gateway, &check)[..] {
            [Action::Send { to, bytes }] => {
                assert_eq!(Gateway::read(bytes), (77, Kind::CheckAck(control::CheckAck { protocol })));
                assert!(*to == gateway && bytes.len() <= check.len());
                true
            }
            others => !others.is_empty(),
        }
    };
    let mut unregistered = Fixture::new();
    unregistered.start();
    assert!(answers(&mut unregistered, 41));
    let mut bench = Fixture::registered();
    assert!(answers(&mut bench, 41) && !answers(&mut bench, 42));
    bench.stop();
    assert!(!answers(&mut bench, 41));
}

#[test]
fn it_registers_and_keeps_alive_with_rising_sequences() {
    let mut bench = Fixture::registered();
    assert_eq!(bench.core.gateway(), Some(GatewayId(1)));
    let mut last = 0;
    for _ in 0..10 {
        let before = bench.now.mono;
        let requests = bench.wait();
        let [(_, request @ Kind::Keepalive(_))] = &requests[..] else { panic!("{requests:?}") };
        let pause = bench.now.mono - before;
        assert!((Duration::from_millis(750)..=Duration::from_millis(1000)).contains(&pause), "{pause:?}");
        assert!(sequence(request) > last);
        last = sequence(request);
        bench.play(requests);
    }
    assert_eq!(bench.events, []);
}

#[test]
fn unanswered_first_registrations_back_off() {
    let mut bench = Fixture::new();
    bench.start();
    let mut pauses = Vec::new();
    for _ in 0..8 {
        let before = bench.now.mono;
        assert!(matches!(bench.wait()[..], [(_, Kind::Register(_))]));
        pauses.push((bench.now.mono - before).as_millis());
    }
    assert!(pauses[0] <= 300 && pauses[7] >= 7500 && pauses[7] <= 10_000, "{pauses:?}");
}

#[test]
fn unanswered_signed_registrations_are_repeated_then_restarted() {
    let mut bench = Fixture::new();
    let hello = bench.start();
    let first = bench.reply(hello[0].0, Gateway::answer(&hello[0].1));
    for _ in 0..2 {
        assert_eq!(bench.wait(), first);
    }
    let again = bench.wait();
    assert!(matches!(&again[..], [(_, Kind::Register(r))] if r.signature.is_empty()), "{again:?}");
    bench.play(again);
    assert!(matches!(bench.events[..], [Event::Registered { .. }]));
}

#[test]
fn answers_need_the_nonce_and_the_registration_address() {
    let mut bench = Fixture::new();
    let hello = bench.start();
    let challenge = Kind::Challenge(Challenge { cookie: COOKIE.to_vec() });
    assert_eq!(bench.reply(hello[0].0 ^ 1, challenge.clone()), []);
    let elsewhere = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 9), 51700);
    let bytes = Gateway::write(hello[0].0, challenge.clone());
    assert_eq!(bench.core.datagram(bench.now, elsewhere, &bytes), []);
    assert_eq!(bench.reply(hello[0].0, challenge.clone()).len(), 1);
    assert_eq!(bench.reply(hello[0].0, challenge), [], "a nonce is spent once");
}

#[test]
fn a_refused_duplicate_keepalive_is_harmless() {
    let mut bench = Fixture::registered();
    let keepalive = bench.wait();
    let nonce = keepalive[0].0;
    bench.play(keepalive);
    assert_eq!(bench.reply(nonce, refuse(RefusalCode::Replayed, 0)), []);
    assert_eq!(bench.events, []);
    assert!(bench.core.gateway().is_some());
}

#[test]
fn the_number_of_signed_cookies_is_limited() {
    let mut bench = Fixture::new();
    let mut requests = bench.start();
    let mut signed = 0;
    while let [(nonce, _)] = requests[..] {
        requests = bench.reply(nonce, Kind::Challenge(Challenge { cookie: COOKIE.to_vec() }));
        signed += 1;
        assert!(signed < 10);
    }
    assert_eq!(signed, 4);
}

#[test]
fn temporary_refusals_are_retried_sooner_than_others() {
    for (code, retry, least, most) in [
        (RefusalCode::Busy, 500, 500, 600),
        (RefusalCode::ClusterUnavailable, 0, 300, 600),
        (RefusalCode::Limit, u32::MAX, 30_000, 30_000),
        (RefusalCode::UnknownAuthority, 0, 30_000, 30_000),
        (RefusalCode::BadSignature, 0, 30_000, 30_000),
    ] {
        let mut bench = Fixture::new();
        let hello = bench.start();
        let signed = bench.reply(hello[0].0, Gateway::answer(&hello[0].1));
        assert_eq!(bench.reply(signed[0].0, refuse(code, retry)), []);
        let [Event::Refused { code: told, ref text, retry_after }] = bench.events[..] else { panic!() };
        assert_eq!((told, text.as_str()), (code, "because?[2J"), "nothing for the terminal to obey");
        assert!((least..=most).contains(&retry_after.as_millis()), "{code:?}: {retry_after:?}");
        let before = bench.now.mono;
        let again = bench.wait();
        assert_eq!(bench.now.mono - before, retry_after);
        bench.play(again);
        assert!(matches!(bench.events[1], Event::Registered { .. }));
    }
}

#[test]
fn a_router_without_registration_registers_again_at_once() {
    let mut bench = Fixture::registered();
    let keepalive = bench.wait();
    let hello = bench.reply(keepalive[0].0, refuse(RefusalCode::NotRegistered, 0));
    assert!(matches!(hello[..], [(_, Kind::Register(_))]));
    assert!(sequence(&hello[0].1) > sequence(&keepalive[0].1));
    bench.play(hello);
    assert!(matches!(bench.events[..], [Event::Forgotten, Event::Registered { .. }]));
}

#[test]
fn silence_ends_the_registration_but_not_the_router() {
    let mut bench = Fixture::registered();
    let heard = bench.now.mono;
    let again = loop {
        let requests = bench.wait();
        if let [(_, Kind::Register(_))] = requests[..] {
            break requests;
        }
        assert!(matches!(requests[..], [(_, Kind::Keepalive(_))]));
    };
    assert!(bench.now.mono - heard >= Duration::from_millis(3500));
    bench.play(again);
    assert!(matches!(bench.events[..], [Event::Silence, Event::Registered { .. }]));
}

#[test]
fn a_returning_gateway_is_contacted_before_registrations_expire() {
    let mut bench = Fixture::registered();
    while !matches!(bench.events[..], [Event::Silence]) {
        bench.wait();
    }
    let (most, end) = (Duration::from_millis(1_750), bench.now.mono + Duration::from_secs(60));
    let mut hello = Vec::new();
    while bench.now.mono < end {
        let before = bench.now.mono;
        hello = bench.wait();
        assert!(matches!(hello[..], [(_, Kind::Register(_))]));
        assert!(bench.now.mono - before <= most);
    }
    // The gateway has restarted and its cluster is not available yet.
    let register = bench.reply(hello[0].0, Gateway::answer(&hello[0].1));
    assert_eq!(bench.reply(register[0].0, refuse(RefusalCode::ClusterUnavailable, 500)), []);
    let Some(Event::Refused { retry_after, .. }) = bench.events.last() else { panic!("{:?}", bench.events) };
    assert!(*retry_after <= most, "{retry_after:?}");
}

#[test]
fn silence_from_the_start_is_reported_soon_and_then_rarely() {
    let mut bench = Fixture::new();
    bench.start();
    let began = bench.now.mono;
    while bench.events.is_empty() {
        bench.wait();
    }
    assert!(bench.now.mono - began < Duration::from_secs(15), "{:?}", bench.now.mono - began);
    while bench.now.mono - began < Duration::from_secs(3600) {
        bench.wait();
    }
    assert!(bench.events.iter().all(|event| *event == Event::Silence), "{:?}", bench.events);
    assert!((5..=6).contains(&bench.events.len()), "{:?}", bench.events);
}

#[test]
fn a_challenge_alone_does_not_end_the_silence_of_a_registration() {
    let mut bench = Fixture::new();
    let mut requests = bench.start();
    let began = bench.now.mono;
    while bench.now.mono - began < Duration::from_secs(300) {
        // The signed registration is lost each time.
        match requests.pop() {
            Some((nonce, Kind::Register(hello))) if hello.chain.is_empty() => {
                requests = bench.reply(nonce, Gateway::answer(&Kind::Register(hello)));
            }
            _ => requests = bench.wait(),
        }
    }
    assert_eq!(bench.events, [Event::Silence]);
}

#[test]
fn another_gateway_challenges_and_takes_over() {
    let mut bench = Fixture::registered();
    let keepalive = bench.wait();
    let challenge = Kind::Challenge(Challenge { cookie: COOKIE.to_vec() });
    let with_cookie = bench.reply(keepalive[0].0, challenge);
    let [(nonce, Kind::Keepalive(signed))] = &with_cookie[..] else { panic!("{with_cookie:?}") };
    check(Domain::Keepalive, &signed.body, &signed.signature);
    let body = SessionBody::decode(&signed.body).unwrap();
    assert_eq!(body.cookie, COOKIE);
    let ack = Kind::KeepaliveAck(KeepaliveAck { sequence: body.sequence, gateway: 2, authority: 0 });
    assert_eq!(bench.reply(*nonce, ack), []);
    assert_eq!(bench.events, [Event::Moved { from: GatewayId(1), to: GatewayId(2) }]);
}

#[test]
fn keepalives_contain_the_smoothed_round_trip_time() {
    let mut bench = Fixture::registered();
    let mut told = Vec::new();
    for (round_trip, gateway) in [(8_000, 1), (16_000, 1), (4_000, 2), (4_000, 2), (4_000, 2)] {
        let keepalive = bench.wait();
        let [(nonce, Kind::Keepalive(signed))] = &keepalive[..] else { panic!("{keepalive:?}") };
        let body = SessionBody::decode(&signed.body).unwrap();
        told.push(body.rtt_us);
        bench.now.mono += Duration::from_micros(round_trip);
        let ack = Kind::KeepaliveAck(KeepaliveAck { sequence: body.sequence, gateway, authority: 0 });
        assert_eq!(bench.reply(*nonce, ack), []);
    }
    // 8 ms, then 7/8 of that and 1/8 of 16. The first answer of a gateway that had to adopt the registration does not
    // count.
    assert_eq!(told, [0, 8_000, 9_000, 0, 4_000]);
}

#[test]
fn one_cookie_is_enough_for_a_keepalive() {
    let mut bench = Fixture::registered();
    let keepalive = bench.wait();
    let challenge = Kind::Challenge(Challenge { cookie: COOKIE.to_vec() });
    let with_cookie = bench.reply(keepalive[0].0, challenge.clone());
    assert_eq!(bench.reply(with_cookie[0].0, challenge.clone()), []);
    let next = bench.wait();
    assert_eq!(bench.reply(next[0].0, challenge).len(), 1, "the next keepalive may be challenged again");
}

#[test]
fn a_stopping_router_deregisters_and_waits_for_the_answer() {
    let mut bench = Fixture::registered();
    let farewell = bench.stop();
    assert!(!bench.core.is_stopped());
    let repeated = bench.wait();
    assert!(matches!(repeated[..], [(_, Kind::Deregister(_))]), "{repeated:?}");
    drop(farewell);
    bench.play(repeated);
    assert!(bench.core.is_stopped());
    assert_eq!(bench.events, [Event::Left { confirmed: true }]);
    assert_eq!(bench.core.deadline(), None);
}

#[test]
fn an_unanswered_deregistration_times_out() {
    let mut bench = Fixture::registered();
    bench.stop();
    let start = bench.now.mono;
    while !bench.core.is_stopped() {
        bench.wait();
    }
    assert_eq!(bench.now.mono - start, config().timers.farewell);
    assert_eq!(bench.events, [Event::Left { confirmed: false }]);
}

#[test]
fn an_unregistered_router_does_not_deregister() {
    let mut bench = Fixture::new();
    bench.start();
    assert_eq!(bench.stop(), []);
    assert!(bench.core.is_stopped());
}

#[test]
fn only_packets_of_its_protocol_and_provider_are_delivered() {
    let bench = Fixture::new();
    let gateway = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 51700);
    let origin = Origin::Client { address: Ipv4Addr::new(10, 0, 0, 1), port: 5555, service: ServiceIndex(7) };
    let shim = |kind, protocol, provider| Shim::new(kind, ProtocolId(protocol), ProviderId(provider));
    let packet = |shim: Shim| {
        let origin = shim.kind.has_origin().then_some(origin);
        Datagram { shim, origin, payload: b"IPvN" }.to_vec()
    };
    for provider in [1, 7] {
        let forward = shim(ShimKind::Forward, 41, provider);
        let bytes = packet(forward);
        let delivery = bench.core.delivery(gateway, &bytes).unwrap();
        assert_eq!(delivery, Delivery { gateway, shim: forward, origin, packet: b"IPvN" });
        let back = delivery.answer(b"back");
        let shim = Shim { kind: ShimKind::Return, ..forward };
        assert_eq!(Datagram::parse(&back), Ok(Datagram { shim, origin: Some(origin), payload: b"back" }));
    }
    for other in [shim(ShimKind::Forward, 42, 7), shim(ShimKind::Forward, 41, 8), shim(ShimKind::Return, 41, 7)] {
        assert_eq!(bench.core.delivery(gateway, &packet(other)), None);
    }
}

proptest! {
    /// At any time, any datagram causes no panic and at most one answer.
    #[test]
    fn no_datagram_causes_a_panic_or_amplification(
        steps in prop::collection::vec((0u8..6, any::<bool>(), prop::collection::vec(any::<u8>(), 0..40)), 1..20),
    ) {
        let mut bench = Fixture::new();
        let mut nonce = bench.start()[0].0;
        for (kind, right, noise) in steps {
            let kind = match kind {
                0 => Kind::Challenge(Challenge { cookie: noise.clone() }),
                1 => Gateway::accept(u64::MAX),
                2 => refuse(RefusalCode::try_from(i32::from(noise.first().copied().unwrap_or(0) % 23)).unwrap(), u32::MAX),
                3 => Kind::KeepaliveAck(KeepaliveAck { sequence: 0, gateway: u32::MAX, authority: 0 }),
                4 => Kind::DeregisterAck(DeregisterAck { sequence: 0 }),
                _ => Kind::Accepted(Accepted { keepalive_interval_ms: 0, expires_after_ms: u32::MAX, gateway: 9, sequence: 0, held_ms: 0, provisional: false }),
            };
            let mut bytes = Gateway::write(if right { nonce } else { 0 }, kind);
            if !right {
                bytes.extend(&noise);
            }
            bench.core.delivery(REGISTRATION, &bytes);
            let actions = bench.core.datagram(bench.now, REGISTRATION, &bytes);
            let answers = bench.sent(actions);
            prop_assert!(answers.len() <= 1);
            nonce = answers.last().map_or(nonce, |(n, _)| *n);
            if bench.core.deadline().is_some() && noise.len() % 2 == 0 {
                nonce = bench.wait().last().map_or(nonce, |(n, _)| *n);
            }
        }
    }
}

#[test]
fn changes_of_draining_are_sent_as_registrations() {
    let mut bench = Fixture::new();
    let requests = bench.start();
    bench.play(requests);
    for draining in [true, false] {
        bench.now.unix += Duration::from_secs(1);
        let now = bench.now;
        assert!(bench.core.set_draining(now, !draining).is_empty(), "it is so already");
        let actions = bench.core.set_draining(now, draining);
        let [(nonce, Kind::Register(_))] = bench.sent(actions)[..] else { panic!("a registration") };
        let signed = bench.reply(nonce, Kind::Challenge(Challenge { cookie: COOKIE.to_vec() }));
        let [(_, Kind::Register(register))] = &signed[..] else { panic!("{signed:?}") };
        assert_eq!(RegisterBody::decode(&register.body).unwrap().draining, draining);
        bench.play(signed.clone());
        assert!(bench.core.gateway().is_some(), "registered again");
    }
}

#[test]
fn a_router_deregisters_while_it_registers_again() {
    // The second registration is unsigned, or signed and unanswered, or refused: each time the first one still exists.
    for steps in 0..3 {
        let mut bench = Fixture::registered();
        let actions = bench.core.set_draining(bench.now, true);
        let mut requests = bench.sent(actions);
        for _ in 0..steps {
            let (nonce, request) = requests.pop().expect("a request");
            let answer = match Gateway::answer(&request) {
                Kind::Accepted(_) => refuse(RefusalCode::ProtocolNotCertified, 0),
                answer => answer,
            };
            requests = bench.reply(nonce, answer);
        }
        let farewell = bench.stop();
        assert!(matches!(farewell[..], [(_, Kind::Deregister(_))]), "{steps}: {farewell:?}");
        bench.events.clear();
        bench.play(farewell);
        assert_eq!(bench.events, [Event::Left { confirmed: true }]);
        assert!(bench.core.is_stopped());
    }
}

#[test]
fn a_router_deregisters_before_its_first_registration_is_answered() {
    let mut bench = Fixture::new();
    let [(nonce, hello)] = &bench.start()[..] else { panic!("hello") };
    assert!(matches!(bench.reply(*nonce, Gateway::answer(hello))[..], [(_, Kind::Register(_))]));
    let farewell = bench.stop();
    let [(nonce, Kind::Deregister(_))] = farewell[..] else { panic!("{farewell:?}") };
    // The registration is still pending.
    assert_eq!(bench.reply(nonce, refuse(RefusalCode::Busy, 500)), []);
    let again = bench.wait();
    assert!(matches!(again[..], [(_, Kind::Deregister(_))]), "{again:?}");
    bench.play(again);
    assert_eq!(bench.events, [Event::Left { confirmed: true }]);
}

#[test]
fn a_refused_or_expired_router_does_not_deregister() {
    let mut bench = Fixture::new();
    let [(nonce, hello)] = &bench.start()[..] else { panic!("hello") };
    let [(nonce, _)] = bench.reply(*nonce, Gateway::answer(hello))[..] else { panic!("signed") };
    bench.reply(nonce, refuse(RefusalCode::BadChain, 0));
    assert_eq!(bench.stop(), []);
    assert!(bench.core.is_stopped());

    let mut bench = Fixture::registered();
    while !matches!(bench.events[..], [Event::Silence]) {
        bench.wait();
    }
    assert_eq!(bench.stop(), [], "the registration has expired without an answer from a gateway");
}

#[test]
fn a_suppressed_router_registers_again_at_another_gateway() {
    let mut bench = Fixture::new();
    let mut requests = bench.start();
    while let Some((nonce, request)) = requests.pop() {
        let mut answer = Gateway::answer(&request);
        if let Kind::Accepted(accepted) = &mut answer {
            accepted.held_ms = 60_000;
        }
        requests = bench.reply(nonce, answer);
    }
    let held = Event::Held { remaining: Duration::from_secs(60) };
    assert!(matches!(&bench.events[..], [Event::Registered { .. }, told] if *told == held), "{:?}", bench.events);
    // A gateway without the registration requires a cookie.
    let [(nonce, Kind::Keepalive(_))] = bench.wait()[..] else { panic!("keepalive") };
    let requests = bench.reply(nonce, Kind::Challenge(Challenge { cookie: COOKIE.to_vec() }));
    assert!(matches!(requests[..], [(_, Kind::Register(_))]), "{requests:?}");
    bench.play(requests);
    // The gateway that accepted the last registration does not suppress the router.
    let [(nonce, Kind::Keepalive(_))] = bench.wait()[..] else { panic!("keepalive") };
    let requests = bench.reply(nonce, Kind::Challenge(Challenge { cookie: COOKIE.to_vec() }));
    assert!(matches!(requests[..], [(_, Kind::Keepalive(_))]), "{requests:?}");
}

#[test]
fn a_router_with_a_provisional_registration_registers_again_when_it_is_challenged() {
    let mut bench = Fixture::new();
    let [(nonce, hello)] = &bench.start()[..] else { panic!("hello") };
    let [(nonce, signed)] = &bench.reply(*nonce, Gateway::answer(hello))[..] else { panic!("signed") };
    let Kind::Accepted(accepted) = Gateway::answer(signed) else { panic!("accepted") };
    bench.reply(*nonce, Kind::Accepted(Accepted { provisional: true, ..accepted }));
    let [(nonce, Kind::Keepalive(_))] = bench.wait()[..] else { panic!("keepalive") };
    let requests = bench.reply(nonce, Kind::Challenge(Challenge { cookie: COOKIE.to_vec() }));
    assert!(matches!(requests[..], [(_, Kind::Register(_))]), "{requests:?}");
}

#[test]
fn a_suppressed_router_retries_within_a_minute() {
    let mut bench = Fixture::new();
    let [(nonce, hello)] = &bench.start()[..] else { panic!("hello") };
    let [(nonce, _)] = bench.reply(*nonce, Gateway::answer(hello))[..] else { panic!("signed") };
    bench.reply(nonce, refuse(RefusalCode::Dampened, 1_200_000));
    let before = bench.now.mono;
    let requests = bench.wait();
    assert!(matches!(requests[..], [(_, Kind::Register(_))]), "{requests:?}");
    assert_eq!(bench.now.mono - before, Duration::from_secs(60));
}
