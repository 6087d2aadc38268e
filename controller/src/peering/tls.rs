//! TCP with mutual TLS between clusters of different operators (*peers*). Machines that join a gateway use it too, with
//! another application protocol.
//!
//! A handshake accepts any certificate whose key the other side has. The first message names the cluster, and
//! [`authenticate`](dmux_controller_core::peering::authenticate) then verifies the chain against that cluster's
//! authorities. So no authority of a peer is trusted anywhere else.
//!
//! Anybody can complete such a handshake. So an accepted connection is *pending* until its first message, and holds one
//! of a limited number of places, from which newer connections can evict it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dmux_tls::HANDSHAKE_TIMEOUT;
use dmux_tls::internal::crypto_provider;
use dmux_tls::internal::{PendingConnections, Place, Trust, Verifier, handshakes};
use rustls::{ClientConfig, CommonState, Error, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;

use super::connection::{Connection, Dial, Dialled};

/// The application protocol (ALPN), so that a connection to another port of a controller fails in its handshake.
const PROTOCOL: &[u8] = b"dmux-peering";

/// Maximum number of connections whose first message has not arrived. A further one evicts another.
const MAX_PENDING: usize = 512;
/// Maximum number of all connections. Idle ones cannot reach it, because a stranger's ends with its first answer.
const MAX_CONNECTIONS: usize = 4096;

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

    /// The same with another application protocol (ALPN).
    pub fn for_protocol(
        protocol: &[u8],
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, Error> {
        let provider = Arc::new(crypto_provider());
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

/// Connects to the first address of a host that answers.
///
/// Linux may give the socket one of dmux's own ports, and keeps that port for a minute after the connection. A
/// gateway's agent connects every second, so without SO_REUSEADDR it would now and then keep its controller from
/// restarting.
pub(crate) async fn connect(host: &str) -> std::io::Result<TcpStream> {
    let mut last_error = std::io::Error::other("the name has no address");
    for address in tokio::net::lookup_host(host).await? {
        let attempt = async {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            socket.connect(address).await
        };
        match attempt.await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

impl Dial for Tls {
    fn dial(&self, address: &str) -> Dialled {
        let tls = self.clone();
        let address = address.to_owned();
        Box::pin(async move { tls.secure(connect(&address).await.map_err(|error| error.to_string())?).await })
    }
}

impl Tls {
    /// Makes the client's handshake on a new TCP connection.
    pub(crate) async fn secure(&self, tcp: TcpStream) -> Result<Connection, String> {
        let mut current = self.0.clone();
        let identity = current.borrow_and_update().clone();
        let identity = identity.ok_or("the connecting controller has no certificate; give its file [peering]")?;

        let handshake = async {
            tcp.set_nodelay(true)?;
            TlsConnector::from(identity.client).connect(ServerName::from(tcp.peer_addr()?.ip()), tcp).await
        };
        let stream = handshake.await.map_err(|error| error.to_string())?;

        let chain = presented(stream.get_ref().1);
        let mut connection = Connection::new(stream, chain);
        connection.identity = Some(current);
        Ok(connection)
    }

    /// Passes on the connections of a listener after their handshakes. Runs for ever.
    pub async fn listen(self, listener: TcpListener, accepted: mpsc::Sender<Connection>) {
        self.listen_with(PendingConnections::new(MAX_PENDING), listener, accepted).await;
    }

    async fn listen_with(self, pending: PendingConnections, listener: TcpListener, accepted: mpsc::Sender<Connection>) {
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut connections = pin!(handshakes(TcpListenerStream::new(listener), |tcp| {
            // `None` closes the connection: there is no certificate, or there are too many connections.
            let identity = self.0.borrow().clone()?;
            let source = tcp.peer_addr().ok()?.ip().to_canonical();
            let permit = permits.clone().try_acquire_owned().ok()?;
            Some(accept(identity, tcp, pending.admit(Some(source)), permit))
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

/// Makes the server's handshake. `None` if it fails, times out, or is evicted from its `place` by newer connections.
async fn accept(
    identity: Identity,
    tcp: TcpStream,
    mut place: Place,
    permit: OwnedSemaphorePermit,
) -> Option<Connection> {
    // Without this, updates are only slower.
    let _ = tcp.set_nodelay(true);
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(identity.server).accept(tcp));
    let Some(result) = place.unless_evicted(handshake).await else {
        tracing::debug!("a TLS handshake at the listener for peers was evicted by newer connections");
        return None;
    };

    match result {
        Ok(Ok(stream)) => {
            let chain = presented(stream.get_ref().1);
            let source = stream.get_ref().0.peer_addr().ok();
            let mut connection = Connection::new(stream, chain);
            connection.source = source;
            // Anybody can complete the handshake, so the connection stays pending until its first message.
            connection.place = Some(place);
            connection.permit = Some(permit);
            return Some(connection);
        }
        // Debug level, because port scans and TCP health checks end here too.
        Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake at the listener for peers failed"),
        Err(_) => tracing::debug!("a TLS handshake at the listener for peers timed out"),
    }
    None
}

/// The other side's certificates, in DER.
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

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: &[u8] = b"request";
    /// Few places, because all tests of this process share its descriptors.
    const PLACES: usize = 16;

    fn tls() -> Tls {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let identity = Identity::new(vec![certificate.into()], PrivateKeyDer::Pkcs8(key.serialize_der().into()));
        Tls(watch::channel(Some(identity.unwrap())).1)
    }

    /// Starts a server that returns each message, and has no timeout. Returns its address.
    async fn echo_server() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (accepted, mut connections) = mpsc::channel(1);
        tokio::spawn(tls().listen_with(PendingConnections::new(PLACES), listener, accepted));
        tokio::spawn(async move {
            while let Some(connection) = connections.recv().await {
                tokio::spawn(echo(connection));
            }
        });
        address
    }

    async fn echo(mut connection: Connection) {
        while let Ok(message) = connection.receive_bytes(REQUEST.len()).await {
            connection.send_bytes(&message).await.unwrap();
        }
    }

    async fn is_served(connection: &mut Connection) -> bool {
        connection.send_bytes(REQUEST).await.is_ok() && connection.receive_bytes(REQUEST.len()).await.is_ok()
    }

    #[tokio::test]
    async fn connections_without_a_handshake_keep_nobody_out() {
        let address = echo_server().await;
        let mut idle = Vec::new();
        for _ in 0..5 * PLACES {
            idle.push(TcpStream::connect(&address).await.unwrap());
        }
        assert!(is_served(&mut tls().dial(&address).await.unwrap()).await);
    }

    #[tokio::test]
    async fn connections_without_a_request_evict_each_other_and_no_peer() {
        let address = echo_server().await;
        let client = tls();
        let mut peer = client.dial(&address).await.unwrap();
        assert!(is_served(&mut peer).await);

        let mut idle = Vec::new();
        for _ in 0..2 * PLACES {
            idle.push(client.dial(&address).await.unwrap());
        }
        assert!(is_served(&mut client.dial(&address).await.unwrap()).await);
        assert!(is_served(&mut peer).await);
        assert!(!is_served(&mut idle[0]).await);
    }

    #[tokio::test]
    async fn the_port_of_a_closed_connection_is_free_for_a_listener() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = connect(&server.local_addr().unwrap().to_string()).await.unwrap();
        let port = client.local_addr().unwrap();
        let _accepted = server.accept().await.unwrap();

        drop(client);
        TcpListener::bind(port).await.unwrap();
    }
}
