//! Idle timeouts: entries that have not been hit for their timeout are reported to the control plane (P4Runtime 1.4
//! §9.1.8 and §16.4).
//!
//! A hit costs a packet one store, of the start time of its batch. Hits are checked only when a timer is due. If the
//! entry was hit meanwhile, the timer is restarted from the hit, otherwise from the current time.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use super::encode::decode;
use super::memory::Zero;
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
unsafe impl Zero for LastHit {}

impl LastHit {
    #[inline]
    pub(super) fn hit(&self, now_us: u64) {
        // All frames of a batch have the same time: only the first takes the cache line from other workers.
        if self.last_hit_us.load(Ordering::Relaxed) < now_us {
            self.last_hit_us.store(now_us, Ordering::Relaxed);
        }
    }

    /// Initialises the state of an added entry, without a timeout.
    pub(super) fn begin(&self, now_us: u64) {
        self.last_hit_us.store(now_us, Ordering::Relaxed);
        self.timeout_ns.store(0, Ordering::Relaxed);
    }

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

/// Timers of the entries that have an idle timeout.
#[derive(Debug, Default)]
pub(crate) struct Idle {
    timers: HashMap<(usize, u32), Timer>,
    /// Timers by due time.
    due: BTreeSet<(u64, usize, u32)>,
}

impl Idle {
    pub(super) fn forget(&mut self, t: usize, entry: u32) {
        if let Some(timer) = self.timers.remove(&(t, entry)) {
            self.due.remove(&(timer.due_us, t, entry));
        }
    }

    fn set(&mut self, t: usize, entry: u32, key: FullKey, timeout_us: u64, now_us: u64) {
        self.forget(t, entry);
        let due_us = now_us.saturating_add(timeout_us);
        self.timers.insert((t, entry), Timer { key, timeout_us, due_us });
        self.due.insert((due_us, t, entry));
    }

    /// Restarts all timers that are due, and calls `f` for entries without a hit; `last_hit` returns the time of the
    /// last one. Stops after `most` such entries.
    fn expire(
        &mut self,
        now_us: u64,
        most: usize,
        last_hit: impl Fn(usize, u32) -> u64,
        mut f: impl FnMut(usize, &FullKey, u32),
    ) {
        let mut found = 0;
        while found < most
            && let Some((due, t, entry)) = self.due.first().copied()
            && due <= now_us
        {
            self.due.pop_first();
            let Some(timer) = self.timers.get_mut(&(t, entry)) else { continue };
            let from_hit = last_hit(t, entry).saturating_add(timer.timeout_us);
            timer.due_us = if from_hit > now_us {
                from_hit
            } else {
                found += 1;
                f(t, &timer.key, entry);
                // The entry is reported again after another timeout (§16.4). The `max` prevents an endless loop while
                // the clock does not advance.
                now_us.saturating_add(timer.timeout_us.max(1))
            };
            self.due.insert((timer.due_us, t, entry));
        }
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
        let t = self.dp.check_table(table.0)?;
        let Some(rests) = &self.dp.shared[t].last_hits else {
            return Err(TableError::NoIdleTimeout { table: self.dp.program.tables[t].name.clone() });
        };
        let (key, record) = self.existing(t, key, priority)?;
        let cell = self.dp.shared[t].records.cell(record);
        rests.get(cell).iter().for_each(|r| r.timeout_ns.store(timeout_ns, Ordering::Relaxed));
        if timeout_ns == 0 {
            self.writer.idle.forget(t, cell);
        } else {
            self.writer.idle.set(t, cell, key, microseconds(timeout_ns), self.dp.clock.now_us());
        }
        Ok(())
    }
}

impl Dataplane {
    /// At most `most` entries with an idle timeout that has passed by `now_us`. Each is returned once per timeout. If
    /// the result has `most` entries, there may be more.
    pub fn idled(&self, now_us: u64, most: usize) -> Vec<Idled> {
        let mut writer = self.writer.lock();
        let mut all = Vec::new();
        let rest = |t: usize, entry: u32| {
            let rest = self.shared[t].last_hits.as_ref().and_then(|r| r.get(entry).first());
            rest.map_or(IdleState { timeout_ns: 0, last_hit_us: 0 }, LastHit::state)
        };
        writer.idle.expire(
            now_us,
            most,
            |t, e| rest(t, e).last_hit_us,
            |t, key, e| {
                all.push(Idled {
                    table: TableIx(t),
                    key: decode(&self.program, t, &self.shared[t].fields, key),
                    priority: key.priority,
                    timeout_ns: rest(t, e).timeout_ns,
                });
            },
        );
        all
    }

    /// The time at which the next idle timeout may pass, in microseconds on the data plane's clock.
    pub fn next_idle_us(&self) -> Option<u64> {
        let writer = self.writer.lock();
        writer.idle.due.first().map(|(due, _, _)| *due)
    }
}
