//! Checks of certificates and keys when they are loaded, because a peer that rejects a certificate closes the
//! connection and hardly reports why. A daemon starts even with a certificate that peers reject, and logs a warning
//! ([`OwnCertificate`]).
//!
//! | certificate of | verified by | checked |
//! | --- | --- | --- |
//! | a controller | its peers | dates, key, authority, name and purposes, by the verifiers that the peers use |
//! | a switch | P4Runtime clients | dates, key |
//! | a router or an endpoint | gateways | dates, key, the address that it names |
//!
//! A *peer* is whoever verifies the certificate, and an *authority* is a CA. Each argument `unix` is the present time
//! since the Unix epoch.

mod expiry;
mod operator_permissions;
mod own_certificate;

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use dmux_tls::internal::crypto_provider;
use dmux_wire::MacAddr;
use dmux_wire::text::passphrase_fault;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{CertificateError as Refused, Error as TlsError, InconsistentKeys, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use thiserror::Error;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::internal::model::GroupAddress;
use crate::registration::ChainError;
use crate::registration::chain::{Certificate, endpoint_urn, group_urn};

pub(crate) use expiry::Endings;
pub use expiry::{Expiry, warn_daily};
pub use operator_permissions::{Operator, Role};
pub use own_certificate::{CertificateUse, OwnCertificate};

#[doc(hidden)]
pub use crate::compat::certificates::*;

/// A PEM file, with a name for messages: its flag or configuration key, and its path.
#[derive(Clone)]
pub struct Pem {
    pub name: String,
    /// The content of the file.
    pub text: String,
}

impl fmt::Debug for Pem {
    /// Omits the text, because private keys must not be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pem").field("name", &self.name).finish_non_exhaustive()
    }
}

/// An unusable file, and how to correct it.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CertificateError {
    /// The file may be the wrong one.
    #[error("{0}: there is no certificate in it; give a PEM file with one")]
    NoCertificate(String),
    #[error("{0}: there is no private key in it; give the PEM file with the one that the certificate was issued for")]
    NoKey(String),
    #[error("{file}: the certificate of {subject:?} expired {} ago; issue a new one", Span(*ago))]
    Expired {
        file: String,
        /// The subject of the certificate.
        subject: String,
        /// Time since its expiry.
        ago: Duration,
    },
    #[error(
        "{file}: the certificate of {subject:?} becomes valid only in {}; check this machine's clock and the issuer's",
        Span(*in_time)
    )]
    NotYetValid {
        file: String,
        /// The subject of the certificate.
        subject: String,
        /// Time until it becomes valid.
        in_time: Duration,
    },
    /// The key belongs to another certificate.
    #[error("{key}: this is not the key of {file}; give the one that the certificate was issued for")]
    OtherKey {
        /// The file with the key.
        key: String,
        /// The file with the certificate.
        file: String,
    },
    /// Peers trust another authority.
    #[error(
        "{file}: the certificate was not issued by a CA in {authority}; every controller needs both from the same one"
    )]
    OtherAuthority {
        file: String,
        /// The file with the authority.
        authority: String,
    },
    /// Peers expect another name.
    #[error(
        "{file}: the certificate names {names}, and the other controllers ask for {wanted:?}; issue one with that DNS \
         name, or correct cluster.tls.name"
    )]
    OtherName {
        file: String,
        /// The expected name.
        wanted: String,
        /// The names in the certificate.
        names: String,
    },
    /// The key usages in the certificate do not allow this use.
    #[error(
        "{file}: the certificate may not be used for connections in both directions; issue one with the extended key usages \
         serverAuth and clientAuth, or with none"
    )]
    Purpose { file: String },
    /// Gateways would reject the certificate for the same reason.
    #[error("{file}: {why}")]
    Chain {
        file: String,
        /// The fault.
        why: ChainError,
    },
    #[error("{file}: {why}")]
    Unusable {
        file: String,
        /// The fault.
        why: String,
    },
}

/// A duration as text, in its largest unit.
pub(crate) struct Span(pub(crate) Duration);

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.saturating_add(Duration::from_millis(500)).as_secs();
        let units = [("days", 86_400), ("hours", 3_600), ("minutes", 60)];
        match units.into_iter().find(|(_, unit)| seconds >= 2 * unit) {
            Some((name, unit)) => write!(f, "{} {name}", seconds / unit),
            None => write!(f, "{seconds} s"),
        }
    }
}

