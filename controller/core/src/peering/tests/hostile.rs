//! Peers that lie and flood.

use prost::Message;
use wire::item::Kind;

use super::*;

fn update(number: u64, more: bool, items: impl IntoIterator<Item = Kind>) -> wire::Message {
    let items = items.into_iter().map(|kind| wire::Item { kind: Some(kind) }).collect();
    wire::Message {
        kind: Some(wire::message::Kind::Update(wire::Update { number, applied: 99, more, cluster: None, items })),
    }
}

fn export((_, signed): (Registration, SignedRegistration)) -> wire::Router {
    let SignedRegistration { body, signature, chain, authority, .. } = signed;
    wire::Router { body, chain, signature, authority: authority.0.to_vec(), gateway: 1, draining: false, rtt_us: None }
}

/// A cluster with its own router 1, the peer's router 2, and the connection after its first update.
fn connected() -> (Cluster, Cluster, Link) {
    let (mut a, mut b) = pair();
    a.share(b.id(), &[], &["41:7"]);
    a.register(1, 7);
    b.register(2, 7);
    let link = sync(&b, &mut a);
    (a, b, link)
}

fn registrations(cluster: &Cluster) -> Vec<crate::model::Registered> {
    cluster.model.registrations().cloned().collect()
}

#[test]
fn unacceptable_routers_are_counted_once_and_change_nothing() {
    let (mut a, b, mut link) = connected();
    let before = registrations(&a);
    let at = |address: [u8; 4]| export(b.certify(SocketAddrV4::new(address.into(), 4000), 7, 1));
    let stranger = export(Cluster::new(3).certify(key(3).router, 7, 1));
    let routers = [
        at([198, 51, 100, 9]),
        at([10, 1, 0, 2]),
        export(b.certify(key(4).router, 8, 1)),
        stranger,
        wire::Router { authority: b.authority.0.to_vec(), ..export(Cluster::new(3).certify(key(5).router, 7, 1)) },
        wire::Router { signature: vec![0; 64], ..at([203, 0, 113, 6]) },
        // The certificate is of another provider, and of another address.
        wire::Router { chain: export(b.certify(key(7).router, 8, 1)).chain, ..at([203, 0, 113, 7]) },
        wire::Router { chain: at([203, 0, 113, 9]).chain, ..at([203, 0, 113, 8]) },
    ];
    link.elapsed += HEARTBEAT;
    link.deliver(update(2, false, routers.map(Kind::Router)), &mut a).unwrap();
    for number in 3..50 {
        link.elapsed += HEARTBEAT;
        link.deliver(update(number, false, []), &mut a).unwrap();
    }
    assert_eq!(a.refusals(b.id()), [("address", 2), ("not-imported", 1), ("untrusted", 5)]);
    assert_eq!(registrations(&a), before);
}

#[test]
fn an_import_may_trust_one_authority_only() {
    let (mut a, b, _) = connected();
    a.share(b.id(), &[], &[&format!("41:7@{}", Cluster::new(3).authority)]);
    sync(&b, &mut a);
    assert_eq!((a.imported(), a.refusals(b.id())), (vec![], vec![("untrusted", 1)]));
    a.share(b.id(), &[], &[&format!("41:7@{}", b.authority)]);
    sync(&b, &mut a);
    assert_eq!(a.imported(), [2]);
}

#[test]
fn a_peer_can_neither_replace_nor_revoke_nor_lock_out_an_own_router() {
    let (mut a, b, mut link) = connected();
    let before = registrations(&a);
    let own = &before[0].registration;
    let squatter = Kind::Router(export(b.certify(own.key.router, 7, u64::MAX)));
    link.deliver(update(2, false, [squatter, Kind::Revoked(own.chain[0].0.to_vec())]), &mut a).unwrap();
    assert_eq!(registrations(&a), before);
    a.done(Command::Deregister { at: 0, key: key(1), sequence: 2 });
    assert_eq!(a.imported(), [1, 2]);
    assert_eq!(a.register_signed(a.certify(key(1).router, 7, 3)).refusal(), None);
    assert_eq!(a.imported(), [2]);
}

