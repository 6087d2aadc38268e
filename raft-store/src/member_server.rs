//! The server at a member's address: Raft's service, those that the application has mounted, and the listener.

use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::Arc;
use std::task::{Context, Poll};

use dmux_tls::internal::Recheck;
use dmux_tls::{Acceptor, Refusals};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::service::Routes;

use crate::config::TlsConfig;
use crate::error::StoreError;
use crate::service::Service as RaftService;
use crate::transport::proto::raft_server::RaftServer;
use crate::transport::{
    Accepted, KEEPALIVE, KEEPALIVE_TIMEOUT, MAX_MESSAGE_BYTES, Peers, Server, Transport, chain, insert_envelope,
    server_identity, take_envelope,
};

/// Maximum number of concurrent requests on one connection.
const MAX_STREAMS: u32 = 1024;
/// HTTP/2 flow-control window of a call. The default of 64 KiB would limit a snapshot to one such piece per round trip.
const WINDOW_BYTES: u32 = 4 << 20;
/// HTTP/2 flow-control window of a connection: above [`WINDOW_BYTES`], so that a service that does not read its request
/// does not block the other calls of the same member.
const CONNECTION_WINDOW_BYTES: u32 = 4 * WINDOW_BYTES;

/// The member that sent a call. The requests that mounted services receive have it as an extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller(pub u64);

/// The application's gRPC services.
#[derive(Clone)]
pub(crate) struct MountedServices {
    pub(crate) services: Routes,
    /// The runtime of the handlers. On the member's own thread, long ones would delay Raft.
    pub(crate) runtime: Handle,
}

/// The mounted services. The store sets them, the server calls them.
pub(crate) type MountSlot = Arc<Mutex<Option<MountedServices>>>;

#[derive(Clone)]
pub(crate) struct MemberServer {
    raft: RaftServer<RaftService>,
    peers: Arc<Peers>,
    mounted: MountSlot,
}

impl MemberServer {
    pub(crate) fn new(service: RaftService, mounted: MountSlot) -> MemberServer {
        let peers = service.peers.clone();
        let raft = RaftServer::new(service)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        MemberServer { raft, peers, mounted }
    }

    async fn call_application(self, mut request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let caller = self.peers.check(take_envelope(request.headers_mut())).await?;
        self.peers.check_not_removed(caller)?;
        let mounted = self.mounted.lock().clone();
        let MountedServices { mut services, runtime } =
            mounted.ok_or_else(|| Status::unavailable("this node's application serves no calls yet"))?;
        request.extensions_mut().insert(Caller(caller));
        // Aborted when the call is cancelled.
        let mut handler = JoinSet::new();
        handler.spawn_on(async move { services.call(request).await }, &runtime);
        let Some(Ok(Ok(mut response))) = handler.join_next().await else {
            return Err(Status::internal("the handler of this call has panicked"));
        };
        insert_envelope(response.headers_mut(), self.peers.envelope(caller));
        Ok(response)
    }
}

impl Service<http::Request<Body>> for MemberServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = request.uri().path().split('/').nth(1);
        if service == Some(RaftServer::<RaftService>::NAME) {
            return self.raft.call(request);
        }
        let server = self.clone();
        Box::pin(async move { Ok(server.call_application(request).await.unwrap_or_else(Status::into_http)) })
    }
}

/// Serves requests of a simulated transport to `addr`. The transport decides for how long.
pub(crate) fn serve_on(wire: &dyn Transport, addr: &str, server: MemberServer) {
    wire.listen(addr, Server::new(move |request| server.clone().call(request)));
}

/// The listener and the services of a member.
pub(crate) struct RaftListener {
    listener: TcpListener,
    server: MemberServer,
    refusals: Refusals,
    pub(crate) recheck: Recheck,
}

impl RaftListener {
    pub(crate) fn new(listener: TcpListener, server: MemberServer) -> RaftListener {
        RaftListener { listener, server, refusals: Refusals::default(), recheck: Recheck::default() }
    }

    /// Serves until the returned sender is dropped. Then pending calls are answered, and connections are closed.
    pub(crate) fn open(&self, tls: Option<&TlsConfig>) -> Result<oneshot::Sender<()>, StoreError> {
        let (stop, stopped) = oneshot::channel();
        let listener =
            self.listener.try_clone().map_err(|e| StoreError::Config(format!("the listener cannot be used: {e}")))?;
        let acceptor =
            tls.map(|tls| Acceptor::new("the cluster", &server_identity(tls), self.refusals.clone())).transpose();
        let acceptor = acceptor.map_err(|e| StoreError::Tls(e.to_string()))?;
        if let Some(tls) = tls {
            self.recheck.set_authorities(&tls.ca_pem).map_err(|e| StoreError::Tls(e.to_string()))?;
        }
        serve(listener, self.server.clone(), acceptor, self.recheck.clone(), stopped)?;
        Ok(stop)
    }
}

/// Serves until `stop` resolves or is dropped.
fn serve(
    listener: TcpListener,
    services: MemberServer,
    acceptor: Option<Acceptor>,
    recheck: Recheck,
    stop: oneshot::Receiver<()>,
) -> Result<JoinHandle<()>, StoreError> {
    let failed = |e: &std::io::Error| StoreError::Config(format!("the listener cannot be used: {e}"));
    let listener = tokio::net::TcpListener::from_std(listener).map_err(|e| failed(&e))?;
    let peers = services.peers.clone();
    let incoming = TcpListenerStream::new(listener).map(move |stream| {
        stream.map(|stream| {
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "TCP_NODELAY refused");
            }
            Accepted::new(stream, peers.clone())
        })
    });
    let server = tonic::transport::Server::builder()
        .max_concurrent_streams(Some(MAX_STREAMS))
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT));
    Ok(tokio::spawn(async move {
        // The shutdown closes the peers' connections too. A connection that outlived its node would answer for a
        // stopped raft for ever, and the peer would never connect to the node's next process.
        let stopped = async move { drop(stop.await) };
        let served = match acceptor {
            Some(acceptor) => {
                let incoming = acceptor.connections(incoming, Accepted::source);
                let incoming = incoming.map(|stream| stream.map(|stream| recheck.guard(stream, true)));
                server.serve_with_incoming_shutdown(services, incoming, stopped).await
            }
            None => server.serve_with_incoming_shutdown(services, incoming, stopped).await,
        };
        if let Err(error) = served {
            tracing::error!(error = %chain(&error), "the raft transport stopped");
        }
    }))
}
