//! The invariants of a run. A `Run` calls [`Checks::during`] four times a second, and [`settled()`] after all faults
//! have ended.
//!
//! Some conditions may be false for a while, because controllers need time to react. A check returns these as
//! [`TemporaryViolation`]s, and the run fails when one lasts too long.

mod answered;
mod during;
mod plan_destinations;
mod services;
mod settled;
mod status;

use std::time::Duration;

pub use during::Checks;
pub use plan_destinations::{PlanDestinations, new_clients};
pub use settled::settled;

/// A violation that is allowed for a limited time.
#[derive(Debug, Clone)]
struct TemporaryViolation {
    /// The description. It also identifies the violation: with another text, the time begins anew.
    text: String,
    allowed_for: Duration,
}

impl TemporaryViolation {
    fn new(text: String, allowed_for: Duration) -> Self {
        Self { text, allowed_for }
    }
}

/// Shorter than the lifetime of any registration without keepalives.
const MIN_REGISTRATION_LIFETIME: Duration = Duration::from_secs(2);
