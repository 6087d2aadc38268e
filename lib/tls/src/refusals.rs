//! Rate limit for log messages about refused connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum time between two log messages about one source address.
pub const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of recorded source addresses. When it is exceeded, all are removed.
const MAX_SOURCES: usize = 1024;

/// Counters of refused connections, by source address. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Refusals(Arc<Mutex<Sources>>);

/// By source address: the time of the last log message, and the number of refused connections since then.
type Sources = BTreeMap<Option<IpAddr>, (Instant, u64)>;

impl Refusals {
    /// Counts a refused connection. Returns the number to log, or `None` if the last message is too recent.
    #[must_use]
    pub fn record(&self, source: Option<IpAddr>, now: Instant) -> Option<u64> {
        let mut sources = self.0.lock();
        if sources.len() >= MAX_SOURCES && !sources.contains_key(&source) {
            sources.clear();
        }
        match sources.get_mut(&source) {
            Some((at, refused)) if now.duration_since(*at) < LOG_INTERVAL => {
                *refused += 1;
                None
            }
            known => {
                let refused = known.map_or(0, |(_, refused)| *refused) + 1;
                sources.insert(source, (now, 0));
                Some(refused)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_in_the_log_once_a_source_and_minute() {
        let refusals = Refusals::default();
        let start = Instant::now();
        let [one, other] = [[192, 0, 2, 1], [192, 0, 2, 2]].map(|ip| Some(IpAddr::from(ip)));
        assert_eq!(refusals.record(one, start), Some(1));
        assert!((0..1000).all(|ms| refusals.record(one, start + Duration::from_millis(ms)).is_none()));
        assert_eq!(refusals.record(other, start), Some(1), "each source has its own counter");
        assert_eq!(refusals.record(one, start + LOG_INTERVAL), Some(1001), "the message includes the suppressed ones");
    }
}
