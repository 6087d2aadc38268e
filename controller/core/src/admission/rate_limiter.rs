//! A rate limiter with a limit for each source and one for all sources together.

use std::collections::BTreeMap;
use std::time::Duration;

const WINDOW: Duration = Duration::from_secs(1);

/// The usage of the current second.
#[derive(Debug)]
pub(crate) struct RateLimiter<K> {
    each: u32,
    all: u32,
    began: Duration,
    spent: u32,
    /// Usage by source. Bounded by `all`, because each source has used at least 1, plus the sources that
    /// [`Self::admit_source`] admitted.
    by_source: BTreeMap<K, u32>,
}

impl<K: Ord> RateLimiter<K> {
    pub(crate) fn new(each: u32, all: u32) -> Self {
        Self { each, all, began: Duration::ZERO, spent: 0, by_source: BTreeMap::new() }
    }

    fn roll_window(&mut self, now: Duration) {
        if now.saturating_sub(self.began) >= WINDOW {
            (self.began, self.spent) = (now, 0);
            self.by_source.clear();
        }
    }

    /// Whether the common limit has room in this second.
    pub(crate) fn has_room(&mut self, now: Duration) -> bool {
        self.roll_window(now);
        self.spent < self.all
    }

    /// Whether the source may use `cost` in this second. If so, the cost is charged to the source and to the common
    /// limit.
    pub(crate) fn admit(&mut self, now: Duration, source: K, cost: u32) -> bool {
        self.roll_window(now);
        if self.spent.saturating_add(cost) > self.all || !self.admit_source(now, source, cost) {
            return false;
        }
        self.spent += cost;
        true
    }

    /// Like [`Self::admit`], but without the common limit.
    pub(crate) fn admit_source(&mut self, now: Duration, source: K, cost: u32) -> bool {
        self.roll_window(now);
        let spent = self.by_source.entry(source).or_default();
        let admitted = spent.saturating_add(cost) <= self.each;
        *spent += if admitted { cost } else { 0 };
        admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_hold_for_each_source_and_in_total() {
        let mut budget = RateLimiter::new(6, 20);
        let at = Duration::from_millis;
        assert_eq!((0..100).filter(|_| budget.admit(at(5_000), 0, 2)).count(), 3);
        assert_eq!((1..100).filter(|&n| budget.admit(at(5_999), n, 2)).count(), 7);
        assert!(budget.by_source.len() <= 20 && !budget.has_room(at(5_999)));
        assert!(budget.admit_source(at(5_999), 100, 6), "of its own share");
        assert!(!budget.admit_source(at(5_999), 100, 1));
        assert!(budget.admit(at(6_000), 0, 2), "another second");
    }
}
