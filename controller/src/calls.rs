//! gRPC calls between the controllers of one cluster, over the connections of their Raft store. These are authenticated
//! and reach every controller, while the local operator API listens on loopback only. In the names [`PeerChannel`] and
//! [`PeerServices`], the *peer* is such a controller, not another operator's cluster.
//!
//! ```text
//!   DmuxClient ─▶ PeerChannel ─Store::channel─▶ the other member ─Store::mount─▶ the services of that controller
//! ```

mod earlier_releases;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use dmux_raft_store::{AskError, Store};
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

use crate::internal::model::NodeId;
use crate::replicated::Replicated;

pub(crate) use earlier_releases::PeerServices;

/// Deadline for connecting to a controller, if the call itself has none.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A transport for gRPC clients that leads to another controller's services.
#[derive(Clone)]
pub(crate) struct PeerChannel {
    store: Store<Replicated>,
    node: NodeId,
    /// Deadline of the whole call. `None`: the call may stream for any time.
    within: Option<Duration>,
}

impl PeerChannel {
    /// A transport for calls that end within this time.
    pub(crate) fn at(store: &Store<Replicated>, node: NodeId, within: Duration) -> Self {
        Self { store: store.clone(), node, within: Some(within) }
    }

    /// A transport for streaming calls without a deadline.
    pub(crate) fn streaming(store: &Store<Replicated>, node: NodeId) -> Self {
        Self { store: store.clone(), node, within: None }
    }

    async fn call(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let start = Instant::now();
        let channel = self.store.channel(self.node, self.within.unwrap_or(CONNECT_TIMEOUT)).await;
        // A controller of an earlier release has no such channel.
        let Some(mut channel) = channel.map_err(|error| Status::unavailable(error.to_string()))? else {
            return self.call_earlier_release(request).await;
        };

        let response = async {
            poll_fn(|cx| channel.poll_ready(cx)).await?;
            channel.call(request).await
        };
        let Some(within) = self.within else { return response.await };

        // The deadline also covers the body of the response.
        let deadline = start + within;
        let late = move || too_late(self.node, within);
        let response = timeout_at(deadline, response).await.map_err(|_| late())??;
        Ok(response.map(|body| end_at_deadline(body, deadline, late)))
    }
}

fn too_late(node: NodeId, within: Duration) -> Status {
    let why = format!("no answer within {within:?}");
    Status::unavailable(AskError::NoAnswer { id: node, why }.to_string())
}

/// Ends a body with an error at the deadline.
fn end_at_deadline(body: Body, deadline: Instant, late: impl Fn() -> Status + Send + 'static) -> Body {
    // The state becomes `None` with the error, which ends the stream.
    let parts = stream::unfold(Some((body, late)), move |state| async move {
        let (mut body, late) = state?;
        match timeout_at(deadline, body.frame()).await {
            Ok(part) => Some((part?, Some((body, late)))),
            Err(_) => Some((Err(late()), None)),
        }
    });
    Body::new(StreamBody::new(parts))
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = self.clone();
        Box::pin(async move { Ok(channel.call(request).await.unwrap_or_else(Status::into_http)) })
    }
}