/// Checks a server's certificate: the dates of the chain, and that the key belongs to it.
pub fn check_pair(certificate: &Pem, key: &Pem, unix: Duration) -> Result<(), CertificateError> {
    let chain = certificates(certificate)?;
    // A wrong key is reported before wrong dates, because TLS cannot even use it.
    match CertifiedKey::new(chain.clone(), signing_key(key)?).keys_match() {
        Ok(()) | Err(TlsError::InconsistentKeys(InconsistentKeys::Unknown)) => {
            chain.iter().try_for_each(|der| check_dates(&certificate.name, der, unix))
        }
        Err(TlsError::InconsistentKeys(_)) => {
            Err(CertificateError::OtherKey { key: key.name.clone(), file: certificate.name.clone() })
        }
        Err(error) => Err(unusable(certificate, error)),
    }
}

/// The private key in a file, if TLS can sign with it.
fn signing_key(key: &Pem) -> Result<Arc<dyn SigningKey>, CertificateError> {
    let private = PrivateKeyDer::from_pem_slice(key.text.as_bytes());
    if let Ok(private) = &private
        && let Ok(signer) = rustls::crypto::ring::sign::any_supported_type(private)
    {
        return Ok(signer);
    }

    if let Some(why) = passphrase_fault(&key.text) {
        return Err(unusable(key, why));
    }
    match private {
        Ok(private) => Err(unusable(key, unsupported_key(private.secret_der()))),
        Err(_) => Err(CertificateError::NoKey(key.name.clone())),
    }
}

/// The message about a key in DER that TLS cannot use.
fn unsupported_key(der: &[u8]) -> String {
    /// The object identifier of secp521r1 (RFC 5480), with its tag and length.
    const P521: [u8; 7] = [0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23];
    let kind = if der.windows(P521.len()).any(|bytes| bytes == P521) { "the curve P-521" } else { "this kind of key" };
    format!("dmux does not support {kind}; use Ed25519, P-256, P-384, or RSA with 2048 to 4096 bits")
}

/// Checks the certificate of a controller (a member of the cluster) for connections with the other controllers, in both
/// directions. They trust `authority`, and expect the DNS name `name`.
pub fn check_member(
    certificate: &Pem,
    key: &Pem,
    authority: &Pem,
    name: &str,
    unix: Duration,
) -> Result<(), CertificateError> {
    check_pair(certificate, key, unix)?;

    let mut roots = RootCertStore::empty();
    for root in certificates(authority)? {
        roots.add(root).map_err(|error| unusable(authority, error))?;
    }
    let roots = Arc::new(roots);
    let provider = Arc::new(crypto_provider());
    let server = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
    let server = server.map_err(|error| unusable(authority, error))?;
    let client = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
    let client = client.map_err(|error| unusable(authority, error))?;
    let wanted = ServerName::try_from(name).map_err(|_| CertificateError::Unusable {
        file: "cluster.tls.name".into(),
        why: format!("{name:?} is not a DNS name; give the one that every controller's certificate carries"),
    })?;

    let chain = certificates(certificate)?;
    let [own, issuers @ ..] = &chain[..] else { return Err(CertificateError::NoCertificate(certificate.name.clone())) };
    let now = UnixTime::since_unix_epoch(unix);
    let as_server = server.verify_server_cert(own, issuers, &wanted, &[], now).map(drop);
    let both = as_server.and_then(|()| client.verify_client_cert(own, issuers, now).map(drop));
    both.map_err(|error| explain_rejection(certificate, authority, name, error))
}

/// Translates the verifiers' error into one that names the file to correct.
fn explain_rejection(certificate: &Pem, authority: &Pem, wanted: &str, error: TlsError) -> CertificateError {
    let file = certificate.name.clone();
    match error {
        TlsError::InvalidCertificate(Refused::UnknownIssuer | Refused::BadSignature) => {
            CertificateError::OtherAuthority { file, authority: authority.name.clone() }
        }
        TlsError::InvalidCertificate(Refused::NotValidForNameContext { presented, .. }) => {
            // Each name is written as its kind and the name in quotes.
            let names: Vec<_> = presented.iter().map(|name| name.split('"').nth(1).unwrap_or(name)).collect();
            let names = if names.is_empty() { "nobody".into() } else { names.join(", ") };
            CertificateError::OtherName { file, wanted: wanted.to_owned(), names }
        }
        TlsError::InvalidCertificate(Refused::InvalidPurpose | Refused::InvalidPurposeContext { .. }) => {
            CertificateError::Purpose { file }
        }
        TlsError::InvalidCertificate(Refused::Other(other))
            if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
        {
            let why = "this is a CA's certificate; give one that it has issued to this controller".into();
            CertificateError::Unusable { file, why }
        }
        other => unusable(certificate, other),
    }
}

