use super::*;

#[test]
fn a_token_works_once() {
    let [mut a, mut b, mut c] = [1, 2, 3].map(Cluster::new);
    let token = a.invite(1, None);
    b.accept(&token, &mut a).unwrap();
    assert_eq!(a.model.peer_named("c2").unwrap().settings, PeerSettings::default());
    assert_eq!(reason(b.accept(&token, &mut a)), Reason::TokenUsed);
    assert_eq!(reason(c.accept(&token, &mut a)), Reason::TokenUsed);

    // The acceptor forgets the peer, after the inviter has seen it.
    sync(&b, &mut a);
    b.change(PeeringChange::Remove { peer: a.id() });
    assert_eq!(reason(b.accept(&token, &mut a)), Reason::TokenUsed);
    assert_eq!((a.model.peers().len(), c.model.peers().len()), (1, 0));
}

#[test]
fn an_acceptor_that_has_missed_the_answer_presents_the_token_again() {
    let [mut a, mut b] = [1, 2].map(Cluster::new);
    let token = a.invite(1, Some("south"));
    b.present(START, &token, &mut a).unwrap();
    b.accept(&token, &mut a).unwrap();
    assert_eq!(a.model.peers().map(|peer| &peer.name).collect::<Vec<_>>(), ["south"]);
}

#[test]
fn expired_unknown_and_own_tokens_are_refused() {
    let [mut a, b] = [1, 2].map(Cluster::new);
    let token = a.invite(1, None);
    let late = later(Duration::from_secs(60));
    assert_eq!(reason(token.check(&b.model, late.unix_ms(), None)), Reason::TokenExpired);
    assert_eq!(reason(b.present(late, &token, &mut a)), Reason::TokenExpired);
    assert_eq!(reason(b.present(START, &Token { secret: [2; 32], ..token.clone() }, &mut a)), Reason::TokenInvalid);
    assert_eq!(reason(token.check(&a.model, START.unix_ms(), None)), Reason::Oneself);
    assert_eq!(reason(Cluster::new(1).present(START, &token, &mut a)), Reason::Oneself);
    assert_eq!(a.model.peers().len(), 0);
}

#[test]
fn every_mistyped_or_missing_character_of_a_token_is_noticed() {
    let token = Cluster::new(1).invite(1, None);
    let text = token.text();
    assert_eq!(Token::parse(&format!(" {}\r\n  {}\n", &text[..40], &text[40..])), Ok(token.clone()));
    for at in 0..text.len() {
        let other = if &text[at..=at] == "x" { "y" } else { "x" };
        for wrong in [format!("{}{other}{}", &text[..at], &text[at + 1..]), text[..at].to_owned()] {
            assert_eq!(reason(Token::parse(&wrong)), Reason::TokenInvalid, "{wrong}");
        }
    }
    assert_eq!(reason(Token::parse(&text.replace("peer-1.", "peer-2."))), Reason::LaterRelease);
    assert!(!format!("{token:?}").contains("secret"));
}

#[test]
fn controllers_need_a_valid_certificate_of_their_cluster() {
    let (mut a, b) = pair();
    let stranger = Cluster::new(3);
    let check =
        |a: &Cluster, now, chain: &[Vec<u8>]| admit(&a.model, now, chain, hello(&b.model, a.id(), None).unwrap());
    check(&a, START, &b.chain).unwrap();
    let borrowed_authority = [stranger.chain[0].clone(), b.ca.der.clone()];
    for chain in [&stranger.chain[..], &borrowed_authority, &b.chain[..1], &b.chain[1..], &[vec![1, 2, 3]], &[]] {
        assert_eq!(reason(check(&a, START, chain)), Reason::Certificate);
    }
    assert_eq!(reason(check(&a, later(Duration::from_hours(24 * 400)), &b.chain)), Reason::Certificate);
    assert_eq!(reason(Link::open(&stranger, &b)), Reason::NotPeer);
    let (fingerprint, _) = certificate_fingerprint(&b.chain[0]).unwrap();
    a.done(Command::Revoke { at: 0, fingerprint, note: String::new() });
    assert_eq!(reason(check(&a, START, &b.chain)), Reason::Certificate);
}

#[test]
fn the_holder_of_a_token_cannot_take_the_place_of_another_peer() {
    let (mut a, b) = pair();
    let mut impostor = Cluster::new(3);
    impostor.model = Cluster::new(2).model;
    let listener = Cluster::new(3).model.listeners().values().next().cloned();
    impostor.change(PeeringChange::PutListener { gateway: GatewayId(1), listener, nonce: 0 });
    let token = a.invite(9, None);
    assert_eq!(reason(impostor.present(START, &token, &mut a)), Reason::Conflict);
    // The operator may confirm that the peer has new authorities.
    let token = a.invite(10, Some("c2"));
    impostor.present(START, &token, &mut a).unwrap();
    let peer = a.model.peer(b.id()).unwrap();
    assert_eq!(
        (&peer.description.controller_authorities, peer.settings.exports.len()),
        (&[impostor.authority].into(), 1)
    );
}

