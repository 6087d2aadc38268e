//! TLS for gRPC servers: concurrent handshakes, certificates that can be replaced while a server runs, and log messages
//! with the reason of each refused connection.

mod compat;
mod files;
mod handshakes;
mod pending;
mod provider;
mod recheck;
mod refusal_reason;
mod refusals;
mod servers;
mod verifier;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::Stream;
use parking_lot::RwLock;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
pub use tokio_rustls::server::TlsStream;

pub use files::{FileWatch, follow};
use pending::{PendingConnections, Place};
use provider::crypto_provider;
pub use refusals::Refusals;

#[doc(hidden)]
pub use compat::*;

/// Items that only other crates of dmux need.
#[doc(hidden)]
pub mod internal {
    pub use crate::handshakes::handshakes;
    pub use crate::pending::{PendingConnections, Place};
    pub use crate::provider::crypto_provider;
    pub use crate::recheck::{IsRevoked, Recheck};
    pub use crate::servers::Servers;
    pub use crate::verifier::{Trust, Verifier};
}

/// Timeout of a handshake. Allows for some round trips on the longest path, and for a busy machine.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes, more than a cluster has members. A further one evicts another.
pub const MAX_HANDSHAKES: usize = 4096;

/// A server's certificate and key, and the CA of its clients. All in PEM.
#[derive(Clone)]
pub struct TlsIdentity {
    /// The server's certificate and its intermediate certificates, without the root.
    pub cert_pem: Vec<u8>,
    /// The server's private key.
    pub key_pem: Vec<u8>,
    /// The CA that must have signed every client's certificate (mutual TLS). `None`: clients need no certificate.
    pub client_ca_pem: Option<Vec<u8>>,
}

impl std::fmt::Debug for TlsIdentity {
    /// Omits the private key, because debug output ends up in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsIdentity").field("mutual", &self.client_ca_pem.is_some()).finish_non_exhaustive()
    }
}

/// An unusable certificate, key or CA.
#[derive(Debug, Error)]
pub enum Unusable {
    #[error("the {0} is not in PEM: {1}")]
    Pem(&'static str, rustls_pki_types::pem::Error),
    #[error("there is no {0} in its file")]
    Missing(&'static str),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error("the clients' CA cannot be used: {0}")]
    Authority(#[from] rustls::server::VerifierBuilderError),
}

/// Runs the TLS handshakes of a server.
#[derive(Clone, Debug)]
pub struct Acceptor {
    config: Arc<RwLock<Arc<ServerConfig>>>,
    /// The server's name in the log.
    server: &'static str,
    refusals: Refusals,
}

impl Acceptor {
    /// `server` is the server's name in the log.
    ///
    /// # Errors
    /// [`Unusable`].
    pub fn new(server: &'static str, identity: &TlsIdentity, refusals: Refusals) -> Result<Self, Unusable> {
        Ok(Self { config: Arc::new(RwLock::new(config(identity)?)), server, refusals })
    }

    /// Replaces certificate, key and CA for future connections. Open connections remain.
    ///
    /// # Errors
    /// [`Unusable`]: nothing has changed.
    pub fn renew(&self, identity: &TlsIdentity) -> Result<(), Unusable> {
        *self.config.write() = config(identity)?;
        Ok(())
    }

    /// The stream of `incoming` connections after their handshakes. `source` returns a connection's IP address.
    pub fn connections<C>(
        self,
        incoming: impl Stream<Item = io::Result<C>> + Send + 'static,
        source: fn(&C) -> Option<IpAddr>,
    ) -> impl Stream<Item = io::Result<TlsStream<C>>> + Send + 'static
    where
        C: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let pending = PendingConnections::new(MAX_HANDSHAKES);
        handshakes::handshakes(incoming, move |connection| {
            let source = source(&connection);
            Some(self.clone().admit(connection, source, pending.admit(source)))
        })
    }

    async fn admit<C: AsyncRead + AsyncWrite + Unpin>(
        self,
        connection: C,
        source: Option<IpAddr>,
        mut place: Place,
    ) -> Option<TlsStream<C>> {
        let Some(result) = place.unless_evicted(self.handshake(connection)).await else {
            self.log_refusal(source, "there are too many concurrent TLS handshakes");
            return None;
        };
        match result {
            Ok(connection) => return Some(connection),
            Err(Some(reason)) => self.log_refusal(source, &reason),
            // Debug level, because port scans and TCP health checks end here too.
            Err(None) => tracing::debug!(?source, "a client closed the connection before the end of the TLS handshake"),
        }
        None
    }

    /// Runs a handshake. Returns the reason of a failure, or `None` if the client only closed the connection.
    async fn handshake<C: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connection: C,
    ) -> Result<TlsStream<C>, Option<String>> {
        let config = self.config.read().clone();
        let result = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(config).accept(connection)).await;
        result
            .map_err(|_| Some("the TLS handshake timed out".to_owned()))?
            .map_err(|error| refusal_reason::refused(&error))
    }

    fn log_refusal(&self, source: Option<IpAddr>, reason: &str) {
        if let Some(refused) = self.refusals.record(source, Instant::now()) {
            let from = source.map(|ip| ip.to_string()).unwrap_or_default();
            tracing::warn!(from, refused, why = reason, "{} refused a connection", self.server);
        }
    }
}

fn config(identity: &TlsIdentity) -> Result<Arc<ServerConfig>, Unusable> {
    let provider = Arc::new(crypto_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let builder = match &identity.client_ca_pem {
        None => builder.with_no_client_auth(),
        Some(authorities) => builder.with_client_cert_verifier(client_verifier(authorities)?),
    };
    let key = PrivateKeyDer::from_pem_slice(&identity.key_pem).map_err(|e| Unusable::Pem("key", e))?;
    let mut config = builder.with_single_cert(certificates("certificate", &identity.cert_pem)?, key)?;
    // gRPC requires HTTP/2.
    config.alpn_protocols.push(b"h2".to_vec());
    // Session resumption is off, because it skips the check of the client's certificate and issues new tickets, so an
    // expired certificate would be accepted for ever.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

fn client_verifier(authorities: &[u8]) -> Result<Arc<dyn rustls::server::danger::ClientCertVerifier>, Unusable> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates("clients' CA", authorities)?);
    Ok(WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(crypto_provider())).build()?)
}

fn certificates(what: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Unusable> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let all = all.map_err(|e| Unusable::Pem(what, e))?;
    if all.is_empty() { Err(Unusable::Missing(what)) } else { Ok(all) }
}

#[cfg(test)]
mod tests;
