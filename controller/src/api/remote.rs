//! The operator API for remote clients: mutual TLS, with permissions by the role in the client's certificate.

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
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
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
    pub shown: watch::Receiver<TlsIdentity>,
    pub recheck: Recheck,
    /// The gateway of this controller.
    pub gateway: GatewayId,
    pub status: Arc<StatusMemory>,
}

impl Remote {
    /// Serves. Renewed certificates apply to new connections, and older connections remain until their calls are
    /// answered.
    pub(crate) async fn serve(mut self, services: Routes, store: Store<Replicated>, changing: AuditLayer) {
        let mut servers = JoinSet::new();
        loop {
            let shown = self.shown.borrow_and_update().clone();
            let (renewed, stop) = oneshot::channel::<()>();
            match self.open(&shown, services.clone(), store.clone(), changing.clone(), stop) {
                Ok(serving) => drop(servers.spawn(serving)),
                Err(error) => tracing::error!(%error, "the remote operator API cannot listen"),
            }
            if self.shown.changed().await.is_err() {
                // The sender is dropped only when the controller stops.
                return std::future::pending().await;
            }
            drop(renewed);
        }
    }

    fn open(
        &self,
        shown: &TlsIdentity,
        services: Routes,
        store: Store<Replicated>,
        changing: AuditLayer,
        stop: oneshot::Receiver<()>,
    ) -> Result<impl Future<Output = ()> + Send + 'static, Box<dyn std::error::Error + Send + Sync>> {
        let listener = TcpListener::from_std(self.listener.try_clone()?)?;
        let acceptor = Acceptor::new("the remote operator API", shown, Refusals::default())?;
        let source = |stream: &TcpStream| stream.peer_addr().ok().map(|address| address.ip());
        let connections = acceptor
            .connections(tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true)), source);
        self.recheck.set_authorities(shown.client_ca_pem.as_deref().unwrap_or_default())?;
        let (recheck, status) = (self.recheck.clone(), self.status.clone());
        let connections = connections.map_ok(move |stream| {
            remember_expiry(&status, &stream);
            recheck.guard(stream, false)
        });
        let refusals = Refusals::default();
        let gateway = self.gateway;
        let authorities: Arc<[Authority]> =
            Authority::all_in(shown.client_ca_pem.as_deref().unwrap_or_default()).into();
        let mut server = Server::builder()
            .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
            .layer(layer_fn(move |services| PermissionCheck {
                services,
                gateway,
                authorities: authorities.clone(),
                store: store.clone(),
                refusals: refusals.clone(),
            }))
            .layer(layer_fn(move |services| changing.around(services)));
        let stopped = async move { drop(stop.await) };
        let serving = server.add_routes(services).serve_with_incoming_shutdown(connections, stopped);
        Ok(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the remote operator API stopped");
            }
        })
    }
}

/// Notes the certificate of an operator.
fn remember_expiry(status: &StatusMemory, stream: &dmux_tls::TlsStream<TcpStream>) -> Option<()> {
    let der = stream.get_ref().1.peer_certificates()?.first()?;
    let operator = Operator::read(der)?;
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let not_after = certificate.validity().not_after.timestamp().try_into().ok()?;

    let mut known = status.operators.lock();
    known.insert(
        operator.fingerprint,
        SeenCertificate {
            // A joined operator renews at the next use, even after the expiry.
            warn_from: if is_of_site(&certificate) { not_after } else { warn_from(&certificate) },
            not_after,
            holder: format!("operator {}", operator.name),
        },
    );
    (known.len() > MAX_CERTIFICATES).then(|| drop(known.pop_first()))
}

/// Middleware that checks the permissions of the client's certificate.
#[derive(Clone)]
struct PermissionCheck<S> {
    services: S,
    gateway: GatewayId,
    authorities: Arc<[Authority]>,
    store: Store<Replicated>,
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
    let shown = chain.first().and_then(|der| Operator::read(der));
    let operator = shown.ok_or_else(|| {
        Status::unauthenticated("an operator's certificate is required; issue one with `dmux ca operator`")
    })?;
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
                    let (from, why) = (source.map(|ip| ip.to_string()).unwrap_or_default(), status.message());
                    tracing::warn!(from, refused, why, "an operator was refused");
                }
                Box::pin(async move { Ok(status.into_http()) })
            }
        }
    }
}
