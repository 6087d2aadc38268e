//! Every change of the voters passes here, and is made only if the new voters can confirm it.
//!
//! Raft begins such a change without asking, and a membership counts as soon as it is in a log. If the new voters then
//! lack a majority, the cluster commits nothing more, not even a change back. So the leader first commits an empty
//! entry, and looks who stores it. An answer to a call would not do: a node with a hung or full disk answers too.

use std::collections::BTreeSet;
use std::fmt;

use openraft::rt::WatchReceiver;
use tokio::time::{Instant, timeout_at};

use super::{ChangeError, Members};
use crate::config::LONGEST_CALL;
use crate::types::{LogId, Metrics, Proposal, StoredMembership};

/// What becomes of a node that loses its vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FormerVoter {
    Learns,
    Leaves,
}

/// A set of voters in which no majority takes part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoQuorum {
    missing: Vec<u64>,
}

impl NoQuorum {
    /// Checks that a majority of the voters is `present`.
    pub(crate) fn check(voters: &BTreeSet<u64>, present: &BTreeSet<u64>) -> Result<(), NoQuorum> {
        let missing: Vec<u64> = voters.difference(present).copied().collect();
        if 2 * missing.len() < voters.len() { Ok(()) } else { Err(NoQuorum { missing }) }
    }
}

impl fmt::Display for NoQuorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.missing.iter().map(|id| format!("node {id}")).collect();
        let (are, them) = if nodes.len() == 1 { ("is", "it") } else { ("are", "them") };
        write!(
            f,
            "the cluster would have no quorum, because {} {are} down or behind; nothing is changed: first start or \
             remove {them}",
            nodes.join(" and ")
        )
    }
}

/// The voters of a membership. During a change, those after it.
pub(super) fn voters_of(membership: &StoredMembership) -> BTreeSet<u64> {
    membership.membership().get_joint_config().last().cloned().unwrap_or_default()
}

fn is_joint(membership: &StoredMembership) -> bool {
    membership.membership().get_joint_config().len() > 1
}

/// The leader, and the members that have stored an entry.
fn holders(metrics: &Metrics, entry: LogId) -> BTreeSet<u64> {
    let progress = metrics.replication.iter().flatten();
    let followers = progress.filter(|(_, last)| **last >= Some(entry)).map(|(id, _)| *id);
    followers.chain([metrics.id]).collect()
}

impl Members {
    /// Replaces the voters.
    pub(super) async fn change_voters(
        &self,
        voters: BTreeSet<u64>,
        former: FormerVoter,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        self.check_quorum_of(&voters, deadline).await?;

        // A task of its own, because the change may have two steps, and the deadline must not end it after the first.
        let raft = self.raft.clone();
        let change = tokio::spawn(async move { raft.change_membership(voters, former == FormerVoter::Learns).await });
        let changed = async { change.await.unwrap_or(Err(openraft::errors::Fatal::Stopped.into())) };
        self.finish(deadline, changed).await
    }

    async fn check_quorum_of(&self, voters: &BTreeSet<u64>, deadline: Instant) -> Result<(), ChangeError> {
        // A slow node gets most of the time, and the rest lets a refusal reach the caller.
        let left = deadline.saturating_duration_since(Instant::now());
        let patience_ends = Instant::now() + (left * 3 / 4).min(LONGEST_CALL);

        let probe = match timeout_at(deadline, self.raft.client_write(Proposal::default())).await {
            Ok(Ok(written)) => written.log_id,
            Ok(Err(error)) => return Err(ChangeError::Retry(error.to_string())),
            Err(_) => return Err(ChangeError::Retry("no majority answers the leader".to_owned())),
        };

        let mut metrics = self.raft.metrics();
        let stored = metrics.wait_until(|seen| NoQuorum::check(voters, &holders(seen, probe)).is_ok());
        // The outcome is read below, also after a timeout.
        drop(timeout_at(patience_ends, stored).await);

        let metrics = self.as_leader()?;
        NoQuorum::check(voters, &holders(&metrics, probe)).map_err(ChangeError::NoQuorum)
    }

    /// Completes a change whose leader was lost between the two steps. Until then the cluster needs a majority of both
    /// the old and the new voters. The former voters stay as learners, because the log does not say what was meant.
    pub(super) async fn complete_change(&self, deadline: Instant) -> Result<(), ChangeError> {
        let Ok(metrics) = self.as_leader() else { return Ok(()) };
        if !is_joint(&metrics.membership_config) {
            return Ok(());
        }
        tracing::info!("completing an interrupted change of the voters");
        self.finish(deadline, self.raft.change_membership(voters_of(&metrics.membership_config), true)).await
    }

    /// Completes interrupted changes whenever this node is the leader. Runs until it is dropped.
    pub(crate) async fn complete_changes(&self) {
        let mut server = self.raft.server_metrics();
        loop {
            let is_due =
                server.wait_until(|seen| seen.state.is_leader() && is_joint(&seen.membership_config)).await.is_ok();
            if !is_due {
                return;
            }

            // A change that this node has begun ends by itself.
            tokio::time::sleep(LONGEST_CALL).await;
            let _guard = self.changing.lock().await;
            // A failure leads to the next attempt.
            drop(self.complete_change(Instant::now() + LONGEST_CALL).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_voters_are_no_quorum() {
        let present = BTreeSet::from([1, 2]);
        assert_eq!(NoQuorum::check(&[1, 2, 3].into(), &present), Ok(()));
        assert_eq!(NoQuorum::check(&[1, 3].into(), &present), Err(NoQuorum { missing: vec![3] }));
        assert_eq!(NoQuorum::check(&[1, 2, 3, 4].into(), &present), Err(NoQuorum { missing: vec![3, 4] }));
    }
}
