//! Detects that a *metalink*, a leased link to the gateway, carries nothing any more, long before its lease ends.
//! `lan/checks.rs` keeps an [`AnswerTimeout`] for each metalink.
//!
//! Packets without an answer only start a check, because a stream may be unidirectional: the endpoint renews the lease.
//! The gateway's *controller* answers renewals, and its *switch* forwards packets even without it. So if the check is
//! not answered, the daemon is asked to *probe*: to send a packet that its router, beyond the gateway, answers.
//!
//! ```text
//!          check             no answer              no answer
//!  Working ─────▶ Checking ─────────────▶ Probing ─────────────▶ Silent
//!     ▲              │                       │                     │
//!     └──────────────┴── a packet, or an answer of the gateway ────┘
//! ```
//!
//! [`Liveness`] times the last three states. Its verdict is `Alive` until the router is probed, then `Suspect`, then
//! `Dead`.

use std::time::Duration;

use dmux_mechanisms::{Backoff, Liveness, Patience, Verdict};

/// Silence before the metalink is checked at the gateway.
const CHECK_INTERVAL: Backoff = Backoff { min: Duration::from_millis(300), max: Duration::from_secs(20) };
/// Time for the gateway's answer to a check, before the router is probed.
const CHECK_TIMEOUT: Duration = Duration::from_millis(50);
/// Further time for the answer of either, before the metalink counts as silent. It grows with each false alarm, because
/// the router may be far away.
const PROBE_TIMEOUT: Backoff = Backoff { min: Duration::from_millis(250), max: Duration::from_secs(4) };

/// The times from the start of a check until `Probing` and `Silent`.
fn patience(false_alarms: u32) -> Patience {
    Patience { suspect_after: CHECK_TIMEOUT, dead_after: CHECK_TIMEOUT + PROBE_TIMEOUT.nth(false_alarms) }
}

/// Detects that sent packets stay without an answer. Pure.
#[derive(Debug, Clone)]
pub(super) struct AnswerTimeout {
    /// Suspect while the router is probed, and dead while the metalink is silent.
    liveness: Liveness,
    /// The verdict at the last call of [`Self::advance`].
    verdict: Verdict,
    /// The time at which the verdict changes.
    verdict_due: Option<Duration>,
    /// Time of the first packet that was sent after the last received one, and after the last check.
    unanswered_since: Option<Duration>,
    /// Time from `unanswered_since` to the next check. It grows with each check, until a packet arrives.
    interval: Duration,
    /// How often a packet has arrived on a metalink that counted as silent, since the gateway last answered.
    false_alarms: u32,
}

impl Default for AnswerTimeout {
    fn default() -> Self {
        Self {
            liveness: Liveness::new(patience(0)),
            verdict: Verdict::Alive,
            verdict_due: None,
            unanswered_since: None,
            interval: CHECK_INTERVAL.min,
            false_alarms: 0,
        }
    }
}

impl AnswerTimeout {
    /// Records a sent packet. A check follows unless something comes back in time.
    pub(super) fn sent(&mut self, now: Duration) {
        self.unanswered_since.get_or_insert(now);
    }

    /// Schedules a check at the longest interval, for packets that the endpoint does not see.
    pub(super) fn schedule_periodic_check(&mut self, now: Duration) {
        self.interval = CHECK_INTERVAL.max;
        self.sent(now);
    }

    /// Records a received packet. It shows that the switch forwards, even while its controller is away.
    pub(super) fn received(&mut self) {
        let false_alarms = if self.is_silent() { self.false_alarms.saturating_add(1) } else { self.false_alarms };
        self.liveness.suspend();
        *self = Self { false_alarms, liveness: self.liveness, ..Self::default() };
    }

    /// Time of the next check.
    pub(super) fn next_check(&self) -> Option<Duration> {
        Some(self.unanswered_since? + self.interval)
    }

