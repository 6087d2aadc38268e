//! Reserves of a line: parts of its time in which a queue precedes all others, whatever its priority.
//!
//! Each reserve is a token bucket in the form of a virtual clock (the "generic cell rate algorithm"), which the shapers
//! of all workers share. Times are nanoseconds since the switch started.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use crate::pipeline::MAX_PRIORITIES;

/// The least time for which an unused reserve is saved up. It makes up for a worker that wakes up late.
const MIN_SAVED: u64 = 10_000_000;

#[derive(Debug, Default)]
struct Reserve {
    /// 0 for a queue without a reserve.
    percent: AtomicU32,
    /// The time up to which the reserve is spent.
    spent_until: AtomicU64,
}

/// The reserves of a line, by queue.
#[derive(Debug, Default)]
pub(super) struct Reserves([Reserve; MAX_PRIORITIES as usize]);

impl Reserves {
    /// Replaces the percentages, and forgets what has been spent.
    pub(super) fn set(&self, percents: &BTreeMap<u32, u32>) {
        for (queue, reserve) in (0..).zip(&self.0) {
            reserve.percent.store(percents.get(&queue).copied().unwrap_or(0), Relaxed);
            reserve.spent_until.store(0, Relaxed);
        }
    }

    /// The time from which a queue may use its reserve; `None` if it has none. `full_frame` is the duration of a long
    /// frame on the line. A reserve saves up that much, because its queue has to wait for the frames of others.
    pub(super) fn usable_from(&self, queue: usize, full_frame: u64) -> Option<u64> {
        let reserve = &self.0[queue];
        let saved = reserve.cost(full_frame)?.max(MIN_SAVED);
        Some(reserve.spent_until.load(Relaxed).saturating_sub(saved))
    }

    /// Charges a queue's reserve for a frame that takes the line for this duration.
    pub(super) fn spend(&self, queue: usize, now: u64, duration: u64) {
        let reserve = &self.0[queue];
        if let Some(cost) = reserve.cost(duration) {
            reserve.spent_until.fetch_max(now, Relaxed);
            reserve.spent_until.fetch_add(cost, Relaxed);
        }
    }
}

impl Reserve {
    /// The time in which the reserve earns this duration of the line; `None` without a reserve.
    fn cost(&self, duration: u64) -> Option<u64> {
        (duration * 100).checked_div(self.percent.load(Relaxed).into())
    }
}
