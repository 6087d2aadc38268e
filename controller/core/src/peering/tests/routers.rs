use super::*;
use crate::model::{Destination, Refusal};
use crate::selection::{LocalState, Selection, select};

#[test]
fn only_routers_that_are_exported_and_imported_cross() {
    let (mut a, mut b) = pair();
    (1..=3).for_each(|last| b.register(last, 6 + u32::from(last)));
    b.share(a.id(), &["41:7", "41:8"], &[]);
    a.share(b.id(), &[], &["41:8", "41:9"]);
    sync(&b, &mut a);
    assert_eq!((a.imported(), a.refusals(b.id())), (vec![2], vec![]));
    assert_eq!(a.model.registration(&key(2)).unwrap().registration.weight, 3);
    assert!(b.model.signed_registration(&key(3)).is_none(), "it is not exported");
    a.share(b.id(), &[], &[]);
    assert!(a.imported().is_empty());
}

#[test]
fn changes_follow_the_snapshot_and_nothing_else_is_written() {
    let (mut a, mut b) = pair();
    b.register(1, 7);
    let mut link = sync(&b, &mut a);
    let index = a.model.registration(&key(1)).unwrap().router;
    b.register(2, 7);
    b.done(Command::Drain { at: 1, key: key(1), draining: true });
    b.done(Command::RecordRouterRtts { at: 1, gateway: GatewayId(1), samples: vec![(key(2), 700)] });
    link.sync(&b, &mut a);
    let drained = a.model.registration(&key(1)).unwrap();
    assert_eq!((drained.router, drained.registration.draining.is_some()), (index, true));
    assert_eq!(a.model.router_rtt(&key(2)), Some(700));
    // The importer's operator cannot undo the peer's draining.
    a.done(Command::Drain { at: 1, key: key(1), draining: false });
    assert_eq!(a.model.draining().count(), 1);

    let applied = a.model.applied();
    (0..10).for_each(|_| link.sync(&b, &mut a));
    sync(&b, &mut a);
    assert_eq!(a.model.applied(), applied);

    b.done(Command::Deregister { at: 1, key: key(1), sequence: 2 });
    link.sync(&b, &mut a);
    assert_eq!(a.imported(), [2]);
}

#[test]
fn imports_are_not_passed_on() {
    let (mut a, mut b) = pair();
    let mut c = Cluster::new(3);
    peer(&mut a, &mut c);
    b.register(1, 7);
    a.register(2, 7);
    sync(&b, &mut a);
    sync(&a, &mut c);
    assert_eq!((a.imported(), c.imported()), (vec![1], vec![2]));
    assert_eq!(c.model.peer(a.id()).unwrap().gateways.len(), 2);
}

#[test]
fn own_routers_are_preferred_within_the_margin() {
    let (mut a, mut b) = pair();
    a.register(1, 7);
    b.register(2, 7);
    sync(&b, &mut a);
    let alias = a.model.registration(&key(2)).unwrap().registration.gateway;
    let chosen = |a: &Cluster, foreign_ms: Option<u64>| {
        let mut local = LocalState::new(GatewayId(2));
        local.rtts.insert(GatewayId(1), Duration::from_millis(30));
        local.rtts.extend(foreign_ms.map(|ms| (alias, Duration::from_millis(ms))));
        select(&a.model, &local, &Selection::default()).get(Destination::any(ProtocolId(41))).unwrap().gateway
    };
    assert_eq!([Some(19), Some(21), None].map(|ms| chosen(&a, ms)), [alias, GatewayId(1), GatewayId(1)]);
    a.set(b.id(), |settings| settings.margin_ms = 0);
    assert_eq!(chosen(&a, Some(29)), alias);
}

#[test]
fn a_new_gateway_takes_its_id_and_its_address_from_the_gateways_of_peers() {
    let (mut a, mut b) = pair();
    b.register(1, 7);
    let mut link = sync(&b, &mut a);
    let before = a.model.registration(&key(1)).unwrap().clone();
    a.add_gateway(before.registration.gateway.0);
    let after = a.model.registration(&key(1)).unwrap();
    assert_eq!(after.router, before.router);
    assert_eq!(a.model.foreign_gateway(after.registration.gateway).unwrap().id, GatewayId(1));
    assert!(a.model.foreign_gateway(before.registration.gateway).is_none());

    a.add_gateway_at(7, Ipv4Addr::new(10, 2, 0, 1));
    (0..3).for_each(|_| link.sync(&b, &mut a));
    assert_eq!((a.imported(), a.refusals(b.id())), (vec![], vec![("address", 1)]));
}

