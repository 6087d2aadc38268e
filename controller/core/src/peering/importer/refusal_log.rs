//! Refusals of a peer's messages, until the cluster has counted them.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_wire::Now;

use crate::model::peering::{PeerCluster, PeeringChange, PeeringRefusal, Reason, RefusalCount};

/// Minimum interval between two writes of the counts.
const WRITE_EVERY: Duration = Duration::from_secs(1);

/// The refusals that are not replicated yet.
#[derive(Debug, Default)]
pub struct RefusalLog {
    /// The number of each reason, with the last text.
    pending: BTreeMap<Reason, (u64, String)>,
    next_write: Duration,
}

impl RefusalLog {
    pub fn add(&mut self, refusal: &PeeringRefusal) {
        let (count, text) = self.pending.entry(refusal.reason).or_default();
        *count += 1;
        text.clone_from(&refusal.text);
    }

    /// Counts a refusal unless it has the `last` reason of the same export, because audits check it again.
    pub(super) fn add_once<T>(&mut self, last: &mut Option<Reason>, outcome: Result<T, PeeringRefusal>) -> Option<T> {
        let refusal = outcome.as_ref().err();
        let before = std::mem::replace(last, refusal.map(|refusal| refusal.reason));
        if let Some(refusal) = refusal.filter(|_| before != *last) {
            self.add(refusal);
        }
        outcome.ok()
    }

    /// The change that counts the pending refusals, if one is due.
    pub fn take(&mut self, now: Now, peer: &PeerCluster) -> Option<PeeringChange> {
        if self.pending.is_empty() || now.mono < self.next_write {
            return None;
        }
        self.next_write = now.mono + WRITE_EVERY;
        let total = |(reason, (count, text)): (Reason, (u64, String))| {
            let before = peer.refusals.get(reason.code()).map_or(0, |known| known.count);
            (reason.code().to_owned(), RefusalCount { count: before + count, at: now.unix_ms(), text })
        };
        let refusals = std::mem::take(&mut self.pending).into_iter().map(total).collect();
        Some(PeeringChange::Count { peer: peer.description.cluster, refusals })
    }
}
