//! Certificate chains, and the registrations that they permit.
//!
//! An *authority* is a root CA that the configuration trusts. [`Authorities`] verifies three kinds of chains against
//! them: those of *routers*, which serve a protocol for a *provider* (a network operator); those of *members*, the
//! servers of anycast groups; and those of *endpoints*, the stations on a gateway's LANs.
//!
//! All keys are Ed25519. The conventions, beyond RFC 5280:
//!
//! | certificate | issued by | content |
//! | --- | --- | --- |
//! | authority | itself | trusted by configuration |
//! | provider (CA, path length 0 or more) | authority | URI names `urn:dmux:provider:7` and, for each protocol that the provider may serve, `urn:dmux:protocol:41`; optionally name constraints on its routers' addresses |
//! | router (not a CA) | provider | IP names: the addresses that the router may register |
//! | endpoint (not a CA) | authority | URI name `urn:dmux:endpoint:020000000007`: its MAC address |
//! | member of an anycast group (not a CA) | authority | URI name `urn:dmux:group:198.51.100.20:80/tcp` for each group that it may serve; IP names: its addresses |
//!
//! The provider and protocol names count only in the certificate that the *authority* signed. In certificates that a
//! provider signs they give no right. An authority may sign a router directly; then that certificate has both kinds of
//! names. Only an authority may certify an endpoint, because a provider could otherwise admit any endpoint to any
//! access link. The chain in a registration starts with the router's certificate and omits the authority's. Extended
//! key usage, where present, must include client authentication.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::control::RefusalCode;
use dmux_wire::{MacAddr, ProtocolId, ProviderId};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use thiserror::Error;
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::truncate;
use crate::model::{Fingerprint, GroupAddress, MAX_ROUTER_CHAIN, MAX_ROUTER_NAME};

/// Maximum number of certificates in a registration.
pub const MAX_CHAIN: usize = MAX_ROUTER_CHAIN;
/// Maximum number of trusted authorities, because each chain is verified against all of them.
pub const MAX_AUTHORITIES: usize = 16;
/// Maximum length in bytes of a text of webpki in an error.
const MAX_ERROR_TEXT: usize = 120;
/// Prefix of a provider's URI name. The provider's number follows.
pub const PROVIDER_URN: &str = "urn:dmux:provider:";
/// Prefix of an endpoint's URI name. The MAC address follows ([`endpoint_urn`]).
pub const ENDPOINT_URN: &str = "urn:dmux:endpoint:";
/// Prefix of the URI name for a permitted group. The group's address follows ([`group_urn`]).
pub const GROUP_URN: &str = "urn:dmux:group:";
/// Prefix of the URI name for a permitted protocol. The protocol's number follows.
pub const PROTOCOL_URN: &str = "urn:dmux:protocol:";

/// A fault in the authorities' certificates.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AuthorityError {
    /// There is no certificate in the text.
    #[error("there is no certificate in it; give the PEM file that `dmux ca init` wrote as ca.crt")]
    None,
    #[error("{0} certificates are too many; at most {MAX_AUTHORITIES} CAs are trusted")]
    TooMany(usize),
    /// A certificate cannot be parsed. Its position, and the reason.
    #[error("certificate {0} in it cannot be read ({1}); give the PEM file that `dmux ca init` wrote as ca.crt")]
    Bad(usize, String),
}

