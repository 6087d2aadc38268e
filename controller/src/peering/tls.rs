//! TCP with mutual TLS between clusters.
//!
//! A handshake accepts any certificate whose key the other side has. The first message names the cluster, and
//! [`authenticate`](dmux_controller_core::peering::authenticate) then verifies the chain against that cluster's
//! authorities. So no authority of a peer is trusted anywhere else.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dmux_tls::HANDSHAKE_TIMEOUT;
use dmux_tls::internal::{Trust, Verifier, handshakes};
use rustls::crypto::ring;
use rustls::{ClientConfig, CommonState, Error, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;

use super::connection::{Connection, Dial, Dialled};

/// The application protocol (ALPN), so that a connection to another port of a controller fails in its handshake.
const PROTOCOL: &[u8] = b"dmux-peering";

/// Maximum number of connections from one address, and from all.
const MAX_PER_SOURCE: usize = 64;
const MAX_CONNECTIONS: usize = 512;

/// Pause after a failed `accept`, such as for a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// This controller's certificate, for both roles.
#[derive(Clone)]
pub(crate) struct Identity {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl Identity {
    /// `chain` ends with the certificates of the authorities.
    pub fn new(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<Self, Error> {
        Self::for_protocol(PROTOCOL, chain, key)
    }

    pub fn for_protocol(
        protocol: &[u8],
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, Error> {
        let provider = Arc::new(ring::default_provider());
        let verifier = Arc::new(Verifier(KeyHolder));
        let versions = [&rustls::version::TLS13];
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&versions)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_auth_cert(chain.clone(), key.clone_key())?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)?;
        client.alpn_protocols = vec![protocol.to_vec()];
        server.alpn_protocols = vec![protocol.to_vec()];
        // A resumed session would present the certificates of an earlier one.
        client.resumption = rustls::client::Resumption::disabled();
        server.send_tls13_tickets = 0;
        Ok(Self { client: Arc::new(client), server: Arc::new(server) })
    }
}

/// The network of a real controller. It has no identity without certificates.
#[derive(Clone)]
pub(crate) struct Tls(pub watch::Receiver<Option<Identity>>);

impl Dial for Tls {
    fn dial(&self, address: &str) -> Dialled {
        let mut current = self.0.clone();
        let identity = current.borrow_and_update().clone();
        let address = address.to_owned();
        Box::pin(async move {
            let identity = identity.ok_or("the connecting controller has no certificate; give its file [peering]")?;
            let connected = async {
                let tcp = TcpStream::connect(address).await?;
                tcp.set_nodelay(true)?;
                TlsConnector::from(identity.client).connect(ServerName::from(tcp.peer_addr()?.ip()), tcp).await
            };
            let stream = connected.await.map_err(|error| error.to_string())?;
            let chain = presented(stream.get_ref().1);
            let mut connection = Connection::new(stream, chain);
            connection.identity = Some(current);
            Ok(connection)
        })
    }
}

impl Tls {
    /// Passes on the connections of a listener after their handshakes. Runs for ever.
    pub async fn listen(self, listener: TcpListener, accepted: mpsc::Sender<Connection>) {
        let mut permits = Permits::default();
        let mut connections = pin!(handshakes(TcpListenerStream::new(listener), |tcp, _| {
            let identity = self.0.borrow().clone()?;
            let permit = permits.take(tcp.peer_addr().ok()?.ip())?;
            Some(accept(identity, tcp, permit))
        }));
        while let Some(next) = connections.next().await {
            match next {
                // Fails only when the controller stops.
                Ok(connection) => drop(accepted.send(connection).await),
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }
}

/// Each connection holds a clone of its source's permit.
#[derive(Default)]
struct Permits(BTreeMap<IpAddr, Arc<()>>);

impl Permits {
    fn take(&mut self, source: IpAddr) -> Option<Arc<()>> {
        self.0.retain(|_, permit| Arc::strong_count(permit) > 1);
        let open: usize = self.0.values().map(|permit| Arc::strong_count(permit) - 1).sum();
        let permit = self.0.entry(source).or_default();
        // A flood must not shut out this machine's agent.
        if (open < MAX_CONNECTIONS || source.is_loopback()) && Arc::strong_count(permit) <= MAX_PER_SOURCE {
            Some(permit.clone())
        } else {
            None
        }
    }
}

async fn accept(identity: Identity, tcp: TcpStream, permit: Arc<()>) -> Option<Connection> {
    // Without this, updates are only slower.
    let _ = tcp.set_nodelay(true);
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(identity.server).accept(tcp)).await {
        Ok(Ok(stream)) => {
            let chain = presented(stream.get_ref().1);
            let source = stream.get_ref().0.peer_addr().ok();
            let mut connection = Connection::new(stream, chain);
            connection.source = source;
            connection.permit = Some(permit);
            return Some(connection);
        }
        // Debug level, because port scans and TCP health checks end here too.
        Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake at the listener for peers failed"),
        Err(_) => tracing::debug!("a TLS handshake at the listener for peers timed out"),
    }
    None
}

fn presented(state: &CommonState) -> Vec<Vec<u8>> {
    state.peer_certificates().unwrap_or_default().iter().map(|certificate| certificate.to_vec()).collect()
}

/// Verifies the signatures of a handshake, and leaves the chain to the caller.
struct KeyHolder;

impl Trust for KeyHolder {
    fn verify_chain(&self, _: &[u8], _: &[CertificateDer<'_>], _: UnixTime) -> Result<(), Error> {
        Ok(())
    }
}
