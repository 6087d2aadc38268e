//! Router reachability: whether packets come back from the IPv6 router.
//!
//! ```text
//!              a packet was sent, and nothing came back           three solicitations without an answer
//!  reachable ───────────────────────────────────────▶ soliciting ──────────────────────────────────────▶ unreachable
//!      ▲                                                  │                                                   │
//!      └──────────────────────────────────── any packet ──┴───────────────────────────────────────────────────┘
//! ```

use std::time::Duration;

use dmux_mechanisms::Backoff;

/// Time without a packet after a sent one, before the first solicitation. It grows while only solicitations are
/// answered, because a stream may be unidirectional.
const ANSWER_TIMEOUT: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(20) };
/// Timeouts of the successive solicitations. With the one above, their sum is longer than a controller needs to fail
/// over.
const SOLICITATION_TIMEOUTS: [Duration; 3] =
    [Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(1)];
/// Time without any packet before a solicitation, on an idle host.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval of solicitations to an unreachable router, as a fraction of the time without an answer ...
const RETRY_FRACTION: u32 = 128;
/// ... within these bounds.
const RETRY_INTERVALS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));

/// Reachability of the router. Pure.
#[derive(Debug)]
pub(super) struct Reachability {
    is_reachable: bool,
    /// Time of the last received packet.
    received: Duration,
    /// Time of the next solicitation.
    due: Duration,
    /// Number of solicitations since the last received packet.
    unanswered: usize,
    answer_timeout: Duration,
}

impl Reachability {
    /// Unreachable until the first packet.
    pub(super) fn new(now: Duration) -> Self {
        Self { is_reachable: false, received: now, due: now, unanswered: 0, answer_timeout: ANSWER_TIMEOUT.min }
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.is_reachable
    }

    /// Time of the last received packet, or of the start.
    pub(super) fn received_at(&self) -> Duration {
        self.received
    }

    /// Time of the next call of [`solicits`](Self::solicits).
    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// Handles a packet of the host's programs.
    pub(super) fn sent(&mut self, now: Duration) {
        if self.is_reachable && self.unanswered == 0 {
            self.due = self.due.min(now + self.answer_timeout);
        }
    }

    /// Handles a packet from the network. `by_router`: from the router itself, not from a host behind it. Returns
    /// whether the router was unreachable.
    pub(super) fn received(&mut self, now: Duration, by_router: bool) -> bool {
        let answer_timeout = if by_router { ANSWER_TIMEOUT.after(self.answer_timeout) } else { ANSWER_TIMEOUT.min };
        let was_reachable = self.is_reachable;
        *self = Self { is_reachable: true, received: now, due: now + IDLE_TIMEOUT, unanswered: 0, answer_timeout };
        !was_reachable
    }

    /// Solicits at once, because the path has changed.
    pub(super) fn path_changed(&mut self, now: Duration) {
        (self.due, self.unanswered) = (now, 0);
    }

    /// Whether to send a solicitation now. The router becomes unreachable here.
    pub(super) fn solicits(&mut self, now: Duration) -> bool {
        if now < self.due {
            return false;
        }
        let timeout = SOLICITATION_TIMEOUTS.get(self.unanswered).filter(|_| self.is_reachable);
        self.is_reachable = timeout.is_some();
        let (shortest, longest) = RETRY_INTERVALS;
        let retry = || (now.saturating_sub(self.received) / RETRY_FRACTION).clamp(shortest, longest);
        self.due = now + timeout.copied().unwrap_or_else(retry);
        self.unanswered += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Milliseconds of the solicitations until `end`, each with whether the router is reachable then.
    fn solicitations(router: &mut Reachability, end: Duration) -> Vec<(u128, bool)> {
        let mut times = Vec::new();
        while router.due() < end {
            let now = router.due();
            assert!(router.solicits(now) && !router.solicits(now));
            times.push((now.as_millis(), router.is_reachable()));
        }
        times
    }

    #[test]
    fn a_router_is_unreachable_after_three_seconds_without_an_answer() {
        let mut router = Reachability::new(Duration::ZERO);
        assert!(router.received(SECOND, false));
        router.sent(10 * SECOND);
        router.sent(10 * SECOND + ANSWER_TIMEOUT.min / 2);
        let times = solicitations(&mut router, 14 * SECOND);
        let expected =
            [(10_500, true), (11_000, true), (12_000, true), (13_000, false), (13_250, false), (13_500, false)];
        assert_eq!(times[..6], expected);
        assert!(router.received(14 * SECOND, true) && router.is_reachable());
        assert!(!router.received(14 * SECOND, false));
    }

    #[test]
    fn retries_take_one_percent_of_the_outage_and_at_most_five_seconds() {
        let mut router = Reachability::new(Duration::ZERO);
        assert_eq!(solicitations(&mut router, SECOND), [0, 250, 500, 750].map(|ms| (ms, false)));
        solicitations(&mut router, 128 * SECOND);
        assert!(router.due() < 129 * SECOND);
        solicitations(&mut router, 3600 * SECOND);
        let due = router.due();
        assert!(router.solicits(due));
        assert_eq!(router.due(), due + 5 * SECOND);
    }

    #[test]
    fn an_idle_host_solicits_every_minute_and_a_unidirectional_stream_less_and_less() {
        let mut router = Reachability::new(Duration::ZERO);
        router.received(Duration::ZERO, false);
        assert_eq!(router.due(), 60 * SECOND);
        let mut times = Vec::new();
        for tenth in 0..1000 {
            let now = tenth * SECOND / 10;
            router.sent(now);
            if router.solicits(now) {
                times.push(tenth);
                router.received(now, true);
            }
        }
        assert_eq!(times, [5, 16, 37, 78, 159, 320, 521, 722, 923]);
    }

    #[test]
    fn a_changed_path_is_checked_at_once() {
        let mut router = Reachability::new(Duration::ZERO);
        router.received(SECOND, false);
        router.path_changed(2 * SECOND);
        let times = solicitations(&mut router, 5 * SECOND);
        assert_eq!(times[..4], [(2000, true), (2500, true), (3500, true), (4500, false)]);
    }
}
