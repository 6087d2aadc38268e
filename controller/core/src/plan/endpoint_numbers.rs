//! Numbers of the endpoints at this gateway. They are not replicated: a restarted controller reads them back from its
//! switch, so a restart interrupts no metalink.
//!
//! An *endpoint* is a host on an access LAN, and its *metalinks* are its virtual links. The switch maps its port and
//! MAC address to its number, which is a part of the keys of its metalinks. `metalinks.rs` takes and releases the
//! numbers.
//!
//! The number also selects a *cell*, one element of the switch's array of counters for traffic above a rate:
//!
//! ```text
//! │ one cell for each metalink │ one cell for the control messages of each endpoint, by its number │
//! 0                            METALINK_CELLS
//! ```

use std::collections::{BTreeMap, BTreeSet};

use dmux_tables::internal::{EndpointIndex, EndpointTable, Table};

use crate::model::{Endpoint, IdAllocator, METALINK_CELLS};

/// Maximum endpoints of a gateway: the size of the `endpoint` table.
pub const MAX_ENDPOINTS: u32 = EndpointTable::SIZE as u32;

/// Assignment of the numbers 1 to [`MAX_ENDPOINTS`]. A released number is reused last, so that the switch has no
/// entries of its previous endpoint by then.
#[derive(Debug, Clone)]
pub(super) struct EndpointNumbers {
    numbers: BTreeMap<Endpoint, u32>,
    owners: BTreeMap<u32, Endpoint>,
    free: IdAllocator,
    /// The number that was assigned last. The search for a free number starts after it.
    last: u32,
}

impl Default for EndpointNumbers {
    fn default() -> Self {
        Self { numbers: BTreeMap::new(), owners: BTreeMap::new(), free: IdAllocator::new(MAX_ENDPOINTS), last: 0 }
    }
}

impl EndpointNumbers {
    /// Restores the numbers from a switch's entries. If two endpoints have the same number, the first one keeps it.
    pub(super) fn restored_from(held: impl Iterator<Item = (Endpoint, EndpointIndex)>) -> Self {
        let mut numbering = Self::default();
        for (endpoint, EndpointIndex(number)) in held {
            let is_usable = (1..=MAX_ENDPOINTS).contains(&number) && numbering.free.is_free(number);
            if is_usable {
                numbering.last = numbering.last.max(number);
                numbering.assign(endpoint, number);
            }
        }
        numbering
    }

    /// The endpoint's number, if assigned.
    pub(super) fn number(&self, endpoint: &Endpoint) -> Option<EndpointIndex> {
        self.numbers.get(endpoint).copied().map(EndpointIndex)
    }

    /// Assigns a number to the endpoint, or returns its current one; `None` if all are in use.
    pub(super) fn take(&mut self, endpoint: Endpoint) -> Option<EndpointIndex> {
        if let Some(&number) = self.numbers.get(&endpoint) {
            return Some(EndpointIndex(number));
        }
        let number = self.free.after(self.last)?;
        self.last = number;
        self.assign(endpoint, number);
        Some(EndpointIndex(number))
    }

    fn assign(&mut self, endpoint: Endpoint, number: u32) {
        self.free.take(number);
        self.numbers.insert(endpoint, number);
        self.owners.insert(number, endpoint);
    }

    /// Releases the endpoint's number.
    pub(super) fn release(&mut self, endpoint: &Endpoint) {
        if let Some(number) = self.numbers.remove(endpoint) {
            self.owners.remove(&number);
            self.free.release(number);
        }
    }

    /// The endpoint of a [`control_cell`].
    pub(super) fn endpoint_of_cell(&self, cell: u32) -> Option<Endpoint> {
        let number = cell.checked_sub(METALINK_CELLS.into())? + 1;
        self.owners.get(&number).copied()
    }

    /// Releases the numbers of all endpoints except these.
    pub(super) fn retain(&mut self, endpoints: &BTreeSet<Endpoint>) {
        let others: Vec<_> = self.numbers.keys().filter(|endpoint| !endpoints.contains(endpoint)).copied().collect();
        for endpoint in others {
            self.release(&endpoint);
        }
    }
}

/// The counter cell for an endpoint's traffic above [`CONTROL_RATE`](super::CONTROL_RATE). These cells follow those of
/// the metalinks.
pub(super) fn control_cell(EndpointIndex(number): EndpointIndex) -> u32 {
    u32::from(METALINK_CELLS) + number.saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;

    use super::*;

    fn endpoint(n: u32) -> Endpoint {
        let [_, a, b, c] = n.to_be_bytes();
        Endpoint { port: 3, mac: MacAddr([2, 0, 0, a, b, c]) }
    }

    #[test]
    fn released_numbers_are_reused_last() {
        let mut numbering = EndpointNumbers::default();
        let taken: Vec<_> = (0..3).map(|n| numbering.take(endpoint(n)).unwrap().0).collect();
        assert_eq!(taken, [1, 2, 3]);
        numbering.release(&endpoint(1));
        assert_eq!(numbering.take(endpoint(9)), Some(EndpointIndex(4)));
        assert_eq!(numbering.take(endpoint(2)), Some(EndpointIndex(3)), "it has one");
        for n in 100..100 + MAX_ENDPOINTS - 4 {
            assert!(numbering.take(endpoint(n)).is_some());
        }
        assert_eq!(numbering.take(endpoint(7)), Some(EndpointIndex(2)), "all the way round");
        assert_eq!(numbering.take(endpoint(8)), None);
        numbering.retain(&[endpoint(0)].into());
        assert_eq!(numbering.take(endpoint(8)), Some(EndpointIndex(3)));
        assert_eq!(numbering.take(endpoint(0)), Some(EndpointIndex(1)));
    }

    #[test]
    fn numbers_are_restored_from_a_switch() {
        let held = [(0, 7), (1, 9), (2, 7), (3, 0), (4, MAX_ENDPOINTS + 1)];
        let mut numbering =
            EndpointNumbers::restored_from(held.into_iter().map(|(n, number)| (endpoint(n), EndpointIndex(number))));
        assert_eq!(numbering.take(endpoint(1)), Some(EndpointIndex(9)));
        assert_eq!(numbering.take(endpoint(0)), Some(EndpointIndex(7)));
        assert_eq!(numbering.take(endpoint(2)), Some(EndpointIndex(10)));
    }

    #[test]
    fn every_endpoint_has_a_separate_control_cell() {
        let cells = dmux_tables::internal::counters::METALINK_RX_RED.size;
        assert_eq!(control_cell(EndpointIndex(1)), 16_384);
        let mut numbering = EndpointNumbers::default();
        let number = numbering.take(endpoint(7)).unwrap();
        assert_eq!(numbering.endpoint_of_cell(control_cell(number)), Some(endpoint(7)));
        assert_eq!(numbering.endpoint_of_cell(16_383), None, "a metalink's");
        numbering.release(&endpoint(7));
        assert_eq!(numbering.endpoint_of_cell(control_cell(number)), None);
        assert_eq!(u64::from(control_cell(EndpointIndex(MAX_ENDPOINTS))) + 1, cells);
    }
}
