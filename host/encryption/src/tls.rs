//! The handshake's cryptography: TLS 1.3, in which the router has a certificate and the client has none. The client
//! runs an [`Initiator`] and the router a [`Responder`], and each ends with a [`Session`].
//!
//! They use the QUIC interface of rustls, because it exchanges bare handshake messages and hands out keys for packets.
//! The router's transport parameters are the three bytes of the session's identifier.
//!
//! Unlike in QUIC, the messages are not encrypted, because they contain nothing secret: the router's certificate is
//! public, and session tickets are not used. TLS authenticates all of them.

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_tls::internal::crypto_provider;
use dmux_tls::internal::{Trust, Verifier};
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
use rustls::crypto::ring::kx_group;
use rustls::quic::{ClientConnection, Connection, KeyChange, Keys, ServerConnection, Space, Version};
use rustls::version::TLS13;
use rustls::{ClientConfig, Error, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use thiserror::Error as ThisError;

use super::message::from_u24;
use super::session::Session;

/// Application protocol. Signatures of handshakes for other purposes are not valid for this one.
const ALPN: &[u8] = b"dmux";
/// PKCS #8 structure around an Ed25519 private key (RFC 8410 §7).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// Length of the header of a TLS handshake message: its type, and its length in 24 bits.
const TLS_HEADER_LEN: usize = 4;

/// Checks a router's certificate chain, the router's first, at a time since the Unix epoch. Returns the router's name,
/// or the reason for a rejection.
pub type CheckChain = dyn Fn(Duration, &[Vec<u8>]) -> Result<String, String> + Send + Sync;

/// The name in the last accepted certificate, for the current handshake.
pub(super) type CheckedName = Arc<Mutex<Option<String>>>;

/// Reason why a handshake has failed.
#[derive(Debug, Clone, PartialEq, ThisError)]
pub enum HandshakeError {
    /// The certificate was rejected, or the configuration is invalid.
    #[error("{0}")]
    Rejected(String),
    /// TLS has refused a message.
    #[error("{0}")]
    Tls(Error),
    /// Messages are missing, although the handshake should be complete.
    #[error("the handshake is incomplete")]
    Incomplete,
}

impl From<Error> for HandshakeError {
    fn from(error: Error) -> Self {
        match error {
            // Its text would start with "unexpected error".
            Error::General(why) => Self::Rejected(why),
            error => Self::Tls(error),
        }
    }
}

/// Algorithms in the order of their speed on this machine.
fn provider() -> Arc<CryptoProvider> {
    let mut cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256];
    if !has_aes() {
        cipher_suites.reverse();
    }
    Arc::new(CryptoProvider { cipher_suites, kx_groups: vec![kx_group::X25519], ..crypto_provider() })
}

/// Whether the processor has instructions for AES.
#[cfg(target_arch = "x86_64")]
fn has_aes() -> bool {
    std::arch::is_x86_feature_detected!("aes") && std::arch::is_x86_feature_detected!("pclmulqdq")
}

#[cfg(target_arch = "aarch64")]
fn has_aes() -> bool {
    std::arch::is_aarch64_feature_detected!("aes")
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn has_aes() -> bool {
    false
}

/// Configuration of clients. Without `check`, any router's certificate is accepted, and `name` remains empty.
pub(super) fn client_config(
    check: Option<Arc<CheckChain>>,
    name: CheckedName,
) -> Result<Arc<ClientConfig>, HandshakeError> {
    let provider = provider();
    let verifier = Verifier(RouterVerifier { check, name });
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Configuration of a router with these credentials.
pub(super) fn server_config(credentials: &Credentials) -> Result<Arc<ServerConfig>, HandshakeError> {
    let key = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &credentials.key.to_bytes()].concat());
    let chain = credentials.chain.iter().map(|der| CertificateDer::from(der.clone())).collect();
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from(key))?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.send_tls13_tickets = 0;
    // The client's order is decisive, unless AES is slow here.
    config.ignore_client_order = !has_aes();
    Ok(Arc::new(config))
}

/// The keys for packets, after all messages that are due have been appended to `out`.
fn packet_keys(connection: &mut Connection, out: &mut Vec<u8>) -> Result<Keys, HandshakeError> {
    // The first call yields the keys for handshake messages, which are not used. The second yields those for packets.
    for _ in 0..2 {
        if let Some(KeyChange::OneRtt { keys, .. }) = connection.write_hs(out) {
            return Ok(keys);
        }
    }
    Err(HandshakeError::Incomplete)
}

