//! Calls to the controllers of all other gateways, for lists that cover the whole cluster.
//!
//! Only a gateway's own controller can read that gateway's switch. So the controller that an operator asks repeats the
//! request to the others, with the field `local` set, which keeps them from passing it on. It then merges the answers,
//! and names the gateways that are missing in the answer's field `silent`.
//!
//! A call may rightly take seconds. So a short check first finds the controllers that answer at all, and only those are
//! called.
//!
//! "Peer" here, as in `PeerChannel`, means another controller of this cluster. It is reached over the connections that
//! Raft uses.

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use thiserror::Error;
use tokio::task::JoinSet;
use tonic::{Code, Response, Status};

use super::services::{DmuxService, GroupsService};
use crate::calls::PeerChannel;
use crate::internal::model::{Gateway, Model, NodeId};
use crate::replicated::Replicated;

/// Deadline for a sign of life from another controller.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// The reason why the answer of a gateway's controller is missing. The text follows the gateway's name.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    #[error("its controller does not answer")]
    Unreachable,
    #[error("its controller runs an earlier release")]
    EarlierRelease,
    #[error("{}", .0.message())]
    Failed(#[from] Status),
}

impl CallError {
    /// The failure of a call that the controllers of earlier releases do not have.
    pub fn of_recent_call(status: Status) -> Self {
        match status.code() {
            Code::Unimplemented => Self::EarlierRelease,
            _ => Self::Failed(status),
        }
    }
}

/// The answers of the other controllers to one request.
#[derive(Debug, Default)]
pub(crate) struct Collected<T> {
    pub answers: Vec<T>,
    /// A sentence for each gateway whose answer is missing, sorted.
    pub silent: Vec<String>,
}

/// All gateways except `own`.
pub(crate) fn other_gateways(model: &Model, own: GatewayId) -> Vec<Gateway> {
    model.gateways().filter(|gateway| gateway.id != own).cloned().collect()
}

/// Calls the controllers of these gateways concurrently, except those whose nodes are not `answering`. The results are
/// in the order of their arrival.
pub(crate) async fn call_each<T, F>(
    store: &Store<Replicated>,
    gateways: Vec<Gateway>,
    answering: &BTreeSet<NodeId>,
    deadline: Duration,
    call: impl Fn(GatewayId, PeerChannel) -> F,
) -> Vec<(Gateway, Result<T, CallError>)>
where
    T: Send + 'static,
    F: Future<Output = Result<T, CallError>> + Send + 'static,
{
    // Bounded by MAX_GATEWAYS, each with a deadline.
    let mut calls = JoinSet::new();
    for gateway in gateways {
        if answering.contains(&gateway.node) {
            let answer = call(gateway.id, PeerChannel::at(store, gateway.node, deadline));
            calls.spawn(async move { (gateway, answer.await) });
        } else {
            calls.spawn(async move { (gateway, Err(CallError::Unreachable)) });
        }
    }
    calls.join_all().await
}

impl DmuxService {
    /// Makes a gRPC call to the controllers of all other gateways.
    pub(crate) async fn collect_from_other_gateways<T, F>(
        &self,
        deadline: Duration,
        call: impl Fn(PeerChannel) -> F,
    ) -> Collected<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let answering = self.store.reachable_members(ANSWER_WITHIN).await;
        let others = self.store.read(|r| other_gateways(r, self.config.gateway_id()));
        let results = call_each(&self.store, others, &answering, deadline, |_, peer| message_of(call(peer))).await;

        let mut answers = Vec::new();
        let mut silent = Vec::new();
        for (gateway, result) in results {
            match result {
                Ok(answer) => answers.push(answer),
                Err(why) => silent.push(format!("gateway {} ({}) is missing: {why}", gateway.id, gateway.name)),
            }
        }
        silent.sort_unstable();
        Collected { answers, silent }
    }
}

impl GroupsService {
    /// Calls the controllers of all other gateways concurrently. Returns their results, ordered by gateway.
    pub(crate) async fn call_other_gateways<T, F>(
        &self,
        deadline: Duration,
        call: impl Fn(GatewayId, PeerChannel) -> F,
    ) -> Vec<(GatewayId, Result<T, CallError>)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, CallError>> + Send + 'static,
    {
        let others = self.store.read(|r| other_gateways(r, self.gateway));
        let answering = self.store.reachable_members(ANSWER_WITHIN).await;
        let mut results = call_each(&self.store, others, &answering, deadline, call).await;

        results.sort_unstable_by_key(|(gateway, _)| gateway.id);
        results.into_iter().map(|(gateway, result)| (gateway.id, result)).collect()
    }
}

async fn message_of<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, CallError> {
    Ok(call.await?.into_inner())
}
