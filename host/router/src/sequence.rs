//! Sequence numbers of a router's signed messages: its clock in µs, so that they rise over restarts, too. A gateway
//! refuses a number that is not above the last one, or too far from its own clock. `RouterCore` takes a number for each
//! request, and reports the answers.
//!
//! | event | next number |
//! | --- | --- |
//! | the clock is set back | the last number plus one |
//! | the clock jumps ahead while the router is registered | the last accepted number plus the time since |
//! | a gateway refuses the number as too low | the number that it names |
//! | a gateway refuses the clock | the clock: gateways do not record what they refuse |
//!
//! The second rule keeps keepalives with future numbers off the network. A recorded one could be replayed after the
//! clock is corrected, because keepalives of live registrations need no cookie. A forged refusal could cause such
//! numbers, too. So messages [require a cookie](SequenceNumbers::requires_cookie) until the clock has reached a number
//! that a gateway has named.

use std::time::Duration;

use super::Now;

/// Jump of the clock that keepalives follow, µs. Gateways accept more (`MAX_CLOCK_LEAD` of the registrar).
const MAX_JUMP_US: u64 = 60_000_000;
/// The smallest correction of the clock that causes another registration.
const MIN_CORRECTION: Duration = Duration::from_secs(1);
/// Interval of checks whether a refused clock is corrected.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The router's sequence numbers. Pure.
#[derive(Debug, Default)]
pub(super) struct SequenceNumbers {
    /// The number of the last message.
    last: u64,
    accepted: Option<AcceptedNumber>,
    /// The highest number that a refusal has named.
    named: u64,
}

/// The last number that a gateway accepted.
#[derive(Debug, Clone, Copy)]
struct AcceptedNumber {
    number: u64,
    at: Duration,
}

impl SequenceNumbers {
    /// The number of the next message.
    pub(super) fn next(&mut self, now: Now, is_registered: bool) -> u64 {
        let mut clock = now.unix_us();
        if is_registered && let Some(accepted) = self.accepted {
            let elapsed = now.mono.saturating_sub(accepted.at);
            let expected = accepted.number.saturating_add(micros(elapsed));
            let has_jumped_ahead = clock > expected.saturating_add(MAX_JUMP_US);
            if has_jumped_ahead {
                clock = expected;
            }
        }

        self.last = clock.max(self.last.saturating_add(1));
        self.last
    }

    /// Records that a gateway accepted the last number.
    pub(super) fn accept(&mut self, now: Now) {
        self.accepted = Some(AcceptedNumber { number: self.last, at: now.mono });
    }

    /// Continues at the number that a refusal names.
    pub(super) fn skip_to(&mut self, next: u64) {
        self.last = self.last.max(next.saturating_sub(1));
        self.named = self.named.max(next);
    }

    /// Whether the numbers are ahead of the clock because a refusal has named a higher one.
    pub(super) fn requires_cookie(&self, now: Now) -> bool {
        now.unix_us() < self.named
    }

    /// Handles the refusal of the last number because of the router's clock. Returns whether that number was ahead of
    /// the clock: then the next one may be accepted at once.
    pub(super) fn reset_after_refusal(&mut self, now: Now) -> bool {
        let refused = self.last;
        // The accepted number is forgotten too, because it is ahead if the gateway's clock was. A gateway that still has
        // that number names it in its next refusal.
        *self = Self::default();
        now.unix_us().saturating_add(micros(MIN_CORRECTION)) <= refused
    }
}

/// Detects that a refused clock is corrected.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClockWatch {
    refused_at: Now,
    due: Duration,
}

impl ClockWatch {
    /// Watches a clock that was refused now.
    pub(super) fn new(now: Now) -> Self {
        Self { refused_at: now, due: now.mono + CLOCK_CHECK_INTERVAL }
    }

    /// Time of the next check.
    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// Whether the clock was set since the refusal.
    pub(super) fn is_corrected(&mut self, now: Now) -> bool {
        self.due = now.mono + CLOCK_CHECK_INTERVAL;
        let expected = self.refused_at.unix + now.mono.saturating_sub(self.refused_at.mono);
        expected.abs_diff(now.unix) >= MIN_CORRECTION
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
