//! The TLS of the QUIC connections over i3: version 1.3, with raw Ed25519 keys (RFC 7250) on both sides. There are no
//! certificates, because a host's [`Name`] is the hash of its key. The *listener*, which accepts connections, is TLS's
//! server. The *dialler*, which connects to a name, is its client.

use std::io;
use std::sync::Arc;

use dmux_tls::internal::crypto_provider;
use dmux_tls::internal::{Trust, Verifier};
use ed25519_dalek::{Signature, SigningKey, VerifyingKey};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::ring::sign;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use crate::Name;

/// The application protocol in which streams carry their data in frames with lengths.
const WITH_FRAMES: &[u8] = b"dmux-i3/2";
/// That of the release before 0.1.1, in which streams carry bare data.
const WITHOUT_FRAMES: &[u8] = b"dmux-i3/1";
/// The protocols that both ends offer, the preferred one first.
const ALPN: [&[u8]; 2] = [WITH_FRAMES, WITHOUT_FRAMES];
/// The DER structures around an Ed25519 private key and public key (RFC 8410).
const PRIVATE_KEY_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
const PUBLIC_KEY_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0];

/// A key in the form of rustls, with the public key in place of a certificate.
fn certified(key: &SigningKey) -> io::Result<Arc<CertifiedKey>> {
    let private =
        sign::any_eddsa_type(&[&PRIVATE_KEY_PREFIX[..], key.as_bytes()].concat().into()).map_err(io::Error::other)?;
    let public = [&PUBLIC_KEY_PREFIX[..], key.verifying_key().as_bytes()].concat();
    Ok(Arc::new(CertifiedKey::new(vec![public.into()], private)))
}

/// A listener's settings. They accept all keys: the listener checks a key after the handshake, because a ticket may
/// admit it. That ticket is a secret in the listener's address, and has nothing to do with TLS's session tickets.
pub fn server(key: &SigningKey) -> io::Result<QuicServerConfig> {
    let builder =
        rustls::ServerConfig::builder_with_provider(crypto_provider().into()).with_protocol_versions(&[&TLS13]);
    let mut config = builder
        .map_err(io::Error::other)?
        .with_client_cert_verifier(Arc::new(Verifier(Expected::AnyDialler)))
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(certified(key)?)));
    config.alpn_protocols = ALPN.map(Vec::from).into();
    config.send_tls13_tickets = 0;
    config.try_into().map_err(io::Error::other)
}

/// A dialler's settings, which accept only the key of this name.
pub fn client(key: &SigningKey, listener: Name) -> io::Result<QuicClientConfig> {
    let builder =
        rustls::ClientConfig::builder_with_provider(crypto_provider().into()).with_protocol_versions(&[&TLS13]);
    let mut config = builder
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(Expected::Listener(listener))))
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(certified(key)?)));
    config.alpn_protocols = ALPN.map(Vec::from).into();
    config.resumption = Resumption::disabled();
    config.try_into().map_err(io::Error::other)
}

/// Whether both ends have agreed on the version of streams with frames.
pub fn has_frames(connection: &quinn::Connection) -> bool {
    let data =
        connection.handshake_data().and_then(|data| data.downcast::<quinn::crypto::rustls::HandshakeData>().ok());
    data.is_some_and(|data| data.protocol.as_deref() == Some(WITH_FRAMES))
}

/// The name of the other end's key.
pub fn peer_name(connection: &quinn::Connection) -> Option<Name> {
    let keys = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    public_key(keys.first()?).ok().map(Name::of)
}

/// The Ed25519 key in its DER structure.
fn public_key(der: &[u8]) -> Result<&[u8; 32], Error> {
    der.strip_prefix(&PUBLIC_KEY_PREFIX).and_then(|key| key.try_into().ok()).ok_or(CertificateError::BadEncoding.into())
}

/// The keys that the other end may have.
enum Expected {
    AnyDialler,
    Listener(Name),
}

impl Trust for Expected {
    const HAS_RAW_KEYS: bool = true;

    fn verify_chain(&self, key: &[u8], _: &[CertificateDer<'_>], _: UnixTime) -> Result<(), Error> {
        let name = Name::of(public_key(key)?);
        match self {
            Self::AnyDialler => Ok(()),
            Self::Listener(expected) if *expected == name => Ok(()),
            Self::Listener(_) => Err(CertificateError::NotValidForName.into()),
        }
    }

    fn verify_signature(message: &[u8], key: &[u8], signed: &DigitallySignedStruct) -> Result<(), Error> {
        let bad_signature = |_| Error::from(CertificateError::BadSignature);
        let key = VerifyingKey::from_bytes(public_key(key)?).map_err(bad_signature)?;
        let signature = Signature::from_slice(signed.signature()).map_err(bad_signature)?;
        key.verify_strict(message, &signature).map_err(bad_signature)
    }

    fn schemes() -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
