use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};

use super::*;
use authority::{Ca, signing_key};

#[path = "../../core/src/registration/tests/authority.rs"]
mod authority;

/// 2027-01-15.
const NOW: Duration = Duration::from_secs(1_800_000_000);
const NAME: &str = "controllers.example";

struct Authority(CertifiedIssuer<'static, KeyPair>);

fn pem(name: &str, text: String) -> Pem {
    Pem { name: name.into(), text }
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn pem(&self) -> Pem {
        pem("cluster.tls.ca: ca.crt", self.0.pem())
    }

    /// A controller's certificate and key, changed by `change`.
    fn member(&self, change: impl FnOnce(&mut CertificateParams)) -> (Pem, Pem) {
        let mut params = CertificateParams::new(vec![NAME.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "berlin");
        (params.not_before, params.not_after) = (date_time_ymd(2026, 1, 1), date_time_ymd(2028, 1, 1));
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        (
            pem("cluster.tls.cert: berlin.crt", certificate.pem()),
            pem("cluster.tls.key: berlin.key", key.serialize_pem()),
        )
    }
}

#[track_caller]
fn says(outcome: Result<(), CertificateError>, words: &[&str]) {
    let said = outcome.expect_err("refused").to_string();
    for word in words {
        assert!(said.contains(word), "{said:?} should contain {word:?}");
    }
}

#[test]
fn a_valid_controller_certificate_is_accepted() {
    let authority = Authority::new();
    let (certificate, key) = authority.member(|_| ());
    assert_eq!(check_member(&certificate, &key, &authority.pem(), NAME, NOW), Ok(()));
    let (certificate, key) = authority.member(|params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    });
    assert_eq!(check_member(&certificate, &key, &authority.pem(), NAME, NOW), Ok(()));
}

#[test]
fn each_fault_names_the_file_and_the_correction() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (certificate, key) = authority.member(|_| ());
    let check = |certificate: &Pem, key: &Pem| check_member(certificate, key, &authority.pem(), NAME, NOW);

    let (expired, its_key) = authority.member(|params| params.not_after = date_time_ymd(2027, 1, 1));
    says(check(&expired, &its_key), &["berlin.crt", "CN=berlin", "expired 14 days ago", "issue a new one"]);
    let (early, its_key) = authority.member(|params| params.not_before = date_time_ymd(2027, 2, 1));
    says(check(&early, &its_key), &["berlin.crt", "valid only in 16 days", "clock"]);

    let by_another = check_member(&certificate, &key, &other.pem(), NAME, NOW);
    says(by_another, &["berlin.crt", "not issued by a CA in cluster.tls.ca: ca.crt"]);
    let by_another_name = check_member(&certificate, &key, &authority.pem(), "paris.example", NOW);
    says(by_another_name, &["berlin.crt", NAME, "\"paris.example\"", "cluster.tls.name"]);
    says(check_member(&certificate, &key, &authority.pem(), "no name", NOW), &["cluster.tls.name", "not a DNS name"]);

    let (_, foreign) = authority.member(|_| ());
    says(check(&certificate, &foreign), &["cluster.tls.key: berlin.key", "not the key of cluster.tls.cert"]);
    let (server_only, its_key) =
        authority.member(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    says(check(&server_only, &its_key), &["berlin.crt", "clientAuth"]);
    let own = pem("cluster.tls.cert: ca.crt", authority.0.pem());
    let own_key = pem("cluster.tls.key: ca.key", authority.0.key().serialize_pem());
    says(check(&own, &own_key), &["a CA's certificate", "issued to this controller"]);

    says(check(&key, &key), &["cluster.tls.key: berlin.key", "no certificate in it"]);
    says(check(&certificate, &certificate), &["cluster.tls.cert: berlin.crt", "no private key in it"]);
}

#[test]
fn a_router_certificate_is_checked_at_the_start_as_gateways_do() {
    let provider = Ca::authority(1).provider(|_| ());
    let (key, other) = (signing_key(9), signing_key(8));
    let chain = [provider.router(&key, |_| ()), provider.der.clone()];
    let at = |address: [u8; 4]| Holder::Router(address.into());
    let check = |key: &ed25519_dalek::SigningKey, holder, now| {
        check_holder("r1/router.crt", &chain, "r1/router.key", key.verifying_key().as_bytes(), holder, now)
    };
    assert_eq!(check(&key, at([203, 0, 113, 100]), NOW), Ok(()));
    says(check(&key, at([203, 0, 113, 1]), NOW), &["r1/router.crt", "does not name 203.0.113.1", "dmux ca router"]);
    says(check(&other, at([203, 0, 113, 100]), NOW), &["r1/router.key", "not the key of r1/router.crt"]);
    let late = NOW + Duration::from_secs(366 * 86_400);
    says(check(&key, at([203, 0, 113, 100]), late), &["r1/router.crt", "expired", "days ago"]);
    let mac = MacAddr([2, 0, 0, 0, 0, 7]);
    says(check(&key, Holder::Endpoint(mac), NOW), &["does not name endpoint 02:00:00:00:00:07", "dmux ca endpoint"]);
}

#[test]
fn an_expired_authority_is_reported() {
    let old = pem("authority: ca.crt", Authority::new().0.pem());
    assert_eq!(wrong_dates(&old, NOW), Ok(Vec::new()));
    let far = Duration::from_secs(100_000_000_000);
    assert!(matches!(wrong_dates(&old, far).unwrap()[..], [CertificateError::Expired { .. }]));
    assert!(wrong_dates(&pem("authority: x", String::new()), NOW).is_err());
}

#[test]
fn a_duration_just_below_a_unit_is_rounded_to_it() {
    assert_eq!(Span(Duration::from_secs(2 * 86_400) - Duration::from_millis(3)).to_string(), "2 days");
    assert_eq!(Span(Duration::from_secs(2 * 86_400 - 1)).to_string(), "47 hours");
}
