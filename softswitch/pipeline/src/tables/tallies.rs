//! Tallies: the numbers of hits and misses of each table. Only a program that was compiled to count them does so (see
//! [`Marking`](crate::Marking)).
//!
//! Each worker (a thread that processes packets) has counts of its own, because an atomic addition to shared ones would
//! cost more than a cached lookup. A read sums the counts of all workers, including those that have ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The places of the two counts of a table. Writers index them by whether the lookup has hit.
const MISSES: usize = 0;
const HITS: usize = 1;

/// Misses and hits of each table.
type Counts = Arc<[[AtomicU64; 2]]>;

/// The counts of all workers of a data plane.
pub(crate) struct Tallies {
    /// Number of tables.
    tables: usize,
    /// The counts of each worker. They outlast it, and are given to a later one.
    all: Mutex<Vec<Counts>>,
}

/// The counts of one worker, which only it writes.
pub(crate) struct WorkerTallies {
    owner: Arc<Tallies>,
    counts: Counts,
}

impl Tallies {
    /// No counts yet, for a program with this many tables.
    pub(super) fn new(tables: usize) -> Arc<Self> {
        Arc::new(Self { tables, all: Mutex::default() })
    }

    /// Counts that no other worker has.
    pub(crate) fn for_worker(self: &Arc<Self>) -> WorkerTallies {
        let mut all = self.all.lock();
        // `get_mut` succeeds if the list has the only reference.
        let unused = all.iter_mut().position(|counts| Arc::get_mut(counts).is_some());
        let index = unused.unwrap_or(all.len());
        if unused.is_none() {
            all.push((0..self.tables).map(|_| Default::default()).collect());
        }
        WorkerTallies { owner: Arc::clone(self), counts: Arc::clone(&all[index]) }
    }

    /// Hits and misses of a table; `None` if there is no such table.
    pub(super) fn read(&self, table: usize) -> Option<(u64, u64)> {
        if table >= self.tables {
            return None;
        }
        let all = self.all.lock();
        let sum = |kind: usize| all.iter().map(|counts| counts[table][kind].load(Ordering::Relaxed)).sum();
        Some((sum(HITS), sum(MISSES)))
    }
}

impl WorkerTallies {
    /// Whether these are counts of that data plane.
    #[inline]
    pub(crate) fn belongs_to(&self, tallies: &Arc<Tallies>) -> bool {
        Arc::ptr_eq(&self.owner, tallies)
    }

    /// Misses and hits of each table.
    #[inline]
    pub(crate) fn counts(&self) -> &[[AtomicU64; 2]] {
        &self.counts
    }
}
