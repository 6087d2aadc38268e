//! Router reachability: whether packets come back from the IPv6 router.
//!
//! `ipv6.rs` reports each sent and received packet here, and asks when to send a router solicitation, which a working
//! router always answers. A router that has answered slowly before gets a margin of time.
//!
//! ```text
//!              a packet was sent, and nothing came back             no answer for 2.5 s and the margin
//!  reachable ───────────────────────────────────────▶ soliciting ──────────────────────────────────────▶ unreachable
//!      ▲                                                  │                                                   │
//!      └──────────────────────────────────── any packet ──┴───────────────────────────────────────────────────┘
//! ```

use std::time::Duration;

use dmux_mechanisms::{Backoff, Liveness, Patience, Verdict};

/// Time without a packet after a sent one, before the first solicitation. It grows while only solicitations are
/// answered, because a stream may be unidirectional.
const ANSWER_TIMEOUT: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(20) };
/// Silence from the first solicitation until the router is unreachable. With the time above, it outlasts the pause in
/// which one controller of the dmux network takes over from another.
const PATIENCE: Patience = Patience::dead_after(Duration::from_millis(2_500));
/// Interval of solicitations during that silence.
const REPEAT_AFTER: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(1) };
/// Time without any packet before a solicitation, on an idle host.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// An unreachable router is solicited at intervals of the time without an answer divided by this, within the bounds
/// below.
const RETRY_DIVISOR: u32 = 128;
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Reachability of the router. Pure.
#[derive(Debug)]
pub(super) struct Reachability {
    is_reachable: bool,
    /// Time of the last received packet.
    received_at: Duration,
    /// Time of the next solicitation.
    due: Duration,
    /// Measures for how long solicitations have been unanswered. Its verdict is `Dead` after [`PATIENCE`].
    liveness: Liveness,
    /// The present value of [`ANSWER_TIMEOUT`].
    answer_timeout: Duration,
}

impl Reachability {
    /// Unreachable until the first packet.
    pub(super) fn new(now: Duration) -> Self {
        Self {
            is_reachable: false,
            received_at: now,
            due: now,
            liveness: Liveness::new(PATIENCE),
            answer_timeout: ANSWER_TIMEOUT.min,
        }
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.is_reachable
    }

    /// Time of the last received packet, or of the start.
    pub(super) fn received_at(&self) -> Duration {
        self.received_at
    }

    /// Time of the next call of [`take_due_solicitation`](Self::take_due_solicitation).
    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// Handles a packet of the host's applications: a solicitation follows unless something comes back in time.
    pub(super) fn sent(&mut self, now: Duration) {
        if self.is_reachable && !self.is_soliciting(now) {
            self.due = self.due.min(now + self.answer_timeout);
        }
    }

    /// Whether a solicitation waits for its answer.
    fn is_soliciting(&self, now: Duration) -> bool {
        self.liveness.silent_for(now).is_some()
    }

    /// Handles a packet from the network. `is_from_router`: from the router itself, not from a host behind it. Returns
    /// whether the router was unreachable.
    pub(super) fn received(&mut self, now: Duration, is_from_router: bool) -> bool {
        self.answer_timeout =
            if is_from_router { ANSWER_TIMEOUT.after(self.answer_timeout) } else { ANSWER_TIMEOUT.min };
        self.received_at = now;
        self.due = now + IDLE_TIMEOUT;
        self.liveness.heard(now);

        let was_reachable = std::mem::replace(&mut self.is_reachable, true);
        !was_reachable
    }

    /// Solicits at once, because the path has changed.
    pub(super) fn path_changed(&mut self, now: Duration) {
        self.due = now;
        self.liveness.suspend();
    }

    /// Whether to send a solicitation now. The router becomes unreachable here.
    pub(super) fn take_due_solicitation(&mut self, now: Duration) -> bool {
        if now < self.due {
            return false;
        }

        // A late call, as after a pause of this process, is not held against the router. The first solicitation of a
        // silence is exempt, because it may have been due at any earlier time.
        if self.is_soliciting(now) {
            self.liveness.woke(now, self.due);
        }
        self.liveness.asked(now);
        if self.liveness.verdict(now) == Verdict::Dead {
            self.is_reachable = false;
        }

        if self.is_reachable {
            let repetition = now + self.liveness.retry_interval(now, REPEAT_AFTER);
            self.due = self.liveness.deadline(now).map_or(repetition, |deadline| deadline.min(repetition));
        } else {
            let outage = now.saturating_sub(self.received_at);
            self.due = now + (outage / RETRY_DIVISOR).clamp(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
        }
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
            assert!(router.take_due_solicitation(now) && !router.take_due_solicitation(now));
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
        assert_eq!(times[..5], [10_500, 11_000, 11_500, 12_000, 12_500].map(|ms| (ms, true)));
        assert_eq!(times[5..8], [13_000, 13_250, 13_500].map(|ms| (ms, false)));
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
        assert!(router.take_due_solicitation(due));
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
            if router.take_due_solicitation(now) {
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
        assert_eq!((times[0], times[5]), ((2000, true), (4500, false)));
    }

    #[test]
    fn a_router_that_has_answered_slowly_gets_more_time() {
        let mut router = Reachability::new(Duration::ZERO);
        router.received(SECOND, false);
        router.path_changed(2 * SECOND);
        solicitations(&mut router, 4 * SECOND);
        router.received(4 * SECOND, false);

        router.path_changed(4 * SECOND);
        solicitations(&mut router, 10 * SECOND);
        assert!(router.is_reachable());
        solicitations(&mut router, 11 * SECOND);
        assert!(!router.is_reachable());
    }
}
