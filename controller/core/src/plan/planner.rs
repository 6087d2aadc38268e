//! The incremental planner. It keeps the *plan*, the entries that the switch should have, and updates only those that
//! depend on a change.
//!
//! The controller's event loop reports changes of the replicated state and of its own observations. The planner
//! collects the [`AffectedParts`], and plans each of them again. All entries enter and leave the plan through
//! [`Planner::put`] and [`Planner::remove`], which record the changed keys in the [`Delta`] that the public method
//! returns. If the model no longer knows all changes since the last call, the planner starts over.
//!
//! A *destination* is a pair of protocol and provider that clients can request, and the *selection* is the choice of
//! routers for each. A *metalink* is the virtual link of a host (*endpoint*) on an access LAN, and an *MLI* is its
//! number.
//!
//! | change | updates |
//! | --- | --- |
//! | a registration | its `router` and `return_source`; `demux` and `bucket` of the two destinations that it serves |
//! | a gateway, the configuration, a shared MLI | the entries of `gateway.rs` |
//! | the configuration | also all destinations |
//! | a port's link, or the ARP entry of a next hop | the `nexthop` entries of that next hop and of its ECMP groups |
//! | a round trip, a coordinate, a gateway's reachability | the destinations with a changed choice |
//! | a router's failure, recovery or draining | the two destinations that it serves |
//! | a learned MAC address of an access LAN | its two entries |
//! | an anycast group, a member that joins or leaves, here or at another gateway | the group's entries |
//! | a metalink, its borrowed bandwidth, an endpoint that attaches | the metalink's entries in `metalinks.rs` |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dmux_tables::PortId;
use dmux_wire::{GatewayId, PuntReason};

use super::affected::AffectedParts;
use super::destinations::DestinationPlan;
use super::endpoint_numbers::EndpointNumbers;
use super::groups::Groups;
use super::metalinks::Metalinks;
use super::restore;
use super::site_change::PlannedSite;
use super::sorted_maps::{compact, differing};
use super::{
    DEFAULT_PUNT_RATES, Delta, Entry, Key, MeterRate, Plan, PuntRate, SiteConfig, entries, gateway, static_entities,
};
use crate::mac_table::LanMac;
use crate::model::{Destination, Mli, Model, Registered, RegistrationKey, RouterIndex};
use crate::selection::{Distances, LocalState, Selection};
use crate::site;

/// A planned registration.
#[derive(Debug, Clone, Copy)]
struct PlannedRegistration {
    router: RouterIndex,
    serves: [Destination; 2],
}

/// The plan, and the state for incremental updates.
#[derive(Debug)]
pub struct Planner {
    pub(super) site: PlannedSite,
    pub(super) local: LocalState,
    pub(super) distances: Distances,
    pub(super) selection: Selection,
    /// The last result of [`gateway::gateway_entries`].
    gateway_entries: BTreeMap<Key, Entry>,
    /// The registrations as last planned, to find the entries and destinations of one that changes.
    registrations: BTreeMap<RegistrationKey, PlannedRegistration>,
    /// The destinations that have live routers.
    pub(super) destinations: BTreeMap<Destination, DestinationPlan>,
    pub(super) plan: Plan,
    pub(super) metalinks: Metalinks,
    /// The routers that ask for their metalinks to be used, and those metalinks.
    pub(super) metalink_routers: BTreeMap<RegistrationKey, Option<Mli>>,
    pub(super) groups: Groups,
    /// The changes since a public method last returned a delta.
    pub(super) delta: Delta,
    /// Whether changed keys are recorded in `delta`.
    records_delta: bool,
}

impl Planner {
    /// Plans from scratch. `previous` is the selection of an earlier planner, for hysteresis.
    pub fn new(site: SiteConfig, model: &Model, local: LocalState, previous: &Selection) -> Self {
        Self::from_scratch_keeping(site.into(), model, local, previous, EndpointNumbers::default(), Groups::default())
    }

    /// Plans from scratch, but keeps the endpoint numbers and the bucket assignment of groups.
    pub(super) fn from_scratch_keeping(
        site: PlannedSite,
        model: &Model,
        local: LocalState,
        previous: &Selection,
        numbering: EndpointNumbers,
        groups: Groups,
    ) -> Self {
        let mut planner = Self {
            distances: Distances::new(model, &local),
            selection: previous.clone(),
            gateway_entries: BTreeMap::new(),
            registrations: BTreeMap::new(),
            destinations: BTreeMap::new(),
            plan: Plan {
                punt_rates: punt_rates(&site.config),
                fixtures: static_entities::site_entities(&site, local.scopes),
                applied: model.applied(),
                ..Plan::default()
            },
            metalinks: Metalinks::new(&site.config, numbering),
            metalink_routers: BTreeMap::new(),
            groups,
            delta: Delta::default(),
            records_delta: false,
            site,
            local,
        };
        planner.plan_everything(model);

        // A plan from scratch is large and has no delta; later changes are small and need one.
        *planner.plan.entries = compact(std::mem::take(&mut planner.plan.entries));
        planner.registrations = compact(planner.registrations);
        planner.records_delta = true;
        planner
    }

