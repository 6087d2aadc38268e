//! The services' changes of the cluster's state, with their entry in the audit log or their dry run.

use std::time::Duration;

use dmux_raft_store::Store;
use tonic::Status;

use super::audit;
use super::refusals::status_of;
use crate::model::{Command, Reply};
use crate::replicated::Replicated;

/// Proposes a command. Returns the log index at which it was applied, and its reply.
pub(crate) async fn propose(
    store: &Store<Replicated>,
    command: Command,
    within: Duration,
) -> Result<(u64, Reply), Status> {
    audit::describe_command(store, &command);
    if let Some(trial) = audit::dry_run() {
        return Err(trial.of(store, command).await);
    }
    match store.propose(command, within).await {
        Ok((_, Reply::Refused(refusal))) => Err(status_of(&refusal)),
        Ok(applied) => Ok(applied),
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}
