//! The services' reads of the cluster's state, and their requests to this controller's actor.

use std::time::Duration;

use dmux_raft_store::Store;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::actor::inbox::Input;
use crate::replicated::Replicated;

/// Waits until this replica has all changes that any controller has acknowledged before.
pub(crate) async fn up_to_date(store: &Store<Replicated>, within: Duration) -> Result<(), Status> {
    store.linearizable(within).await.map(drop).map_err(|error| Status::unavailable(error.to_string()))
}

/// Sends a request to the actor, which answers at once.
pub(crate) async fn actor<T>(
    inputs: &mpsc::Sender<Input>,
    question: impl FnOnce(oneshot::Sender<T>) -> Input,
) -> Result<T, Status> {
    let (reply, answer) = oneshot::channel();
    inputs.send(question(reply)).await.map_err(|_| stopping())?;
    answer.await.map_err(|_| stopping())
}

pub(crate) fn stopping() -> Status {
    Status::unavailable("the controller stops")
}