/// The reason why a chain does not permit a registration.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ChainError {
    /// The chain is empty or longer than [`MAX_CHAIN`].
    #[error("the chain has {0} certificates; send the holder's and its issuers', at most {MAX_CHAIN}")]
    Length(usize),
    /// A certificate is not X.509. Its position.
    #[error("certificate {0} of the chain cannot be read; send DER, the holder's first")]
    Unreadable(usize),
    /// There is no path to an authority.
    #[error("the chain does not end at a CA of this network; get certificates from its operator")]
    UnknownAuthority,
    #[error("a certificate of the chain expired {0} s ago; renew it")]
    Expired(u64),
    #[error("a certificate of the chain becomes valid only in {0} s; wait, or set the issuer's clock")]
    NotYetValid(u64),
    /// A signature, constraint or purpose is invalid.
    #[error("the chain is not valid: {0}")]
    Invalid(String),
    /// The first certificate's key is not Ed25519.
    #[error("the first certificate's key is not an Ed25519 key; issue it with `dmux ca`")]
    Key,
    /// The router's certificate does not contain the address.
    #[error("the router's certificate does not name {0}; issue one that does, with `dmux ca router --address {0}`")]
    Address(Ipv4Addr),
    /// The authority certified another provider, or none.
    #[error("the CA certified {certified}, not provider {wanted}")]
    Provider {
        /// The value in the registration.
        wanted: ProviderId,
        /// The providers that the authority certified.
        certified: String,
    },
    /// The provider is not certified for the protocol.
    #[error("provider {provider} is not certified for protocol {wanted}; ask the operator of the CA to permit it")]
    Protocol {
        provider: ProviderId,
        /// The value in the registration.
        wanted: ProtocolId,
    },
    /// The endpoint's certificate does not contain its address.
    #[error("the certificate does not name endpoint {0}; issue one that does, with `dmux ca endpoint --mac {0}`")]
    Endpoint(MacAddr),
    /// An endpoint's certificate was not issued by an authority.
    #[error("the endpoint's certificate is not signed by a CA itself; issue it with `dmux ca endpoint`")]
    NotByAuthority,
    /// The server's certificate does not contain the group.
    #[error("the server's certificate does not name group {0}; issue one that does, with `dmux ca member --group {0}`")]
    Group(GroupAddress),
    /// The server's certificate does not contain its address.
    #[error("the server's certificate does not name {0}; issue one that does, with `dmux ca member --address {0}`")]
    Member(Ipv4Addr),
    /// A server's certificate was not issued by an authority.
    #[error("the server's certificate is not signed by a CA itself; issue it with `dmux ca member`")]
    MemberNotByAuthority,
}

impl ChainError {
    /// The code of the resulting refusal.
    pub const fn code(&self) -> RefusalCode {
        match self {
            Self::Length(_) | Self::Unreadable(_) => RefusalCode::BadChain,
            Self::UnknownAuthority => RefusalCode::UnknownAuthority,
            Self::Expired(_) => RefusalCode::ChainExpired,
            Self::NotYetValid(_) => RefusalCode::ChainNotYetValid,
            Self::Invalid(_) | Self::NotByAuthority | Self::MemberNotByAuthority => RefusalCode::ChainInvalid,
            Self::Key => RefusalCode::BadKey,
            Self::Address(_) | Self::Endpoint(_) | Self::Member(_) => RefusalCode::AddressNotCertified,
            Self::Group(_) => RefusalCode::GroupNotCertified,
            Self::Provider { .. } => RefusalCode::ProviderNotCertified,
            Self::Protocol { .. } => RefusalCode::ProtocolNotCertified,
        }
    }
}

/// The trusted authorities.
#[derive(Debug, Clone)]
pub struct Authorities {
    anchors: Vec<Anchor>,
}

/// The certificate of one authority.
#[derive(Debug, Clone)]
struct Anchor {
    trust: TrustAnchor<'static>,
    fingerprint: Fingerprint,
    not_after: u64,
}

impl Anchor {
    /// Parses a certificate. `position` is its place in the file, from 1, for the error.
    fn from_der(der: &[u8], position: usize) -> Result<Self, AuthorityError> {
        let (_, parsed) = X509Certificate::from_der(der).map_err(|e| AuthorityError::Bad(position, e.to_string()))?;
        let der = CertificateDer::from(der);
        let trust = webpki::anchor_from_trusted_cert(&der).map_err(|e| AuthorityError::Bad(position, e.to_string()))?;
        Ok(Self {
            trust: trust.to_owned(),
            fingerprint: fingerprint(parsed.public_key().raw),
            not_after: seconds(parsed.validity().not_after.timestamp()),
        })
    }
}

/// The attributes in a registration that the chain must permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim {
    pub(crate) address: Ipv4Addr,
    pub(crate) provider: ProviderId,
    pub(crate) protocol: ProtocolId,
}

/// The identity that a chain proves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub public_key: [u8; 32],
    /// The subject's name: printable, at most [`MAX_ROUTER_NAME`] bytes.
    pub(crate) name: String,
    /// The earliest expiry in the path, seconds since the Unix epoch.
    pub(crate) not_after: u64,
    /// The time from which operators are warned of that expiry.
    pub(crate) warn_from: u64,
    /// The keys of the certificates in the path, the router's first.
    pub(crate) chain: Vec<Fingerprint>,
    /// The key of the authority at which the path ends.
    pub(crate) authority: Fingerprint,
}

