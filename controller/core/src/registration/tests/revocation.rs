//! Certificates with revoked keys.

use super::*;
use crate::internal::is_authority_removed;
use crate::model::Level;
use crate::registration::chain::certificate_fingerprint;

fn revoke(site: &mut Site, certificate: &[u8]) -> Reply {
    let (fingerprint, note) = certificate_fingerprint(certificate).unwrap();
    let at = site.now.unix_ms();
    site.apply(&Command::Revoke { at, fingerprint, note })
}

#[test]
fn a_revoked_router_is_removed_and_refused() {
    let (mut site, mut router, authority) = setup();
    site.register(&mut router);
    site.tick();
    let certificate = router.chain[0].clone();
    assert_eq!(revoke(&mut site, &certificate), Reply::Revoked { registrations: 1, metalinks: 0 });
    assert_eq!(site.registered(), None);
    site.tick();
    assert_eq!(site.registrar.load().0, 0, "its gateway has no session with it");
    assert_eq!(refusal(&site.send(&router.keepalive())[0]).0, RefusalCode::Revoked);
    site.pass(Duration::from_secs(1));
    router.body.sequence += 1;
    let (code, text) = (site.register(&mut router), "is revoked");
    assert_eq!(refusal(&code).0, RefusalCode::Revoked);
    assert!(refusal(&code).1.contains(text));

    // A renewed certificate with the same key is refused; one with a different key is accepted.
    site.pass(Duration::from_secs(2));
    let provider = authority.provider(|_| ());
    router.chain[0] = provider.router(&router.key, |p| p.not_after = date_time_ymd(2029, 1, 1));
    router.body.sequence += 1;
    assert_eq!(refusal(&site.register(&mut router)).0, RefusalCode::Revoked);
    site.pass(Duration::from_secs(2));
    router.key = signing_key(103);
    router.chain[0] = provider.router(&router.key, |_| ());
    router.body.sequence += 1;
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));
}

#[test]
fn revoking_a_provider_removes_only_its_routers() {
    let (mut site, mut router, authority) = setup();
    site.register(&mut router);
    let provider = router.chain[1].clone();
    // A router of a different provider, two levels below the authority.
    let upper = authority.provider(|p| p.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)));
    let lower = upper.provider(|p| p.subject_alt_names.clear());
    let mut other = Router::new(&authority);
    other.body.router.set_port(4001);
    other.chain = vec![lower.router(&other.key, |_| ()), lower.der.clone(), upper.der.clone()];
    site.register(&mut other);
    let key = RegistrationKey { protocol: PROTOCOL, router: other.body.router };
    assert_eq!(site.model.registration(&key).unwrap().registration.chain.len(), 3);

    assert_eq!(revoke(&mut site, &lower.der), Reply::Revoked { registrations: 1, metalinks: 0 });
    assert!(site.registered().is_some() && site.model.registration(&key).is_none());
    assert_eq!(revoke(&mut site, &provider), Reply::Revoked { registrations: 1, metalinks: 0 });
    assert_eq!(site.registered(), None);
}

#[test]
fn a_revocation_can_be_undone() {
    let (mut site, mut router, _) = setup();
    let certificate = router.chain[1].clone();
    revoke(&mut site, &certificate);
    assert_eq!(refusal(&site.register(&mut router)).0, RefusalCode::Revoked);
    let (fingerprint, _) = certificate_fingerprint(&certificate).unwrap();
    assert_eq!(site.apply(&Command::Unrevoke { at: 1, fingerprint }), Reply::Done);
    site.pass(Duration::from_secs(2));
    router.body.sequence += 1;
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));
}

