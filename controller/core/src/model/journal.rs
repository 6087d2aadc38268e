//! A journal of recent changes, so that the cost of planning depends on the size of the change.
//!
//! Each command records here which items it has changed. The planner and the source of events remember the Raft log
//! index up to which they have read, and ask for the changes since. The journal is bounded, so a reader that has fallen
//! too far behind gets `None`, and has to look at the whole state.

use std::collections::VecDeque;

use dmux_wire::GatewayId;

use super::{GroupAddress, MetalinkId, RegistrationKey};

/// Maximum changes in the journal. A reader that has missed more plans from scratch.
pub const MAX_JOURNAL: usize = 8192;

/// A changed item. Names the item only: the new value is in the model, and the reader has the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// A registration was added, changed, moved or removed.
    Registration(RegistrationKey),
    /// A gateway was added, changed or removed.
    Gateway(GatewayId),
    /// A switch has a new owner or epoch.
    Owner(GatewayId),
    /// The round trip from one gateway to another changed.
    Latency(GatewayId, GatewayId),
    Config,
    /// A gateway's network coordinate changed.
    Coordinate(GatewayId),
    /// A protocol's network got or lost the number under which the hosts of a LAN exchange its frames directly.
    SharedMlis,
    /// A metalink, the virtual link of a host on an access LAN, was added, changed or removed, or may no longer be
    /// renewed. Renewals do not count.
    Metalink(MetalinkId),
    /// One of the gateway's access links was added or removed, or treats frames above their rate differently.
    AccessLinks(GatewayId),
    /// An anycast group was added, changed or removed.
    Group(GroupAddress),
    /// A filter, or a group's range of ports, has changed.
    Filters,
    /// The IPv6 prefix, or an address in it, has changed.
    Ipv6,
}

/// A bounded list of (log index, change). Not part of the state: controllers with equal states may have different
/// journals.
#[derive(Debug, Clone, Default)]
pub(super) struct Journal {
    /// `entries` has all changes after this log index.
    complete_after: u64,
    entries: VecDeque<(u64, Change)>,
}

impl Journal {
    /// A journal that begins after `complete_after`.
    pub(super) fn starting_at(complete_after: u64) -> Self {
        Self { complete_after, entries: VecDeque::new() }
    }

    /// Records a change by the command at a log index, and drops the oldest change if the journal is full.
    pub(super) fn push(&mut self, index: u64, change: Change) {
        self.entries.push_back((index, change));
        while self.entries.len() > MAX_JOURNAL {
            if let Some((dropped, _)) = self.entries.pop_front() {
                // Further changes of the same index are useless without the dropped one.
                self.complete_after = self.complete_after.max(dropped);
            }
        }
    }

    /// The changes after a log index; `None` if some of them are no longer in the journal.
    pub(super) fn since(&self, index: u64) -> Option<Vec<Change>> {
        if index < self.complete_after {
            return None;
        }
        let first = self.entries.partition_point(|&(at, _)| at <= index);
        Some(self.entries.range(first..).map(|&(_, change)| change).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_behind_the_journal_gets_none() {
        let mut journal = Journal::starting_at(10);
        assert_eq!(journal.since(9), None);
        assert_eq!(journal.since(10), Some(vec![]));
        journal.push(12, Change::Config);
        journal.push(12, Change::Owner(GatewayId(1)));
        assert_eq!(journal.since(11).unwrap().len(), 2);
        assert_eq!(journal.since(12), Some(vec![]));
        for index in 0..MAX_JOURNAL as u64 - 1 {
            journal.push(20 + index, Change::Config);
        }
        assert_eq!(journal.since(11), None, "one of the two changes of index 12 was dropped");
        assert_eq!(journal.since(12).unwrap().len(), MAX_JOURNAL - 1);
    }
}