impl Authorities {
    /// Reads the certificates of a PEM file.
    pub fn from_pem(pem: &str) -> Result<Self, AuthorityError> {
        let mut all = Vec::new();
        for (n, cert) in CertificateDer::pem_slice_iter(pem.as_bytes()).enumerate() {
            all.push(cert.map_err(|e| AuthorityError::Bad(n + 1, e.to_string()))?.to_vec());
        }
        Self::from_der(&all)
    }

    /// Reads certificates in DER.
    pub fn from_der(certificates: &[Vec<u8>]) -> Result<Self, AuthorityError> {
        if certificates.is_empty() {
            return Err(AuthorityError::None);
        }
        if certificates.len() > MAX_AUTHORITIES {
            return Err(AuthorityError::TooMany(certificates.len()));
        }

        let mut anchors = Vec::new();
        for (index, der) in certificates.iter().enumerate() {
            anchors.push(Anchor::from_der(der, index + 1)?);
        }
        Ok(Self { anchors })
    }

    /// These authorities, except those with one of the keys.
    pub(crate) fn without(&self, keys: &BTreeSet<Fingerprint>) -> Self {
        let kept = self.anchors.iter().filter(|anchor| !keys.contains(&anchor.fingerprint));
        Self { anchors: kept.cloned().collect() }
    }

    /// Whether the key of each of `others` is among these authorities.
    pub(crate) fn include(&self, others: &Self) -> bool {
        others.anchors.iter().all(|other| self.anchors.iter().any(|own| own.fingerprint == other.fingerprint))
    }

    /// Whether one of the authorities has this [short fingerprint](Fingerprint::short).
    pub(crate) fn has(&self, short: u64) -> bool {
        self.anchors.iter().any(|anchor| anchor.fingerprint.short() == short)
    }

    /// Checks that the chain permits the claim.
    pub(crate) fn verify(&self, unix: Duration, chain: &[Vec<u8>], claim: Claim) -> Result<Identity, ChainError> {
        let path = self.verify_path(unix, chain)?;
        if !path.leaf.addresses.contains(&claim.address) {
            return Err(ChainError::Address(claim.address));
        }
        path.top.check_permission(claim.provider, claim.protocol)?;
        path.into_identity()
    }

    /// Checks that the chain belongs to a router of this provider and protocol, for clients. [`ProviderId::ANY`]
    /// accepts each certified provider.
    pub fn verify_router(
        &self,
        unix: Duration,
        chain: &[Vec<u8>],
        provider: ProviderId,
        protocol: ProtocolId,
    ) -> Result<(), ChainError> {
        let top = self.verify_path(unix, chain)?.top;
        let first_certified = top.numbers(PROVIDER_URN).find_map(|n| u32::try_from(n).ok());
        let wanted = match first_certified {
            Some(number) if provider == ProviderId::ANY => ProviderId(number),
            _ => provider,
        };
        top.check_permission(wanted, protocol)
    }

    /// Checks that the chain belongs to an endpoint with this address.
    pub(crate) fn verify_endpoint(
        &self,
        unix: Duration,
        chain: &[Vec<u8>],
        mac: MacAddr,
    ) -> Result<Identity, ChainError> {
        let path = self.verify_path(unix, chain)?;
        if path.has_intermediate() {
            return Err(ChainError::NotByAuthority);
        }
        if !path.leaf.uris.contains(&endpoint_urn(mac)) {
            return Err(ChainError::Endpoint(mac));
        }
        path.into_identity()
    }

    /// Checks that the chain permits a server at this address to serve the group.
    pub(crate) fn verify_member(
        &self,
        unix: Duration,
        chain: &[Vec<u8>],
        address: Ipv4Addr,
        group: GroupAddress,
    ) -> Result<Identity, ChainError> {
        let path = self.verify_path(unix, chain)?;
        if path.has_intermediate() {
            return Err(ChainError::MemberNotByAuthority);
        }
        if !path.leaf.addresses.contains(&address) {
            return Err(ChainError::Member(address));
        }
        if !path.leaf.uris.contains(&group_urn(group)) {
            return Err(ChainError::Group(group));
        }
        path.into_identity()
    }

