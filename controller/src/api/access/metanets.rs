//! The `MetanetService`: metanet owners grant or refuse metalinks to their metanets (proto/dmux/api/v1/metanet.proto).
//!
//! ```text
//!   metanet owner ──▶ serve ──────────────────────▶ actor (the attachments hold the open requests)
//!                 ◀── one bounded queue an owner ◀──┘
//! ```
//!
//! Requests at another gateway come from its controller, over the cluster's connections.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dmux_api::v1::from_operator::What as From;
use dmux_api::v1::metanet_service_client::MetanetServiceClient;
use dmux_api::v1::metanet_service_server::MetanetService;
use dmux_api::v1::verdict::Decision;
use dmux_api::v1::{self, FromOperator, ToOperator};
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::actor::access::metanet_owners::{MetanetOwnerId, OwnerMessage};
use crate::actor::inbox::Input;
use crate::api::names::gateway_name;
use crate::attachment::{ApprovalRequestId, MAX_APPROVAL_REQUESTS, Verdict};
use crate::calls::PeerChannel;
use crate::messages::metanet_id;
use crate::model::Destination;
use crate::replicated::Replicated;

/// Maximum number of metanets of one stream.
const MAX_SERVED: usize = 64;
/// Capacity of an owner's message queue: twice the maximum number of open requests.
const QUEUE: usize = 2 * MAX_APPROVAL_REQUESTS;
/// Deadline for the first message, which names the metanets.
const HELLO_WITHIN: Duration = Duration::from_secs(10);
/// Maximum length of the reason for a refusal, in bytes.
const MAX_TEXT: usize = 200;

pub(crate) struct MetanetApi {
    store: Store<Replicated>,
    gateway: GatewayId,
    inputs: mpsc::Sender<Input>,
    last: Arc<AtomicU64>,
}

impl MetanetApi {
    pub(crate) fn new(store: Store<Replicated>, gateway: GatewayId, inputs: mpsc::Sender<Input>) -> Self {
        Self { store, gateway, inputs, last: Arc::default() }
    }

    /// Opens the stream at the controller of another gateway.
    async fn elsewhere(
        &self,
        hello: v1::Hello,
        said: Streaming<FromOperator>,
    ) -> Result<Response<<Self as MetanetService>::ServeStream>, Status> {
        let gateway = hello.gateway;
        let known = u16::try_from(gateway).ok().and_then(|id| self.store.read(|r| r.gateway(GatewayId(id)).cloned()));
        let known = known.ok_or_else(|| Status::not_found(format!("there is no gateway {gateway}")))?;
        // 0 stands for the answering controller's own gateway.
        let hello = FromOperator { what: Some(From::Hello(v1::Hello { gateway: 0, ..hello })) };
        let said = tokio_stream::once(hello).chain(said.map_while(Result::ok));
        let mut there = MetanetServiceClient::new(PeerChannel::streaming(&self.store, known.node));
        let told = there.serve(said).await.map_err(|why| match why.code() {
            Code::Unavailable => {
                let gateway = gateway_name(&self.store, known.id);
                Status::unavailable(format!("the controller of gateway {gateway} does not answer: {}", why.message()))
            }
            _ => why,
        })?;
        Ok(Response::new(Box::pin(told.into_inner())))
    }
}

#[tonic::async_trait]
impl MetanetService for MetanetApi {
    type ServeStream = Pin<Box<dyn Stream<Item = Result<ToOperator, Status>> + Send>>;

    async fn serve(&self, request: Request<Streaming<FromOperator>>) -> Result<Response<Self::ServeStream>, Status> {
        let mut said = request.into_inner();
        let first = tokio::time::timeout(HELLO_WITHIN, said.message());
        let first = first.await.map_err(|_| Status::deadline_exceeded("the first message must be Hello"))??;
        let Some(From::Hello(hello)) = first.and_then(|first| first.what) else {
            return Err(Status::invalid_argument("the first message must be Hello"));
        };
        let metanets = served(&hello).map_err(Status::invalid_argument)?;
        if hello.gateway != 0 && hello.gateway != u32::from(self.gateway.0) {
            return self.elsewhere(hello, said).await;
        }
        let id = MetanetOwnerId(self.last.fetch_add(1, Ordering::Relaxed));
        let (to, messages) = mpsc::channel(QUEUE);
        let stopping = |_| Status::unavailable("the controller is shutting down");
        self.inputs
            .send(Input::Operator(id, OwnerMessage::Hello { metanets, to: to.clone() }))
            .await
            .map_err(stopping)?;
        let (inputs, weak) = (self.inputs.clone(), to.downgrade());
        drop(to);
        tokio::spawn(async move {
            while let Ok(Some(message)) = said.message().await {
                match verdict(message) {
                    Ok((wish, verdict)) => {
                        if inputs.send(Input::Operator(id, OwnerMessage::Verdict(wish, verdict))).await.is_err() {
                            return;
                        }
                    }
                    Err(why) => {
                        if let Some(to) = weak.upgrade() {
                            let _ = to.try_send(Err(Status::invalid_argument(why)));
                        }
                        break;
                    }
                }
            }
            // Fails only when the controller stops.
            let _ = inputs.send(Input::Operator(id, OwnerMessage::Disconnected)).await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(messages))))
    }
}

fn served(hello: &v1::Hello) -> Result<BTreeSet<Destination>, String> {
    let metanets: BTreeSet<_> = hello.metanets.iter().map(|name| metanet_id(Some(name))).collect::<Result<_, _>>()?;
    if (1..=MAX_SERVED).contains(&metanets.len()) {
        Ok(metanets)
    } else {
        Err(format!("{} metanets: name 1 to {MAX_SERVED}", metanets.len()))
    }
}

fn verdict(message: FromOperator) -> Result<(ApprovalRequestId, Verdict), String> {
    let Some(From::Verdict(v1::Verdict { request, decision })) = message.what else {
        return Err("Hello is sent once; later messages must be verdicts".into());
    };
    let verdict = match decision.ok_or("a verdict without a decision")? {
        Decision::Grant(v1::Grant { rate: 0, .. }) => return Err("a rate of 0 carries nothing; refuse instead".into()),
        Decision::Grant(v1::Grant { rate, lease }) => Verdict::Grant { rate, lease: lease.parse()? },
        Decision::Refusal(v1::Refusal { text, .. }) if text.len() > MAX_TEXT => {
            return Err(format!("a reason of {} bytes; at most {MAX_TEXT}", text.len()));
        }
        Decision::Refusal(v1::Refusal { text, retry_after_ms }) => {
            Verdict::Refuse { text, retry_after: Duration::from_millis(retry_after_ms.into()) }
        }
    };
    Ok((ApprovalRequestId(request), verdict))
}
