//! Limits of registrations from the sizes of the switches' tables, which may be below those of the replicated state.

use super::{Destination, MAX_BUCKETS, Model, Refusal, Registration};

/// The sizes of a switch's tables `router` and `bucket`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableSizes {
    pub routers: usize,
    pub buckets: usize,
}

impl TableSizes {
    pub const UNLIMITED: Self = Self { routers: usize::MAX, buckets: usize::MAX };

    /// The sizes that both switches have.
    #[must_use]
    pub fn shared_with(self, other: Self) -> Self {
        Self { routers: self.routers.min(other.routers), buckets: self.buckets.min(other.buckets) }
    }

    /// Refuses a new registration for which the tables have no room.
    pub fn check(self, model: &Model, new: &Registration) -> Result<(), Refusal> {
        if model.registration(&new.key).is_some() {
            return Ok(());
        }
        if model.registrations().len() >= self.routers {
            return Err(Refusal::TooManyRegistrations(self.routers));
        }

        // A destination needs buckets from its second router on: an active set, and a standby.
        let limit = self.buckets / 2;
        let routers = |destination| model.serving_counts(destination).take(2).map(|(_, count)| count).sum::<usize>();
        let further = Destination::served_by(new).into_iter().filter(|destination| routers(*destination) == 1).count();
        if further == 0 || limit >= MAX_BUCKETS {
            return Ok(());
        }
        let with_sets = model.destinations().filter(|(destination, _)| routers(*destination) > 1);
        let used: usize = with_sets.map(|(destination, _)| model.config().buckets(destination.protocol)).sum();
        let needed = used + further * model.config().buckets(new.key.protocol);
        if needed > limit { Err(Refusal::TooManyBuckets(needed)) } else { Ok(()) }
    }
}
