//! Idle timeouts: entries that have not been hit for their timeout are reported to the control plane (P4Runtime 1.4
//! §9.1.8 and §16.4).
//!
//! A hit costs a packet one store, of the start time of its batch. Hits are checked only when a timer is due. If the
//! entry was hit meanwhile, the timer is restarted from the hit, otherwise from the current time.
//!
//! The owner of the data plane calls [`Dataplane::idled`] at the time that [`Dataplane::next_idle_us`] gives.
//!
//! An entry is known here by its *cell*, its index in the table's arrays of counters, meters and last hits. Packets
//! write only the [`LastHit`]. The timers belong to the control plane, and are used under its lock.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use super::encode::decode;
use super::memory::Zeroable;
use super::record::FullKey;
use super::{Dataplane, Txn};
use crate::entry::{IdleState, MatchValue};
use crate::error::TableError;
use crate::info::TableIx;

/// The time of the last hit and the idle timeout of an entry.
#[derive(Debug, Default)]
pub(crate) struct LastHit {
    last_hit_us: AtomicU64,
    timeout_ns: AtomicU64,
}

// SAFETY: two atomic integers.
unsafe impl Zeroable for LastHit {}

impl LastHit {
    /// Notes a packet's hit.
    #[inline]
    pub(super) fn hit(&self, now_us: u64) {
        // All frames of a batch have the same time: only the first takes the cache line from other workers.
        if self.last_hit_us.load(Ordering::Relaxed) < now_us {
            self.last_hit_us.store(now_us, Ordering::Relaxed);
        }
    }

    /// Initialises the state of an added entry, without a timeout.
    pub(super) fn reset(&self, now_us: u64) {
        self.last_hit_us.store(now_us, Ordering::Relaxed);
        self.timeout_ns.store(0, Ordering::Relaxed);
    }

    /// The values that a control plane reads.
    pub(super) fn state(&self) -> IdleState {
        IdleState {
            timeout_ns: self.timeout_ns.load(Ordering::Relaxed),
            last_hit_us: self.last_hit_us.load(Ordering::Relaxed),
        }
    }
}

/// An entry that was not hit during its idle timeout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Idled {
    pub table: TableIx,
    /// The match values, one for each field of the table's key.
    pub key: Vec<MatchValue>,
    /// The priority; 0 in tables without priorities.
    pub priority: i32,
    /// The idle timeout in nanoseconds.
    pub timeout_ns: u64,
}

/// The timer of one entry.
#[derive(Debug)]
struct Timer {
    key: FullKey,
    timeout_us: u64,
    due_us: u64,
}

/// An entry, by its table and its cell, which is the index of its [`LastHit`]. The cell stays when the entry is
/// modified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct EntryId {
    pub table: usize,
    pub cell: u32,
}

/// Timers of the entries that have an idle timeout.
#[derive(Debug, Default)]
pub(crate) struct IdleTimers {
    timers: HashMap<EntryId, Timer>,
    /// The same entries, ordered by the `due_us` of their timers.
    by_due_time: BTreeSet<(u64, EntryId)>,
}

impl IdleTimers {
    /// Removes the timer of an entry, if it has one.
    pub(super) fn stop(&mut self, entry: EntryId) {
        if let Some(timer) = self.timers.remove(&entry) {
            self.by_due_time.remove(&(timer.due_us, entry));
        }
    }

    fn start(&mut self, entry: EntryId, key: FullKey, timeout_us: u64, now_us: u64) {
        self.stop(entry);
        let due_us = now_us.saturating_add(timeout_us);
        self.timers.insert(entry, Timer { key, timeout_us, due_us });
        self.by_due_time.insert((due_us, entry));
    }

    /// Restarts the timers that are due, and returns the entries among them that had no hit. Stops after `most` such
    /// entries.
    fn check_due_timers(&mut self, dataplane: &Dataplane, now_us: u64, most: usize) -> Vec<Idled> {
        let mut idled = Vec::new();
        while idled.len() < most
            && let Some((due_us, entry)) = self.by_due_time.first().copied()
            && due_us <= now_us
        {
            self.by_due_time.pop_first();
            let Some(timer) = self.timers.get_mut(&entry) else { continue };

            let shared = &dataplane.shared_tables[entry.table];
            let state = shared.last_hit(entry.cell).map_or(IdleState { timeout_ns: 0, last_hit_us: 0 }, LastHit::state);
            let idle_from_us = state.last_hit_us.saturating_add(timer.timeout_us);
            if idle_from_us > now_us {
                timer.due_us = idle_from_us;
            } else {
                idled.push(Idled {
                    table: TableIx(entry.table),
                    key: decode(&dataplane.program.tables[entry.table], &shared.fields, &timer.key),
                    priority: timer.key.priority,
                    timeout_ns: state.timeout_ns,
                });
                // The entry is reported again after another timeout (§16.4). The `max` prevents an endless loop while
                // the clock does not advance.
                timer.due_us = now_us.saturating_add(timer.timeout_us.max(1));
            }
            self.by_due_time.insert((timer.due_us, entry));
        }
        idled
    }
}

/// Converts to microseconds, at least 1: "the smallest value they can support" (§9.1.8).
fn microseconds(ns: u64) -> u64 {
    ns.div_ceil(1000).max(1)
}

impl Txn<'_> {
    /// Sets the idle timeout of an entry, 0 for none, and restarts its timer.
    ///
    /// # Errors
    /// The entry does not exist, or the table does not support idle timeouts.
    pub fn set_idle_timeout(
        &mut self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        timeout_ns: u64,
    ) -> Result<(), TableError> {
        let table = self.dataplane.table_index(table)?;
        let shared = &self.dataplane.shared_tables[table];
        if shared.last_hits.is_none() {
            return Err(TableError::NoIdleTimeout { table: self.dataplane.program.tables[table].name.clone() });
        }

        let (key, record) = self.find_entry(table, key, priority)?;
        let entry = EntryId { table, cell: shared.records.cell(record) };
        if let Some(last_hit) = shared.last_hit(entry.cell) {
            last_hit.timeout_ns.store(timeout_ns, Ordering::Relaxed);
        }

        if timeout_ns == 0 {
            self.writer.idle.stop(entry);
        } else {
            self.writer.idle.start(entry, key, microseconds(timeout_ns), self.dataplane.clock.now_us());
        }
        Ok(())
    }
}

impl Dataplane {
    /// At most `most` entries with an idle timeout that has passed by `now_us`. Each is returned once per timeout. If
    /// the result has `most` entries, there may be more.
    pub fn idled(&self, now_us: u64, most: usize) -> Vec<Idled> {
        self.writer.lock().idle.check_due_timers(self, now_us, most)
    }

    /// The time at which the next idle timeout may pass, in microseconds on the data plane's clock.
    pub fn next_idle_us(&self) -> Option<u64> {
        let writer = self.writer.lock();
        writer.idle.by_due_time.first().map(|(due_us, _)| *due_us)
    }
}
