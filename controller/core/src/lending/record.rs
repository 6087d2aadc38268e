//! Estimates from the switch's byte counters how much bandwidth a metalink needs.
//!
//! A *metalink* is a host's virtual link with a *promised* rate. It may be *allowed* more than that, by a loan from the
//! unused promises of others. [`Lending`](super::Lending) keeps one [`UsageHistory`] for each short-term metalink, adds
//! a reading once a *period*, and asks two questions:
//!
//! - How much of its promise does the metalink need? The rest can be lent.
//! - How much does it need beyond its promise, as a loan?

use std::collections::VecDeque;
use std::time::Duration;

/// Number of periods that count. So a metalink that pauses for a moment lends nothing, and a borrower has as much time
/// to use its loan.
pub const PERIODS_COUNTED: usize = 3;

/// Use in one period.
#[derive(Debug, Clone, Copy)]
struct UsagePeriod {
    /// Rate in the busier direction, in bit/s.
    used: u64,
    /// Nine tenths or more of the allowed rate was used.
    is_saturated: bool,
    /// The allowed rate, in bit/s.
    allowed: u64,
}

/// Recent periods of one metalink.
#[derive(Debug)]
pub(super) struct UsageHistory {
    /// Time of the last reading.
    at: Duration,
    /// The counters at that time, from and to the endpoint.
    bytes: [u64; 2],
    /// The last [`PERIODS_COUNTED`] periods, the oldest first.
    periods: VecDeque<UsagePeriod>,
}

impl UsageHistory {
    /// Starts with the first reading of the counters.
    pub(super) fn new(at: Duration, bytes: [u64; 2]) -> Self {
        Self { at, bytes, periods: VecDeque::with_capacity(PERIODS_COUNTED) }
    }

    /// Adds a reading. `allowed` is the promised rate plus the loan since the previous reading, in bit/s.
    pub(super) fn add_reading(&mut self, now: Duration, bytes: [u64; 2], allowed: u64) {
        let [received, sent] = bytes;
        let [received_before, sent_before] = self.bytes;
        if received < received_before || sent < sent_before {
            // The switch's counters restarted, so the use in this period is unknown.
            *self = Self::new(now, bytes);
            return;
        }

        let busier_bytes = u128::max((received - received_before).into(), (sent - sent_before).into());
        let nanos = now.saturating_sub(self.at).as_nanos().max(1);
        let used = u64::try_from(busier_bytes * 8 * 1_000_000_000 / nanos).unwrap_or(u64::MAX);

        if self.periods.len() == PERIODS_COUNTED {
            self.periods.pop_front();
        }
        self.periods.push_back(UsagePeriod { used, is_saturated: used >= allowed - allowed / 10, allowed });
        self.at = now;
        self.bytes = bytes;
    }

    fn peak(&self) -> u64 {
        self.periods.iter().map(|period| period.used).max().unwrap_or(0)
    }

    /// The part of its promised rate that it needs, in bit/s: all of it while too little is known, or if it needs more.
    pub(super) fn promised_demand(&self, promise: u64) -> u64 {
        if self.periods.len() < PERIODS_COUNTED || self.extra_demand(promise) > 0 { promise } else { self.peak() }
    }

    /// The rate that it needs beyond its promised rate, in bit/s: unlimited if it used all that was allowed.
    pub(super) fn extra_demand(&self, promise: u64) -> u64 {
        if self.periods.iter().any(|period| period.is_saturated) {
            return u64::MAX;
        }

        // The metalink gets a quarter above its peak. With less, it would soon count as saturated again.
        let peak = self.peak();
        let mut needed = peak.saturating_add(peak / 4);

        // A borrower that uses half of its allowed rate keeps that rate. A sender on a busy machine always stays
        // somewhat below its limit. If the limit followed its use, it would lose its loan step by step.
        let allowed = self.periods.back().map_or(0, |period| period.allowed);
        if peak >= allowed / 2 {
            needed = needed.max(allowed);
        }
        needed.saturating_sub(promise)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One reading a second; each pair is the increase in bytes from and to the endpoint.
    fn record(grown: &[[u64; 2]], may: u64) -> UsageHistory {
        let (mut bytes, mut record) = ([5, 5], UsageHistory::new(Duration::ZERO, [5, 5]));
        for (second, [rx, tx]) in (1..).zip(grown) {
            bytes = [bytes[0] + rx, bytes[1] + tx];
            record.add_reading(Duration::from_secs(second), bytes, may);
        }
        record
    }

    #[test]
    fn only_a_long_pause_frees_capacity() {
        let busy = [1_000, 400];
        assert_eq!(record(&[busy, busy], 12_000).promised_demand(12_000), 12_000, "not enough is known");
        assert_eq!(record(&[busy, busy, [0, 0], [0, 0]], 12_000).promised_demand(12_000), 8_000);
        assert_eq!(
            record(&[busy, [0, 0], [100, 200], [0, 0]], 12_000).promised_demand(12_000),
            1_600,
            "the busier direction"
        );
        assert_eq!(record(&[busy; 3], 9_000).promised_demand(9_000), 9_000, "four fifths and more are all of it");
    }

    #[test]
    fn full_use_asks_for_more_and_partial_use_keeps_headroom() {
        assert_eq!(record(&[[1_125, 0]], 10_000).extra_demand(10_000), u64::MAX, "nine tenths");
        assert_eq!(record(&[[1_124, 0]], 10_000).extra_demand(10_000), 8_992 + 2_248 - 10_000);
        assert_eq!(record(&[[2_000, 0]; 3], 32_000).extra_demand(10_000), 22_000, "half of a limit keeps it");
        let lent = record(&[[2_000, 0]; 3], 33_000);
        assert_eq!(lent.extra_demand(10_000), 10_000);
        // The resulting rate leaves enough headroom.
        assert_eq!(record(&[[2_000, 0]; 3], 20_000).extra_demand(10_000), 10_000);
        assert_eq!(record(&[[0, 0]; 3], 10_000).extra_demand(10_000), 0);
    }

    #[test]
    fn restarted_counters_do_not_count_as_idle() {
        let mut record = record(&[[0, 0]; 3], 10_000);
        assert_eq!(record.promised_demand(10_000), 0);
        record.add_reading(Duration::from_secs(9), [0, 1_000_000], 10_000);
        assert_eq!((record.promised_demand(10_000), record.extra_demand(10_000)), (10_000, 0));
    }
}
