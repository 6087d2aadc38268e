//! The entries of one destination: `demux`, and the buckets of its two sets. They render the result of
//! [`selection`](crate::selection), which makes all decisions.

use std::collections::BTreeSet;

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
    standby: Option<dmux_tables::SetId>,
}

impl DestinationPlan {
    fn by_key(&self) -> impl Iterator<Item = (Key, &Entry)> {
        self.entries.iter().map(|entry| (entry.key(), entry))
    }
}

impl Planner {
    /// Updates the selection and the entries of a destination; `keys` are the registrations that may have changed.
    pub(super) fn plan_destination(
        &mut self,
        model: &Model,
        destination: Destination,
        keys: &BTreeSet<RegistrationKey>,
    ) {
        let previous = self.selection.set(destination, None);
        let mut before = self.served.remove(&destination).unwrap_or_default();
        let gateways = choose_gateways(model, &self.local, &self.distances, destination, previous.as_ref());
        let Some((gateways, set)) = gateways.zip(model.set(destination)) else {
            self.replace_entries(&before, &DestinationPlan::default());
            return;
        };
        let mut pools = std::mem::take(&mut before.pools);
        for pool in pools.iter_mut().flatten() {
            keys.iter().for_each(|key| pool.update_router(model, &self.local, key));
        }
        let state = assign_routers(model, &self.local, destination, gateways, previous.as_ref(), &mut pools);
        let now = self.render(model, destination, set, &state, pools);
        self.replace_entries(&before, &now);
        self.selection.set(destination, Some(state));
        self.served.insert(destination, now);
    }

    /// Removes a destination's entries if its set id now belongs to a different destination.
    pub(super) fn remove_moved_sets(&mut self, destination: Destination, set: Option<SetId>) {
        let Some(served) = self.served.get_mut(&destination) else { return };
        let moved =
            |entry: &Entry| matches!(entry, Entry::Bucket(key, _) if Some(entries::set_and_side(key.set).0) != set);
        if served.entries.iter().any(moved) {
            let pools = std::mem::take(&mut served.pools);
            let before = std::mem::replace(served, DestinationPlan { pools, ..DestinationPlan::default() });
            self.replace_entries(&before, &DestinationPlan::default());
        }
    }

    fn render(
        &self,
        model: &Model,
        destination: Destination,
        set: SetId,
        state: &SelectionState,
        pools: [Option<Pool>; 2],
    ) -> DestinationPlan {
        let mut planned = DestinationPlan::default();
        for side in Side::ALL {
            let Some(members) = pools[side.number()].as_ref().map(Pool::members) else { continue };
            let is_active = side == state.side;
            let leaving = Some(&state.leaving).filter(|leaving| is_active && !leaving.is_empty());
            // A single router needs no set.
            if let Some(only) = members.only().filter(|_| leaving.is_none()) {
                planned.entries.extend(is_active.then(|| entries::demux_router(destination, only.router)));
                continue;
            }
            let id = entries::set(set, side);
            let owners = state.owners[side.number()].buckets();
            if is_active {
                planned.entries.push(entries::demux_set(destination, id, owners.len()));
            } else {
                planned.standby = Some(id);
            }
            for (bucket, owner) in (0_u16..).zip(owners) {
                let Some(owner) = owner.as_ref().and_then(|owner| members.get(owner)) else { continue };
                let leaving = leaving.and_then(|leaving| leaving.get(&usize::from(bucket)));
                planned.entries.push(match leaving.and_then(|key| self.draining_router(model, key)) {
                    Some(leaving) => entries::draining(id, bucket, leaving, owner.router),
                    None => entries::bucket(id, bucket, owner.router),
                });
            }
        }
        planned.entries.sort();
        DestinationPlan { pools, ..planned }
    }

    fn draining_router(&self, model: &Model, key: &RegistrationKey) -> Option<DrainingRouter> {
        let router = model.registration(key)?.router;
        let idle = entries::ticks(model.config().draining.idle_ms);
        Some(DrainingRouter { router, idle, learning: !self.local.learned.contains(key) })
    }

    fn replace_entries(&mut self, before: &DestinationPlan, now: &DestinationPlan) {
        for key in differing_sorted(before.by_key(), now.by_key()) {
            match now.entries.binary_search_by_key(&key, Entry::key) {
                Ok(at) => self.put(now.entries[at]),
                Err(_) => self.remove(&key),
            }
        }
        if let Some(set) = before.standby {
            self.plan.backups.remove(&set);
        }
        self.plan.backups.extend(now.standby);
    }
}
