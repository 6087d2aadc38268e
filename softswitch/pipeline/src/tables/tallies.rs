//! Hits and misses of tables, for programs with marks. Each worker has counts of its own, because an atomic addition
//! to shared ones would cost more than a lookup in the flow cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// Misses and hits of each table.
type Counts = Arc<[[AtomicU64; 2]]>;

/// The counts of all workers of a data plane.
pub(crate) struct Tallies {
    tables: usize,
    /// Counts that no worker has are kept, and given to the next one.
    all: Mutex<Vec<Counts>>,
}

/// The counts of one worker, which only it writes.
pub(crate) struct WorkerTallies {
    owner: Arc<Tallies>,
    counts: Counts,
}

impl Tallies {
    pub(super) fn new(tables: usize) -> Arc<Self> {
        Arc::new(Self { tables, all: Mutex::default() })
    }

    pub(crate) fn for_worker(self: &Arc<Self>) -> WorkerTallies {
        let mut all = self.all.lock();
        let unused = all.iter_mut().position(|counts| Arc::get_mut(counts).is_some()).unwrap_or_else(|| {
            all.push((0..self.tables).map(|_| Default::default()).collect());
            all.len() - 1
        });
        WorkerTallies { owner: Arc::clone(self), counts: Arc::clone(&all[unused]) }
    }

    /// Hits and misses of a table; `None` if there is no such table.
    pub(super) fn read(&self, t: usize) -> Option<(u64, u64)> {
        let all = self.all.lock();
        let sum = |hit: usize| all.iter().map(|counts| counts[t][hit].load(Ordering::Relaxed)).sum();
        (t < self.tables).then(|| (sum(1), sum(0)))
    }
}

impl WorkerTallies {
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
