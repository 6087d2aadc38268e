//! Registration in a cluster with a peer.

use super::*;
use crate::admission::chain::certificate_fingerprint;
use crate::model::peering::{ClusterId, Description, Import, Item, Offer, PeerSettings, PeeringChange};
use crate::model::{Destination, Fingerprint, Level as FormatLevel};

const PEER: ClusterId = ClusterId(2);

/// Adds a peer with the same prefix and this authority, with which protocol 41 is shared.
fn add_peer(site: &mut Site, authority: &Ca) {
    let (key, _) = certificate_fingerprint(&authority.der).unwrap();
    let destination = Destination::any(PROTOCOL);
    let description = Description {
        cluster: PEER,
        history: 0,
        name: "south".into(),
        prefix: site.model.config().dmux_prefix,
        addresses: vec!["192.0.2.9:51730".into()],
        controller_authorities: [key].into(),
        router_authorities: [(key, authority.der.clone())].into(),
        exports: [destination].into(),
        probe_stride: 1,
    };
    let imports = [Import { destination, authority: None }].into();
    let settings = PeerSettings { exports: [destination].into(), imports, ..PeerSettings::default() };
    site.apply(&Command::RaiseLevel { level: FormatLevel::NEWEST });
    let accept = PeeringChange::Accept { invitation: Fingerprint([0; 32]), description, authority: key, name: None };
    for change in [accept, PeeringChange::Configure { peer: PEER, settings }] {
        assert_eq!(site.apply(&change.at(0)), Reply::Done);
    }
}

#[test]
fn a_router_that_has_registered_before_its_export_is_asked_once_to_register_again() {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    add_peer(&mut site, &Ca::authority(11));
    let [answer] = &site.send(&router.keepalive())[..] else { panic!("one answer") };
    assert_eq!(refusal(answer).0, RefusalCode::NotRegistered);
    assert!(site.registered().is_some());

    router.body.sequence += 1;
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));
    assert_eq!(site.model.signed_registration(&key()).map(|signed| &signed.chain), Some(&router.chain));
    assert_eq!(site.model.penalty(&key(), site.now.unix_ms()), None);
    site.pass(ms(1_000));
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
}

#[test]
fn a_router_of_a_peer_registers_as_a_guest() {
    let (mut site, _, _) = setup();
    let authority = Ca::authority(11);
    let mut router = Router::new(&authority);
    assert_eq!(refusal(&site.register(&mut router)).0, RefusalCode::UnknownAuthority);
    add_peer(&mut site, &authority);
    site.pass(2 * REFUSAL_INTERVAL);
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));
    assert_eq!(site.model.peer(PEER).unwrap().guests.keys().collect::<Vec<_>>(), [&key()]);

    let mut stranger = Router::new(&Ca::authority(12));
    stranger.body.sequence += 1;
    assert_eq!(refusal(&site.register(&mut stranger)).0, RefusalCode::UnknownAuthority);
}

#[test]
fn a_router_that_returns_from_a_peer_right_after_its_registration_registers_again() {
    let (mut site, mut router, _) = setup();
    let authority = Ca::authority(11);
    add_peer(&mut site, &authority);
    site.register(&mut router);
    let Registration { provider, public_key, sequence, not_after, .. } = *site.registered().unwrap();
    let offer = Offer {
        provider,
        weight: 1,
        gateway: GatewayId(1),
        public_key,
        sequence: sequence + 1,
        name: String::new(),
        not_after,
        draining: false,
        rtt_us: None,
        chain: Vec::new(),
        authority: certificate_fingerprint(&authority.der).unwrap().0,
    };
    let gateway = Item::Gateway { id: GatewayId(1), name: "paris".into(), unicast: Ipv4Addr::new(192, 0, 2, 9) };
    let items = vec![gateway, Item::Router { key: key(), offer }];
    site.apply(&PeeringChange::Import { peer: PEER, revision: 0, applied: 1, items }.at(0));
    assert!(site.model.own_registration(&key()).is_none());

    router.body.sequence += 1;
    let [answer] = &site.send(&router.keepalive())[..] else { panic!("one answer") };
    assert_eq!(refusal(answer).0, RefusalCode::NotRegistered);
}
