//! The `MetanetService`: metanet owners grant or refuse metalinks to their metanets (proto/dmux/api/v1/metanet.proto).
//!
//! A metanet is a network that endpoints attach to, and a metalink is one endpoint's attachment with a promised rate. A
//! metanet's owner is an application that decides on the endpoints' requests. It opens one stream in each direction,
//! names its metanets in a `Hello`, and then answers each request with a verdict. The actor holds the open requests.
//!
//! ```text
//!   owner ──Hello, verdicts──▶ forward_verdicts ──▶ actor
//!         ◀──requests── a bounded queue for each owner ◀──┘
//! ```
//!
//! A `Hello` for another gateway is relayed to that gateway's controller, over the cluster's connections.
//!
//! The actor is the controller's central task. The protocol's messages call the owner an operator, as in `ToOperator`
//! and `FromOperator`.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dmux_api::v1::from_operator::What as FromOwner;
use dmux_api::v1::metanet_service_client::MetanetServiceClient;
use dmux_api::v1::metanet_service_server::MetanetService;
use dmux_api::v1::verdict::Decision;
use dmux_api::v1::{self, FromOperator, ToOperator};
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use thiserror::Error;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::actor::access::metanet_owners::{MetanetOwnerId, OwnerMessage};
use crate::actor::inbox::Input;
use crate::api::names::gateway_name;
use crate::api::refusals::invalid_argument;
use crate::attachment::{ApprovalRequestId, MAX_APPROVAL_REQUESTS, Verdict};
use crate::calls::PeerChannel;
use crate::internal::model::Destination;
use crate::messages::metanet_id;
use crate::replicated::Replicated;

/// Maximum number of metanets of one stream.
const MAX_SERVED: usize = 64;
/// Capacity of an owner's message queue: each open request needs room for itself and for its outcome.
const QUEUE_CAPACITY: usize = 2 * MAX_APPROVAL_REQUESTS;
/// Deadline for the first message, which names the metanets.
const HELLO_WITHIN: Duration = Duration::from_secs(10);
/// Maximum length of the reason for a refusal, in bytes.
const MAX_TEXT: usize = 200;
const NO_HELLO: &str = "the first message must be Hello";

/// The messages to an owner.
type ToOwner = Pin<Box<dyn Stream<Item = Result<ToOperator, Status>> + Send>>;

/// A wrong message of an owner. It ends the stream.
#[derive(Debug, Error)]
enum OwnerError {
    #[error("{0} metanets: name 1 to {MAX_SERVED}")]
    MetanetCount(usize),
    #[error("Hello is sent once; later messages must be verdicts")]
    NoVerdict,
    #[error("a verdict without a decision")]
    NoDecision,
    #[error("a rate of 0 carries nothing; refuse instead")]
    ZeroRate,
    #[error("a reason of {0} bytes; at most {MAX_TEXT}")]
    ReasonTooLong(usize),
    /// The message of the value's own parser.
    #[error("{0}")]
    Value(String),
}

impl OwnerError {
    fn value(why: impl Display) -> Self {
        Self::Value(why.to_string())
    }
}

/// The implementation of the `MetanetService`.
pub(crate) struct MetanetApi {
    store: Store<Replicated>,
    /// The gateway of this controller.
    gateway: GatewayId,
    /// The actor's inbox.
    inputs: mpsc::Sender<Input>,
    next_owner_id: AtomicU64,
}

impl MetanetApi {
    pub(crate) fn new(store: Store<Replicated>, gateway: GatewayId, inputs: mpsc::Sender<Input>) -> Self {
        Self { store, gateway, inputs, next_owner_id: AtomicU64::new(0) }
    }

    /// Opens the same streams at the controller of the gateway that `hello` names.
    async fn relay(&self, hello: v1::Hello, from_owner: Streaming<FromOperator>) -> Result<ToOwner, Status> {
        let id = hello.gateway;
        let known = u16::try_from(id).ok().and_then(|id| self.store.read(|r| r.gateway(GatewayId(id)).cloned()));
        let gateway = known.ok_or_else(|| Status::not_found(format!("there is no gateway {id}")))?;

        // 0 stands for the answering controller's own gateway.
        let hello = FromOperator { what: Some(FromOwner::Hello(v1::Hello { gateway: 0, ..hello })) };
        let from_owner = tokio_stream::once(hello).chain(from_owner.map_while(Result::ok));

        let mut controller = MetanetServiceClient::new(PeerChannel::streaming(&self.store, gateway.node));
        match controller.serve(from_owner).await {
            Ok(to_owner) => Ok(Box::pin(to_owner.into_inner())),
            Err(why) if why.code() == Code::Unavailable => {
                let name = gateway_name(&self.store, gateway.id);
                Err(Status::unavailable(format!("the controller of gateway {name} does not answer: {}", why.message())))
            }
            Err(why) => Err(why),
        }
    }
}

