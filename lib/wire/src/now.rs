//! The current time, as an input of state machines.

use std::time::Duration;

/// The time on a monotonic clock and on the wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time since an arbitrary moment.
    pub mono: Duration,
    /// Wall-clock time since the Unix epoch.
    pub unix: Duration,
}

impl Now {
    /// Milliseconds since the Unix epoch, the unit of replicated times.
    pub fn unix_ms(&self) -> u64 {
        u64::try_from(self.unix.as_millis()).unwrap_or(u64::MAX)
    }

    /// Microseconds since the Unix epoch, the unit of sequence numbers in control messages.
    pub fn unix_us(&self) -> u64 {
        u64::try_from(self.unix.as_micros()).unwrap_or(u64::MAX)
    }
}
