//! Detection of a metalink that carries nothing any more, long before its lease ends.
//!
//! Packets without an answer only start a check, because a stream may be unidirectional: the endpoint renews the lease.
//! The metalink is silent if the gateway does not answer that either.

use std::time::Duration;

use dmux_mechanisms::Backoff;

/// Silence before the metalink is checked at the gateway.
const CHECK_INTERVAL: Backoff = Backoff { min: Duration::from_millis(300), max: Duration::from_secs(20) };

/// Detects that sent packets stay without an answer. Pure.
#[derive(Debug, Clone)]
pub(super) struct AnswerTimeout {
    /// Time of the last received packet.
    received: Duration,
    /// Time of the last check.
    checked: Duration,
    /// Time of the first packet that was sent after both.
    since: Option<Duration>,
    interval: Duration,
}

impl Default for AnswerTimeout {
    fn default() -> Self {
        Self { received: Duration::ZERO, checked: Duration::ZERO, since: None, interval: CHECK_INTERVAL.min }
    }
}

impl AnswerTimeout {
    pub(super) fn sent(&mut self, now: Duration) {
        self.since.get_or_insert(now);
    }

    /// Schedules a check at the longest interval, for packets that the endpoint does not see.
    pub(super) fn may_have_sent(&mut self, now: Duration) {
        self.interval = CHECK_INTERVAL.max;
        self.sent(now);
    }

    pub(super) fn received(&mut self, now: Duration) {
        *self = Self { received: now, ..Self::default() };
    }

    /// Time of the next check.
    pub(super) fn due(&self) -> Option<Duration> {
        Some(self.since? + self.interval)
    }

    /// Records the start of a check.
    pub(super) fn checked(&mut self, now: Duration) {
        self.checked = now;
        self.since = None;
        self.interval = CHECK_INTERVAL.after(self.interval);
    }

    /// Whether the metalink is silent, although a request to the gateway is unanswered since `requested`. Packets show
    /// that the switch forwards while its controller is away.
    pub(super) fn is_silent(&self, requested: Duration) -> bool {
        self.received <= requested.max(self.checked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The tenths of a second at which a metalink is checked within 100 s, with this event at each.
    fn checks(timeout: &mut AnswerTimeout, event: fn(&mut AnswerTimeout, Duration)) -> Vec<u32> {
        let mut checks = Vec::new();
        for tenth in 0..1000 {
            let now = tenth * SECOND / 10;
            event(timeout, now);
            if timeout.due().is_some_and(|due| due <= now) {
                timeout.checked(now);
                checks.push(tenth);
            }
        }
        checks
    }

    #[test]
    fn checks_of_a_silent_metalink_back_off() {
        let mut timeout = AnswerTimeout::default();
        assert_eq!(timeout.due(), None, "nothing was sent");
        assert_eq!(checks(&mut timeout, AnswerTimeout::sent), [3, 10, 23, 48, 97, 194, 387, 588, 789, 990]);
        timeout.received(100 * SECOND);
        timeout.sent(101 * SECOND);
        assert_eq!(timeout.due(), Some(Duration::from_millis(101_300)));
    }

    #[test]
    fn a_metalink_whose_packets_the_kernel_moves_is_checked_every_twenty_seconds() {
        assert_eq!(checks(&mut AnswerTimeout::default(), AnswerTimeout::may_have_sent), [200, 401, 602, 803]);
    }

    #[test]
    fn a_metalink_without_a_controller_is_silent_once_its_packets_end() {
        let mut timeout = AnswerTimeout::default();
        let requested = SECOND;
        assert!(timeout.is_silent(requested));
        timeout.received(2 * SECOND);
        timeout.sent(3 * SECOND);
        assert!(!timeout.is_silent(requested));
        timeout.checked(4 * SECOND);
        assert!(timeout.is_silent(requested));
    }
}
