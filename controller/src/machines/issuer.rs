//! The two CAs of a site (a gateway): one for machines, and one for controllers. Each site has its own, so no key that
//! issues ever leaves a machine.
//!
//! `dmux up` and `dmux join` create their files. The controller loads them, and issues certificates to the machines
//! that ask it. A certificate names its holder's grants as URIs, which gateways check when a router, a member or an
//! endpoint registers.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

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
use crate::internal::SITE_AUTHORITY;
use crate::peering::tls::Tls;
use crate::random::{random_bytes, random_u64};
use crate::registration::chain::{PROTOCOL_URN, PROVIDER_URN, certificate_fingerprint, endpoint_urn, group_urn};

/// The file names of the two CAs. The cluster's port accepts every certificate of its CA, so machines need another one.
const MACHINES: &str = "machines";
const CONTROLLERS: &str = "controllers";
/// The validity of a CA in seconds since the Unix epoch: until 2200. It ends with its site.
const AUTHORITY_VALIDITY: Range<u64> = 0..7_258_118_400;
/// Maximum time by which certificates are backdated in seconds, because other clocks may be behind.
const MAX_BACKDATED_S: u64 = 3600;

/// The CAs of this gateway, with their private keys.
pub struct SiteIssuer {
    machines: rcgen::Issuer<'static, KeyPair>,
    controllers: rcgen::Issuer<'static, KeyPair>,
    /// What the cluster records about them.
    pub public: Issuer,
    /// The lifetime of the certificates that they issue, in seconds.
    pub(crate) lifetime_s: u32,
    /// The identity of the listener for machines, which is the CA for machines itself.
    pub(crate) tls: Tls,
}

/// A machine's Ed25519 key, in the form that rcgen certifies.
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
        let pem =
            KeypairBytes { secret_key, public_key: None }.to_pkcs8_pem(LineEnding::LF).map_err(io::Error::other)?;
        replace_file(path, &pem, 0o600)?;
    }
    fs::read_to_string(path)
}

/// Parses an Ed25519 key in PKCS #8.
pub(super) fn parse_key(pem: &str) -> io::Result<KeyPair> {
    KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ED25519).map_err(io::Error::other)
}

/// The fields that all certificates have. `validity` is in seconds since the Unix epoch.
fn common_params(name: &str, validity: Range<u64>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(random_u64().into());
    let unix_epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = unix_epoch + Duration::from_secs(validity.start);
    params.not_after = unix_epoch + Duration::from_secs(validity.end);
    params
}

/// Creates the certificate of a CA, and its key, unless they exist.
fn create_authority(directory: &Path, purpose: &str) -> io::Result<()> {
    let file = directory.join(purpose).with_extension("crt");
    if file.try_exists()? {
        return Ok(());
    }

    // The random part tells the CAs of different sites apart.
    let name = format!("{SITE_AUTHORITY}{:08x} {purpose}", random_u64() as u32);
    let mut params = common_params(&name, AUTHORITY_VALIDITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let key = parse_key(&create_key(&file.with_extension("key"))?)?;
    let certificate = params.self_signed(&key).map_err(io::Error::other)?;
    replace_file(&file, &certificate.pem(), 0o644)
}

/// Reads a CA. Also returns its certificate in PEM.
fn load_authority(directory: &Path, purpose: &str) -> io::Result<(rcgen::Issuer<'static, KeyPair>, String)> {
    let file = directory.join(purpose);
    let pem = fs::read_to_string(file.with_extension("crt"))?;
    let key = parse_key(&fs::read_to_string(file.with_extension("key"))?)?;
    let authority = rcgen::Issuer::from_ca_cert_pem(&pem, key).map_err(io::Error::other)?;
    Ok((authority, pem))
}

/// A machine's certificate with these names, in PEM.
fn sign(
    authority: &rcgen::Issuer<'static, KeyPair>,
    machine: &Machine,
    names: Vec<SanType>,
    validity: Range<u64>,
) -> Result<String, rcgen::Error> {
    let mut params = common_params(&machine.name, validity);
    params.subject_alt_names = names;
    Ok(params.signed_by(&PublicKey(machine.public_key), authority)?.pem())
}

impl SiteIssuer {
    /// Creates the files that the directory lacks.
    pub fn create(config: &IssuerConfig) -> io::Result<Self> {
        create_authority(&config.authorities, MACHINES)?;
        create_authority(&config.authorities, CONTROLLERS)?;
        Self::load(config)
    }

    /// Reads the files of both CAs.
    pub(crate) fn load(config: &IssuerConfig) -> io::Result<Self> {
        let (machines, machines_authority) = load_authority(&config.authorities, MACHINES)?;
        let (controllers, controllers_authority) = load_authority(&config.authorities, CONTROLLERS)?;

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

    /// The certificates of a machine, as the names and the texts of their files, and the [`Issue`] that describes them.
    /// `host` is the address or name of a machine that is a site, and `unix_s` the present time.
    pub fn issue(
        &self,
        machine: &Machine,
        host: String,
        unix_s: u64,
    ) -> Result<(Issue, Vec<(String, String)>), rcgen::Error> {
        let lifetime = u64::from(self.lifetime_s);
        // A short-lived certificate is backdated by a sixth of its life at most, so that most of it remains.
        let start = unix_s.saturating_sub(MAX_BACKDATED_S.min(lifetime / 6));
        let validity = start..start + lifetime;

        let mut names = vec![SanType::IpAddress(machine.address().into())];
        for urn in machine.grants.iter().flat_map(urns) {
            names.push(SanType::URI(urn.try_into()?));
        }
        let mut files = vec![("machine.crt".to_owned(), sign(&self.machines, machine, names, validity.clone())?)];
        if machine.gateway().is_some() {
            let names = CertificateParams::new([host.clone(), "controllers.dmux".to_owned()])?.subject_alt_names;
            files.push(("controller.crt".to_owned(), sign(&self.controllers, machine, names, validity)?));
        }

        let issue = Issue {
            issuer: self.public.fingerprint,
            renew_at: renewal_time(start, self.lifetime_s),
            grants: machine.grants.clone(),
            host,
        };
        Ok((issue, files))
    }
}

/// The time at which a certificate that is valid from `start_s` on is renewed, in seconds since the Unix epoch: after
/// two thirds of its life.
pub(super) fn renewal_time(start_s: u64, lifetime_s: u32) -> u64 {
    start_s + u64::from(lifetime_s) * 2 / 3
}

/// The URIs by which a certificate names a grant.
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
