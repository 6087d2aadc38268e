//! The clock of an endpoint's leases. It goes on while the host sleeps, as the leases do at the gateway; the clock of
//! [`std::time::Instant`] stands still then.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A point in time on `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy)]
pub(super) struct BootInstant(Duration);

impl BootInstant {
    pub(super) fn now() -> Self {
        // The clock is never negative.
        Self(clock_gettime(ClockId::Boottime).try_into().unwrap_or_default())
    }

    pub(super) fn elapsed(self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }
}
