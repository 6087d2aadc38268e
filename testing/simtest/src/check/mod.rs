//! The invariants of a run. A `Run` calls [`Checks::during`] four times a second, and [`settled()`] after all faults
//! have ended.
//!
//! Some conditions may be false for a while, because controllers need time to react. A check returns these as
//! [`TemporaryViolation`]s, and the run fails when one lasts too long.
//!
//! | module | checks |
//! | --- | --- |
//! | `during` | all that must hold at each moment; it calls the next three |
//! | `answered` | that switches send clients to live routers |
//! | `services` | that anycast groups and the endpoints' metalinks work |
//! | `status` | that `dmux status` reports failing clients, and only those |
//! | `settled` | all that must hold some time after the last fault |
//! | `plan_destinations` | nothing: it reads routers from table entries, for the others |

mod answered;
mod during;
mod plan_destinations;
mod services;
mod settled;
mod status;

use std::time::Duration;

pub use during::Checks;
pub use plan_destinations::{PlanDestinations, routers_of_new_clients};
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

/// A router's registration lasts at least this long, even if the router sends no more keepalives.
const MIN_REGISTRATION_LIFETIME: Duration = Duration::from_secs(2);
