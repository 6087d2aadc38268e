//! Certificate authorities for tests, also for those of the crate `dmux-controller`.

use std::net::Ipv4Addr;

use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::EncodePrivateKey;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519, SanType, date_time_ymd};

pub(crate) const ROUTER_ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 100);

pub(crate) fn signing_key(seed: u8) -> SigningKey {
    SigningKey::from_bytes(&[seed; 32])
}

fn rcgen_key(key: &SigningKey) -> KeyPair {
    let der = key.to_pkcs8_der().unwrap();
    KeyPair::from_pkcs8_der_and_sign_algo(&der.as_bytes().into(), &PKCS_ED25519).unwrap()
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(2026, 1, 1);
    params.not_after = date_time_ymd(2028, 1, 1);
    params
}

pub(crate) fn uri(text: &str) -> SanType {
    SanType::URI(text.try_into().unwrap())
}

/// A certificate authority.
pub(crate) struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) der: Vec<u8>,
    /// Levels below the root authority; each level has its own name and key.
    level: u8,
}

impl Ca {
    pub(crate) fn authority(seed: u8) -> Self {
        let mut params = params(&format!("authority {seed}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = rcgen_key(&signing_key(seed));
        let der = params.self_signed(&key).unwrap().der().to_vec();
        Self { issuer: Issuer::new(params, key), der, level: 0 }
    }

    /// A CA certificate for a provider of protocol 41, with changes.
    pub(crate) fn provider(&self, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let level = self.level + 1;
        let mut params = params(&format!("provider {level}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.subject_alt_names = vec![uri("urn:dmux:provider:7"), uri("urn:dmux:protocol:41")];
        change(&mut params);
        let key = rcgen_key(&signing_key(50 + level));
        let der = params.signed_by(&key, &self.issuer).unwrap().der().to_vec();
        Self { issuer: Issuer::new(params, key), der, level }
    }

    /// The certificate of a router at [`ROUTER_ADDRESS`], with changes.
    pub(crate) fn router(&self, key: &SigningKey, change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
        self.router_with(&rcgen_key(key), change)
    }

    pub(crate) fn router_with(&self, key: &KeyPair, change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
        let mut params = params("r1");
        params.subject_alt_names = vec![SanType::IpAddress(ROUTER_ADDRESS.into())];
        change(&mut params);
        params.signed_by(key, &self.issuer).unwrap().der().to_vec()
    }
}
