//! Batches of lease renewals, so that thousands of metalinks cost the cluster tens of commands a second.

use std::time::Duration;

use dmux_raft_store::Store;
use tokio::sync::{mpsc, oneshot};

use crate::actor::clock::WallClock;
use crate::actor::inbox::Input;
use crate::attachment;
use crate::internal::model::{Command, MAX_RENEWALS, MetalinkId, Reply};
use crate::registration::ProposalFailed;
use crate::replicated::Replicated;

/// Time in which a batch is collected. A small part of the 500 ms that the shortest lease (1 s) has left when it is
/// renewed at half of its duration.
const BATCH_WINDOW: Duration = Duration::from_millis(100);
/// Capacity of the queue. [`LeaseRenewals::renew`] waits for room.
const QUEUE: usize = 4 * MAX_RENEWALS;

type Outcome = Result<Reply, ProposalFailed>;

/// The recipient of a renewal's outcome.
enum Recipient {
    Caller(oneshot::Sender<Outcome>),
    /// The actor, which gets all outcomes of a batch in one input.
    Endpoint(attachment::Token),
}

type QueuedRenewal = (MetalinkId, Recipient);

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
        let (asked, queue) = mpsc::channel(QUEUE);
        (Self(asked), run_batches(queue, store, wall, within, inputs))
    }

    /// Renews a metalink's lease, counted from now. Returns [`Reply::Metalink`] or a refusal.
    ///
    /// # Errors
    /// If the cluster cannot decide. The lease may have been renewed then, and repeating the call is safe.
    pub async fn renew(&self, metalink: MetalinkId) -> Outcome {
        let (answer, outcome) = oneshot::channel();
        let stopping = || ProposalFailed("the controller is shutting down".to_owned());
        self.0.send((metalink, Recipient::Caller(answer))).await.map_err(|_| stopping())?;
        outcome.await.map_err(|_| stopping())?
    }

    /// Queues a renewal for an endpoint. The outcome arrives as an [`Input::Renewed`].
    ///
    /// # Errors
    /// If the queue is full.
    pub fn queue(&self, token: attachment::Token, metalink: MetalinkId) -> Result<(), ProposalFailed> {
        let sent = self.0.try_send((metalink, Recipient::Endpoint(token)));
        sent.map_err(|_| ProposalFailed(format!("{QUEUE} renewals wait already; try again")))
    }
}

async fn run_batches(
    mut queue: mpsc::Receiver<QueuedRenewal>,
    store: Store<Replicated>,
    wall: WallClock,
    within: Duration,
    inputs: mpsc::Sender<Input>,
) {
    let mut asked = Vec::new();
    while queue.recv_many(&mut asked, 1).await > 0 {
        tokio::time::sleep(BATCH_WINDOW).await;
        while asked.len() < MAX_RENEWALS
            && let Ok(another) = queue.try_recv()
        {
            asked.push(another);
        }
        let metalinks: Vec<MetalinkId> = asked.iter().map(|(metalink, _)| *metalink).collect();
        let count = metalinks.len();
        let outcome =
            store.propose_as::<Reply>(Command::RenewMetalinks { at: wall.unix_ms(), metalinks }, within).await;
        let replies: Vec<Outcome> = match outcome {
            Ok((_, Reply::Each(replies))) => replies.into_iter().map(Ok).collect(),
            Ok((_, other)) => vec![Ok(other); count],
            Err(error) => vec![Err(ProposalFailed(error.to_string())); count],
        };
        let mut renewed = Vec::new();
        for ((_, to), reply) in asked.drain(..).zip(replies) {
            match to {
                Recipient::Endpoint(token) => renewed.push((token, reply)),
                // The receiver may have been dropped.
                Recipient::Caller(answer) => drop(answer.send(reply)),
            }
        }
        if !renewed.is_empty() {
            // Fails only when the controller stops.
            let _ = inputs.send(Input::Renewed(renewed)).await;
        }
    }
}
