//! A token bucket, as the time at which it is full again (GCRA).

use std::time::Duration;

#[derive(Debug, Default)]
pub struct RateLimiter {
    full_at: Duration,
}

impl RateLimiter {
    /// Whether work may be done that takes `cost` at the permitted rate. The bucket holds `burst` of such time.
    pub fn admits(&mut self, now: Duration, cost: Duration, burst: Duration) -> bool {
        let is_admitted = self.full_at < now + burst;
        if is_admitted {
            self.full_at = self.full_at.max(now) + cost;
        }
        is_admitted
    }

    pub fn is_full(&self, now: Duration) -> bool {
        self.full_at <= now
    }
}