    /// Builds and verifies the path from the first certificate to an authority.
    fn verify_path(&self, unix: Duration, chain: &[Vec<u8>]) -> Result<VerifiedPath, ChainError> {
        let Some((leaf, issuers)) = chain.split_first() else { return Err(ChainError::Length(0)) };
        if chain.len() > MAX_CHAIN {
            return Err(ChainError::Length(chain.len()));
        }

        // webpki does not check the expiry of trust anchors.
        let now = unix.as_secs();
        let unexpired_anchors: Vec<_> =
            self.anchors.iter().filter(|a| now <= a.not_after).map(|a| a.trust.clone()).collect();
        let leaf = CertificateDer::from(leaf.as_slice());
        let issuers: Vec<_> = issuers.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
        let end_entity = EndEntityCert::try_from(&leaf).map_err(|e| match e {
            webpki::Error::CaUsedAsEndEntity => invalid(&e),
            _ => ChainError::Unreadable(1),
        })?;
        // Revocations are in the replicated state, and the callers check them.
        let revocation_lists = None;
        let further_check = None;
        let path = end_entity
            .verify_for_usage(
                &[webpki::ring::ED25519],
                &unexpired_anchors,
                &issuers,
                UnixTime::since_unix_epoch(unix),
                KeyUsage::client_auth(),
                revocation_lists,
                further_check,
            )
            .map_err(|e| chain_error(&e))?;

        // The path has only those issuers that lead to the anchor. The chain may have had others.
        let used: Vec<_> = path.intermediate_certificates().map(|cert| cert.der()).collect();
        // The certificate that the authority signed: the last below the anchor.
        let top = used.last().cloned().unwrap_or_else(|| leaf.clone());
        let anchor = self
            .anchors
            .iter()
            .find(|a| a.trust.subject_public_key_info == path.anchor().subject_public_key_info)
            .ok_or(ChainError::UnknownAuthority)?;

        // The numbers are positions in the chain, from 1, for the errors.
        let leaf = Certificate::read(&leaf, 1)?;
        let top = Certificate::read(&top, chain.len())?;
        let mut not_after = anchor.not_after.min(leaf.not_after);
        let mut warn_from = leaf.warn_from;
        let mut keys = vec![leaf.fingerprint];
        for (n, der) in used.iter().enumerate() {
            let issuer = Certificate::read(der, n + 2)?;
            not_after = not_after.min(issuer.not_after);
            warn_from = warn_from.min(issuer.warn_from);
            keys.push(issuer.fingerprint);
        }
        Ok(VerifiedPath { leaf, top, not_after, warn_from, keys, authority: anchor.fingerprint })
    }
}

/// A verified path from a leaf certificate to an authority.
struct VerifiedPath {
    leaf: Certificate,
    /// The certificate that the authority signed, which may be the leaf.
    /// Only its names of providers and protocols count.
    top: Certificate,
    /// The earliest expiry in the path, seconds since the Unix epoch.
    not_after: u64,
    warn_from: u64,
    /// Fingerprint of the leaf's key, then of its issuers' keys.
    keys: Vec<Fingerprint>,
    authority: Fingerprint,
}

impl VerifiedPath {
    /// Whether the leaf's issuer is not the authority itself.
    fn has_intermediate(&self) -> bool {
        self.keys.len() > 1
    }

    fn into_identity(self) -> Result<Identity, ChainError> {
        let Self { leaf, not_after, warn_from, keys, authority, .. } = self;
        let public_key = leaf.public_key.ok_or(ChainError::Key)?;
        Ok(Identity { public_key, name: leaf.name, not_after, warn_from, chain: keys, authority })
    }
}

/// The URI name of an endpoint: [`ENDPOINT_URN`] and its address as twelve hexadecimal digits.
pub fn endpoint_urn(mac: MacAddr) -> String {
    format!("{ENDPOINT_URN}{:012x}", mac.to_u64())
}

/// The URI name of a group in its servers' certificates: [`GROUP_URN`] and its address.
pub fn group_urn(group: GroupAddress) -> String {
    format!("{GROUP_URN}{group}")
}

fn chain_error(error: &webpki::Error) -> ChainError {
    use webpki::Error as E;
    match error {
        E::CertExpired { time, not_after } => ChainError::Expired(time.as_secs().saturating_sub(not_after.as_secs())),
        E::CertNotValidYet { time, not_before } => {
            ChainError::NotYetValid(not_before.as_secs().saturating_sub(time.as_secs()))
        }
        E::UnknownIssuer => ChainError::UnknownAuthority,
        other => invalid(other),
    }
}

/// A [`ChainError::Invalid`] that explains the common faults in plain words.
fn invalid(error: &webpki::Error) -> ChainError {
    let text = match error {
        webpki::Error::CaUsedAsEndEntity => "the first certificate is a CA's; send the holder's first".into(),
        webpki::Error::EndEntityUsedAsCa => "a certificate that is not a CA's has issued another".into(),
        webpki::Error::NameConstraintViolation => "a name is outside of what its issuer may certify".into(),
        webpki::Error::PathLenConstraintViolated => "a provider has issued more levels than it may".into(),
        webpki::Error::InvalidSignatureForPublicKey => {
            "a signature does not verify; a certificate was damaged, or comes from another CA of the same name".into()
        }
        other => truncate(&other.to_string(), MAX_ERROR_TEXT).to_owned(),
    };
    ChainError::Invalid(text)
}