#[test]
fn a_peer_cannot_harm_the_routers_and_gateways_of_another() {
    let (mut a, b, mut link) = connected();
    let mut c = Cluster::new(3);
    peer(&mut a, &mut c);
    c.register(3, 7);
    sync(&c, &mut a);
    let before = registrations(&a);
    let mut description = b.model.description(Some(a.id())).unwrap();
    description.router_authorities.insert(c.authority, c.ca.der.clone());
    let items = [
        Kind::Revoked(before[2].registration.chain[0].0.to_vec()),
        Kind::Router(export(b.certify(key(3).router, 7, u64::MAX))),
        Kind::Gateway(wire::Gateway { id: 9, name: "\x1b[2J".into(), address: Ipv4Addr::new(10, 3, 0, 1).to_bits() }),
    ];
    let Some(wire::message::Kind::Update(lie)) = update(2, false, items).kind else { panic!() };
    let lie = wire::Update { cluster: Some(messages::to_cluster(&description)), ..lie };
    link.deliver(wire::Message { kind: Some(wire::message::Kind::Update(lie)) }, &mut a).unwrap();
    assert_eq!(registrations(&a), before);
    assert_eq!(a.model.peer(b.id()).unwrap().gateways.len(), 2);
}

#[test]
fn gaps_and_repeats_in_the_numbers_end_the_connection() {
    for number in [0, 1, 3] {
        let (mut a, _, mut link) = connected();
        let before = a.model.clone();
        let removal = Kind::NoRouter(messages::to_router_key(key(2)));
        assert_eq!(reason(link.deliver(update(number, false, [removal]), &mut a)), Reason::Numbering);
        assert_eq!(a.model, before);
    }
}

#[test]
fn a_million_exports_are_refused_at_the_quota_and_none_is_used() {
    let (mut a, b, _) = connected();
    let before = a.model.clone();
    let mut link = Link::open(&b, &a).unwrap();
    let sample = export(b.certify(key(3).router, 7, 1));
    let mut body = RegisterBody::decode(&sample.body).unwrap();
    let refused = (1..=1_000_000_u32).find_map(|n| {
        body.router.set_ip(Ipv4Addr::from_bits(0x0b00_0000 + n));
        let router = Kind::Router(wire::Router { body: body.encode(), ..sample.clone() });
        link.deliver(update(n.into(), true, [router]), &mut a).err().map(|refusal| (n, refusal.reason))
    });
    assert_eq!(refused, Some((PeerSettings::default().max_routers + 1, Reason::Quota)));
    assert_eq!(a.model, before);
}

#[test]
fn a_flood_of_changes_causes_at_most_a_hundred_writes_a_second() {
    let (mut a, b, mut link) = connected();
    let router = Kind::Router(export(b.certify(key(3).router, 7, 1)));
    let removal = Kind::NoRouter(messages::to_router_key(key(3)));
    for number in 2..1_000 {
        let item = if number % 2 == 0 { router.clone() } else { removal.clone() };
        link.deliver(update(number, false, [item]), &mut a).unwrap();
    }
    let burst = Duration::from_secs(2);
    assert!(
        link.writes > 900 && link.writes as f64 <= 100.0 * (link.elapsed + burst).as_secs_f64(),
        "{:?}",
        link.elapsed
    );
}

#[test]
fn a_change_that_never_ends_ends_the_connection() {
    let (mut a, _, mut link) = connected();
    let refused = (2..100).find_map(|number| {
        link.elapsed += HEARTBEAT;
        link.deliver(update(number, true, []), &mut a).err()
    });
    assert_eq!(refused.map(|refusal| refusal.reason), Some(Reason::Quota));
}

#[test]
fn no_damaged_update_harms_an_own_router() {
    let (a, b, _) = connected();
    let own = a.model.registration(&key(1)).cloned();
    let bytes = Link::open(&b, &a).unwrap().exporter.poll(START, &b.model).unwrap()[0].encode_to_vec();
    let mut accepted = 0;
    for at in (0..bytes.len()).step_by(7) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1 << (at % 8);
        let Ok(message) = wire::Message::decode(&damaged[..]) else { continue };
        let mut copy = Cluster { model: a.model.clone(), ..Cluster::new(1) };
        accepted += usize::from(Link::open(&b, &copy).unwrap().deliver(message, &mut copy).is_ok());
        assert_eq!(copy.model.registration(&key(1)).cloned(), own);
    }
    assert!(accepted > 50, "{accepted}");
}
