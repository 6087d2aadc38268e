//! Changes of suppressed routers.

use super::*;

fn accepted(reply: &Kind) -> &dmux_wire::control::Accepted {
    let Kind::Accepted(accepted) = reply else { panic!("accepted, not {reply:?}") };
    accepted
}

/// A registered router that is suppressed because it changed its weight too often.
fn held_out() -> (Site, Router, Ca) {
    let (mut site, mut router, authority) = setup();
    while !suppressed(&site) {
        router.body.weight += 1;
        assert_eq!(accepted(&change(&mut site, &mut router)).held_ms, 0);
    }
    assert_eq!(site.registered().unwrap().weight, router.body.weight);
    (site, router, authority)
}

fn change(site: &mut Site, router: &mut Router) -> Kind {
    router.body.sequence = router.body.sequence.max(site.now.unix_us()) + 1;
    site.register(router)
}

/// Sends an acknowledged keepalive every second until shortly after reuse.
fn until_reuse(site: &mut Site, router: &mut Router) {
    let mut after = 0;
    while after < 15 {
        site.pass(ms(1000));
        router.body.sequence = router.body.sequence.max(site.now.unix_us());
        let replies = site.send(&router.keepalive());
        match &replies[..] {
            [Kind::Challenge(challenge)] => {
                router.body.cookie = challenge.cookie.clone();
                let replies = site.send(&router.keepalive());
                assert!(matches!(replies[..], [Kind::KeepaliveAck(_)]), "{replies:?}");
            }
            [Kind::KeepaliveAck(_)] => {}
            other => panic!("{other:?}"),
        }
        site.tick();
        after += u32::from(!suppressed(site));
    }
}

#[test]
fn a_suppressed_routers_change_is_proposed_at_reuse() {
    let (mut site, mut router, _) = held_out();
    let (before, weight) = (proposals(&site), router.body.weight);
    router.body.weight = 77;
    let reply = change(&mut site, &mut router);
    let until = site.model.suppressed_until(&key(), site.now.unix_ms()).unwrap();
    assert!(u64::from(accepted(&reply).held_ms).abs_diff(until - site.now.unix_ms()) < 60_000);
    assert_eq!((site.registered().unwrap().weight, proposals(&site)), (weight, before));
    until_reuse(&mut site, &mut router);
    assert_eq!(site.registered().unwrap().weight, 77);
    assert_eq!(proposals(&site), before + 1, "one write");
    assert!(!suppressed(&site));
    until_reuse(&mut site, &mut router);
    assert_eq!(proposals(&site), before + 1, "and it is proposed once");
}

/// Found by simulated clusters: the gateway's disk was slow, so its copy of the state received the registration after
/// the deregistration was confirmed.
#[test]
fn a_deregistered_router_is_not_accepted_by_a_lagging_gateway() {
    let (mut site, mut router, _) = setup();
    site.prove(&mut router);
    let write = |site: &mut Site, copy: &Model, message: &[u8]| {
        let effects = site.registrar.handle(site.now, copy, ROUTER, REGISTRATION, message);
        let [Effect::Propose { token, command }] = &effects[..] else { panic!("{effects:?}") };
        let reply = site.apply(command);
        let effects = site.registrar.on_committed(site.now, *token, Ok(reply));
        site.carry_out(effects)
    };
    let before = site.model.clone();
    let mut lagging = before.clone();
    while lagging.suppressed_until(&key(), site.now.unix_ms()).is_none() {
        router.body.sequence += 1;
        write(&mut site, &before, &router.register());
        lagging = site.model.clone();
        write(&mut site, &before, &router.farewell());
        site.registrar.tick(site.now, &before);
    }
    assert!(lagging.registration(&key()).is_some() && site.registered().is_none());
    site.registrar.tick(site.now, &lagging);
    router.body.sequence += 1;
    let replies = write(&mut site, &lagging, &router.register());
    assert_eq!(refusal(&replies[0]).0, RefusalCode::NotRegistered);
}

#[test]
fn a_postponed_key_change_applies_to_keepalives_at_once() {
    let (mut site, mut router, authority) = held_out();
    let old = router.key.clone();
    let provider = authority.provider(|_| ());
    router.key = signing_key(102);
    router.chain = vec![provider.router(&router.key, |_| ()), provider.der];
    accepted(&change(&mut site, &mut router));
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
    let new = std::mem::replace(&mut router.key, old);
    assert_eq!(refusal(&site.send(&router.keepalive())[0]).0, RefusalCode::BadSignature);
    router.key = new;
    until_reuse(&mut site, &mut router);
    assert_eq!(site.registered().unwrap().public_key, router.key.verifying_key().to_bytes());
}

#[test]
fn only_the_last_postponed_change_is_proposed() {
    let (mut site, mut router, _) = held_out();
    let (before, weight) = (proposals(&site), router.body.weight);
    for other in [50, 60, weight] {
        router.body.weight = other;
        let held = accepted(&change(&mut site, &mut router)).held_ms > 0;
        assert_eq!(held, other != weight);
    }
    until_reuse(&mut site, &mut router);
    assert_eq!((site.registered().unwrap().weight, proposals(&site)), (weight, before));
}

