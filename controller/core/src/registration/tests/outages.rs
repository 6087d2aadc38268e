//! Outages of a gateway's switch, controller or network do not cost its routers their registration.

use super::*;
use crate::model::Level;

/// Runs the gateway's controller for this time; `hears`: whether its switch forwards messages.
fn live(site: &mut Site, time: Duration, hears: bool) {
    let end = site.now.mono + time;
    loop {
        site.registrar.report_reception(site.now.mono, hears);
        site.tick();
        if site.now.mono >= end {
            return;
        }
        site.pass(LISTEN_EVERY.min(end - site.now.mono));
    }
}

fn agreed() -> (Site, Router, Ca) {
    let (mut site, mut router, authority) = setup();
    site.apply(&Command::RaiseLevel { level: Level::V16 });
    live(&mut site, ms(500), true);
    site.register(&mut router);
    (site, router, authority)
}

/// A second router near the same gateway.
fn neighbour(authority: &Ca) -> Router {
    let mut router = Router::new(authority);
    router.body.router = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 101), 4000);
    let provider = authority.provider(|_| ());
    let address = SanType::IpAddress((*router.body.router.ip()).into());
    router.chain = vec![provider.router(&router.key, |p| p.subject_alt_names = vec![address]), provider.der];
    router
}

fn flaps(site: &Site) -> u32 {
    site.model.penalty(&key(), site.now.unix_ms()).map_or(0, |penalty| penalty.flaps)
}

#[test]
fn no_router_expires_while_the_switch_is_unreachable() {
    let (mut site, mut router, _) = agreed();
    live(&mut site, ms(1_000), true);
    let before = proposals(&site);
    live(&mut site, ms(60_000), false);
    live(&mut site, ms(1_000), true);
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
    assert_eq!(proposals(&site), before);
    live(&mut site, ms(2_900), true);
    assert_eq!((site.registered(), flaps(&site)), (None, 1), "this time the router is silent");
}

#[test]
fn no_router_expires_while_the_controller_stalls() {
    let (mut site, mut router, _) = agreed();
    let before = proposals(&site);
    for _ in 0..5 {
        live(&mut site, ms(900), true);
        site.pass(ms(4_000));
        // Messages that arrived meanwhile are read after the deadlines are handled.
        site.registrar.report_reception(site.now.mono, true);
        site.tick();
        assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
    }
    assert_eq!(proposals(&site), before);
}

/// Runs the gateway while a router sends keepalives.
fn live_beside(site: &mut Site, router: &mut Router, time: Duration) {
    let end = site.now.mono + time;
    while site.now.mono < end {
        site.prove(router);
        assert!(matches!(site.send_from(router.body.router, &router.keepalive())[..], [Kind::KeepaliveAck(_)]));
        live(site, ms(900).min(end - site.now.mono), true);
    }
}

#[test]
fn a_router_lost_in_an_outage_expires_without_a_penalty() {
    let (mut site, _, authority) = agreed();
    let mut other = neighbour(&authority);
    site.register(&mut other);
    live(&mut site, ms(10_000), false);
    live_beside(&mut site, &mut other, ms(2_900));
    assert_eq!((site.registered(), flaps(&site)), (None, 0), "it may have left because it got no answer");
}

#[test]
fn the_only_router_gets_a_grace_period_after_an_outage() {
    // The time of the router's first message after the outage, if it sends one; and whether the controller was
    // restarted.
    for (speaks, restarted) in [(Some(9_900), false), (None, false), (Some(12_000), true), (None, true)] {
        let (mut site, mut router, authority) = agreed();
        if restarted {
            site.pass(ms(30_000));
            site.registrar = registrar(HERE, &authority);
        } else {
            live(&mut site, ms(30_000), false);
        }
        let before = proposals(&site);
        live(&mut site, ms(speaks.unwrap_or(12_000)), true);
        assert!(site.registrar.silent().is_empty() && proposals(&site) == before, "{speaks:?}, {restarted}");
        if speaks.is_some() {
            site.prove(&mut router);
            assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
            live(&mut site, ms(2_800), true);
            assert!(site.registrar.silent().is_empty() && proposals(&site) == before, "{speaks:?}, {restarted}");
        }
        live(&mut site, ms(1_000), true);
        assert_eq!((site.registered(), flaps(&site)), (None, u32::from(speaks.is_some())), "{speaks:?}, {restarted}");
    }
}

#[test]
fn the_grace_period_after_a_short_outage_is_short() {
    let (mut site, mut router, _) = agreed();
    // Until then the controller's start counts as an outage.
    live_beside(&mut site, &mut router, MAX_ROUTER_PAUSE);
    live(&mut site, ms(1_000), false);
    live(&mut site, ms(3_800), true);
    assert!(site.registered().is_some());
    live(&mut site, ms(200), true);
    assert_eq!(site.registered(), None);
}

