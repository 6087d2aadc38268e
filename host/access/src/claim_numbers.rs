//! The numbers of *claims*. A claim is the `Connect` message by which an endpoint asks a gateway for a *metalink*, a
//! link with a reserved rate. `connection.rs` takes a number for each claim, and reports the gateway's decision.
//!
//! The gateway refuses a number that is not higher than the last one, so that a late or replayed claim has no effect.
//!
//! | the claim is | its number |
//! | --- | --- |
//! | a repetition of an undecided one | the same again |
//! | the first after a granted one | the granted number plus one, its *successor* |
//! | any other | the Unix time in µs, which rises across restarts, or more if that has been used |
//!
//! Other hosts cannot guess the microsecond, so the successor proves that a claim comes from the holder of the last
//! metalink. If it arrives at another port, the endpoint has moved, and the gateway releases the old metalink.

use std::time::Duration;

/// Numbers the claims of one connection. Pure.
#[derive(Debug, Default)]
pub(super) struct ClaimNumbers {
    /// Number of the pending claim. Repetitions keep it until the gateway decides.
    pending: Option<u64>,
    /// The highest number that was used: by this process, or by an earlier one as [`Self::skip_to`] has learned.
    highest: u64,
    /// The number of the last granted claim plus one; `None` after a refusal. It is used exactly, whatever `highest`
    /// is, because any other number would prove nothing.
    successor: Option<u64>,
}

impl ClaimNumbers {
    /// Returns the number of the pending claim. If there is none, chooses a new number, which is pending from now on.
    pub(super) fn choose_or_repeat(&mut self, unix: Duration) -> u64 {
        let micros = u64::try_from(unix.as_micros()).unwrap_or(u64::MAX);
        let next = self.successor.unwrap_or(micros.max(self.highest.saturating_add(1)));
        let number = *self.pending.get_or_insert(next);

        self.highest = self.highest.max(number);
        number
    }

    /// Records the number of the metalink that the gateway has confirmed.
    pub(super) fn granted(&mut self, number: u64) {
        self.pending = None;
        self.successor = number.checked_add(1);
    }

    /// Records that the gateway has refused the pending claim.
    pub(super) fn refused(&mut self) {
        self.pending = None;
        self.successor = None;
    }

    /// Continues at the lowest number that the gateway accepts. The clock is below it after it was set back.
    pub(super) fn skip_to(&mut self, lowest: u64) {
        self.highest = self.highest.max(lowest.saturating_sub(1));
    }
}
