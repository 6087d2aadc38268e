//! The operator API for remote clients: mutual TLS, with permissions by the role in the client's certificate.
//!
//! ```text
//!   TCP ─▶ TLS handshake ─▶ PermissionCheck, for each call ─▶ audit layer ─▶ the services
//! ```
//!
//! A gRPC server cannot change its certificates, so each renewal starts a new server on the same socket.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use dmux_controller_core::internal::{SeenCertificate, is_of_site, warn_from};
use dmux_raft_store::Store;
use dmux_tls::internal::Recheck;
use dmux_tls::{Acceptor, Refusals, TlsIdentity};
use dmux_wire::GatewayId;
use futures_util::TryStreamExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::{TcpConnectInfo, TcpIncoming, TlsConnectInfo};
use tower_layer::layer_fn;

use super::audit::AuditLayer;
use super::status_memory::{MAX_CERTIFICATES, StatusMemory};
use crate::certificates::{Operator, Role};
use crate::machines::{Authority, check_operator};
use crate::replicated::Replicated;

/// Maximum number of concurrent calls of one connection.
const MAX_CONCURRENT_CALLS: usize = 64;

/// The listener of the remote API, and its certificates.
pub(crate) struct Remote {
    pub listener: std::net::TcpListener,
    /// The current certificates, which may be renewed.
    pub identity: watch::Receiver<TlsIdentity>,
    /// Checks the certificates of open connections again.
    pub recheck: Recheck,
    /// The gateway of this controller.
    pub gateway: GatewayId,
    /// Gets the expiry of each operator's certificate, for `dmux status`.
    pub status: Arc<StatusMemory>,
}

impl Remote {
    /// Serves. Renewed certificates apply to new connections, and older connections remain until their calls are
    /// answered.
    pub(crate) async fn serve(mut self, services: Routes, store: Store<Replicated>, audit: AuditLayer) {
        let mut servers = JoinSet::new();
        loop {
            let identity = self.identity.borrow_and_update().clone();
            let (stop, stopped) = oneshot::channel::<()>();
            match self.new_server(&identity, services.clone(), store.clone(), audit.clone(), stopped) {
                Ok(server) => {
                    servers.spawn(server);
                }
                Err(error) => tracing::error!(%error, "the remote operator API cannot listen"),
            }

            if self.identity.changed().await.is_err() {
                // The sender is dropped only when the controller stops.
                return std::future::pending().await;
            }
            drop(stop);
        }
    }

    /// A server with these certificates. It accepts connections until the sender of `stopped` is dropped.
    fn new_server(
        &self,
        identity: &TlsIdentity,
        services: Routes,
        store: Store<Replicated>,
        audit: AuditLayer,
        stopped: oneshot::Receiver<()>,
    ) -> Result<impl Future<Output = ()> + Send + 'static, Box<dyn std::error::Error + Send + Sync>> {
        let listener = TcpListener::from_std(self.listener.try_clone()?)?;
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let acceptor = Acceptor::new("the remote operator API", identity, Refusals::default())?;
        let source = |stream: &TcpStream| stream.peer_addr().ok().map(|address| address.ip());
        let connections = acceptor.connections(incoming, source);

        let client_ca_pem = identity.client_ca_pem.as_deref().unwrap_or_default();
        self.recheck.set_authorities(client_ca_pem)?;
        let recheck = self.recheck.clone();
        let status = self.status.clone();
        let connections = connections.map_ok(move |stream| {
            remember_expiry(&status, &stream);
            recheck.guard(stream, false)
        });

        let refusals = Refusals::default();
        let gateway = self.gateway;
        let authorities: Arc<[Authority]> = Authority::all_in(client_ca_pem).into();
        let mut server = Server::builder()
            .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
            .layer(layer_fn(move |services| PermissionCheck {
                services,
                gateway,
                authorities: authorities.clone(),
                store: store.clone(),
                refusals: refusals.clone(),
            }))
            .layer(layer_fn(move |services| audit.around(services)));

        let stopped = async move { drop(stopped.await) };
        let serving = server.add_routes(services).serve_with_incoming_shutdown(connections, stopped);
        Ok(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the remote operator API stopped");
            }
        })
    }
}

/// Remembers the certificate of a connection's operator, so that `dmux status` can warn before it expires.
fn remember_expiry(status: &StatusMemory, stream: &dmux_tls::TlsStream<TcpStream>) {
    let (_, tls) = stream.get_ref();
    let Some([der, ..]) = tls.peer_certificates() else { return };
    let Some(operator) = Operator::read(der) else { return };
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else { return };
    let Ok(not_after) = certificate.validity().not_after.timestamp().try_into() else { return };

    let seen = SeenCertificate {
        // An operator who has joined with a token has a certificate of a gateway's CA. It is renewed at its next use,
        // even after its expiry, so it needs no early warning.
        warn_from: if is_of_site(&certificate) { not_after } else { warn_from(&certificate) },
        not_after,
        holder: format!("operator {}", operator.name),
    };
    let mut known = status.operators.lock();
    known.insert(operator.fingerprint, seen);
    if known.len() > MAX_CERTIFICATES {
        known.pop_first();
    }
}

/// Middleware that checks the permissions of the client's certificate.
#[derive(Clone)]
struct PermissionCheck<S> {
    services: S,
    gateway: GatewayId,
    /// The CAs that may certify operators.
    authorities: Arc<[Authority]>,
    store: Store<Replicated>,
    /// Limits the rate at which refused calls are logged.
    refusals: Refusals,
}

/// Returns the calling operator, if the call is permitted.
fn authorize(
    store: &Store<Replicated>,
    gateway: GatewayId,
    authorities: &[Authority],
    request: &Request<Body>,
) -> Result<Operator, Status> {
    let connection = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    let chain = connection.and_then(TlsConnectInfo::peer_certs).unwrap_or_default();
    let Some(operator) = chain.first().and_then(|der| Operator::read(der)) else {
        return Err(Status::unauthenticated(
            "an operator's certificate is required; issue one with `dmux ca operator`",
        ));
    };
    let Some(role) = operator.role else {
        let text =
            format!("the certificate of {:?} has no role; `dmux ca operator` issues one that has", operator.name);
        return Err(Status::permission_denied(text));
    };
    if let Err(why) = store.read(|r| check_operator(r, gateway, authorities, &operator, &chain)) {
        return Err(Status::unauthenticated(format!("the key of {:?} {why}", operator.name)));
    }

    let needed = Role::needed_for(request.uri().path());
    if role < needed {
        let text = format!("{:?} has the role {role}, and this call requires {needed}", operator.name);
        return Err(Status::permission_denied(text));
    }
    Ok(operator)
}

impl<S> Service<Request<Body>> for PermissionCheck<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match authorize(&self.store, self.gateway, &self.authorities, &request) {
            Ok(operator) => {
                request.extensions_mut().insert(operator);
                Box::pin(self.services.call(request))
            }
            Err(status) => {
                let connection = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
                let source = connection.and_then(|tls| tls.get_ref().remote_addr()).map(|address| address.ip());
                if let Some(refused) = self.refusals.record(source, Instant::now()) {
                    let from = source.map(|ip| ip.to_string()).unwrap_or_default();
                    tracing::warn!(from, refused, why = status.message(), "an operator was refused");
                }
                Box::pin(async move { Ok(status.into_http()) })
            }
        }
    }
}