#[test]
fn simultaneous_silence_of_all_routers_is_no_flap() {
    for (together, charged) in [(true, 0), (false, 1)] {
        let (mut site, mut router, authority) = agreed();
        let mut other = neighbour(&authority);
        assert!(matches!(site.register(&mut other), Kind::Accepted(_)));
        for _ in 0..4 {
            live(&mut site, ms(900), true);
            site.send(&router.keepalive());
            // The second router sends after the first, as after a failure of both paths at that moment.
            live(&mut site, ms(100), true);
            site.send_from(other.body.router, &other.keepalive());
        }
        for _ in 0..4 {
            live(&mut site, ms(900), true);
            if !together {
                site.send_from(other.body.router, &other.keepalive());
            }
        }
        assert_eq!((site.registered(), flaps(&site)), (None, charged), "together: {together}");
    }
}

#[test]
fn a_single_routers_silence_is_excused_only_for_an_isolated_gateway() {
    for (cut_off, charged) in [(true, 0), (false, 1)] {
        let (mut site, mut router, _) = agreed();
        live(&mut site, ms(900), true);
        site.send(&router.keepalive());
        // A gateway that has been dead for days does not indicate a failure of this gateway's uplink.
        site.registrar.set_unreachable([THERE].into());
        site.registrar.set_cut_off(cut_off);
        live(&mut site, ms(2_900), true);
        assert_eq!((site.registered(), flaps(&site)), (None, charged), "cut off: {cut_off}");
    }
}

#[test]
fn a_registration_at_another_gateway_without_changes_is_a_move() {
    let (mut site, mut router, authority) = agreed();
    let index = site.model.registration(&key()).map(|registered| registered.router);
    site.registrar = registrar(THERE, &authority);
    site.pass(ms(4_000));
    router.body.sequence += 1;
    assert!(matches!(site.register(&mut router), Kind::Accepted(accepted) if accepted.gateway == 2));
    assert_eq!(site.registered().unwrap().gateway, THERE);
    assert_eq!((site.model.registration(&key()).map(|registered| registered.router), flaps(&site)), (index, 0));
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
}

#[test]
fn a_return_to_a_recovered_gateway_has_no_penalty() {
    let (mut site, mut router, authority) = agreed();
    let mut here = std::mem::replace(&mut site.registrar, registrar(THERE, &authority));
    for _ in 0..4 {
        // The other gateway is not yet detected as dead.
        site.prove(&mut router);
        assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
        here.report_reception(site.now.mono, false);
        site.pass(ms(5_000));
        here.report_reception(site.now.mono, true);
        std::mem::swap(&mut here, &mut site.registrar);
        site.prove(&mut router);
        let replies = [0, 900].map(|pause| {
            site.pass(ms(pause));
            site.send(&router.keepalive())
        });
        assert!(matches!(replies[1][..], [Kind::KeepaliveAck(_)]), "{replies:?}");
        assert_eq!((site.registered().unwrap().gateway, flaps(&site)), (HERE, 0));
        site.pass(ms(1_000));
        std::mem::swap(&mut here, &mut site.registrar);
    }
}

#[test]
fn a_gateway_whose_clock_is_an_hour_slow_keeps_its_routers() {
    let (mut site, mut router, authority) = agreed();
    site.now.unix -= Duration::from_secs(3600);
    live(&mut site, ms(900), true);
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
    // The router restarts.
    router.body.sequence += 1_000_000;
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));

    // The controller restarts: keepalives arrive after a short outage, registrations after a long one.
    site.registrar = registrar(HERE, &authority);
    site.prove(&mut router);
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
    site.registrar = registrar(HERE, &authority);
    router.body.sequence += 1_000_000;
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));

    let mut newcomer = neighbour(&authority);
    assert!(matches!(site.register(&mut newcomer), Kind::Accepted(_)), "its clock agrees with the other router's");

    let (mut site, mut router, _) = setup();
    site.now.unix -= Duration::from_secs(3600);
    let reply = site.register(&mut router);
    let (code, text) = refusal(&reply);
    assert_eq!(code, RefusalCode::ClockSkew);
    assert!(text.contains("correct the one that is wrong"), "either clock may be wrong: {text}");
}

#[test]
fn a_router_of_a_removed_ca_is_refused_after_a_long_outage_of_the_switch() {
    let (mut site, mut router, _) = agreed();
    live(&mut site, Duration::from_mins(10), false);
    live(&mut site, ms(500), true);
    site.prove(&mut router);

    // This router's keepalives name no CA, so only the gateway's own record shows which one certified it.
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
    site.registrar.set_authorities(Authorities::from_der(&[Ca::authority(11).der]).unwrap());

    let replies = site.send(&router.keepalive());
    assert_eq!(refusal(&replies[0]), (RefusalCode::NotRegistered, "its CA is removed"));
}
