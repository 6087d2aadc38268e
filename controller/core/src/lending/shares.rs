//! Division of unused capacity: max-min fair, weighted by promised rates, in integers.
//!
//! `Lending` calls [`share`] once a period. A *borrower* is a metalink, the virtual link of a host (*endpoint*), that
//! needs more than its promised rate. What it gets beyond that rate is its *loan*.
//!
//! The method is water-filling. At a given *level*, each borrower gets a loan in proportion to its promised rate, up to
//! its own limit. [`share`] searches the highest level at which all loans together fit the capacity. An endpoint whose
//! borrowers would exceed their common limit at that level gets a lower level of its own.

/// A metalink that needs more than its promised rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Borrower {
    /// Its promised rate in bit/s, used as its weight.
    pub(super) promise: u64,
    /// Maximum loan in bit/s, by need and by limits.
    pub(super) max_loan: u64,
}

/// The borrowers of one endpoint, which have a common limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EndpointShare {
    /// Maximum sum of their loans, in bit/s.
    pub(super) room: u64,
    pub(super) borrowers: Vec<Borrower>,
}

/// Water-filling level: loan = promise × level / 2⁶⁴, up to the borrower's limit.
type WaterLevel = u128;

impl Borrower {
    fn loan_at(&self, level: WaterLevel) -> u64 {
        let share = u128::from(self.promise).saturating_mul(level) >> 64;
        u64::try_from(share).unwrap_or(u64::MAX).min(self.max_loan)
    }
}

impl EndpointShare {
    /// The loans of its borrowers at a level, regardless of their common limit.
    fn loans_at(&self, level: WaterLevel) -> impl Iterator<Item = u64> {
        self.borrowers.iter().map(move |borrower| borrower.loan_at(level))
    }

    /// The sum of these loans.
    fn demand_at(&self, level: WaterLevel) -> u64 {
        self.loans_at(level).fold(0, u64::saturating_add)
    }
}

/// Whether the sum is at most `room`. Stops early, because most levels that are tried are far too high.
fn sum_fits(room: u64, mut loans: impl Iterator<Item = u64>) -> bool {
    loans.try_fold(room, u64::checked_sub).is_some()
}

/// The highest level that fits, by a binary search; `fits` is monotonic.
fn highest_level(largest_promise: u64, fits: impl Fn(WaterLevel) -> bool) -> WaterLevel {
    // The search decides the level bit by bit, from the highest. Bits below this one would change no loan by 1 bit/s.
    let lowest_bit = largest_promise.leading_zeros();

    let mut level = 0;
    for bit in (lowest_bit..WaterLevel::BITS).rev() {
        let higher = level | 1 << bit;
        if fits(higher) {
            level = higher;
        }
    }
    level
}

/// Divides `pool` among the borrowers. Returns their loans in order, in bit/s.
///
/// No loan could be higher without reducing one that is not larger in proportion to its promise. Less than 1 bit/s for
/// each borrower stays unused, unless all borrowers are at their limits.
pub(super) fn share(pool: u64, endpoints: &[EndpointShare]) -> impl Iterator<Item = u64> {
    let promises = endpoints.iter().flat_map(|endpoint| &endpoint.borrowers).map(|borrower| borrower.promise);
    let largest_promise = promises.max().unwrap_or(0);
    let common_level = highest_level(largest_promise, |level| {
        sum_fits(pool, endpoints.iter().map(|endpoint| endpoint.demand_at(level).min(endpoint.room)))
    });

    endpoints.iter().flat_map(move |endpoint| {
        let level = if endpoint.demand_at(common_level) <= endpoint.room {
            common_level
        } else {
            highest_level(largest_promise, |level| sum_fits(endpoint.room, endpoint.loans_at(level)))
        };
        endpoint.loans_at(level)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::MAX_RATE;

    fn alone(promise: u64, max_loan: u64) -> EndpointShare {
        EndpointShare { room: u64::MAX, borrowers: vec![Borrower { promise, max_loan }] }
    }

    fn shares(pool: u64, endpoints: &[EndpointShare]) -> Vec<u64> {
        share(pool, endpoints).collect()
    }

    #[test]
    fn capacity_above_a_borrowers_limit_goes_to_the_rest() {
        assert_eq!(shares(90, &[alone(10, 100), alone(20, 100)]), [30, 60]);
        assert_eq!(shares(90, &[alone(10, 100), alone(20, 40)]), [50, 40]);
        let bound = EndpointShare { room: 30, borrowers: vec![Borrower { promise: 10, max_loan: 99 }; 2] };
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

    fn endpoints() -> impl Strategy<Value = Vec<EndpointShare>> {
        let borrower = (1..1_000_u64, 0..3_000_u64).prop_map(|(promise, max_loan)| Borrower { promise, max_loan });
        let endpoint = (0..5_000_u64, prop::collection::vec(borrower, 1..4));
        prop::collection::vec(endpoint.prop_map(|(room, borrowers)| EndpointShare { room, borrowers }), 1..6)
    }

    proptest! {
        #[test]
        fn shares_keep_their_bounds_use_the_pool_and_are_fair(pool in 0..20_000_u64, all in endpoints()) {
            let mut loans = share(pool, &all);
            let all: Vec<(EndpointShare, Vec<u64>)> =
                all.iter().map(|h| (h.clone(), loans.by_ref().take(h.borrowers.len()).collect())).collect();
            let total: u64 = all.iter().flat_map(|(_, loans)| loans).sum();
            prop_assert!(total <= pool);
            let count = all.iter().map(|(endpoint, _)| endpoint.borrowers.len() as u64).sum::<u64>();
            // Borrowers below their own limit and that of their endpoint. Rounding costs each less than 1 bit/s.
            let mut open = Vec::new();
            for (endpoint, loans) in &all {
                let own: u64 = loans.iter().sum();
                prop_assert!(own <= endpoint.room);
                for (borrower, &loan) in endpoint.borrowers.iter().zip(loans) {
                    prop_assert!(loan <= borrower.max_loan);
                    if loan < borrower.max_loan && own + (loans.len() as u64) <= endpoint.room {
                        open.push((borrower.promise, loan));
                    }
                }
            }
            if !open.is_empty() {
                prop_assert!(total + count > pool, "{total} of {pool} is lent, and {open:?} could take more");
            }
            for (promise, loan) in open {
                for (endpoint, loans) in &all {
                    for (other, &theirs) in endpoint.borrowers.iter().zip(loans) {
                        // theirs / other.promise <= loan / promise, apart from rounding.
                        prop_assert!(theirs * promise <= (loan + 1) * other.promise, "{other:?} has {theirs}");
                    }
                }
            }
        }
    }
}