    /// Time of the next check, or of the next call of [`advance`](Self::advance).
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.verdict_due.into_iter().chain(self.next_check()).min()
    }

    /// Records the start of a check.
    pub(super) fn begin_check(&mut self, now: Duration) {
        self.unanswered_since = None;
        self.interval = CHECK_INTERVAL.after(self.interval);
        self.liveness.patience = patience(self.false_alarms);
        self.liveness.asked(now);
        self.verdict_due = self.liveness.deadline(now);
    }

    /// Updates the verdict. `is_unanswered`: the gateway owes the answer to a renewal.
    ///
    /// Returns whether to probe the router: when a check has timed out, and also when a silence ends, because the
    /// daemon may have given its router up meanwhile.
    pub(super) fn advance(&mut self, now: Duration, is_unanswered: bool) -> bool {
        if is_unanswered {
            // If this call is late, as after a pause of the process, the delay is not held against the metalink.
            self.liveness.woke(now, self.verdict_due.unwrap_or(now));
        } else {
            self.false_alarms = 0;
            self.liveness.answered_any(now);
        }

        let before = self.verdict;
        self.verdict = self.liveness.verdict(now);
        self.verdict_due = self.liveness.deadline(now);

        let has_timed_out = before == Verdict::Alive && matches!(self.verdict, Verdict::Suspect | Verdict::Dead);
        let has_recovered = before == Verdict::Dead && self.verdict == Verdict::Alive;
        has_timed_out || has_recovered
    }

    /// Whether neither the gateway nor a router has answered since a check.
    pub(super) fn is_silent(&self) -> bool {
        self.verdict == Verdict::Dead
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
            if timeout.next_check().is_some_and(|due| due <= now) {
                timeout.begin_check(now);
                checks.push(tenth);
            }
        }
        checks
    }

    #[test]
    fn checks_of_a_silent_metalink_back_off() {
        let mut timeout = AnswerTimeout::default();
        assert_eq!(timeout.next_check(), None, "nothing was sent");
        assert_eq!(checks(&mut timeout, AnswerTimeout::sent), [3, 10, 23, 48, 97, 194, 387, 588, 789, 990]);
        timeout.received();
        timeout.sent(101 * SECOND);
        assert_eq!(timeout.next_check(), Some(Duration::from_millis(101_300)));
    }

    #[test]
    fn a_metalink_whose_packets_the_kernel_moves_is_checked_every_twenty_seconds() {
        assert_eq!(checks(&mut AnswerTimeout::default(), AnswerTimeout::schedule_periodic_check), [200, 401, 602, 803]);
    }

    /// A metalink whose check the gateway has not answered in time.
    fn probing() -> AnswerTimeout {
        let mut timeout = AnswerTimeout::default();
        timeout.begin_check(SECOND);
        assert!(!timeout.advance(SECOND, true));
        assert_eq!(timeout.deadline(), Some(SECOND + CHECK_TIMEOUT));
        assert!(timeout.advance(SECOND + CHECK_TIMEOUT, true), "the router is probed");
        timeout
    }

    #[test]
    fn a_metalink_without_a_controller_works_while_its_router_answers() {
        let mut timeout = probing();
        timeout.received();
        timeout.advance(60 * SECOND, true);
        assert!(!timeout.is_silent());
    }

    #[test]
    fn a_metalink_is_silent_from_an_unanswered_probe_until_the_gateway_answers() {
        let mut timeout = probing();
        assert!(!timeout.is_silent());
        timeout.advance(timeout.deadline().unwrap(), true);
        assert!(timeout.is_silent());

        timeout.begin_check(2 * SECOND);
        timeout.advance(2 * SECOND, true);
        assert!(timeout.is_silent(), "another check changes nothing");

        assert!(timeout.advance(3 * SECOND, false), "the router is probed");
        assert!(!timeout.is_silent());
    }

    #[test]
    fn a_distant_router_stops_causing_false_alarms_while_the_controller_is_down() {
        const ROUND_TRIP: Duration = SECOND;
        let mut timeout = AnswerTimeout::default();
        let mut was_silent = Vec::new();
        for round in 1..=5 {
            let checked = 10 * round * SECOND;
            timeout.begin_check(checked);
            while let Some(deadline) = timeout.deadline().filter(|deadline| *deadline <= checked + ROUND_TRIP) {
                timeout.advance(deadline, true);
            }
            was_silent.push(timeout.is_silent());
            timeout.received();
        }

        assert_eq!(was_silent, [true, true, false, false, false]);
    }

    #[test]
    fn an_idle_metalink_without_a_controller_is_not_silent() {
        let mut timeout = AnswerTimeout::default();
        assert!(!timeout.advance(60 * SECOND, true));
        assert!(!timeout.is_silent());
    }
}
