//! The task that renews the leases of metalinks (links of LAN hosts, with a guaranteed rate). Each renewal has to pass
//! the Raft log. They are collected in batches, so that thousands of metalinks cost the cluster only tens of commands a
//! second. The actor queues the renewals that the hosts (*endpoints*) ask for themselves.
//!
//! ```text
//!   operator API ──renew──┐                                              ┌─▶ each caller gets its outcome
//!                         ├─▶ queue ──▶ one command for each 100 ms ─────┤
//!   actor ─────────queue──┘                                              └─▶ the actor gets all others in one input
//! ```

use std::time::Duration;

use dmux_raft_store::Store;
use tokio::sync::{mpsc, oneshot};

use crate::actor::clock::WallClock;
use crate::actor::inbox::{Input, answer};
use crate::attachment;
use crate::internal::model::{Command, MAX_RENEWALS, MetalinkId, Reply};
use crate::registration::ProposalFailed;
use crate::replicated::Replicated;

/// Time in which a batch is collected. A small part of the 500 ms that the shortest lease (1 s) has left when it is
/// renewed at half of its duration.
const BATCH_WINDOW: Duration = Duration::from_millis(100);
/// Capacity of the queue. [`LeaseRenewals::renew`] waits for room.
const QUEUE_CAPACITY: usize = 4 * MAX_RENEWALS;

type Outcome = Result<Reply, ProposalFailed>;

/// The recipient of a renewal's outcome.
enum Recipient {
    Caller(oneshot::Sender<Outcome>),
    /// The actor, which gets all outcomes of a batch in one input.
    Endpoint(attachment::Token),
}

struct QueuedRenewal {
    metalink: MetalinkId,
    recipient: Recipient,
}

/// A handle of the batching task. Clones share the task.
#[derive(Clone)]
pub(crate) struct LeaseRenewals(mpsc::Sender<QueuedRenewal>);

impl LeaseRenewals {
    /// Returns the handle, and the task, which runs until all handles are dropped.
    pub fn new(
        store: Store<Replicated>,
        wall: WallClock,
        within: Duration,
        inputs: mpsc::Sender<Input>,
    ) -> (Self, impl Future<Output = ()>) {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        (Self(sender), run_batches(queue, store, wall, within, inputs))
    }

    /// Renews a metalink's lease, counted from now. Returns [`Reply::Metalink`] or a refusal.
    ///
    /// # Errors
    /// If the cluster cannot decide. The lease may have been renewed then, and repeating the call is safe.
    pub async fn renew(&self, metalink: MetalinkId) -> Outcome {
        let (reply, outcome) = oneshot::channel();
        let stopping = || ProposalFailed("the controller is shutting down".to_owned());
        self.0.send(QueuedRenewal { metalink, recipient: Recipient::Caller(reply) }).await.map_err(|_| stopping())?;
        outcome.await.map_err(|_| stopping())?
    }

    /// Queues a renewal for an endpoint. The outcome arrives as an [`Input::LeasesRenewed`].
    ///
    /// # Errors
    /// If the queue is full.
    pub fn queue(&self, token: attachment::Token, metalink: MetalinkId) -> Result<(), ProposalFailed> {
        let sent = self.0.try_send(QueuedRenewal { metalink, recipient: Recipient::Endpoint(token) });
        sent.map_err(|_| ProposalFailed(format!("{QUEUE_CAPACITY} renewals wait already; try again")))
    }
}

async fn run_batches(
    mut queue: mpsc::Receiver<QueuedRenewal>,
    store: Store<Replicated>,
    wall: WallClock,
    within: Duration,
    inputs: mpsc::Sender<Input>,
) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, 1).await > 0 {
        // The first renewal opens the window, and those that arrive in it join the batch.
        tokio::time::sleep(BATCH_WINDOW).await;
        while batch.len() < MAX_RENEWALS
            && let Ok(renewal) = queue.try_recv()
        {
            batch.push(renewal);
        }

        let metalinks = batch.iter().map(|renewal| renewal.metalink).collect();
        let outcomes = propose(&store, wall.unix_ms(), metalinks, within).await;

        let mut for_actor = Vec::new();
        for (renewal, outcome) in batch.drain(..).zip(outcomes) {
            match renewal.recipient {
                Recipient::Endpoint(token) => for_actor.push((token, outcome)),
                Recipient::Caller(reply) => answer(reply, outcome),
            }
        }
        if !for_actor.is_empty() {
            // Fails only when the controller stops.
            let _ = inputs.send(Input::LeasesRenewed(for_actor)).await;
        }
    }
}

/// Renews these metalinks by one command. Returns an outcome for each, in the same order.
async fn propose(store: &Store<Replicated>, at: u64, metalinks: Vec<MetalinkId>, within: Duration) -> Vec<Outcome> {
    let count = metalinks.len();
    match store.propose_as::<Reply>(Command::RenewMetalinks { at, metalinks }, within).await {
        Ok((_, Reply::Each(replies))) => replies.into_iter().map(Ok).collect(),
        Ok((_, reply_to_all)) => vec![Ok(reply_to_all); count],
        Err(error) => vec![Err(ProposalFailed(error.to_string())); count],
    }
}
