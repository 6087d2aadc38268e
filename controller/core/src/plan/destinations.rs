//! Turns the choice of routers for one *destination*, a pair of protocol and provider, into table entries. The planner
//! calls it for each destination that a change affects; [`selection`](crate::selection) makes all decisions.
//!
//! The table `demux` maps a destination to a *set* of hash buckets, and a client's address selects one of them. Each
//! destination has two sets, one for each [`Side`]. The *active* set is in use. The *standby* set leads to the routers
//! of the backup gateway and is ready in the switch, so that a failover changes only the entry of `demux`.
//!
//! ```text
//! demux ──▶ active set ──▶ bucket ──▶ router          a single router needs no set: demux ──▶ router
//!           standby set ─▶ bucket ──▶ router of the backup gateway
//! ```
//!
//! A *draining* router keeps its clients and gets no new ones. So a bucket that it has lost names both it and the
//! successor.

use std::collections::BTreeSet;

use dmux_tables::SetId as SwitchSetId;

use super::entries::DrainingRouter;
use super::sorted_maps::differing_sorted;
use super::{Entry, Key, Planner, entries};
use crate::model::{Destination, Model, RegistrationKey, SetId};
use crate::selection::{Pool, SelectionState, Side, assign_routers, choose_gateways};

/// The planned entries of a destination that has live routers.
#[derive(Debug, Default)]
pub(super) struct DestinationPlan {
    /// The routers that share each side's set, by the side's number: an input of the next selection.
    pools: [Option<Pool>; 2],
    /// Sorted by key.
    entries: Vec<Entry>,
    /// The set in the switch to which `demux` does not refer.
    standby: Option<SwitchSetId>,
}

impl DestinationPlan {
    fn by_key(&self) -> impl Iterator<Item = (Key, &Entry)> {
        self.entries.iter().map(|entry| (entry.key(), entry))
    }
}

impl Planner {
    /// Updates the selection and the entries of a destination; `changed_routers` may have changed.
    pub(super) fn plan_destination(
        &mut self,
        model: &Model,
        destination: Destination,
        changed_routers: &BTreeSet<RegistrationKey>,
    ) {
        // Both old states are taken out, and stay out if the destination has no live router any more.
        let previous = self.selection.set(destination, None);
        let mut old = self.destinations.remove(&destination).unwrap_or_default();
        let gateways = choose_gateways(model, &self.local, &self.distances, destination, previous.as_ref());
        let (Some(gateways), Some(set)) = (gateways, model.set(destination)) else {
            self.replace_entries(&old, &DestinationPlan::default());
            return;
        };

        let mut pools = std::mem::take(&mut old.pools);
        for pool in pools.iter_mut().flatten() {
            for key in changed_routers {
                pool.update_router(model, &self.local, key);
            }
        }
        let state = assign_routers(model, &self.local, destination, gateways, previous.as_ref(), &mut pools);

        let new = self.entries_of_selection(model, destination, set, &state, pools);
        self.replace_entries(&old, &new);
        self.selection.set(destination, Some(state));
        self.destinations.insert(destination, new);
    }

    /// Removes a destination's entries if they use another set id than `set`, its current one. The model releases the
    /// id of a destination that loses its last router, so another destination may have the old id now.
    pub(super) fn remove_moved_sets(&mut self, destination: Destination, set: Option<SetId>) {
        let Some(served) = self.destinations.get_mut(&destination) else { return };
        let is_in_other_set =
            |entry: &Entry| matches!(entry, Entry::Bucket(key, _) if Some(entries::set_and_side(key.set).0) != set);
        if !served.entries.iter().any(is_in_other_set) {
            return;
        }

        let pools = std::mem::take(&mut served.pools);
        let old = std::mem::replace(served, DestinationPlan { pools, ..DestinationPlan::default() });
        self.replace_entries(&old, &DestinationPlan::default());
    }

    /// The entries of both sides for a selection.
    fn entries_of_selection(
        &self,
        model: &Model,
        destination: Destination,
        set: SetId,
        state: &SelectionState,
        pools: [Option<Pool>; 2],
    ) -> DestinationPlan {
        let mut planned = DestinationPlan::default();
        for side in Side::ALL {
            let Some(pool) = &pools[side.number()] else { continue };
            let members = pool.members();
            let is_active = side == state.side;

            // A single router needs no set, unless some buckets still have a draining router.
            let draining_by_bucket = &state.leaving;
            let has_draining = is_active && !draining_by_bucket.is_empty();
            if !has_draining && let Some(only) = members.only() {
                if is_active {
                    planned.entries.push(entries::demux_router(destination, only.router));
                }
                continue;
            }

            let set_of_side = entries::switch_set(set, side);
            let owners = state.owners[side.number()].buckets();
            if is_active {
                planned.entries.push(entries::demux_set(destination, set_of_side, owners.len()));
            } else {
                planned.standby = Some(set_of_side);
            }

            for (bucket, owner) in (0_u16..).zip(owners) {
                let Some(owner) = owner.as_ref().and_then(|owner| members.get(owner)) else { continue };
                let draining = if has_draining { draining_by_bucket.get(&usize::from(bucket)) } else { None };
                planned.entries.push(match draining.and_then(|key| self.draining_router(model, key)) {
                    Some(draining) => entries::draining_bucket(set_of_side, bucket, draining, owner.router),
                    None => entries::bucket(set_of_side, bucket, owner.router),
                });
            }
        }

        planned.entries.sort();
        DestinationPlan { pools, ..planned }
    }

    fn draining_router(&self, model: &Model, key: &RegistrationKey) -> Option<DrainingRouter> {
        let router = model.registration(key)?.router;
        let idle = entries::ticks(model.config().draining.idle_ms);
        // At first the switch only records who sends to the router, to tell its clients from new ones later.
        let knows_its_clients = self.local.learned.contains(key);
        Some(DrainingRouter { router, idle, learning: !knows_its_clients })
    }

    fn replace_entries(&mut self, old: &DestinationPlan, new: &DestinationPlan) {
        for key in differing_sorted(old.by_key(), new.by_key()) {
            match new.entries.binary_search_by_key(&key, Entry::key) {
                Ok(position) => self.put(new.entries[position]),
                Err(_) => self.remove(&key),
            }
        }

        if let Some(set) = old.standby {
            self.plan.standby_sets.remove(&set);
        }
        self.plan.standby_sets.extend(new.standby);
    }
}
