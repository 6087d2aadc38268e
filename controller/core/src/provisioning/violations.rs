//! Counts how often the hosts on access LANs (*endpoints*) exceed their rates, for events and metrics.
//!
//! An endpoint has a promised rate on each of its virtual links, the *metalinks*. It also has a small rate on the
//! *control MLI*, the channel on which it negotiates them. The switch reports each of these at most once a second, and
//! the controller's event loop passes each report to [`Violations::count`].

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::{Endpoint, MetalinkId};

/// Maximum number of stored endpoints and metalinks. Above it, the one reported longest ago is dropped.
pub const MAX_VIOLATORS: usize = 32_768;

/// An endpoint with one of its metalinks, or with `None` for its control MLI.
type Violator = (Endpoint, Option<MetalinkId>);

#[derive(Debug, Clone, Copy)]
struct Record {
    times: u64,
    /// The value of [`Violations::total`] at the last violation. It serves as a clock, to find the oldest record.
    total_at_last: u64,
}

/// Violations since the controller started. One violation is a second in which the endpoint exceeded a metalink's rate.
#[derive(Debug, Clone, Default)]
pub struct Violations {
    records: BTreeMap<Violator, Record>,
    /// The same violators, by [`Record::total_at_last`].
    by_age: BTreeMap<u64, Violator>,
    /// Number of all violations.
    total: u64,
    /// All violations by port, also of dropped endpoints. Shared with the readers.
    at_ports: Arc<BTreeMap<u16, u64>>,
}

impl Violations {
    /// Adds a violation of a metalink, or of the control MLI (`None`). Returns the new count.
    pub fn count(&mut self, endpoint: Endpoint, metalink: Option<MetalinkId>) -> u64 {
        self.total += 1;
        *Arc::make_mut(&mut self.at_ports).entry(endpoint.port).or_default() += 1;

        let violator = (endpoint, metalink);
        let mut times = 1;
        if let Some(known) = self.records.get(&violator) {
            times += known.times;
            self.by_age.remove(&known.total_at_last);
        } else if self.records.len() >= MAX_VIOLATORS
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.records.remove(&oldest);
        }

        self.records.insert(violator, Record { times, total_at_last: self.total });
        self.by_age.insert(self.total, violator);
        times
    }

    /// Number of violations of this metalink or control MLI.
    pub fn of(&self, endpoint: Endpoint, metalink: Option<MetalinkId>) -> u64 {
        self.records.get(&(endpoint, metalink)).map_or(0, |record| record.times)
    }

    /// Number of violations at each port.
    pub fn at_ports(&self) -> &Arc<BTreeMap<u16, u64>> {
        &self.at_ports
    }

    /// Number of metalinks and control MLIs with stored violations.
    pub fn violators(&self) -> usize {
        self.records.len()
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;

    use super::*;

    #[test]
    fn the_oldest_violator_is_dropped() {
        let endpoint = |n: u32| {
            let [_, a, b, c] = n.to_be_bytes();
            Endpoint { port: 3, mac: MacAddr([2, 0, 0, a, b, c]) }
        };
        let mut violations = Violations::default();
        for n in 0..MAX_VIOLATORS as u32 {
            assert_eq!(violations.count(endpoint(n), None), 1);
        }
        assert_eq!(violations.count(endpoint(0), None), 2);
        assert_eq!(violations.count(endpoint(1_000_000), None), 1);
        assert_eq!([0, 1, 2].map(|n| violations.of(endpoint(n), None)), [2, 0, 1]);
        assert_eq!((violations.violators(), violations.at_ports()[&3]), (MAX_VIOLATORS, MAX_VIOLATORS as u64 + 2));
    }
}