#[tonic::async_trait]
impl MetanetService for MetanetApi {
    type ServeStream = ToOwner;

    async fn serve(&self, request: Request<Streaming<FromOperator>>) -> Result<Response<ToOwner>, Status> {
        let mut from_owner = request.into_inner();
        let hello = read_hello(&mut from_owner).await?;
        let metanets = served_metanets(&hello).map_err(invalid_argument)?;
        if hello.gateway != 0 && hello.gateway != u32::from(self.gateway.0) {
            return self.relay(hello, from_owner).await.map(Response::new);
        }

        // The actor gets the only strong sender, so that it can end the stream by dropping it.
        let id = MetanetOwnerId(self.next_owner_id.fetch_add(1, Ordering::Relaxed));
        let (to_owner, queue) = mpsc::channel(QUEUE_CAPACITY);
        let for_errors = to_owner.downgrade();
        let arrival = Input::Operator(id, OwnerMessage::Hello { metanets, to: to_owner });
        if self.inputs.send(arrival).await.is_err() {
            return Err(Status::unavailable("the controller is shutting down"));
        }

        tokio::spawn(forward_verdicts(id, from_owner, self.inputs.clone(), for_errors));
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }
}

async fn read_hello(from_owner: &mut Streaming<FromOperator>) -> Result<v1::Hello, Status> {
    let Ok(first) = tokio::time::timeout(HELLO_WITHIN, from_owner.message()).await else {
        return Err(Status::deadline_exceeded(NO_HELLO));
    };
    match first? {
        Some(FromOperator { what: Some(FromOwner::Hello(hello)) }) => Ok(hello),
        _ => Err(Status::invalid_argument(NO_HELLO)),
    }
}

/// Passes an owner's verdicts to the actor, until the owner disconnects or sends a wrong message.
async fn forward_verdicts(
    id: MetanetOwnerId,
    mut from_owner: Streaming<FromOperator>,
    inputs: mpsc::Sender<Input>,
    to_owner: mpsc::WeakSender<Result<ToOperator, Status>>,
) {
    while let Ok(Some(message)) = from_owner.message().await {
        match parse_verdict(message) {
            Ok((request, verdict)) => {
                if inputs.send(Input::Operator(id, OwnerMessage::Verdict(request, verdict))).await.is_err() {
                    return;
                }
            }
            Err(why) => {
                if let Some(to_owner) = to_owner.upgrade() {
                    // With a full queue, the stream ends without the reason.
                    let _ = to_owner.try_send(Err(invalid_argument(why)));
                }
                break;
            }
        }
    }
    // Fails only when the controller stops.
    let _ = inputs.send(Input::Operator(id, OwnerMessage::Disconnected)).await;
}

fn served_metanets(hello: &v1::Hello) -> Result<BTreeSet<Destination>, OwnerError> {
    let mut metanets = BTreeSet::new();
    for name in &hello.metanets {
        metanets.insert(metanet_id(Some(name)).map_err(OwnerError::value)?);
    }
    if !(1..=MAX_SERVED).contains(&metanets.len()) {
        return Err(OwnerError::MetanetCount(metanets.len()));
    }
    Ok(metanets)
}

fn parse_verdict(message: FromOperator) -> Result<(ApprovalRequestId, Verdict), OwnerError> {
    let Some(FromOwner::Verdict(v1::Verdict { request, decision })) = message.what else {
        return Err(OwnerError::NoVerdict);
    };
    let verdict = match decision.ok_or(OwnerError::NoDecision)? {
        Decision::Grant(v1::Grant { rate: 0, .. }) => return Err(OwnerError::ZeroRate),
        Decision::Grant(v1::Grant { rate, lease }) => {
            Verdict::Grant { rate, lease: lease.parse().map_err(OwnerError::value)? }
        }
        Decision::Refusal(v1::Refusal { text, .. }) if text.len() > MAX_TEXT => {
            return Err(OwnerError::ReasonTooLong(text.len()));
        }
        Decision::Refusal(v1::Refusal { text, retry_after_ms }) => {
            Verdict::Refuse { text, retry_after: Duration::from_millis(retry_after_ms.into()) }
        }
    };
    Ok((ApprovalRequestId(request), verdict))
}
