//! Group commit of proposals.
//!
//! The log store syncs one append at a time. So commands that arrive during a disk write are gathered and
//! become one log entry: with many clients one fdatasync serves them all, and with one client nothing waits. A follower
//! forwards its commands to the leader in batches too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::rt::WatchReceiver;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use crate::members;
use crate::state::Raft;
use crate::transport::proto::Applied;
use crate::transport::{Outcome, Peers, Remote};
use crate::types::{Blob, Proposal};

/// Largest command. With [`MAX_BATCH_BYTES`] this keeps a record below the engine's limit.
pub(crate) const MAX_COMMAND_BYTES: usize = 64 << 10;
/// Maximum bytes of commands in one log entry.
const MAX_BATCH_BYTES: usize = 96 << 10;
/// Maximum number of commands in one log entry.
const MAX_BATCH_COMMANDS: usize = 512;
/// Capacity of the queue of commands. When it is full, proposers wait.
const QUEUE_CAPACITY: usize = 4096;
/// Maximum number of log entries in flight: one replicates while the next is written.
const MAX_ENTRIES_IN_FLIGHT: usize = 2;
/// Maximum number of messages to the leader in flight: enough for one every few milliseconds at a round trip of 100 ms.
const MAX_MESSAGES_IN_FLIGHT: usize = 32;
/// Time after the last deadline of a batch at which an unanswered proposal releases its permit.
const GRACE: Duration = Duration::from_millis(100);

struct Pending {
    command: Bytes,
    deadline: Instant,
    done: oneshot::Sender<Outcome>,
}

/// The destination of a batch of commands.
#[derive(Clone)]
enum BatchDestination {
    /// This node's log, if this node is the leader.
    Log(Raft, Arc<Peers>),
    /// The leader, if that is another node.
    Leader(Raft, Remote),
}

/// A queue that gathers commands into batches.
#[derive(Clone)]
pub(crate) struct Batcher {
    queue: mpsc::Sender<Pending>,
}

impl Batcher {
    /// A batcher that writes into this node's log, for when this node is the leader.
    pub(crate) fn to_log(raft: Raft, peers: Arc<Peers>) -> Batcher {
        Batcher::start(BatchDestination::Log(raft, peers), MAX_ENTRIES_IN_FLIGHT)
    }

    /// A batcher that forwards to the leader, for when that is another node.
    pub(crate) fn to_leader(raft: Raft, remote: Remote) -> Batcher {
        Batcher::start(BatchDestination::Leader(raft, remote), MAX_MESSAGES_IN_FLIGHT)
    }

    /// Starts the task that gathers commands. It ends when the last handle is dropped.
    fn start(way: BatchDestination, window: usize) -> Batcher {
        let (queue, pending) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(gather(way, window, pending));
        Batcher { queue }
    }

    /// Proposes a command and waits for the outcome.
    pub(crate) async fn submit(&self, command: Bytes, deadline: Instant) -> Outcome {
        if command.len() > MAX_COMMAND_BYTES {
            return Outcome::Refused(format!(
                "the command has {} bytes, the limit is {MAX_COMMAND_BYTES}",
                command.len()
            ));
        }
        let (done, outcome) = oneshot::channel();
        let pending = Pending { command, deadline, done };
        match tokio::time::timeout_at(deadline, self.queue.send(pending)).await {
            Err(_) => return Outcome::NotTaken("the queue is full".to_owned()),
            Ok(Err(_)) => return Outcome::NotTaken("the store is stopping".to_owned()),
            Ok(Ok(())) => {}
        }
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Outcome::Unknown("the store stopped before the command was confirmed".to_owned()),
            Err(_) => Outcome::Unknown("no majority confirmed it in time".to_owned()),
        }
    }
}

async fn gather(way: BatchDestination, window: usize, mut pending: mpsc::Receiver<Pending>) {
    let window = Arc::new(Semaphore::new(window));
    let mut carried: Option<Pending> = None;
    loop {
        // Acquire the permit first, so that commands that arrive while the window is full join the batch.
        let Ok(permit) = window.clone().acquire_owned().await else { return };
        let first = match carried.take() {
            Some(first) => first,
            None => match pending.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        let mut bytes = first.command.len();
        let mut batch = vec![first];
        while batch.len() < MAX_BATCH_COMMANDS
            && let Ok(next) = pending.try_recv()
        {
            if bytes + next.command.len() > MAX_BATCH_BYTES {
                carried = Some(next);
                break;
            }
            bytes += next.command.len();
            batch.push(next);
        }
        // Drop proposals whose caller timed out: the caller has received "outcome unknown" and expects no late write.
        batch.retain(|p| !p.done.is_closed());
        if batch.is_empty() {
            continue;
        }
        let way = way.clone();
        tokio::spawn(async move {
            let commands: Vec<Bytes> = batch.iter().map(|p| p.command.clone()).collect();
            let latest = batch.iter().map(|p| p.deadline).max().unwrap_or_else(Instant::now);
            let outcomes = match way {
                BatchDestination::Log(raft, peers) => match peers.contacts().reason_to_refuse_commands() {
                    Some(why) => vec![Outcome::NotTaken(why.to_owned()); commands.len()],
                    None => write(&raft, commands, latest).await,
                },
                BatchDestination::Leader(raft, remote) => send(&raft, &remote, commands, latest).await,
            };
            drop(permit);
            for (pending, outcome) in batch.into_iter().zip(outcomes) {
                // The receiver may have been dropped.
                let _ = pending.done.send(outcome);
            }
        });
    }
}

/// Forwards commands to the leader.
async fn send(raft: &Raft, remote: &Remote, commands: Vec<Bytes>, latest: Instant) -> Vec<Outcome> {
    let count = commands.len();
    let Some((id, addr)) = members::leader(raft).filter(|(id, _)| *id != raft.server_metrics().borrow_watched().id)
    else {
        return vec![Outcome::NotTaken("no other node is known to be the leader".to_owned()); count];
    };
    let outcomes = remote.propose(id, &addr, commands, latest.saturating_duration_since(Instant::now()));
    let replaced = || vec![Outcome::Unknown(format!("the leader, node {id}, was replaced before it answered")); count];
    members::answer_of_leader(raft, id, outcomes).await.unwrap_or_else(replaced)
}

/// Writes commands into this node's log as one entry.
async fn write(raft: &Raft, commands: Vec<Bytes>, latest: Instant) -> Vec<Outcome> {
    let (taken, count) = (Arc::new(AtomicBool::new(false)), commands.len());
    let proposal = Proposal { commands: commands.into_iter().map(Blob).collect(), taken: Some(taken.clone()) };
    let result = tokio::time::timeout_at(latest + GRACE, raft.client_write(proposal)).await;
    let failed = |why: String| {
        if taken.load(Ordering::Acquire) { Outcome::Unknown(why) } else { Outcome::NotTaken(why) }
    };
    match result {
        Ok(Ok(response)) => {
            let index = response.log_id.index;
            response.data.0.into_iter().map(|reply| Outcome::Applied(Applied { index, reply: reply.0 })).collect()
        }
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)))) => {
            vec![failed("this node is not the leader".to_owned()); count]
        }
        Ok(Err(error)) => vec![failed(error.to_string()); count],
        Err(_) => vec![Outcome::Unknown("no majority confirmed it in time".to_owned()); count],
    }
}