    fn plan_everything(&mut self, model: &Model) {
        self.plan_gateway_entries(model);
        let learned_macs = self.local.stations.clone();
        for (mac, port) in learned_macs.iter() {
            self.plan_learned_mac(mac, None, Some(*port));
        }
        self.plan_metalinks(model);
        self.plan_groups(model);
        for registered in model.registrations() {
            self.plan_router(model, registered);
        }

        // The previous selection may have destinations that have lost their last router since.
        let selected = self.selection.iter().map(|(destination, _)| destination);
        let has_routers = |destination| model.set(destination).is_some();
        let gone: Vec<_> = selected.filter(|&destination| !has_routers(destination)).collect();
        for destination in gone {
            self.selection.set(destination, None);
        }
        for (destination, _) in model.destinations() {
            self.plan_destination(model, destination, &BTreeSet::new());
        }
    }

    /// The current plan.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// A planner built from scratch with the same observations, choices and numbers. Equal to this one if the
    /// incremental updates are correct.
    pub fn from_scratch(&self, model: &Model) -> Self {
        let numbering = self.metalinks.endpoint_numbers().clone();
        Self::from_scratch_keeping(
            self.site.clone(),
            model,
            self.local.clone(),
            &self.selection,
            numbering,
            self.groups.with_history_only(),
        )
    }

    /// The current selection.
    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// The last observations of this gateway.
    pub fn local(&self) -> &LocalState {
        &self.local
    }

    /// The plan and its selection.
    pub fn into_parts(self) -> (Plan, Selection) {
        (self.plan, self.selection)
    }

    /// Follows the replicated state. Returns the changed keys.
    pub fn update(&mut self, model: &Model) -> Delta {
        self.follow_changes(model, None, BTreeSet::new())
    }

    /// As [`update`](Self::update), with further registrations that have changed without a log entry.
    #[doc(hidden)]
    pub fn update_with(&mut self, model: &Model, registrations: BTreeSet<RegistrationKey>) -> Delta {
        self.follow_changes(model, None, registrations)
    }

    /// Follows the replicated state and takes the gateway's latest observations. Returns the changed keys.
    pub fn observe(&mut self, model: &Model, local: LocalState) -> Delta {
        self.follow_changes(model, Some(local), BTreeSet::new())
    }

    /// Updates learned MAC addresses incrementally; `None` removes one. Returns the changed keys.
    pub fn update_learned_macs(&mut self, stations: impl IntoIterator<Item = (LanMac, Option<PortId>)>) -> Delta {
        for (mac, port) in stations {
            // The planner holds the only reference between two observations, so this does not copy the map.
            let known = Arc::make_mut(&mut self.local.stations);
            let old_port = match port {
                Some(port) => known.insert(mac, port),
                None => known.remove(&mac),
            };
            self.plan_learned_mac(&mac, old_port, port);
        }
        std::mem::take(&mut self.delta)
    }

    fn plan_learned_mac(&mut self, mac: &LanMac, old_port: Option<PortId>, new_port: Option<PortId>) {
        // While a new configuration is being applied, a link has another index in the switch.
        let mac = &LanMac { link: self.site.link_index(mac.link), ..*mac };
        if let Some(port) = old_port
            && old_port != new_port
        {
            for entry in entries::learned_mac(mac, port) {
                self.remove(&entry.key());
            }
        }
        if let Some(port) = new_port {
            for entry in entries::learned_mac(mac, port) {
                self.put(entry);
            }
        }
    }

    /// Follows the model's changes since the last call, new observations if there are any, and further changed
    /// registrations.
    fn follow_changes(
        &mut self,
        model: &Model,
        local: Option<LocalState>,
        mut registrations: BTreeSet<RegistrationKey>,
    ) -> Delta {
        let is_other_gateway = local.as_ref().is_some_and(|local| local.gateway != self.local.gateway);
        let changes = match model.changes_after(self.plan.applied) {
            Some(changes) if !is_other_gateway => changes,
            // The model's journal does not reach back far enough, or nothing of the plan applies any more.
            _ => return self.start_over(model, local.unwrap_or_else(|| self.local.clone())),
        };
        self.plan.applied = model.applied();

        let mut affected = AffectedParts::of(changes, self.local.gateway);
        affected.registrations.append(&mut registrations);
        if let Some(local) = local {
            affected.add_observations(&self.local, &local);
            let old = std::mem::replace(&mut self.local, local);
            self.plan_access_lans_since(&old);
        }

        self.plan_affected(model, affected);
        std::mem::take(&mut self.delta)
    }

