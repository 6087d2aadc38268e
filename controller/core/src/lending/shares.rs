//! Division of unused capacity: max-min fair, weighted by promised rates, in integers.

/// A metalink that needs more than its promised rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Borrower {
    /// Its promised rate in bit/s, used as its weight.
    pub(super) promise: u64,
    /// Maximum loan in bit/s, by need and by limits.
    pub(super) most: u64,
}

/// Borrowers with a common limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EndpointShare {
    /// Maximum sum of their loans, in bit/s.
    pub(super) room: u64,
    pub(super) borrowers: Vec<Borrower>,
}

/// Water-filling level: loan = promise × level / 2⁶⁴, up to the borrower's limit.
type WaterLevel = u128;

impl Borrower {
    fn at(&self, level: WaterLevel) -> u64 {
        let share = u128::from(self.promise).saturating_mul(level) >> 64;
        u64::try_from(share).unwrap_or(u64::MAX).min(self.most)
    }
}

impl EndpointShare {
    fn wish(&self, level: WaterLevel) -> u64 {
        self.borrowers.iter().fold(0, |sum, borrower| sum.saturating_add(borrower.at(level)))
    }

    fn at(&self, level: WaterLevel) -> u64 {
        self.wish(level).min(self.room)
    }
}

/// Whether the sum is at most `room`. Stops early, because most levels that are tried are far too high.
fn sum_fits(room: u64, mut loans: impl Iterator<Item = u64>) -> bool {
    loans.try_fold(room, u64::checked_sub).is_some()
}

/// The highest level that fits; `fits` is monotonic. The step size keeps each loan within 1 bit/s.
fn highest(largest_promise: u64, fits: impl Fn(WaterLevel) -> bool) -> WaterLevel {
    (largest_promise.leading_zeros()..WaterLevel::BITS).rev().fold(0, |level, bit| {
        let higher = level | 1 << bit;
        if fits(higher) { higher } else { level }
    })
}

/// Divides `pool` among the borrowers. Returns their loans in order, in bit/s.
///
/// No loan could be higher without reducing one that is not larger in proportion to its promise. Less than 1 bit/s for
/// each borrower stays unused, unless all borrowers are at their limits.
pub(super) fn share(pool: u64, households: &[EndpointShare]) -> impl Iterator<Item = u64> {
    let largest = households.iter().flat_map(|h| &h.borrowers).map(|b| b.promise).max().unwrap_or(0);
    let level = highest(largest, |level| sum_fits(pool, households.iter().map(|household| household.at(level))));
    households.iter().flat_map(move |household| {
        let within = if household.wish(level) <= household.room {
            level
        } else {
            highest(largest, |level| sum_fits(household.room, household.borrowers.iter().map(|b| b.at(level))))
        };
        household.borrowers.iter().map(move |borrower| borrower.at(within))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::MAX_RATE;

    fn alone(promise: u64, most: u64) -> EndpointShare {
        EndpointShare { room: u64::MAX, borrowers: vec![Borrower { promise, most }] }
    }

    fn shares(pool: u64, households: &[EndpointShare]) -> Vec<u64> {
        share(pool, households).collect()
    }

    #[test]
    fn capacity_above_a_borrowers_limit_goes_to_the_rest() {
        assert_eq!(shares(90, &[alone(10, 100), alone(20, 100)]), [30, 60]);
        assert_eq!(shares(90, &[alone(10, 100), alone(20, 40)]), [50, 40]);
        let bound = EndpointShare { room: 30, borrowers: vec![Borrower { promise: 10, most: 99 }; 2] };
        assert_eq!(shares(90, &[bound, alone(1, 100)]), [15, 15, 60]);
        assert_eq!(shares(0, &[alone(10, 100)]), [0]);
        assert_eq!(shares(90, &[]), [0; 0]);
    }

    #[test]
    fn a_single_borrower_gets_the_whole_pool() {
        for promise in [1, 7, MAX_RATE] {
            for pool in [1, 1_000_000_007, MAX_RATE] {
                assert_eq!(shares(pool, &[alone(promise, u64::MAX)]), [pool]);
            }
        }
    }

    fn households() -> impl Strategy<Value = Vec<EndpointShare>> {
        let borrower = (1..1_000_u64, 0..3_000_u64).prop_map(|(promise, most)| Borrower { promise, most });
        let household = (0..5_000_u64, prop::collection::vec(borrower, 1..4));
        prop::collection::vec(household.prop_map(|(room, borrowers)| EndpointShare { room, borrowers }), 1..6)
    }

    proptest! {
        #[test]
        fn shares_keep_their_bounds_use_the_pool_and_are_fair(pool in 0..20_000_u64, all in households()) {
            let mut loans = share(pool, &all);
            let all: Vec<(EndpointShare, Vec<u64>)> =
                all.iter().map(|h| (h.clone(), loans.by_ref().take(h.borrowers.len()).collect())).collect();
            let total: u64 = all.iter().flat_map(|(_, loans)| loans).sum();
            prop_assert!(total <= pool);
            let count = all.iter().map(|(household, _)| household.borrowers.len() as u64).sum::<u64>();
            // Borrowers below their own limit and that of their endpoint. Rounding costs each less than 1 bit/s.
            let mut open = Vec::new();
            for (household, loans) in &all {
                let own: u64 = loans.iter().sum();
                prop_assert!(own <= household.room);
                for (borrower, &loan) in household.borrowers.iter().zip(loans) {
                    prop_assert!(loan <= borrower.most);
                    if loan < borrower.most && own + (loans.len() as u64) <= household.room {
                        open.push((borrower.promise, loan));
                    }
                }
            }
            if !open.is_empty() {
                prop_assert!(total + count > pool, "{total} of {pool} is lent, and {open:?} could take more");
            }
            for (promise, loan) in open {
                for (household, loans) in &all {
                    for (other, &theirs) in household.borrowers.iter().zip(loans) {
                        // theirs / other.promise <= loan / promise, apart from rounding.
                        prop_assert!(theirs * promise <= (loan + 1) * other.promise, "{other:?} has {theirs}");
                    }
                }
            }
        }
    }
}
