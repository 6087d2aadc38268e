//! Counts how often this cluster refuses something from a *peer*, another operator's cluster: a message, or a router or
//! gateway that the peer *exports*.
//!
//! The counts are replicated so that an operator sees them at any controller. A peer can cause refusals at any rate, so
//! they are written in batches.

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
    /// The earliest time of the next write, on the monotonic clock.
    next_write: Duration,
}

impl RefusalLog {
    /// Counts a refusal.
    pub fn add(&mut self, refusal: &PeeringRefusal) {
        let (count, text) = self.pending.entry(refusal.reason).or_default();
        *count += 1;
        text.clone_from(&refusal.text);
    }

    /// Returns the value of `outcome`, or counts its refusal. `last` holds the reason for which the same export was
    /// refused last time. That reason is not counted again, because the importer checks each export again every few
    /// seconds.
    pub(super) fn add_once<T>(&mut self, last: &mut Option<Reason>, outcome: Result<T, PeeringRefusal>) -> Option<T> {
        match outcome {
            Ok(value) => {
                *last = None;
                Some(value)
            }
            Err(refusal) => {
                if *last != Some(refusal.reason) {
                    *last = Some(refusal.reason);
                    self.add(&refusal);
                }
                None
            }
        }
    }

    /// The change that counts the pending refusals, if one is due. They are forgotten here, even if the write fails.
    pub fn take(&mut self, now: Now, peer: &PeerCluster) -> Option<PeeringChange> {
        if self.pending.is_empty() || now.mono < self.next_write {
            return None;
        }
        self.next_write = now.mono + WRITE_EVERY;

        // The change has totals, not increments, so applying it twice does no harm.
        let mut refusals = BTreeMap::new();
        for (reason, (count, text)) in std::mem::take(&mut self.pending) {
            let before = peer.refusals.get(reason.code()).map_or(0, |known| known.count);
            refusals.insert(reason.code().to_owned(), RefusalCount { count: before + count, at: now.unix_ms(), text });
        }
        Some(PeeringChange::Count { peer: peer.description.cluster, refusals })
    }
}