/// The SHA-256 of a key, or of a secret.
pub(crate) fn fingerprint(spki: &[u8]) -> Fingerprint {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, spki).as_ref());
    Fingerprint(bytes)
}

/// The fingerprint by which the key of a certificate (DER) is revoked, and the name of its subject.
pub fn certificate_fingerprint(der: &[u8]) -> Result<(Fingerprint, String), ChainError> {
    Certificate::read(der, 1).map(|certificate| (certificate.fingerprint, certificate.name))
}

/// The fields of a certificate that the checks use.
#[doc(hidden)]
pub struct Certificate {
    name: String,
    not_after: u64,
    warn_from: u64,
    /// `None` if the key is not Ed25519.
    pub public_key: Option<[u8; 32]>,
    fingerprint: Fingerprint,
    /// The IPv4 addresses among its subject alternative names.
    pub addresses: Vec<Ipv4Addr>,
    /// The URIs among its subject alternative names.
    pub uris: Vec<String>,
}

impl Certificate {
    /// Parses a certificate. `n` is its position in the chain, for the error.
    pub fn read(der: &[u8], n: usize) -> Result<Self, ChainError> {
        let unreadable = || ChainError::Unreadable(n);
        let (_, cert) = X509Certificate::from_der(der).map_err(|_| unreadable())?;

        let mut addresses = Vec::new();
        let mut uris = Vec::new();
        if let Some(names) = cert.subject_alternative_name().map_err(|_| unreadable())? {
            for name in &names.value.general_names {
                match name {
                    GeneralName::IPAddress(bytes) => {
                        addresses.extend(<[u8; 4]>::try_from(*bytes).ok().map(Ipv4Addr::from));
                    }
                    GeneralName::URI(uri) => uris.push((*uri).to_owned()),
                    _ => {}
                }
            }
        }

        let spki = cert.public_key();
        let is_ed25519 = spki.algorithm.algorithm == OID_SIG_ED25519;
        let public_key = if is_ed25519 { spki.subject_public_key.data.as_ref().try_into().ok() } else { None };
        let common_name = cert.subject().iter_common_name().next().and_then(|cn| cn.as_str().ok());
        Ok(Self {
            name: printable(common_name.unwrap_or("unnamed")),
            not_after: seconds(cert.validity().not_after.timestamp()),
            warn_from: super::expiry::warn_from(&cert),
            fingerprint: fingerprint(spki.raw),
            public_key,
            addresses,
            uris,
        })
    }

    /// Checks that the authority has certified this provider for the protocol.
    fn check_permission(&self, provider: ProviderId, protocol: ProtocolId) -> Result<(), ChainError> {
        if !self.numbers(PROVIDER_URN).any(|n| n == u64::from(provider.0)) {
            let certified: Vec<_> = self.numbers(PROVIDER_URN).map(|n| n.to_string()).collect();
            let certified =
                if certified.is_empty() { "no provider".into() } else { format!("provider {}", certified.join(", ")) };
            return Err(ChainError::Provider { wanted: provider, certified });
        }
        if !self.numbers(PROTOCOL_URN).any(|n| n == u64::from(protocol.0)) {
            return Err(ChainError::Protocol { provider, wanted: protocol });
        }
        Ok(())
    }

    /// The numbers that follow the prefix `urn` in the certificate's URI names.
    fn numbers(&self, urn: &'static str) -> impl Iterator<Item = u64> {
        self.uris.iter().filter_map(move |uri| {
            // Accept the canonical spelling of a number only, because `+7` and `007` parse, too.
            let text = uri.strip_prefix(urn)?;
            text.parse::<u64>().ok().filter(|n| n.to_string() == text)
        })
    }
}

/// Replaces characters that could manipulate a terminal or a log, and limits the length.
pub(crate) fn printable(name: &str) -> String {
    let clean: String =
        name.chars().map(|c| if c.is_alphanumeric() || " .-_:@/+".contains(c) { c } else { '?' }).collect();
    truncate(&clean, MAX_ROUTER_NAME).to_owned()
}

fn seconds(timestamp: i64) -> u64 {
    u64::try_from(timestamp).unwrap_or(0)
}
