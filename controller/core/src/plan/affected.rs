//! Finds out which parts of the *plan*, the entries that the switch should have, depend on a change.
//!
//! For each update, `planner.rs` builds one [`AffectedParts`] from the changes of the replicated state and from the
//! differences in this gateway's own observations. It then computes only those parts again.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;

use super::sorted_maps::differing;
use crate::model::{Change, GroupAddress, Mli, RegistrationKey};
use crate::selection::LocalState;

/// The parts of the plan to update.
#[derive(Debug, Default)]
pub(super) struct AffectedParts {
    /// The entries that belong to the gateway as a whole (`gateway.rs`), and all anycast groups.
    pub gateway: bool,
    /// A port's link went down or came up, or the ARP entry of a next hop changed.
    pub next_hops: bool,
    /// The distance to some gateway may have changed.
    pub distances: bool,
    /// The choice of routers for every *destination*: a pair of protocol and provider.
    pub all_destinations: bool,
    /// These registrations, and the destinations that they serve.
    pub registrations: BTreeSet<RegistrationKey>,
    /// These metalinks of this gateway: virtual links of the hosts on its access LANs.
    pub metalinks: BTreeSet<Mli>,
    /// An access link of this gateway has changed, which affects all its metalinks.
    pub access_links: bool,
    /// These anycast groups.
    pub groups: BTreeSet<GroupAddress>,
}

impl AffectedParts {
    /// The parts of the plan of the gateway `own` that depend on these changes of the replicated state.
    pub(super) fn of(changes: Vec<Change>, own: GatewayId) -> Self {
        let mut affected = Self::default();
        for change in changes {
            affected.add_change(change, own);
        }
        affected
    }

    fn add_change(&mut self, change: Change, own: GatewayId) {
        match change {
            Change::Registration(key) => {
                self.registrations.insert(key);
            }
            Change::Gateway(_) => {
                self.gateway = true;
                self.distances = true;
            }
            Change::Config => {
                self.gateway = true;
                self.all_destinations = true;
            }
            Change::Coordinate(_) => self.distances = true,
            Change::Latency(from, to) => self.distances |= from == own || to == own,
            // Shared MLIs are the numbers under which the hosts of a LAN exchange frames directly.
            Change::SharedMlis | Change::Filters | Change::Ipv6 => self.gateway = true,
            Change::Metalink(id) if id.gateway == own => {
                self.metalinks.insert(id.mli);
            }
            Change::AccessLinks(gateway) => self.access_links |= gateway == own,
            Change::Group(address) => {
                self.groups.insert(address);
            }
            // No entry depends on which controller writes to a switch, or on the metalinks of other gateways.
            Change::Owner(_) | Change::Metalink(_) => {}
        }
    }

    /// Adds the parts that depend on the differences between two observations.
    pub(super) fn add_observations(&mut self, old: &LocalState, new: &LocalState) {
        self.next_hops |= old.ports_down != new.ports_down || old.next_hops != new.next_hops;
        // A path with a low MTU has routes of its own, which are among the gateway's entries.
        self.gateway |= old.path_mtus != new.path_mtus;
        self.distances |=
            old.rtts != new.rtts || old.unreachable != new.unreachable || old.by_coordinates != new.by_coordinates;

        // These are the routers that have died or returned, whose clients the switch has learned for their draining,
        // and whose suppression for flapping has begun or ended.
        self.registrations.extend(differing(&old.dead, &new.dead));
        self.registrations.extend(old.learned.symmetric_difference(&new.learned));
        self.registrations.extend(old.dampened.symmetric_difference(&new.dampened));
    }
}
