//! Allocates small numbers, such as the indices by which the switch's tables name routers, links and counters.
//!
//! Callers search [`after`](IdAllocator::after) the number that they assigned last, so a released number is reused as
//! late as possible.

use std::collections::BTreeMap;

/// The free numbers of `1..=limit`, stored as runs. All operations are logarithmic in the number of runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IdAllocator {
    /// The last number of each run, by its first. Adjacent runs are merged.
    runs: BTreeMap<u32, u32>,
}

impl IdAllocator {
    /// All of `1..=limit` free.
    pub(crate) fn new(limit: u32) -> Self {
        let mut runs = BTreeMap::new();
        if limit > 0 {
            runs.insert(1, limit);
        }
        Self { runs }
    }

    /// Whether a number is free.
    pub(crate) fn is_free(&self, number: u32) -> bool {
        self.run_containing(number).is_some()
    }

    /// The first and the last number of the run that has this number.
    fn run_containing(&self, number: u32) -> Option<(u32, u32)> {
        let (&first, &last) = self.runs.range(..=number).next_back()?;
        if number <= last { Some((first, last)) } else { None }
    }

    /// Marks a number as used; no effect if it is.
    pub(crate) fn take(&mut self, number: u32) {
        let Some((first, last)) = self.run_containing(number) else { return };
        self.runs.remove(&first);
        if first < number {
            self.runs.insert(first, number - 1);
        }
        if number < last {
            self.runs.insert(number + 1, last);
        }
    }

    /// Marks a number as free; no effect if it is.
    pub(crate) fn release(&mut self, number: u32) {
        // The number joins the runs that end directly before it and begin directly after it.
        let first = match self.runs.range(..=number).next_back() {
            Some((_, &last)) if last >= number => return,
            Some((&first, &last)) if last + 1 == number => first,
            _ => number,
        };
        let last = number.checked_add(1).and_then(|next| self.runs.remove(&next)).unwrap_or(number);
        self.runs.insert(first, last);
    }

    /// The first free number after `last`, with wrap-around; `None` if there is none.
    pub(crate) fn after(&self, last: u32) -> Option<u32> {
        let next = last.saturating_add(1);
        if self.is_free(next) {
            return Some(next);
        }
        let (&first, _) = self.runs.range(next..).next().or_else(|| self.runs.first_key_value())?;
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_result_equals_a_linear_search(steps in prop::collection::vec((any::<bool>(), 1..20_u32), 0..80), last in 0..25_u32) {
            let (mut free, mut taken) = (IdAllocator::new(19), BTreeSet::new());
            for (take, number) in steps.into_iter().filter(|(_, number)| *number <= 19) {
                if take {
                    free.take(number);
                    taken.insert(number);
                } else {
                    free.release(number);
                    taken.remove(&number);
                }
            }
            let expected = (last + 1..=19).chain(1..=last.min(19)).find(|number| !taken.contains(number));
            prop_assert_eq!(free.after(last), expected);
        }
    }

    #[test]
    fn the_search_skips_a_used_range_in_one_step() {
        let mut free = IdAllocator::new(100_000);
        (1..=100_000).filter(|n| *n != 40_000).for_each(|n| free.take(n));
        assert_eq!(free.after(40_000), Some(40_000), "all the way round");
        assert_eq!(free.runs.len(), 1);
        free.take(40_000);
        assert_eq!(free.after(7), None);
    }
}
