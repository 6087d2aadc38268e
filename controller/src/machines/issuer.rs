//! The two authorities of a site. Each site has its own, so no key that issues ever leaves a machine.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use crate::internal::SITE_AUTHORITY;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{EncodePrivateKey, KeypairBytes};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose, PKCS_ED25519,
    PublicKeyData, SanType, SignatureAlgorithm,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::{Grant, Issue, Issuer, Machine, replace_file};
use crate::certificates::Role;
use crate::config::IssuerConfig;
use crate::peering::tls::Tls;
use crate::random::{random_bytes, random_u64};
use crate::registration::chain::{PROTOCOL_URN, PROVIDER_URN, certificate_fingerprint, endpoint_urn, group_urn};

/// The cluster's port accepts every certificate of its authority, so machines need another one.
const PURPOSES: [&str; 2] = ["machines", "controllers"];
/// The validity of an authority in seconds since the Unix epoch: until 2200. It ends with its site.
const AUTHORITY_VALIDITY: [u64; 2] = [0, 7_258_118_400];
/// Maximum time by which certificates are backdated in seconds, because other clocks may be behind.
const MAX_BACKDATED_S: u64 = 3600;

pub struct SiteIssuer {
    machines: rcgen::Issuer<'static, KeyPair>,
    controllers: rcgen::Issuer<'static, KeyPair>,
    pub public: Issuer,
    pub(crate) lifetime_s: u32,
    pub(crate) tls: Tls,
}

struct PublicKey([u8; 32]);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// The PEM in a key's file, which is created if it is missing.
pub fn create_key(path: &Path) -> io::Result<String> {
    if !path.try_exists()? {
        let secret_key =
            random_bytes().ok_or_else(|| io::Error::other("the operating system provides no random numbers"))?;
        replace_file(
            path,
            &KeypairBytes { secret_key, public_key: None }.to_pkcs8_pem(LineEnding::LF).map_err(io::Error::other)?,
            0o600,
        )?;
    }
    fs::read_to_string(path)
}

pub(super) fn parse_key(pem: &str) -> io::Result<KeyPair> {
    KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ED25519).map_err(io::Error::other)
}

fn params(name: &str, validity: [u64; 2]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(random_u64().into());
    [params.not_before, params.not_after] =
        validity.map(|unix_s| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s));
    params
}

impl SiteIssuer {
    /// Creates the files that the folder lacks.
    pub fn create(config: &IssuerConfig) -> io::Result<Self> {
        for purpose in PURPOSES {
            let file = config.authorities.join(purpose).with_extension("crt");
            if !file.try_exists()? {
                let mut params =
                    params(&format!("{SITE_AUTHORITY}{:08x} {purpose}", random_u64() as u32), AUTHORITY_VALIDITY);
                params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
                params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
                let key = parse_key(&create_key(&file.with_extension("key"))?)?;
                replace_file(&file, &params.self_signed(&key).map_err(io::Error::other)?.pem(), 0o644)?;
            }
        }
        Self::load(config)
    }

    pub(crate) fn load(config: &IssuerConfig) -> io::Result<Self> {
        let load = |purpose| {
            let read = |extension| fs::read_to_string(config.authorities.join(purpose).with_extension(extension));
            let pem = read("crt")?;
            io::Result::Ok((
                rcgen::Issuer::from_ca_cert_pem(&pem, parse_key(&read("key")?)?).map_err(io::Error::other)?,
                pem,
            ))
        };
        let (machines, machines_authority) = load(PURPOSES[0])?;
        let (controllers, controllers_authority) = load(PURPOSES[1])?;

        let der = CertificateDer::from_pem_slice(machines_authority.as_bytes()).map_err(io::Error::other)?;
        let (fingerprint, _) = certificate_fingerprint(&der).map_err(io::Error::other)?;
        let public = Issuer {
            host: config.host.clone(),
            fingerprint,
            machines_authority,
            controllers_authority,
            has_one_address: false,
        };
        Ok(Self {
            tls: super::tls(der, machines.key())?,
            machines,
            controllers,
            public,
            lifetime_s: config.certificate_lifetime_s,
        })
    }

    /// The certificates of a machine, by the names of their files. `host` is that of a site.
    pub fn issue(
        &self,
        machine: &Machine,
        host: String,
        unix_s: u64,
    ) -> Result<(Issue, Vec<(String, String)>), rcgen::Error> {
        let lifetime = u64::from(self.lifetime_s);
        let start = unix_s.saturating_sub(MAX_BACKDATED_S.min(lifetime / 6));
        let sign = |file: &str, issuer, names| {
            let mut params = params(&machine.name, [start, start + lifetime]);
            params.subject_alt_names = names;
            params
                .signed_by(&PublicKey(machine.public_key), issuer)
                .map(|certificate| (file.to_owned(), certificate.pem()))
        };

        let mut names = vec![SanType::IpAddress(machine.address().into())];
        for urn in machine.grants.iter().flat_map(urns) {
            names.push(SanType::URI(urn.try_into()?));
        }
        let mut files = vec![sign("machine.crt", &self.machines, names)?];
        if machine.gateway().is_some() {
            let names = CertificateParams::new([host.clone(), "controllers.dmux".to_owned()])?.subject_alt_names;
            files.push(sign("controller.crt", &self.controllers, names)?);
        }
        Ok((
            Issue {
                issuer: self.public.fingerprint,
                renew_at: renewal_time(start, self.lifetime_s),
                grants: machine.grants.clone(),
                host,
            },
            files,
        ))
    }
}

/// The time at which a certificate that is valid from `start_s` on is renewed, in seconds since the Unix epoch.
pub(super) fn renewal_time(start_s: u64, lifetime_s: u32) -> u64 {
    start_s + u64::from(lifetime_s) * 2 / 3
}

fn urns(grant: &Grant) -> Vec<String> {
    match grant {
        Grant::Site { .. } | Grant::Client => Vec::new(),
        Grant::Router { protocol, provider } => {
            vec![format!("{PROVIDER_URN}{provider}"), format!("{PROTOCOL_URN}{protocol}")]
        }
        Grant::Member { group } => vec![group_urn(*group)],
        Grant::Endpoint { mac } => vec![endpoint_urn(*mac)],
        Grant::Operator { role } => role.parse().into_iter().map(Role::urn).collect(),
    }
}
