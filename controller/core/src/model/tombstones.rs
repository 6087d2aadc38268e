//! Tombstones: the last sequence numbers of removed registrations.
//!
//! A router signs each request with a rising sequence number, and its registration keeps the last one. When the
//! registration ends, `register.rs` leaves the number here, so that a replayed request cannot bring the registration
//! back.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{MAX_REGISTRATIONS, RegistrationKey};

/// Retention of a removed registration's last sequence number, in ms. Longer than a gateway accepts one answer to its
/// challenge (a *cookie*), and than any proposal is retried. So neither a replayed datagram nor a repeated proposal
/// restores the registration.
pub const TOMBSTONE_MS: u64 = 600_000;
/// Maximum tombstones, enough for all routers to leave at once. Above it, the oldest are dropped.
pub const MAX_TOMBSTONES: usize = MAX_REGISTRATIONS;

/// The last sequence numbers of removed registrations.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Tombstones {
    /// The sequence number, and the time of the removal in ms since the Unix epoch.
    by_key: BTreeMap<RegistrationKey, (u64, u64)>,
    /// The same keys by the time of their removal.
    by_age: BTreeSet<(u64, RegistrationKey)>,
}

impl Tombstones {
    /// The highest sequence number of a removed registration, unless it has expired at `now`.
    pub(super) fn sequence(&self, key: &RegistrationKey, now: u64) -> Option<u64> {
        let &(sequence, removed_at) = self.by_key.get(key)?;
        if is_expired(removed_at, now) { None } else { Some(sequence) }
    }

    /// Records a removal, and drops the tombstones that have expired or exceed the maximum.
    pub(super) fn record(&mut self, at: u64, key: RegistrationKey, sequence: u64) {
        self.forget(&key);
        self.by_key.insert(key, (sequence, at));
        self.by_age.insert((at, key));

        while let Some(&(removed_at, oldest)) = self.by_age.first() {
            if !is_expired(removed_at, at) && self.by_key.len() <= MAX_TOMBSTONES {
                break;
            }
            self.forget(&oldest);
        }
    }

    /// Drops the tombstone of a key, if it has one.
    pub(super) fn forget(&mut self, key: &RegistrationKey) {
        if let Some((_, at)) = self.by_key.remove(key) {
            self.by_age.remove(&(at, *key));
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether both collections describe the same tombstones.
    pub(super) fn is_consistent(&self) -> bool {
        self.by_key.len() == self.by_age.len()
            && self.by_key.iter().all(|(key, &(_, at))| self.by_age.contains(&(at, *key)))
    }
}

fn is_expired(removed_at: u64, now: u64) -> bool {
    removed_at.saturating_add(TOMBSTONE_MS) < now
}