/// The client's side of a handshake.
pub(super) struct Initiator(Box<Connection>);

impl Initiator {
    /// Starts a handshake. Also returns the ClientHello.
    pub(super) fn start(config: Arc<ClientConfig>) -> Result<(Self, Vec<u8>), HandshakeError> {
        // rustls needs a server name. An IP address is not sent, and the verifier ignores it.
        let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
        let mut connection = Connection::from(ClientConnection::new(config, Version::V1, name, Vec::new())?);
        let mut client_hello = Vec::new();
        connection.write_hs(&mut client_hello);
        Ok((Self(connection.into()), client_hello))
    }

    /// Handles the router's messages. Also returns the client's last ones.
    pub(super) fn complete(self, now: Duration, answer: &[u8]) -> Result<(Session, Vec<u8>), HandshakeError> {
        let Self(mut connection) = self;

        // TLS requires separate calls for the ServerHello and for the messages that QUIC encrypts.
        let (server_hello, rest) = split_first_message(answer).ok_or(HandshakeError::Incomplete)?;
        connection.read_hs_in_space(server_hello, Space::Initial)?;
        connection.read_hs_in_space(rest, Space::Handshake)?;

        let mut finished = Vec::new();
        let keys = packet_keys(&mut connection, &mut finished)?;

        let parameters = connection.quic_transport_parameters().ok_or(HandshakeError::Incomplete)?;
        let id = parameters.try_into().map_err(|_| HandshakeError::Incomplete)?;
        Ok((Session::new(from_u24(id), keys, now), finished))
    }
}

/// The first TLS handshake message with its header, and the messages after it.
fn split_first_message(messages: &[u8]) -> Option<(&[u8], &[u8])> {
    let [_message_type, length @ ..] = *messages.first_chunk::<TLS_HEADER_LEN>()?;
    messages.split_at_checked(TLS_HEADER_LEN + from_u24(length) as usize)
}

impl fmt::Debug for Initiator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Initiator").finish_non_exhaustive()
    }
}

/// The router's side of a handshake.
pub(super) struct Responder {
    connection: Box<Connection>,
    session: Session,
    /// The router's messages.
    answer: Vec<u8>,
}

impl Responder {
    /// Answers a ClientHello. `id`: of the new session, 24 bits. TLS authenticates it as a transport parameter.
    pub(super) fn start(
        now: Duration,
        config: Arc<ServerConfig>,
        id: u32,
        client_hello: &[u8],
    ) -> Result<Self, HandshakeError> {
        let [_, parameters @ ..] = id.to_be_bytes();
        let mut connection = Connection::from(ServerConnection::new(config, Version::V1, parameters.to_vec())?);
        connection.read_hs_in_space(client_hello, Space::Initial)?;
        let mut answer = Vec::new();
        let keys = packet_keys(&mut connection, &mut answer)?;
        Ok(Self { connection: connection.into(), session: Session::new(id, keys, now), answer })
    }

    /// The router's TLS messages, from the ServerHello to the Finished.
    pub(super) fn answer(&self) -> &[u8] {
        &self.answer
    }

    /// Handles the client's last messages.
    pub(super) fn complete(mut self, finished: &[u8]) -> Result<Session, HandshakeError> {
        self.connection.read_hs_in_space(finished, Space::Handshake)?;
        if self.connection.is_handshaking() { Err(HandshakeError::Incomplete) } else { Ok(self.session) }
    }
}

impl fmt::Debug for Responder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Responder").field("session", &self.session).finish_non_exhaustive()
    }
}

/// Verifies that the router has the key of its certificate, and optionally the certificate.
struct RouterVerifier {
    check: Option<Arc<CheckChain>>,
    name: CheckedName,
}

impl Trust for RouterVerifier {
    fn verify_chain(&self, router: &[u8], issuers: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        if let Some(check) = &self.check {
            let chain: Vec<_> =
                std::iter::once(router.to_vec()).chain(issuers.iter().map(|der| der.to_vec())).collect();
            let name = check(Duration::from_secs(now.as_secs()), &chain).map_err(Error::General)?;
            *self.name.lock() = Some(name);
        }
        Ok(())
    }

    fn schemes() -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