/// The holder of a certificate that gateways verify.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// An IPvN router at this address.
    Router(Ipv4Addr),
    /// An endpoint of an access LAN.
    Endpoint(MacAddr),
    /// A server of an anycast group at this address.
    Member(Ipv4Addr, GroupAddress),
}

impl From<Holder> for CertificateUse {
    fn from(holder: Holder) -> Self {
        match holder {
            Holder::Router(_) => Self::Router,
            Holder::Endpoint(_) => Self::Endpoint,
            Holder::Member(..) => Self::Member,
        }
    }
}

/// Checks the certificate of a router, an endpoint or a server, as far as that is possible without the authority's
/// certificate. `public` belongs to the private key in the file `key`.
pub fn check_holder(
    file: &str,
    chain: &[Vec<u8>],
    key: &str,
    public: &[u8; 32],
    holder: Holder,
    unix: Duration,
) -> Result<(), CertificateError> {
    chain.iter().try_for_each(|der| check_dates(file, der, unix))?;
    let refused = |why| CertificateError::Chain { file: file.to_owned(), why };
    let own = chain.first().ok_or_else(|| CertificateError::NoCertificate(file.to_owned()))?;
    let own = Certificate::read(own, 1).map_err(refused)?;
    if own.public_key.ok_or(refused(ChainError::Key))? != *public {
        return Err(CertificateError::OtherKey { key: key.to_owned(), file: file.to_owned() });
    }
    match holder {
        Holder::Router(address) if !own.addresses.contains(&address) => Err(refused(ChainError::Address(address))),
        Holder::Endpoint(mac) if !own.uris.contains(&endpoint_urn(mac)) => Err(refused(ChainError::Endpoint(mac))),
        Holder::Member(address, _) if !own.addresses.contains(&address) => Err(refused(ChainError::Member(address))),
        Holder::Member(_, group) if !own.uris.contains(&group_urn(group)) => Err(refused(ChainError::Group(group))),
        Holder::Router(_) | Holder::Endpoint(_) | Holder::Member(..) => Ok(()),
    }
}

/// Faults in the dates of the authorities' certificates. TLS connections ignore these dates, but gateways reject the
/// routers and endpoints of an expired authority.
///
/// # Errors
/// There is no certificate in the file.
pub fn wrong_dates(pem: &Pem, unix: Duration) -> Result<Vec<CertificateError>, CertificateError> {
    Ok(certificates(pem)?.iter().filter_map(|der| check_dates(&pem.name, der, unix).err()).collect())
}

/// The certificates of a file, of which there is at least one.
fn certificates(pem: &Pem) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.text.as_bytes()).collect();
    let all = all.map_err(|error| unusable(pem, error))?;
    if all.is_empty() { Err(CertificateError::NoCertificate(pem.name.clone())) } else { Ok(all) }
}

fn check_dates(file: &str, der: &[u8], unix: Duration) -> Result<(), CertificateError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|e| CertificateError::Unusable {
        file: file.to_owned(),
        why: format!("a certificate in it cannot be read: {e}"),
    })?;
    let from = u64::try_from(certificate.validity().not_before.timestamp()).unwrap_or(0);
    let until = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    let now = unix.as_secs();

    let file = file.to_owned();
    let subject = certificate.subject().to_string();
    if now > until {
        return Err(CertificateError::Expired { file, subject, ago: Duration::from_secs(now - until) });
    }
    if now < from {
        return Err(CertificateError::NotYetValid { file, subject, in_time: Duration::from_secs(from - now) });
    }
    Ok(())
}

fn unusable(pem: &Pem, why: impl fmt::Display) -> CertificateError {
    CertificateError::Unusable { file: pem.name.clone(), why: why.to_string() }
}

#[cfg(test)]
mod tests;
