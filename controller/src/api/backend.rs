//! The services' reads of the cluster's state, and their requests to this controller's actor.
//!
//! The cluster's state is replicated by Raft, and this controller's replica may lag. Its format version (`Level`) is
//! the highest that all controllers support, and limits the commands that may be proposed. The actor is the task that
//! owns the state which is not replicated.

use std::time::Duration;

use dmux_raft_store::Store;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::actor::inbox::Input;
use crate::internal::model::Level;
use crate::replicated::Replicated;

/// Time that an election takes at most. It is below the timeout of `dmux`, so that the operator gets the answer.
const ELECTION_TIME: Duration = Duration::from_secs(3);
/// Number of consecutive disk syncs that a new cluster needs to raise its format version. On a slow disk,
/// [`require_format`] waits that much longer.
const SYNCS_OF_A_RAISE: u32 = 5;

/// The refusal of a command that the cluster's format version lacks.
pub(super) const FORMAT_TOO_OLD: &str = "the cluster's format lacks this while a controller is down or runs an older \
    release; `dmux get nodes` shows which to start or upgrade";

/// Waits until this replica has all changes that any controller has acknowledged before.
pub(crate) async fn catch_up_with_cluster(store: &Store<Replicated>, within: Duration) -> Result<(), Status> {
    wait_for_quorum(store, within).await?;
    let unconfirmed = |error| Status::unavailable(format!("{error}; nothing is changed"));
    store.linearizable(within).await.map(drop).map_err(unconfirmed)
}

/// Waits for the end of an election. A change that fails here has reached no log, so it is never applied.
pub(crate) async fn wait_for_quorum(store: &Store<Replicated>, within: Duration) -> Result<(), Status> {
    if let Some(node) = store.replaced_by() {
        return Err(Status::unavailable(format!(
            "the new cluster of node {node} has replaced this one, so nothing is changed; ask that node"
        )));
    }
    if store.has_quorum() {
        return Ok(());
    }

    let elected = store.wait_for(within.min(ELECTION_TIME), |status| status.leader.is_some()).await;
    if elected.is_some() {
        return Ok(());
    }

    let why = store.failure().map_or("this controller has no quorum".to_owned(), |failure| failure.to_string());
    Err(Status::unavailable(format!(
        "{why}, so nothing is changed, now or later; `dmux get nodes` shows which nodes are missing"
    )))
}

/// Waits for a format version. A new cluster has the first one until its leader has heard from all nodes.
pub(crate) async fn require_format(store: &Store<Replicated>, needed: Level) -> Result<(), Status> {
    if store.read(|r| r.level()) >= needed {
        return Ok(());
    }

    let for_slow_disk = (store.sync_times().repeated * SYNCS_OF_A_RAISE).min(ELECTION_TIME);
    if store.wait_for(ELECTION_TIME + for_slow_disk, |status| status.level >= needed.0).await.is_some() {
        return Ok(());
    }
    Err(Status::failed_precondition(FORMAT_TOO_OLD))
}

/// Sends a request to the actor, and waits for its answer. `question` makes the request from the channel for that.
pub(crate) async fn ask_actor<T>(
    inputs: &mpsc::Sender<Input>,
    question: impl FnOnce(oneshot::Sender<T>) -> Input,
) -> Result<T, Status> {
    let (reply, answer) = oneshot::channel();
    inputs.send(question(reply)).await.map_err(|_| stopping())?;
    answer.await.map_err(|_| stopping())
}

/// The status of a call that the actor cannot answer, because it has stopped.
pub(crate) fn stopping() -> Status {
    Status::unavailable("the controller stops")
}
