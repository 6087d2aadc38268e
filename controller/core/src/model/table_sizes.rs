//! Refuses the registration of a protocol router for which some switch has no room. The replicated state has limits of
//! its own, but a switch's tables may be smaller.
//!
//! The controller checks a new registration against the smallest switch before it proposes it. The table `router` has
//! an entry for each registration. The table `bucket` has a *set* of hash buckets for each *destination*, a pair of
//! protocol and provider, that has several routers to distribute its clients over.

use super::{Destination, MAX_BUCKETS, Model, Refusal, Registration};

/// The sizes of a switch's tables `router` and `bucket`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableSizes {
    pub routers: usize,
    pub buckets: usize,
}

impl TableSizes {
    /// The sizes that refuse nothing.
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

        // Half of the table is for standby sets, which hold each destination's backup ready for a failover.
        let limit = self.buckets / 2;
        // A router serves two destinations: its provider's, and that of any provider. Each needs buckets from its
        // second router on, so those that have exactly one now get a new set.
        let served = Destination::served_by(new).into_iter();
        let new_sets = served.filter(|destination| RouterCount::of(model, *destination) == RouterCount::One).count();
        // The replicated state enforces `MAX_BUCKETS`, so only a lower limit needs a check here.
        if new_sets == 0 || limit >= MAX_BUCKETS {
            return Ok(());
        }

        let with_sets = model
            .destinations()
            .filter(|(destination, _)| RouterCount::of(model, *destination) == RouterCount::Several);
        let used: usize = with_sets.map(|(destination, _)| model.config().buckets(destination.protocol)).sum();
        let needed = used + new_sets * model.config().buckets(new.key.protocol);
        if needed > limit { Err(Refusal::TooManyBuckets(needed)) } else { Ok(()) }
    }
}

/// How many routers a destination has.
#[derive(PartialEq, Eq)]
enum RouterCount {
    Zero,
    One,
    Several,
}

impl RouterCount {
    fn of(model: &Model, destination: Destination) -> Self {
        // Only gateways with a router are listed, so a look at two of them is enough.
        let at_two_gateways: usize = model.serving_counts(destination).take(2).map(|(_, count)| count).sum();
        match at_two_gateways {
            0 => Self::Zero,
            1 => Self::One,
            _ => Self::Several,
        }
    }
}
