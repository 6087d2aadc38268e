//! Route flap dampening of routers (RFC 2439).

use super::*;

/// Once a second for ten minutes the router registers, sends a keepalive, and leaves by `go`. Returns the number of
/// writes before and after the first suppression.
fn flap(go: impl Fn(&mut Site, &mut Router)) -> (usize, usize) {
    let (mut site, mut router, _) = setup();
    site.add_substitute();
    let mut before = None;
    let end = site.now.mono + Duration::from_secs(600);
    while site.now.mono < end {
        router.body.sequence = router.body.sequence.max(site.now.unix_us());
        router.body.sequence += 1;
        site.register(&mut router);
        site.pass(ms(500));
        site.tick();
        go(&mut site, &mut router);
        site.pass(ms(500));
        site.tick();
        if suppressed(&site) && before.is_none() {
            before = Some(proposals(&site));
        }
    }
    let before = before.expect("it is suppressed in the end");
    (before, proposals(&site) - before)
}

#[test]
fn a_router_that_flaps_every_second_for_ten_minutes_writes_little_once_it_is_suppressed() {
    let (before, after) = flap(|site, router| {
        let farewell = router.farewell();
        site.send(&farewell);
    });
    println!("farewells: {before} writes until it was suppressed, {after} after");
    assert!((1..=10).contains(&before) && after <= 10, "{before} and {after}");

    // It changes its weight each time and never leaves.
    let (before, after) = flap(|_, router| router.body.weight = router.body.weight % 100 + 1);
    println!("changes: {before} writes until it was suppressed, {after} after");
    assert!((1..=10).contains(&before) && after <= 10, "{before} and {after}");
}

#[test]
fn two_routers_with_one_address_are_soon_suppressed() {
    let (mut site, mut router, authority) = setup();
    let provider = authority.provider(|_| ());
    let rivals = [signing_key(101), signing_key(102)]
        .map(|key| (vec![provider.router(&key, |_| ()), provider.der.clone()], key));
    let mut writes = 0;
    for turn in 0..600 {
        let (chain, key) = rivals[turn % 2].clone();
        (router.chain, router.key) = (chain, key);
        router.body.sequence += 1_000_000;
        site.register(&mut router);
        site.pass(ms(1000));
        site.tick();
        if turn == 20 {
            assert!(suppressed(&site));
            writes = proposals(&site);
        }
    }
    assert!(proposals(&site) - writes <= 10, "{} writes in ten minutes of fight", proposals(&site) - writes);
}

/// A router that has flapped until it is suppressed, and is not registered.
fn flapped() -> (Site, Router) {
    let (mut site, mut router, _) = setup();
    while !suppressed(&site) {
        router.body.sequence += 1;
        assert!(matches!(site.register(&mut router), Kind::Accepted(_)));
        let farewell = router.farewell();
        site.send(&farewell);
        site.pass(ms(1000));
    }
    router.body.sequence += 1;
    (site, router)
}

#[test]
fn an_unregistered_suppressed_router_is_refused_until_reuse() {
    let (mut site, mut router) = flapped();
    site.add_substitute();
    let until = site.model.suppressed_until(&key(), site.now.unix_ms()).unwrap();
    let before = proposals(&site);
    while let Kind::Refused(refused) = site.register(&mut router) {
        assert_eq!(refused.code(), RefusalCode::Dampened);
        assert_eq!(u64::from(refused.retry_after_ms), (until - site.now.unix_ms()).min(10_000));
        assert_eq!(proposals(&site), before);
        site.pass(ms(refused.retry_after_ms.into()));
        router.body.sequence += 1;
    }
    assert_eq!(site.now.unix_ms(), until);
}

#[test]
fn a_suppressed_router_is_accepted_if_no_other_can_serve_its_clients() {
    let (mut site, mut router) = flapped();
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));

    let (mut site, mut router) = flapped();
    site.add_substitute();
    site.registrar.set_unreachable([ELSEWHERE].into());
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));
    assert!(suppressed(&site));
}

