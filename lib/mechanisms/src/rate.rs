//! Rate limits.

use std::collections::BTreeMap;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// A token bucket, as the time at which it is full again (GCRA). The cost of work is the time that it takes at the
/// permitted rate, and the bucket holds `burst` of such time.
#[derive(Debug, Clone, Default)]
pub struct RateLimiter {
    full_at: Duration,
}

impl RateLimiter {
    /// Whether the bucket is not empty. If so, the whole cost is spent, so that cheap work cannot starve costly work.
    #[inline]
    pub fn admits(&mut self, now: Duration, cost: Duration, burst: Duration) -> bool {
        let is_admitted = self.full_at < now + burst;
        if is_admitted {
            self.spend(now, cost);
        }
        is_admitted
    }

    /// Whether one of `per_second` events may happen, with a burst of as many. If so, it is counted.
    pub fn admits_one(&mut self, now: Duration, per_second: u32) -> bool {
        self.admits_many(now, 1, per_second)
    }

    fn admits_many(&mut self, now: Duration, count: u32, per_second: u32) -> bool {
        let is_admitted = self.has_room(now, per_second);
        if is_admitted {
            self.spend(now, SECOND / per_second * count);
        }
        is_admitted
    }

    /// As [`admits_one`](Self::admits_one), without counting.
    pub fn has_room(&self, now: Duration, per_second: u32) -> bool {
        per_second > 0 && now >= self.available_at(SECOND - SECOND / per_second)
    }

    #[inline]
    pub fn spend(&mut self, now: Duration, cost: Duration) {
        self.full_at = self.full_at.max(now) + cost;
    }

    /// The time until which the bucket is overdrawn.
    pub fn available_at(&self, burst: Duration) -> Duration {
        self.full_at.saturating_sub(burst)
    }

    pub fn is_full(&self, now: Duration) -> bool {
        self.full_at <= now
    }
}

/// A limit of events per second for each source, and one for all together.
#[derive(Debug)]
pub struct SourceLimiter<K> {
    each: u32,
    all: u32,
    common: RateLimiter,
    /// The sources that were admitted in the last seconds. The common limit bounds those of [`Self::admit`].
    by_source: BTreeMap<K, RateLimiter>,
    next_cleanup: Duration,
}

impl<K: Ord> SourceLimiter<K> {
    pub fn new(each: u32, all: u32) -> Self {
        Self { each, all, common: RateLimiter::default(), by_source: BTreeMap::new(), next_cleanup: Duration::ZERO }
    }

    /// Whether both limits have room. If so, `count` events are charged to both.
    pub fn admit(&mut self, now: Duration, source: K, count: u32) -> bool {
        self.common.has_room(now, self.all)
            && self.admit_source(now, source, count)
            && self.common.admits_many(now, count, self.all)
    }

    /// As [`admit`](Self::admit), without the common limit.
    pub fn admit_source(&mut self, now: Duration, source: K, count: u32) -> bool {
        if now >= self.next_cleanup {
            self.next_cleanup = now + SECOND;
            self.by_source.retain(|_, limiter| !limiter.is_full(now));
        }
        self.by_source.entry(source).or_default().admits_many(now, count, self.each)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_the_burst_and_then_the_rate() {
        for rate in [0, 1, 3, 100] {
            let mut limiter = RateLimiter::default();
            let admitted = (0..=10_000).filter(|ms| limiter.admits_one(Duration::from_millis(*ms), rate)).count();
            assert_eq!(admitted as u32, rate + 10 * rate);
        }
    }

    #[test]
    fn the_limits_hold_for_each_source_and_in_total() {
        let mut limiter = SourceLimiter::new(6, 20);
        assert_eq!((0..100).filter(|_| limiter.admit(SECOND, 0, 2)).count(), 3);
        assert_eq!((1..100).filter(|&n| limiter.admit(SECOND, n, 2)).count(), 7);
        assert_eq!(limiter.by_source.len(), 8);

        assert!(limiter.admit_source(SECOND, 100, 6), "of its own share");
        assert!(!limiter.admit_source(SECOND, 100, 1));

        assert!(limiter.admit(2 * SECOND, 0, 2));
        assert_eq!(limiter.by_source.len(), 1);
    }
}
