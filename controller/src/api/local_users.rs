//! The permissions at the local API of a controller with `admin_group`: all users of the machine may read, and only
//! root, the controller's own user and the members of that group may do more.
//!
//! That API is plain TCP without credentials. The caller is the user who owns the client's socket, which the kernel
//! knows. Without `admin_group`, every call is permitted. `server.rs` puts this layer in front of the local listener.

use std::convert::Infallible;
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use dmux_kernel::local_user::is_admitted;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::server::TcpConnectInfo;

use crate::certificates::Role;
use crate::config::ConfigFile;

/// Middleware that checks the user behind each call.
#[derive(Clone)]
pub(super) struct LocalUserCheck<S> {
    pub services: S,
    pub config: watch::Receiver<Arc<ConfigFile>>,
}

/// Permits a call that only reads, or whose TCP connection belongs to an admitted user of this machine.
fn authorize(group: &str, request: &Request<Body>) -> Result<(), Status> {
    if Role::needed_for(request.uri().path()) == Role::Read {
        return Ok(());
    }

    let connection = request.extensions().get::<TcpConnectInfo>();
    let socket_addresses = connection.and_then(|tcp| tcp.remote_addr().zip(tcp.local_addr()));
    if socket_addresses.is_some_and(|(client, server)| is_admitted(client, server, group)) {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "this needs root or a member of the group {group}; put sudo before the command, or have root run \
         `usermod -aG {group} USER`"
    )))
}

impl<S> Service<Request<Body>> for LocalUserCheck<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let group = self.config.borrow().admin_group.clone();
        if let Some(group) = group
            && let Err(refusal) = authorize(&group, &request)
        {
            return Box::pin(ready(Ok(refusal.into_http())));
        }
        Box::pin(self.services.call(request))
    }
}