#[test]
fn moves_by_drains_of_a_gateway_cost_a_router_nothing() {
    let (mut site, mut router, authority) = setup();
    site.apply(&Command::RaiseLevel { level: crate::model::Level::V16 });
    site.register(&mut router);
    let mut away = registrar(THERE, &authority);
    for turn in 0..20 {
        let drained = [HERE].into_iter().filter(|_| turn % 2 == 0).collect();
        site.pass(ms(1000));
        std::mem::swap(&mut site.registrar, &mut away);
        for registrar in [&mut site.registrar, &mut away] {
            registrar.set_drained(site.now.mono, &drained);
        }
        site.prove(&mut router);
        let replies = site.send(&router.keepalive());
        assert!(matches!(replies[..], [Kind::KeepaliveAck(_)]), "{turn}: {replies:?}");
        assert_eq!(site.registered().unwrap().gateway, [THERE, HERE][turn % 2]);
    }
    assert_eq!(site.model.penalty(&key(), site.now.unix_ms()), None);
}

#[test]
fn late_keepalives_and_adoptions_are_not_flaps() {
    let (mut site, mut router, authority) = setup();
    site.register(&mut router);
    let expire = u64::from(site.model.config().timers.expire_after_ms);
    let gaps = [10, expire - 100, 999, 1, expire - 1, 2_000];
    for n in 0..600 {
        site.pass(ms(gaps[n % gaps.len()]));
        site.tick();
        if n % 100 == 99 {
            let other = if site.registered().unwrap().gateway == HERE { THERE } else { HERE };
            site.registrar = registrar(other, &authority);
            site.prove(&mut router);
        }
        let replies = site.send(&router.keepalive());
        assert!(matches!(replies[..], [Kind::KeepaliveAck(_)]), "{n}: {replies:?}");
    }
    assert_eq!(site.model.penalty(&key(), site.now.unix_ms()), None);
}

#[test]
fn a_restart_without_changes_is_not_a_flap() {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    let before = proposals(&site);
    for _ in 0..100 {
        site.pass(ms(1000));
        router.body.sequence += 1_000_000;
        site.prove(&mut router);
        let message = router.register();
        assert!(matches!(site.send(&message)[..], [Kind::Accepted(_)]));
        assert!(matches!(site.send(&message)[..], [Kind::Accepted(_)]), "its answer may get lost");
        site.tick();
    }
    assert_eq!(proposals(&site), before);
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
    router.body.sequence -= 1_000;
    assert_eq!(refusal(&site.register(&mut router)).0, RefusalCode::Replayed, "the sequence still counts");
    assert_eq!(site.model.penalty(&key(), site.now.unix_ms()), None);
}

#[test]
fn an_unreplicated_restart_cannot_be_replayed_after_expiry() {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    site.pass(ms(1000));
    router.body.sequence += 1_000_000;
    site.prove(&mut router);
    let recorded = router.register();
    let applied = site.model.applied();
    assert!(matches!(site.send(&recorded)[..], [Kind::Accepted(_)]));
    assert_eq!(site.model.applied(), applied, "it restarted as it was");
    let kept = router.keepalive();
    assert!(matches!(site.send(&kept)[..], [Kind::KeepaliveAck(_)]));
    site.pass(ms(3000));
    site.tick();
    assert_eq!(site.registered(), None, "it fell silent");
    // Its cookie is still valid.
    for _ in 0..20 {
        for message in [&recorded, &kept] {
            site.send(message);
            assert_eq!(site.registered(), None);
        }
        site.pass(ms(2000));
        site.tick();
    }
    assert_eq!(refusal(&site.send(&recorded)[0]).0, RefusalCode::Replayed);
    router.body.sequence += 1_000_000;
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)), "the router itself may come again");
}
