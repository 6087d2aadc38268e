//! A store's status, and waiting for a status.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::errors::Fatal;
use openraft::rt::WatchReceiver;
use tokio::time::Instant;

use super::Store;
use crate::app::Application;
use crate::error::StoreError;
use crate::replacement::STOPPED_AFTER;
use crate::slowness::SyncTimes;
use crate::status::{Contact, Role, Status};
use crate::types::Metrics;
use crate::{leadership, members};

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl<A: Application> Store<A> {
    /// The leader and its address, if this node has a quorum.
    pub(super) fn leader(&self) -> Option<(u64, String)> {
        members::leader(&self.inner.raft).filter(|_| self.has_quorum())
    }

    /// Whether commands of this node can be committed: it has a leader that it can call, and that a majority answers. It
    /// takes this node some seconds to learn of a fault.
    pub fn has_quorum(&self) -> bool {
        let inner = &self.inner;
        inner.failure.borrow().is_none() && leadership::has_quorum(&inner.raft, &inner.remote.peers, inner.patience)
    }

    /// Whether this node is the leader, in its own view.
    pub fn is_leader(&self) -> bool {
        self.status().role == Role::Leader
    }

    /// This node's view of itself and of the cluster.
    pub fn status(&self) -> Status {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        self.status_from(&metrics)
    }

    fn status_from(&self, metrics: &Metrics) -> Status {
        let stopped = self.inner.stopped.load(Ordering::Acquire);
        let failure = self.failure();
        let contacts = self.inner.remote.peers.contacts();
        let is_led = self.has_quorum();
        let role = match metrics.state {
            _ if stopped || failure.is_some() => Role::Stopped,
            ServerState::Leader | ServerState::Follower if !is_led => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        };
        let membership = metrics.membership_config.membership();
        let is_voter = |id: u64| membership.voter_ids().any(|v| v == id);
        let (voters, learners) =
            membership.nodes().map(|(&id, member)| (id, member.clone())).partition(|(id, _)| is_voter(*id));
        let contact = |id: u64| {
            let heard = contacts.silent_for(id).map(milliseconds);
            let confirmed = metrics.replication.as_ref().and_then(|all| all.get(&id)).copied();
            let next = |index: Option<u64>| index.map_or(0, |index| index + 1);
            let behind = confirmed
                .map(|last| next(metrics.last_log_index).saturating_sub(next(last.map(|log_id| log_id.index))));
            Contact { heard_ms: heard, behind }
        };
        let others = membership.nodes().map(|(&id, _)| id).filter(|id| *id != metrics.id);
        Status {
            id: metrics.id,
            role,
            contacts: others.map(|id| (id, contact(id))).collect(),
            leader: metrics.current_leader.filter(|_| is_led),
            term: metrics.current_term,
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            voters,
            learners,
            level: self.inner.remote.peers.levels.active(),
            held_back_by: if role == Role::Leader { self.inner.remote.peers.levels.held_back_by() } else { Vec::new() },
            quorum_ack_ms: leadership::since_confirmation(metrics).map(milliseconds),
            failure: failure.map(|e| e.to_string()),
        }
    }

    /// How long the syncs of this node's disk take. It does not wait for the disk.
    #[doc(hidden)]
    pub fn sync_times(&self) -> SyncTimes {
        self.inner.flusher.slowness().sync_times(Instant::now())
    }

    /// Waits until the status satisfies `f`. `None`: it did not in time.
    pub async fn wait_for(&self, within: Duration, mut f: impl FnMut(&Status) -> bool) -> Option<Status> {
        let deadline = Instant::now() + within;
        let mut metrics = self.inner.raft.metrics();
        let mut failure = self.inner.failure.subscribe();
        loop {
            let seen = metrics.borrow_and_update().clone();
            let status = self.status_from(&seen);
            if f(&status) {
                return Some(status);
            }
            tokio::select! {
                () = tokio::time::sleep_until(deadline) => return None,
                changed = metrics.changed() => if changed.is_err() { return None },
                changed = failure.changed() => if changed.is_err() { return None },
            }
        }
    }

    /// Waits until this node is a member of a cluster with a leader.
    ///
    /// # Errors
    /// The error that stopped the node, or [`StoreError::Raft`] after the timeout.
    pub async fn wait_ready(&self, within: Duration) -> Result<Status, StoreError> {
        let ready = |s: &Status| s.leader.is_some() && (s.voters.contains_key(&s.id) || s.learners.contains_key(&s.id));
        let status = self.wait_for(within, |s| s.role == Role::Stopped || ready(s)).await;
        match (status, self.failure()) {
            (_, Some(failure)) => Err(failure),
            (Some(status), None) if status.role != Role::Stopped => Ok(status),
            (Some(_), None) => Err(StoreError::Raft("it was shut down".to_owned())),
            (None, None) => Err(StoreError::Raft(format!(
                "not a member of a cluster with a leader after {within:?}: a first start needs every member up, any other a majority"
            ))),
        }
    }

    /// A node of the [new cluster](crate::StoppedNode::force_new_cluster) that has replaced this node's. This node then
    /// keeps its copy of the state, and never has a quorum again.
    pub fn replaced_by(&self) -> Option<u64> {
        self.inner.remote.peers.replaced_by.get().copied()
    }

    /// While this node belongs to no cluster yet: the member that its first start waits for, and why.
    #[doc(hidden)]
    pub fn awaited_member(&self) -> Option<String> {
        if !self.status().voters.is_empty() {
            return None;
        }
        self.inner.remote.peers.awaited.lock().clone()
    }

    /// What keeps this node from voting or from following its leader after a rollback, as text for the operator.
    #[doc(hidden)]
    pub fn rollback_warning(&self) -> Option<String> {
        self.inner.remote.peers.rollback.trouble().map(|trouble| trouble.to_string())
    }

    /// The nodes of a cluster that this one has replaced, as far as they still run and call this node.
    pub fn retired_nodes(&self) -> Vec<u64> {
        let calls = self.inner.remote.peers.retired_calls.lock();
        calls.iter().filter(|(_, at)| at.elapsed() < STOPPED_AFTER).map(|(id, _)| *id).collect()
    }

    /// The error that stopped this node, if any.
    pub fn failure(&self) -> Option<StoreError> {
        if let Some(failure) = self.inner.failure.borrow().clone() {
            return Some(failure);
        }
        match &self.inner.raft.metrics().borrow_watched().running_state {
            Err(Fatal::Stopped) | Ok(()) => None,
            Err(fatal) => Some(StoreError::Raft(fatal.to_string())),
        }
    }

    pub(super) fn stop_reason(&self) -> Option<String> {
        if self.inner.stopped.load(Ordering::Acquire) {
            return Some("it was shut down".to_owned());
        }
        self.failure().map(|e| e.to_string())
    }
}
