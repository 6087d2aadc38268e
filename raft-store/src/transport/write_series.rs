//! Saves the appends that only carry a commit index, while entries come in quick succession. Used by `append_stream`.
//!
//! ```text
//!   lone writes   entry 7 ─▶ commit 7 ─▶ entry 8 ─▶ commit 8            two calls to each member for each write
//!   a series      entry 7 ─▶ (wait) ───▶ entry 8 with commit 7 ─▶ …     one call
//! ```
//!
//! The leader applies and answers as early as without this. Only the followers learn later of a commit, by up to
//! [`MAX_GAP`] and a tick of the timer.

use std::time::Duration;

use tokio::time::{Instant, timeout};

/// Longest time between a commit and the next entry of a series: the round trip of a nearby client.
const MAX_GAP: Duration = Duration::from_millis(1);
/// Number of short gaps after which the next one is expected to be short, and which a long gap cancels. A client that
/// waits for a follower's copy before its next write is delayed once in so many writes.
const MIN_SHORT_GAPS: u32 = 16;
/// Maximum number of short gaps that count. A series outlasts a few long gaps, as when its client has lost the CPU.
const MAX_SHORT_GAPS: u32 = 4 * MIN_SHORT_GAPS;

/// The recent gaps between the entries for one member.
#[derive(Debug, Clone, Default)]
pub(super) struct WriteSeries {
    /// Since when the member has all entries.
    gap_began: Option<Instant>,
    /// Number of gaps of at most [`MAX_GAP`] that no long gap has cancelled.
    short_gaps: u32,
}

impl WriteSeries {
    /// Call it for each append with entries.
    pub(super) fn on_entries(&mut self) {
        let Some(began) = self.gap_began.take() else { return };
        if began.elapsed() <= MAX_GAP {
            self.short_gaps = MAX_SHORT_GAPS.min(self.short_gaps + 1);
        } else {
            self.on_long_gap();
        }
    }

    fn on_long_gap(&mut self) {
        self.gap_began = None;
        self.short_gaps = self.short_gaps.saturating_sub(MIN_SHORT_GAPS);
    }

    /// Call it before an empty append to a member that has all entries. During a series it waits for `next_entry`.
    /// Returns whether that has come, so that the empty append is needless.
    pub(super) async fn continues(&mut self, next_entry: impl Future) -> bool {
        self.gap_began.get_or_insert_with(Instant::now);
        if self.short_gaps < MIN_SHORT_GAPS {
            return false;
        }
        if timeout(MAX_GAP, next_entry).await.is_ok() {
            return true;
        }
        self.on_long_gap();
        false
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    /// The state after this many gaps of one length.
    async fn after_gaps(count: u32, gap: Duration) -> WriteSeries {
        let mut series = WriteSeries::default();
        for _ in 0..count {
            assert!(!series.continues(ready(())).await, "no series has begun yet");
            tokio::time::advance(gap).await;
            series.on_entries();
        }
        series
    }

    #[tokio::test(start_paused = true)]
    async fn only_entries_in_quick_succession_replace_the_empty_append() {
        let mut quick = after_gaps(MIN_SHORT_GAPS, MAX_GAP).await;
        assert!(quick.continues(ready(())).await);

        let mut slow = after_gaps(MIN_SHORT_GAPS, 2 * MAX_GAP).await;
        assert!(!slow.continues(ready(())).await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_commit_of_a_series_is_sent_and_ends_the_waiting() {
        let mut series = after_gaps(MIN_SHORT_GAPS, MAX_GAP).await;
        assert!(!series.continues(pending::<()>()).await);
        assert!(!series.continues(ready(())).await, "a further commit does not wait");
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_series_outlasts_a_long_gap() {
        let mut series = after_gaps(MIN_SHORT_GAPS, MAX_GAP).await;
        for _ in 0..MIN_SHORT_GAPS {
            assert!(series.continues(ready(())).await);
            series.on_entries();
        }
        assert!(!series.continues(pending::<()>()).await);
        series.on_entries();
        assert!(series.continues(ready(())).await);
    }
}
