//! Intervals in which no router's message arrived. In such an interval the network path to this gateway may have
//! failed.
//!
//! `Sessions::may_be_network_fault` asks whether there was such an interval since a router's last message. If so, the
//! router's silence may not be its own fault, and its expiry does not count as a flap.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of stored intervals. A later interval replaces all earlier ones that are not longer, so few are
/// needed.
const MAX_SPANS: usize = 16;

/// Silent intervals by their start; each is shorter than the one before it.
#[derive(Debug, Default)]
pub(super) struct SilenceHistory {
    /// The time of the last message, at which the current interval began.
    last: Option<Duration>,
    spans: VecDeque<SilentInterval>,
}

#[derive(Debug, Clone, Copy)]
struct SilentInterval {
    began: Duration,
    length: Duration,
}

impl SilenceHistory {
    /// Records a message, which ends the current silent interval.
    pub(super) fn record_message(&mut self, now: Duration) {
        let Some(began) = self.last.replace(now) else { return };
        let length = now.saturating_sub(began);

        // An earlier interval that is not longer can never be the only answer to `has_longer_interval`.
        while self.spans.back().is_some_and(|span| span.length <= length) {
            self.spans.pop_back();
        }
        // If the history is full, the shortest interval makes room.
        self.spans.truncate(MAX_SPANS - 1);
        self.spans.push_back(SilentInterval { began, length });
    }

    /// Whether a silent interval that began at `since` or later was longer than `length`.
    pub(super) fn has_longer_interval(&self, length: Duration, since: Duration) -> bool {
        self.spans.iter().any(|span| span.began >= since && span.length > length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn the_longest_silent_interval_since_a_time_is_found() {
        let mut quiet = SilenceHistory::default();
        for at in [0, 500, 2_500, 3_000, 4_000, 4_100] {
            quiet.record_message(ms(at));
        }
        assert!(quiet.has_longer_interval(ms(1_999), ms(500)));
        assert!(!quiet.has_longer_interval(ms(2_000), ms(500)));
        assert!(!quiet.has_longer_interval(ms(1_500), ms(501)), "it began before");
        assert!(quiet.has_longer_interval(ms(999), ms(2_500)));
        assert!(!quiet.has_longer_interval(ms(100), ms(4_000)));
    }

    #[test]
    fn the_history_is_bounded() {
        let mut quiet = SilenceHistory::default();
        let mut at = Duration::ZERO;
        for length in (1..1_000).rev() {
            quiet.record_message(at);
            at += ms(length);
        }
        assert!(quiet.spans.len() <= MAX_SPANS);
        assert!(quiet.has_longer_interval(ms(900), Duration::ZERO));
    }
}
