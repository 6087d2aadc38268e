//! Remembers how many members (backend servers) of anycast groups the gateways have gained in the last seconds.
//!
//! When a gateway stops answering, `remote` counts the members that join elsewhere, to tell whether its servers have
//! moved. But BGP can be faster than the probes, so a server may join at the next gateway before the failure is
//! noticed. This module supplies the number of those early joins.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dmux_wire::GatewayId;

use crate::model::GroupAddress;

/// The time for which changes are kept. It is longer than probes need to notice the failure of any gateway.
const WINDOW: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Change {
    at: Duration,
    group: GroupAddress,
    gateway: GatewayId,
    /// Negative if members were lost.
    gained: i64,
}

/// The changes within the [`WINDOW`], the oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentJoins(VecDeque<Change>);

impl RecentJoins {
    /// Notes a gateway's number of members of a group, and its number before.
    pub fn note(&mut self, now: Duration, group: GroupAddress, gateway: GatewayId, before: u32, after: u32) {
        self.forget_old(now);
        if after != before {
            self.0.push_back(Change { at: now, group, gateway, gained: i64::from(after) - i64::from(before) });
        }
    }

    /// The members that each group has gained at all gateways other than `gateway`. Groups that have lost members are
    /// left out.
    pub fn gained_elsewhere(&mut self, now: Duration, gateway: GatewayId) -> BTreeMap<GroupAddress, u32> {
        self.forget_old(now);

        let mut gained: BTreeMap<GroupAddress, i64> = BTreeMap::new();
        for change in self.0.iter().filter(|change| change.gateway != gateway) {
            *gained.entry(change.group).or_default() += change.gained;
        }
        gained.into_iter().filter_map(|(group, gained)| Some((group, u32::try_from(gained).ok()?))).collect()
    }

    fn forget_old(&mut self, now: Duration) {
        while self.0.front().is_some_and(|change| now >= change.at + WINDOW) {
            self.0.pop_front();
        }
    }
}