#[test]
fn a_lagging_gateway_cannot_register_a_revoked_router() {
    let (mut site, mut router, _) = setup();
    site.prove(&mut router);
    let lagging = site.model.clone();
    let certificate = router.chain[0].clone();
    revoke(&mut site, &certificate);
    let message = router.register();
    let effects = site.registrar.handle(site.now, &lagging, ROUTER, REGISTRATION, &message);
    assert!(matches!(effects[..], [Effect::Propose { .. }]));
    assert_eq!(refusal(&site.carry_out(effects)[0]).0, RefusalCode::Revoked);
    assert_eq!(site.registered(), None);
}

#[test]
fn a_revocation_right_after_the_registration_ends_the_session_at_the_next_keepalive() {
    let (mut site, mut router, _) = setup();
    site.prove(&mut router);
    let effects = site.registrar.handle(site.now, &site.model, ROUTER, REGISTRATION, &router.register());
    let [Effect::Propose { token, command }] = &effects[..] else { panic!("{effects:?}") };
    // Both commands are applied here before the registrar receives the outcome of the first.
    let reply = site.apply(command);
    let certificate = router.chain[0].clone();
    assert_eq!(revoke(&mut site, &certificate), Reply::Revoked { registrations: 1, metalinks: 0 });
    site.tick();
    site.registrar.on_committed(site.now, *token, Ok(reply));
    let replies = site.send(&router.keepalive());
    assert_eq!(refusal(&replies[0]).0, RefusalCode::Revoked);
    assert_eq!(site.registrar.load().0, 0);

    // Or between two keepalives, before the registrar reads the state again.
    let (mut site, mut router, _) = setup();
    site.register(&mut router);
    let certificate = router.chain[1].clone();
    revoke(&mut site, &certificate);
    assert_eq!(refusal(&site.send(&router.keepalive())[0]).0, RefusalCode::Revoked);
    assert_eq!(site.registrar.load().0, 0);
    let (fingerprint, _) = certificate_fingerprint(&certificate).unwrap();
    site.apply(&Command::Unrevoke { at: 1, fingerprint });
    site.pass(Duration::from_secs(2));
    assert_eq!(refusal(&site.send(&router.keepalive())[0]).0, RefusalCode::NotRegistered, "it was taken back");
}

#[test]
fn only_a_missing_authority_counts_as_removed() {
    let old = Ca::authority(10).der;
    let new = Ca::authority(11).der;
    let only_old = Authorities::from_der(std::slice::from_ref(&old)).unwrap();
    let only_new = Authorities::from_der(std::slice::from_ref(&new)).unwrap();
    let both = Authorities::from_der(&[new, old]).unwrap();

    assert!(!is_authority_removed(&only_old, &only_old));
    assert!(!is_authority_removed(&only_old, &both));
    assert!(is_authority_removed(&both, &only_new));
    assert!(is_authority_removed(&only_old, &only_new));
}

fn raise_level(site: &mut Site) {
    site.registrar.record_authorities();
    assert_eq!(site.apply(&Command::RaiseLevel { level: Level::NEWEST }), Reply::Done);
}

#[test]
fn a_router_ends_with_its_authority_without_the_registrar_that_has_verified_it() {
    let (mut site, mut router, authority) = setup();
    raise_level(&mut site);
    site.register(&mut router);

    assert_eq!(revoke(&mut site, &authority.der), Reply::Revoked { registrations: 1, metalinks: 0 });
    assert_eq!(site.registered(), None);
}

#[test]
fn a_router_from_before_the_upgrade_has_to_show_its_chain_again() {
    let (mut site, mut router, authority) = setup();
    site.register(&mut router);
    site.registrar = registrar(HERE, &authority);
    raise_level(&mut site);
    site.tick();

    site.prove(&mut router);
    for _ in 0..2 {
        assert_eq!(refusal(&site.send(&router.keepalive())[0]).0, RefusalCode::NotRegistered);
        assert!(site.registered().is_some());
    }

    router.body.sequence += 1;
    assert!(matches!(site.register(&mut router), Kind::Accepted(_)));
    assert_eq!(revoke(&mut site, &authority.der), Reply::Revoked { registrations: 1, metalinks: 0 });
}