#[test]
fn a_router_moves_to_a_peer_and_back_and_keeps_its_index() {
    let (mut a, mut b) = pair();
    let mut c = Cluster::new(3);
    peer(&mut a, &mut c);
    peer(&mut b, &mut c);
    // Only one direction is shared, and the router still returns to its own cluster.
    a.share(b.id(), &["41"], &[]);
    b.share(a.id(), &[], &["41"]);
    a.register(1, 7);
    sync(&a, &mut b);
    let indices = |a: &Cluster, b: &Cluster| [a, b].map(|at| at.model.registration(&key(1)).unwrap().router);
    let before = indices(&a, &b);

    let (registration, signed) = a.certify(key(1).router, 7, 2);
    assert_eq!(
        b.register_signed((registration, SignedRegistration { guest_of: Some(a.id()), ..signed })).refusal(),
        None
    );
    sync(&b, &mut a);
    sync(&a, &mut b);
    sync(&a, &mut c);
    sync(&b, &mut c);
    assert_eq!([&a, &b, &c].map(Cluster::imported), [vec![1], vec![], vec![1]]);
    assert_eq!(indices(&a, &b), before);

    let replay = a.register_signed(a.certify(key(1).router, 7, 2));
    assert!(matches!(replay.refusal(), Some(Refusal::StaleSequence { .. })));
    a.register_signed(a.certify(key(1).router, 7, 3));
    sync(&a, &mut b);
    assert_eq!([&a, &b].map(Cluster::imported), [vec![], vec![1]]);
    assert_eq!((indices(&a, &b), b.model.peer(a.id()).unwrap().guests.len()), (before, 0));
}

#[test]
fn guests_need_the_same_prefix_and_have_a_quota() {
    let (mut a, mut b) = pair();
    sync(&b, &mut a);
    let guest = |last| {
        let (registration, signed) = Cluster::new(2).certify(key(last).router, 7, 1);
        (registration, SignedRegistration { guest_of: Some(ClusterId(2)), ..signed })
    };
    a.set(b.id(), |settings| settings.max_routers = 1);
    assert_eq!(a.register_signed(guest(1)).refusal(), None);
    assert_eq!(a.register_signed(guest(2)).refusal(), Some(&Refusal::TooManyRegistrations(1)));

    let mut config = b.model.config().clone();
    config.version += 1;
    config.dmux_prefix = "198.51.100.0/25".parse().unwrap();
    b.done(Command::PutConfig { at: 0, config });
    sync(&b, &mut a);
    assert_eq!(a.model.registrations().len(), 0);
    assert!(a.register_signed(guest(3)).refusal().is_some());
}

#[test]
fn revocations_of_both_operators_remove_an_import() {
    let (mut a, mut b) = pair();
    (1..=2).for_each(|last| b.register(last, 7));
    let mut link = sync(&b, &mut a);
    let [first, second] = [1, 2].map(|last| b.model.registration(&key(last)).unwrap().registration.chain[0]);
    a.done(Command::Revoke { at: 0, fingerprint: first, note: String::new() });
    b.done(Command::Revoke { at: 0, fingerprint: second, note: String::new() });
    link.sync(&b, &mut a);
    assert_eq!((a.imported(), &a.model.peer(b.id()).unwrap().revoked), (vec![], &[second].into()));
    a.done(Command::Unrevoke { at: 0, fingerprint: first });
    assert_eq!(a.imported(), [1]);
}

#[test]
fn removing_a_peer_undoes_all() {
    let (mut a, mut b) = pair();
    a.register(1, 7);
    b.register(2, 8);
    let mut link = sync(&a, &mut b);
    sync(&b, &mut a);
    let (registration, signed) = b.certify(key(3).router, 8, 1);
    a.register_signed((registration, SignedRegistration { guest_of: Some(b.id()), ..signed }));
    assert_eq!(a.model.registrations().len(), 3);

    a.change(PeeringChange::Remove { peer: b.id() });
    assert_eq!(a.model.registrations().map(|known| known.registration.key).collect::<Vec<_>>(), [key(1)]);
    assert_eq!((a.model.destinations().len(), a.model.reflected_gateways(Ipv4Addr::LOCALHOST).count()), (2, 0));
    assert!(a.model.signed_registration(&key(1)).is_none());
    let ended = link.exporter.poll(START, &a.model).unwrap_err();
    assert_eq!(reason(link.deliver(refusal(&a.model, &ended), &mut b)), Reason::NotPeer);
}

#[test]
fn routers_with_expired_certificates_go_also_without_a_connection() {
    let (mut a, mut b) = pair();
    b.register(1, 7);
    sync(&b, &mut a);
    let lapsed = |days: u64| lapsed_offers(later(Duration::from_hours(24 * days)), a.model.peer(b.id()).unwrap());
    assert_eq!(lapsed(1), None);
    a.change(lapsed(400).unwrap());
    assert!(a.imported().is_empty());
}