#[test]
fn a_repeated_postponed_change_is_acknowledged_again() {
    let (mut site, mut router, _) = held_out();
    router.body.weight = 77;
    let first = accepted(&change(&mut site, &mut router)).held_ms;
    let before = proposals(&site);
    let message = router.register();
    let again = site.send(&message);
    assert_eq!(accepted(&again[0]).held_ms, first, "its answer was lost");
    let restarted = accepted(&change(&mut site, &mut router)).held_ms;
    assert!(restarted > 0 && proposals(&site) == before, "the router restarted");
}

#[test]
fn draining_is_proposed_at_once_but_once_per_suppression() {
    let (mut site, mut router, _) = held_out();
    let before = proposals(&site);
    for turn in 0..600 {
        router.body.draining = turn % 2 == 0;
        let reply = change(&mut site, &mut router);
        assert_eq!(accepted(&reply).held_ms > 0, !router.body.draining && suppressed(&site), "{turn}");
        if turn == 0 {
            assert!(site.registered().unwrap().draining.is_some());
        }
        site.pass(ms(1000));
        site.tick();
        assert!(site.registered().is_some());
    }
    let writes = proposals(&site) - before;
    println!("draining in turns for ten minutes: {writes} writes after the suppression began");
    assert!((1..=10).contains(&writes), "{writes}");
    router.body.draining = false;
    change(&mut site, &mut router);
    until_reuse(&mut site, &mut router);
    assert_eq!(site.registered().unwrap().draining, None, "its last change takes effect");
}

#[test]
fn a_suppressed_router_can_move_and_its_change_is_postponed() {
    let (mut site, mut router, authority) = held_out();
    let weight = router.body.weight;
    site.registrar = registrar(THERE, &authority);
    router.body.weight = 77;
    let before = proposals(&site);
    assert!(accepted(&change(&mut site, &mut router)).held_ms > 0);
    let registered = site.registered().unwrap();
    assert_eq!((registered.gateway, registered.weight), (THERE, weight));
    assert_eq!(proposals(&site), before + 1);
    // A second move within the hold time is refused.
    site.registrar = registrar(HERE, &authority);
    assert_eq!(refusal(&change(&mut site, &mut router)).0, RefusalCode::Busy);
    site.registrar.set_unreachable([THERE].into());
    site.pass(ms(1000));
    assert!(accepted(&change(&mut site, &mut router)).held_ms > 0, "unless the owner is dead");
    assert_eq!(site.registered().unwrap().gateway, HERE);
    until_reuse(&mut site, &mut router);
    assert_eq!(site.registered().unwrap().weight, 77);
}

#[test]
fn a_postponed_change_is_retried_without_a_quorum_and_dropped_if_invalid() {
    let (mut site, mut router, _) = held_out();
    router.body.weight = 77;
    change(&mut site, &mut router);
    let mut token = None;
    while token.is_none() {
        site.pass(ms(1000));
        router.body.sequence = router.body.sequence.max(site.now.unix_us());
        let replies = site.send(&router.keepalive());
        assert!(matches!(replies[..], [Kind::KeepaliveAck(_)]), "{replies:?}");
        let (effects, _) = site.registrar.tick(site.now, &site.model);
        token = effects.iter().find_map(|e| if let Effect::Propose { token, .. } = e { Some(*token) } else { None });
    }
    site.registrar.on_committed(site.now, token.unwrap(), Err(ProposalFailed("no leader".into())));
    assert_eq!(site.registrar.tick(site.now, &site.model).0, []);
    site.pass(EXPIRE_RETRY);
    let (effects, _) = site.registrar.tick(site.now, &site.model);
    let [Effect::Propose { token, .. }] = effects[..] else { panic!("{effects:?}") };
    let full = Reply::Refused(ModelRefusal::TooManyDestinations(1));
    site.registrar.on_committed(site.now, token, Ok(full));
    site.pass(EXPIRE_RETRY);
    assert_eq!(site.registrar.tick(site.now, &site.model).0, []);
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
}

#[test]
fn a_router_with_a_postponed_change_can_expire_leave_and_be_revoked() {
    let (mut site, mut router, _) = held_out();
    router.body.weight = 77;
    change(&mut site, &mut router);
    site.pass(ms(10_000));
    site.tick();
    assert_eq!((site.registered(), site.registrar.load().0), (None, 0));

    let (mut site, mut router, _) = held_out();
    router.body.weight = 77;
    change(&mut site, &mut router);
    let farewell = router.farewell();
    assert!(matches!(site.send(&farewell)[..], [Kind::DeregisterAck(_)]));
    assert_eq!((site.registered(), site.registrar.load().0), (None, 0));
    site.add_substitute();
    assert_eq!(refusal(&change(&mut site, &mut router)).0, RefusalCode::Dampened, "as one that is not registered");
}

#[test]
fn an_operator_can_cancel_draining_during_a_registration() {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    let drain = |draining| Command::Drain { at: site.now.unix_ms(), key: key(), draining };
    let (begin, end) = (drain(true), drain(false));
    site.apply(&begin);
    site.prove(&mut router);
    router.body.weight += 1;
    router.body.sequence += 1;
    let effects = site.registrar.handle(site.now, &site.model, ROUTER, REGISTRATION, &router.register());
    assert!(matches!(effects[..], [Effect::Propose { .. }]), "{effects:?}");
    site.apply(&end);
    site.carry_out(effects);
    assert_eq!(site.registered().map(|r| (r.weight, r.draining)), Some((router.body.weight, None)));
}
