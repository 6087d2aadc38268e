//! Invariants: at every moment of a run, and after all faults have ended.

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

/// A violation that is allowed for a limited time, and that time.
type TemporaryViolation = (String, Duration);

/// Shorter than the lifetime of any registration without keepalives.
const MIN_REGISTRATION_LIFETIME: Duration = Duration::from_secs(2);
