//! Lists of peers.

use std::collections::BTreeMap;

use dmux_wire::control::{ListPeers, ListPeersBody, PeerPage};

use super::*;
use crate::registration::peer_lists::{DIGEST_LIFETIME, PAGES_PER_ROUTER, PEERS_PER_PAGE};

fn request(router: &mut Router, known_digest: u64, after: Option<SocketAddrV4>) -> Vec<u8> {
    let RegisterBody { protocol, cookie, .. } = router.body.clone();
    let body = ListPeersBody { protocol, router: ROUTER, cookie, known_digest, after }.encode();
    let signature = router.key.sign(&ListPeersBody::signed_bytes(&body)).to_bytes().to_vec();
    router.pack(Kind::ListPeers(ListPeers { body, signature }))
}

fn page(site: &mut Site, request: &[u8]) -> PeerPage {
    let replies = site.send(request);
    let [Kind::PeerPage(page)] = &replies[..] else { panic!("a page, not {replies:?}") };
    page.clone()
}

/// Registers a router with the longest numbers at the other gateway.
fn add_peer(site: &mut Site, protocol: ProtocolId, number: u8) {
    let key = RegistrationKey { protocol, router: SocketAddrV4::new(Ipv4Addr::new(203, 0, 114, number), u16::MAX) };
    let own = site.registered().unwrap().clone();
    let provider = ProviderId(u32::MAX);
    let registration = Registration { key, gateway: THERE, provider, draining: Some(0), ..own };
    assert_eq!(site.apply(&Command::Register { at: 0, registration }).refusal(), None);
}

#[test]
fn a_router_gets_all_other_routers_of_its_protocol_in_pages() {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    for number in 1..=40 {
        add_peer(&mut site, PROTOCOL, number);
    }
    add_peer(&mut site, ProtocolId(40), 41);
    add_peer(&mut site, ProtocolId(42), 42);
    site.registrar.set_distances(BTreeMap::from([(THERE, Duration::from_secs(4000))]));
    let mut peers = Vec::new();
    let mut after = None;
    for expected in [PEERS_PER_PAGE, PEERS_PER_PAGE, 8] {
        let page = page(&mut site, &request(&mut router, 0, after));
        assert_eq!((page.peers.len(), page.more), (expected, expected == PEERS_PER_PAGE));
        after = page.peers.last().map(|peer| SocketAddrV4::new(peer.address.into(), u16::MAX));
        peers.extend(page.peers);
    }
    assert!(peers.iter().map(|peer| peer.address & 0xff).eq(1..=40));
    assert!(peers.iter().all(|peer| peer.gateway == 2 && peer.distance_us == Some(4_000_000_000) && peer.reachable));
}

#[test]
fn the_digest_changes_with_routers_and_their_reachability_but_not_with_distances() {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    let alone = page(&mut site, &request(&mut router, 0, None));
    assert!(alone.peers.is_empty() && alone.digest != 0);
    let mut poll = |site: &mut Site, known: &PeerPage| {
        site.pass(DIGEST_LIFETIME);
        page(site, &request(&mut router, known.digest, None))
    };
    add_peer(&mut site, PROTOCOL, 1);
    let joined = poll(&mut site, &alone);
    assert_eq!((joined.peers.len(), joined.peers[0].distance_us), (1, None));
    site.registrar.set_distances(BTreeMap::from([(THERE, ms(5))]));
    assert_eq!(poll(&mut site, &joined), PeerPage { peers: Vec::new(), ..joined.clone() });
    site.registrar.set_unreachable([THERE].into());
    assert!(!poll(&mut site, &joined).peers[0].reachable);
}

#[test]
fn a_list_needs_a_cookie_a_registration_and_its_key() {
    let (mut site, mut router, _) = setup();
    let unproven = request(&mut router, 0, None);
    let [challenge @ Kind::Challenge(_)] = &site.send(&unproven)[..] else { panic!("no challenge") };
    assert!(encode(0, challenge.clone()).unwrap().len() <= unproven.len());
    site.prove(&mut router);
    assert_eq!(refusal(&site.send(&request(&mut router, 0, None))[0]).0, RefusalCode::NotRegistered);
    site.register(&mut router);
    let valid = request(&mut router, 0, None);
    let elsewhere = SocketAddrV4::new(*ROUTER.ip(), 1);
    assert_eq!(refusal(&site.send_from(elsewhere, &valid)[0]).0, RefusalCode::AddressMismatch);
    router.key = signing_key(101);
    site.pass(REFUSAL_INTERVAL);
    assert_eq!(refusal(&site.send(&request(&mut router, 0, None))[0]).0, RefusalCode::BadSignature);
    page(&mut site, &valid);
}

#[test]
fn a_flood_of_requests_is_limited_and_spares_the_keepalives() {
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    let request = request(&mut router, 0, None);
    let before = site.registrar.verifications();
    let pages = (0..200).flat_map(|_| site.send(&request)).filter(|reply| matches!(reply, Kind::PeerPage(_))).count();
    assert_eq!(pages, PAGES_PER_ROUTER as usize);
    assert_eq!(site.registrar.verifications() - before, PAGES_PER_ROUTER.into());
    assert!(matches!(site.send(&router.keepalive())[..], [Kind::KeepaliveAck(_)]));
}