#[test]
fn a_peer_that_is_restored_from_a_backup_is_refused_until_both_peer_again() {
    let (mut a, mut b) = pair();
    let backup = b.model.clone();
    b.register(1, 7);
    sync(&b, &mut a);
    let before = a.model.clone();

    // A copied directory has an older log index, and a restored backup another history.
    b.model = backup;
    assert_eq!(reason(Link::open(&b, &a)), Reason::Restored);
    b.model.mark_restored(99);
    (2..20).for_each(|last| b.register(last, 7));
    assert_eq!(reason(Link::open(&b, &a)), Reason::Restored);
    assert_eq!(reason(Link::open(&a, &b)), Reason::Restored);
    assert_eq!(a.model, before);

    let token = b.invite(5, None);
    a.accept(&token, &mut b).unwrap();
    assert_eq!(a.imported(), [1]);
    sync(&b, &mut a);
    assert_eq!(a.imported(), (2..10).collect::<Vec<_>>());
}

#[test]
fn a_peer_of_a_later_release_is_refused() {
    let (a, b) = pair();
    let Some(wire::message::Kind::Hello(first)) = hello(&b.model, a.id(), None).unwrap().kind else { panic!() };
    let message = |kind| wire::Message { kind: Some(kind) };
    let answer = wire::Welcome { oldest_version: 2, cluster: first.cluster.clone(), applied: 99 };
    assert_eq!(reason(welcomed(&a.model, b.id(), message(wire::message::Kind::Welcome(answer)))), Reason::LaterRelease);
    let request = message(wire::message::Kind::Hello(wire::Hello { oldest_version: 2, ..first }));
    assert_eq!(reason(admit(&a.model, START, &b.chain, request)), Reason::LaterRelease);
}

#[test]
fn each_change_of_a_description_reaches_a_connected_peer() {
    let (mut a, mut b) = pair();
    let mut link = sync(&b, &mut a);
    let next = Cluster::new(3);
    let changes: [&dyn Fn(&mut Listener); 4] = [
        &|listener| listener.name = "renamed".into(),
        &|listener| listener.address = "10.9.9.9:1".into(),
        &|listener| listener.controller_authorities.extend([next.authority]),
        &|listener| listener.router_authorities = [(next.authority, next.ca.der.clone())].into(),
    ];
    let id = a.id();
    let mut arrives = |b: &Cluster| {
        let before = a.model.peer(b.id()).unwrap().description.clone();
        link.sync(b, &mut a);
        assert_eq!(a.model.peer(b.id()).unwrap().description, b.model.description(Some(id)).unwrap());
        assert_ne!(a.model.peer(b.id()).unwrap().description, before);
    };

    for change in changes {
        let mut listener = b.model.listeners()[&GatewayId(1)].clone();
        change(&mut listener);
        b.change(PeeringChange::PutListener { gateway: GatewayId(1), listener: Some(listener), nonce: 0 });
        arrives(&b);
    }
    b.share(id, &["41", "42"], &["41"]);
    arrives(&b);
    let mut config = b.model.config().clone();
    config.version += 1;
    config.dmux_prefix = "198.51.100.0/23".parse().unwrap();
    b.done(Command::PutConfig { at: 0, config });
    arrives(&b);
}

#[test]
fn a_group_needs_a_prefix_that_no_peer_announces() {
    use crate::model::{AnycastPrefix, Group};

    let address = "198.51.100.200:80/tcp".parse().unwrap();
    assert!(pair().0.model.check_new_group(address).unwrap_err().contains("dmux prefix create"));

    for with_group in [0, 1] {
        let mut both = [1, 2].map(Cluster::new);
        both[with_group].done(Command::PutGroup {
            at: 0,
            group: Group { address, name: "web".into(), policy: Default::default() },
        });
        let token = both[0].invite(1, None);
        let accept = |[a, b]: &mut [Cluster; 2]| b.accept(&token, a);
        assert!(accept(&mut both).unwrap_err().text.contains("dmux prefix create"));

        let prefix = AnycastPrefix {
            prefix: "198.51.100.128/25".parse().unwrap(),
            gateways: [GatewayId(1)].into(),
            registration: [198, 51, 100, 130].into(),
            shared: false,
        };
        both[with_group].done(Command::PutPrefix { at: 0, prefix });
        accept(&mut both).unwrap();
        assert!(both[with_group].model.peer_at_group(address).is_none());
    }
}