    /// Plans the learned MAC addresses, attached endpoints and loans that differ from the `old` observations.
    fn plan_access_lans_since(&mut self, old: &LocalState) {
        if !Arc::ptr_eq(&old.stations, &self.local.stations) {
            let new = self.local.stations.clone();
            for mac in differing(&old.stations, &new) {
                self.plan_learned_mac(mac, old.stations.get(mac).copied(), new.get(mac).copied());
            }
        }

        if !Arc::ptr_eq(&old.attached, &self.local.attached) {
            let new = self.local.attached.clone();
            for endpoint in old.attached.symmetric_difference(&new) {
                self.plan_endpoint(*endpoint);
            }
        }

        self.plan_loans_since(&old.loans);
    }

    /// Plans from scratch, but continues with the routers and endpoint numbers that a switch's entries show, so that a
    /// controller's restart moves no client. Only for the first read of the switch: later the planner's own state is
    /// more complete.
    pub fn adopt_entries<'a>(&mut self, model: &Model, held: impl Iterator<Item = &'a Entry>) -> Delta {
        let held: Vec<&Entry> = held.collect();
        // An empty switch has no clients to keep, and planning 100,000 registrations again would delay its first entry.
        if held.is_empty() {
            return self.update(model);
        }

        self.selection = restore::selection(model, held.iter().copied());
        let numbering = restore::endpoint_numbers(held.into_iter());
        self.start_over_with(model, self.local.clone(), numbering)
    }

    /// Replaces this planner with one that plans from scratch. Returns the differences between their plans.
    pub(super) fn start_over(&mut self, model: &Model, local: LocalState) -> Delta {
        self.start_over_with(model, local, self.metalinks.endpoint_numbers().clone())
    }

    fn start_over_with(&mut self, model: &Model, local: LocalState, numbering: EndpointNumbers) -> Delta {
        let new = Self::from_scratch_keeping(
            self.site.clone(),
            model,
            local,
            &self.selection,
            numbering,
            self.groups.with_history_only(),
        );

        let mut keys = changed_keys(&self.plan.entries, &new.plan.entries);
        keys.extend(changed_keys(&self.plan.meters, &new.plan.meters));
        let has_static_changes = self.plan.fixtures != new.plan.fixtures || self.plan.punt_rates != new.plan.punt_rates;
        *self = new;
        Delta { keys: keys.into(), has_static_changes }
    }

    fn plan_affected(&mut self, model: &Model, affected: AffectedParts) {
        if affected.gateway || affected.next_hops || affected.access_links {
            self.plan_gateway_entries(model);
        }

        if affected.gateway {
            self.plan_groups(model);
        }
        for &group in &affected.groups {
            self.plan_group(model, group);
        }

        for &mli in &affected.metalinks {
            self.plan_metalink(model, mli);
        }
        if affected.access_links {
            self.replan_metalinks(model);
        }

        let mut destinations = self.plan_routers(model, affected.registrations);
        // A router on an access LAN is reached by a metalink, which is found by way of its next hop.
        let may_change_ways = affected.next_hops || affected.access_links || !affected.metalinks.is_empty();
        if may_change_ways {
            self.replan_metalink_routers(model);
        }

        let with_new_distance = if affected.distances { self.update_distances(model) } else { BTreeSet::new() };
        if affected.all_destinations || !with_new_distance.is_empty() {
            for (destination, _) in model.destinations() {
                let mut gateways = model.gateways_serving(destination);
                if affected.all_destinations || gateways.any(|gateway| with_new_distance.contains(&gateway)) {
                    destinations.entry(destination).or_default();
                }
            }
        }

        // A destination's buckets are stored under its set id, which may have passed to another destination. So all
        // buckets under outdated ids are removed before any new ones are put.
        for &destination in destinations.keys() {
            self.remove_moved_sets(destination, model.set(destination));
        }
        for (destination, registrations) in destinations {
            self.plan_destination(model, destination, &registrations);
        }
    }

    /// Plans changed registrations. Returns the destinations that they served or serve now, each with its
    /// registrations.
    fn plan_routers(
        &mut self,
        model: &Model,
        keys: BTreeSet<RegistrationKey>,
    ) -> BTreeMap<Destination, BTreeSet<RegistrationKey>> {
        let mut destinations: BTreeMap<Destination, BTreeSet<RegistrationKey>> = BTreeMap::new();
        for key in keys {
            let served_before = self.registrations.get(&key).map(|planned| planned.serves);
            let registered = model.registration(&key);
            match registered {
                Some(registered) => self.plan_router(model, registered),
                None => self.drop_router(&key),
            }

            let serves_now = registered.map(|registered| Destination::served_by(&registered.registration));
            for destination in served_before.into_iter().chain(serves_now).flatten() {
                destinations.entry(destination).or_default().insert(key);
            }
        }
        destinations
    }

    /// Computes the distances again, and plans the groups that depend on them. Returns the gateways whose distance has
    /// changed.
    fn update_distances(&mut self, model: &Model) -> BTreeSet<GatewayId> {
        let distances = Distances::new(model, &self.local);
        let moved = distances.differing(&self.distances);
        self.distances = distances;
        if !moved.is_empty() {
            self.plan_groups_elsewhere(model);
        }
        moved
    }

    /// Plans all entries of `gateway.rs` again.
    pub(super) fn plan_gateway_entries(&mut self, model: &Model) {
        let new = gateway::gateway_entries(&self.site, model, &self.local);
        let old = std::mem::take(&mut self.gateway_entries);
        for key in old.keys().filter(|key| !new.contains_key(key)) {
            self.remove(key);
        }

        for entry in new.values() {
            let meter = match entry {
                // This meter limits how often the hosts at a LAN port can ask for the gateway.
                Entry::DiscoveryPort(..) => Some(self.site.config.discovery_rate().into()),
                _ => None,
            };
            self.put_metered(*entry, meter);
        }
        self.gateway_entries = new;
    }

    fn plan_router(&mut self, model: &Model, registered: &Registered) {
        let key = registered.registration.key;
        let planned =
            PlannedRegistration { router: registered.router, serves: Destination::served_by(&registered.registration) };
        if let Some(old) = self.registrations.insert(key, planned)
            && old.router != registered.router
        {
            self.remove_router_entry(old.router, &key);
        }
        self.plan_way_to_router(model, registered);
        self.put(entries::return_source(&key));
    }

    fn drop_router(&mut self, key: &RegistrationKey) {
        if let Some(old) = self.registrations.remove(key) {
            self.remove_router_entry(old.router, key);
            self.drop_metalink_of_router(key);
            self.remove(&entries::return_source_key(key));
        }
    }

    /// Removes a router's entry, unless its index belongs to a different registration now.
    fn remove_router_entry(&mut self, router: RouterIndex, key: &RegistrationKey) {
        let own = self.router_entry(router, key);
        let index = entries::router_key(router);
        if self.plan.entries.get(&index) == Some(&own) {
            self.remove(&index);
        }
    }

    /// Adds an entry without a meter to the plan, or replaces the entry with the same key.
    pub(super) fn put(&mut self, entry: Entry) {
        self.put_metered(entry, None);
    }

    /// As [`put`](Self::put), with the rate of the entry's meter.
    pub(super) fn put_metered(&mut self, entry: Entry, meter: Option<MeterRate>) {
        let key = entry.key();
        let old_meter = match meter {
            Some(rate) => self.plan.meters.insert(key, rate),
            None => self.plan.meters.remove(&key),
        };
        let old_entry = self.plan.entries.insert(key, entry);

        let has_changed = old_entry != Some(entry) || old_meter != meter;
        if has_changed && self.records_delta {
            self.delta.keys.insert(key);
        }
    }

    /// Removes an entry and its meter from the plan, if the plan has them.
    pub(super) fn remove(&mut self, key: &Key) {
        // A backend server loses its flows with this entry, which callers learn from `member_removals`.
        if matches!(key, Key::Member(_)) {
            self.groups.member_removals += 1;
        }
        self.plan.meters.remove(key);
        if self.plan.entries.remove(key).is_some() && self.records_delta {
            self.delta.keys.insert(*key);
        }
    }
}

/// The rate of each punt reason's meter at a site.
fn punt_rates(site: &SiteConfig) -> BTreeMap<PuntReason, PuntRate> {
    let mut rates = BTreeMap::new();
    for (reason, default) in DEFAULT_PUNT_RATES.into_iter().chain(site::LATER_PUNT_RATES) {
        let rate = match reason {
            // Each port has its own limit, so the limit of the punt reason is their sum.
            PuntReason::Discovery => site.discovery_rate().times(site.access_port_count().max(1)),
            _ => site.punt_rate(reason, default),
        };
        rates.insert(reason, rate);
    }
    rates
}

fn changed_keys<K: Ord + Clone, V: PartialEq>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> BTreeSet<K> {
    differing(old, new).cloned().collect()
}
