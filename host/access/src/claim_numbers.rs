//! The numbers of a connection's *claims*, its requests for a metalink (`connection.rs`).
//!
//! The gateway refuses a number that is not higher than the last one, so that a late or replayed claim has no effect.
//!
//! The number is also a secret, because other hosts do not know the microsecond from which it stems. An endpoint that
//! moves to another port claims with its *successor*, and the gateway then releases the metalink at the old port.

use std::time::Duration;

/// Numbers the claims of one connection. Pure.
#[derive(Debug, Default)]
pub(super) struct ClaimNumbers {
    /// Number of the pending claim. Repetitions keep it until the gateway decides.
    pending: Option<u64>,
    /// The highest number that was used, also by an earlier run if the gateway has said so (`skip_to`).
    highest: u64,
    /// The number after that of the last metalink. It proves to the gateway that the endpoint has moved to another
    /// port.
    successor: Option<u64>,
}

impl ClaimNumbers {
    /// The number of the pending claim, which is chosen now if there is none. Without a successor it is the Unix time
    /// in µs, so that it rises across restarts.
    pub(super) fn pending(&mut self, unix: Duration) -> u64 {
        let time = u64::try_from(unix.as_micros()).unwrap_or(u64::MAX);
        let next = self.successor.unwrap_or(time.max(self.highest.saturating_add(1)));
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
