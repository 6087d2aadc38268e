//! Exponential back-off.

use std::time::Duration;

/// Intervals that begin at `min`, and double up to `max`.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    pub min: Duration,
    pub max: Duration,
}

impl Backoff {
    /// The next interval. After zero it is the first.
    pub fn after(self, interval: Duration) -> Duration {
        interval.saturating_mul(2).max(self.min).min(self.max)
    }

    /// The interval with this number, from 0.
    pub fn nth(self, n: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(n)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_double_between_their_bounds() {
        let backoff = Backoff { min: Duration::from_secs(3), max: Duration::from_secs(10) };
        assert_eq!([0, 1, 2, u32::MAX].map(|n| backoff.nth(n).as_secs()), [3, 6, 10, 10]);
        assert_eq!([0, 3, 6, u64::MAX].map(|s| backoff.after(Duration::from_secs(s)).as_secs()), [3, 6, 10, 10]);
    }
}
