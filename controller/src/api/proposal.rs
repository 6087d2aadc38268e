//! The services' changes of the cluster's state. Each change is a command that is proposed to the Raft cluster, which
//! applies or refuses it. The command is also described for the audit log; in a dry run it is only tried on a copy of
//! the state.

use std::time::Duration;

use dmux_raft_store::{ProposeError, Store};
use futures_util::{StreamExt, stream};
use tonic::Status;

use super::refusals::status_with_name;
use super::{audit, backend};
use crate::internal::model::{Command, Reply};
use crate::replicated::{PERSIST_WITHIN, Replicated};

/// The end of the message about a change that may or may not be applied.
#[doc(hidden)]
pub const OUTCOME_UNKNOWN: &str =
    "The outcome is unknown: once `dmux get nodes` shows a quorum, look with `dmux get`, or repeat the command";

/// Maximum number of proposals of one call under way. The cluster writes them together.
const MAX_CONCURRENT: usize = 256;

/// Proposes commands step by step: those of one step concurrently, and those of the next step afterwards. After a
/// failure it starts no further ones.
pub(crate) async fn propose_all(
    store: &Store<Replicated>,
    steps: Vec<Vec<Command>>,
    within: Duration,
) -> Result<(), Status> {
    let total: usize = steps.iter().map(Vec::len).sum();
    let mut made = 0;
    for step in steps {
        let proposals = stream::iter(step).map(|command| propose(store, command, within));
        let mut outcomes = proposals.buffer_unordered(MAX_CONCURRENT);
        while let Some(outcome) = outcomes.next().await {
            outcome.map_err(|status| partly_made(made, total, &status))?;
            made += 1;
        }
    }
    Ok(())
}

fn partly_made(made: usize, total: usize, failure: &Status) -> Status {
    let text = format!(
        "{made} of {total} changes are made, and up to {MAX_CONCURRENT} more may follow; repeat the command to make the \
         rest. One has failed: {}",
        failure.message()
    );
    Status::new(failure.code(), text)
}

/// Proposes a command, with `within` as the deadline. Returns the log index at which it was applied, and its reply. A
/// refusal is an error, and so is the result of a dry run.
pub(crate) async fn propose(
    store: &Store<Replicated>,
    command: Command,
    within: Duration,
) -> Result<(u64, Reply), Status> {
    audit::note_command(store, &command);
    if let Some(dry_run) = audit::dry_run() {
        return Err(dry_run.try_command(store, command).await);
    }

    backend::wait_for_quorum(store, within).await?;
    match store.propose_as::<Reply>(command, within).await {
        Ok((_, Reply::Refused(refusal))) => Err(store.read(|r| status_with_name(r, &refusal))),
        Ok((index, reply)) => {
            // So that this node still has the change after a restart without a leader.
            store.persist(index, PERSIST_WITHIN).await;
            Ok((index, reply))
        }
        Err(error @ ProposeError::Unknown { .. }) => Err(Status::unavailable(format!("{error}. {OUTCOME_UNKNOWN}"))),
        Err(error) => Err(Status::unavailable(format!("{error}; nothing is changed, now or later"))),
    }
}
