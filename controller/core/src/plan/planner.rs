//! The incremental planner: a change updates only the entries that depend on it.
//!
//! | change | updates |
//! | --- | --- |
//! | a registration | its `router` and `return_source`; `demux` and `bucket` of the two destinations that it serves |
//! | a gateway, the configuration, a shared MLI | the entries of `gateway.rs`; with the configuration, all destinations |
//! | a port's link, or the ARP entry of a next hop | cells of the next hop and of its ECMP groups |
//! | a round trip, a coordinate, a gateway's reachability | the destinations with a changed choice |
//! | a router's failure, recovery or draining | the two destinations that it serves |
//! | a learned MAC address of an access LAN | its two entries |
//! | an anycast group, a member that joins or leaves, here or at another gateway | the group's entries |
//! | a metalink, its borrowed bandwidth, an endpoint that attaches | the metalink's entries in `metalinks.rs` |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dmux_tables::PortId;
use dmux_wire::PuntReason;

use super::destinations::DestinationPlan;
use super::endpoint_numbers::EndpointNumbers;
use super::groups::Groups;
use super::metalinks::Metalinks;
use super::restore;
use super::site_change::PlannedSite;
use super::sorted_maps::{compact, differing};
use super::{DEFAULT_PUNT_RATES, Delta, Entry, Key, MeterRate, Plan, SiteConfig, entries, gateway, static_entities};
use crate::mac_table::LanMac;
use crate::model::{Change, Destination, GroupAddress, Mli, Model, Registered, RegistrationKey, RouterIndex};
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
    gateway_entries: BTreeMap<Key, Entry>,
    planned: BTreeMap<RegistrationKey, PlannedRegistration>,
    pub(super) served: BTreeMap<Destination, DestinationPlan>,
    pub(super) plan: Plan,
    pub(super) metalinks: Metalinks,
    /// The routers that ask for their metalinks to be used, and those metalinks.
    pub(super) metalink_routers: BTreeMap<RegistrationKey, Option<Mli>>,
    pub(super) groups: Groups,
    pub(super) delta: Delta,
    /// Whether changed keys are recorded in `delta`.
    records_delta: bool,
}

impl Planner {
    /// Plans from scratch. `previous` is the selection of an earlier planner, for hysteresis.
    pub fn new(site: SiteConfig, model: &Model, local: LocalState, previous: &Selection) -> Self {
        Self::resume(site.into(), model, local, previous, EndpointNumbers::default(), Groups::default())
    }

    /// Plans from scratch, but keeps the endpoint numbers and the bucket assignment of groups.
    pub(super) fn resume(
        site: PlannedSite,
        model: &Model,
        local: LocalState,
        previous: &Selection,
        numbering: EndpointNumbers,
        groups: Groups,
    ) -> Self {
        let rate = |(reason, default): (PuntReason, _)| {
            let rate = match reason {
                // Each port has its own limit, so the limit of the punt reason is their sum.
                PuntReason::Discovery => site.config.discovery_rate().times(site.config.access_port_count().max(1)),
                _ => site.config.punt_rate(reason, default),
            };
            (reason, rate)
        };
        let punt_rates = DEFAULT_PUNT_RATES.into_iter().chain(site::LATER_PUNT_RATES).map(rate).collect();
        let mut planner = Self {
            distances: Distances::new(model, &local),
            selection: previous.clone(),
            gateway_entries: BTreeMap::new(),
            planned: BTreeMap::new(),
            served: BTreeMap::new(),
            plan: Plan {
                punt_rates,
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
        planner.plan_gateway_entries(model);
        for (station, port) in planner.local.stations.clone().iter() {
            planner.plan_station(station, None, Some(*port));
        }
        planner.plan_metalinks(model);
        planner.plan_groups(model);
        for registered in model.registrations() {
            planner.plan_router(model, registered);
        }
        let gone: Vec<_> = planner.selection.iter().map(|(d, _)| d).filter(|&d| model.set(d).is_none()).collect();
        for destination in gone {
            planner.selection.set(destination, None);
        }
        for (destination, _) in model.destinations() {
            planner.plan_destination(model, destination, &BTreeSet::new());
        }
        *planner.plan.entries = compact(std::mem::take(&mut planner.plan.entries));
        planner.planned = compact(planner.planned);
        planner.records_delta = true;
        planner
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// A planner built from scratch with the same observations, choices and numbers. Equal to this one if the
    /// incremental updates are correct.
    pub fn from_scratch(&self, model: &Model) -> Self {
        let numbering = self.metalinks.endpoint_numbers().clone();
        Self::resume(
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
        self.advance(model, None, BTreeSet::new())
    }

    /// The same with registrations that have changed without a log entry.
    #[doc(hidden)]
    pub fn update_with(&mut self, model: &Model, registrations: BTreeSet<RegistrationKey>) -> Delta {
        self.advance(model, None, registrations)
    }

    /// Follows the replicated state and takes the gateway's latest observations. Returns the changed keys.
    pub fn observe(&mut self, model: &Model, local: LocalState) -> Delta {
        self.advance(model, Some(local), BTreeSet::new())
    }

    /// Updates learned MAC addresses incrementally; `None` removes one. Returns the changed keys.
    pub fn update_learned_macs(&mut self, stations: impl IntoIterator<Item = (LanMac, Option<PortId>)>) -> Delta {
        for (station, port) in stations {
            // The planner holds the only reference between two observations, so this does not copy the map.
            let known = Arc::make_mut(&mut self.local.stations);
            let before = match port {
                Some(port) => known.insert(station, port),
                None => known.remove(&station),
            };
            self.plan_station(&station, before, port);
        }
        std::mem::take(&mut self.delta)
    }

    fn plan_station(&mut self, station: &LanMac, before: Option<PortId>, now: Option<PortId>) {
        let station = &LanMac { link: self.site.link_index(station.link), ..*station };
        if let Some(before) = before.filter(|_| before != now) {
            for entry in entries::station(station, before) {
                self.remove(&entry.key());
            }
        }
        if let Some(now) = now {
            for entry in entries::station(station, now) {
                self.put(entry);
            }
        }
    }

    fn advance(&mut self, model: &Model, local: Option<LocalState>, mut keys: BTreeSet<RegistrationKey>) -> Delta {
        let changes = model.changes_after(self.plan.applied);
        let moved = local.as_ref().is_some_and(|local| local.gateway != self.local.gateway);
        let Some(changes) = changes.filter(|_| !moved) else {
            return self.start_over(model, local.unwrap_or_else(|| self.local.clone()));
        };
        self.plan.applied = model.applied();
        let mut work = AffectedParts::of(changes, self.local.gateway);
        work.keys.append(&mut keys);
        if let Some(local) = local {
            work.links = local.ports_down != self.local.ports_down || local.next_hops != self.local.next_hops;
            work.section |= local.path_mtus != self.local.path_mtus;
            work.distances |= local.rtts != self.local.rtts
                || local.unreachable != self.local.unreachable
                || local.by_coordinates != self.local.by_coordinates;
            work.keys.extend(changed_keys(&self.local.dead, &local.dead));
            work.keys.extend(self.local.learned.symmetric_difference(&local.learned).copied());
            work.keys.extend(self.local.dampened.symmetric_difference(&local.dampened));
            let old = std::mem::replace(&mut self.local, local);
            if !Arc::ptr_eq(&old.stations, &self.local.stations) {
                let now = self.local.stations.clone();
                for station in differing(&old.stations, &now) {
                    self.plan_station(station, old.stations.get(station).copied(), now.get(station).copied());
                }
            }
            if !Arc::ptr_eq(&old.attached, &self.local.attached) {
                let now = self.local.attached.clone();
                for endpoint in old.attached.symmetric_difference(&now) {
                    self.plan_endpoint(*endpoint);
                }
            }
            self.plan_loans_since(&old.loans);
        }
        self.perform(model, work);
        std::mem::take(&mut self.delta)
    }

    /// Plans from scratch, starting from the entries found in a switch, so that a controller's restart moves no client.
    /// Only for the first read-back: later the planner's own state is more complete.
    pub fn adopt_entries<'a>(&mut self, model: &Model, held: impl Iterator<Item = &'a Entry>) -> Delta {
        let held: Vec<&Entry> = held.collect();
        // An empty switch has no clients to keep, and planning 100,000 registrations again would delay its first entry.
        if held.is_empty() {
            return self.update(model);
        }

        self.selection = restore::selection(model, held.iter().copied());
        let numbering = restore::numbering(held.into_iter());
        self.start_over_with(model, self.local.clone(), numbering)
    }

    pub(super) fn start_over(&mut self, model: &Model, local: LocalState) -> Delta {
        self.start_over_with(model, local, self.metalinks.endpoint_numbers().clone())
    }

    fn start_over_with(&mut self, model: &Model, local: LocalState, numbering: EndpointNumbers) -> Delta {
        let new =
            Self::resume(self.site.clone(), model, local, &self.selection, numbering, self.groups.with_history_only());
        let mut keys = changed_keys(&self.plan.entries, &new.plan.entries);
        keys.extend(changed_keys(&self.plan.meters, &new.plan.meters));
        let has_static_changes = self.plan.fixtures != new.plan.fixtures || self.plan.punt_rates != new.plan.punt_rates;
        *self = new;
        Delta { keys: keys.into(), has_static_changes }
    }

    fn perform(&mut self, model: &Model, work: AffectedParts) {
        let may_move_routers = work.links || work.access_links || !work.metalinks.is_empty();
        if work.section || work.links || work.access_links {
            self.plan_gateway_entries(model);
        }
        if work.section {
            self.plan_groups(model);
        }
        for group in work.groups {
            self.plan_group(model, group);
        }
        for mli in work.metalinks {
            self.plan_metalink(model, mli);
        }
        if work.access_links {
            self.replan_metalinks(model);
        }
        let mut destinations: BTreeMap<Destination, BTreeSet<RegistrationKey>> = BTreeMap::new();
        for key in work.keys {
            let before = self.planned.get(&key).copied();
            let registered = model.registration(&key);
            match registered {
                Some(registered) => self.plan_router(model, registered),
                None => self.drop_router(&key),
            }
            let now = registered.map(|registered| Destination::served_by(&registered.registration));
            for destination in before.map(|before| before.serves).into_iter().chain(now).flatten() {
                destinations.entry(destination).or_default().insert(key);
            }
        }
        if may_move_routers {
            self.replan_metalink_routers(model);
        }
        let mut moved = BTreeSet::new();
        if work.distances {
            let distances = Distances::new(model, &self.local);
            moved = distances.differing(&self.distances);
            self.distances = distances;
            if !moved.is_empty() {
                self.plan_groups_elsewhere(model);
            }
        }
        if work.all || !moved.is_empty() {
            for (destination, _) in model.destinations() {
                if work.all || model.gateways_serving(destination).any(|gateway| moved.contains(&gateway)) {
                    destinations.entry(destination).or_default();
                }
            }
        }
        // Release set ids that moved to a different destination before any is used.
        for &destination in destinations.keys() {
            self.remove_moved_sets(destination, model.set(destination));
        }
        for (destination, keys) in destinations {
            self.plan_destination(model, destination, &keys);
        }
    }

    pub(super) fn plan_gateway_entries(&mut self, model: &Model) {
        let new = gateway::gateway_entries(&self.site, model, &self.local);
        let old = std::mem::take(&mut self.gateway_entries);
        for key in old.keys().filter(|key| !new.contains_key(key)) {
            self.remove(key);
        }
        for entry in new.values() {
            let meter = match entry {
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
        if let Some(old) = self.planned.insert(key, planned).filter(|old| old.router != registered.router) {
            self.remove_router_entry(old.router, &key);
        }
        self.plan_way_to_router(model, registered);
        self.put(entries::return_source(&key));
    }

    fn drop_router(&mut self, key: &RegistrationKey) {
        if let Some(old) = self.planned.remove(key) {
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

    pub(super) fn put(&mut self, entry: Entry) {
        self.put_metered(entry, None);
    }

    pub(super) fn put_metered(&mut self, entry: Entry, meter: Option<MeterRate>) {
        let key = entry.key();
        let same_meter = match meter {
            Some(rate) => self.plan.meters.insert(key, rate) == Some(rate),
            None => self.plan.meters.remove(&key).is_none(),
        };
        let same = self.plan.entries.insert(key, entry) == Some(entry) && same_meter;
        if !same && self.records_delta {
            self.delta.keys.insert(key);
        }
    }

    pub(super) fn remove(&mut self, key: &Key) {
        if matches!(key, Key::Member(_)) {
            self.groups.member_removals += 1;
        }
        self.plan.meters.remove(key);
        if self.plan.entries.remove(key).is_some() && self.records_delta {
            self.delta.keys.insert(*key);
        }
    }
}

/// The parts of the plan to update after a range of log entries.
#[derive(Debug, Default)]
struct AffectedParts {
    section: bool,
    /// A port's link went down or came up, or the ARP entry of a next hop changed.
    links: bool,
    distances: bool,
    /// Update every destination.
    all: bool,
    keys: BTreeSet<RegistrationKey>,
    metalinks: BTreeSet<Mli>,
    /// Update every metalink.
    access_links: bool,
    groups: BTreeSet<GroupAddress>,
}

impl AffectedParts {
    fn of(changes: Vec<Change>, own: dmux_wire::GatewayId) -> Self {
        let mut work = Self::default();
        for change in changes {
            match change {
                Change::Registration(key) => {
                    work.keys.insert(key);
                }
                Change::Gateway(_) => {
                    work.section = true;
                    work.distances = true;
                }
                Change::Config => {
                    work.section = true;
                    work.all = true;
                }
                Change::Coordinate(_) => work.distances = true,
                Change::Latency(from, to) => work.distances |= from == own || to == own,
                Change::SharedMlis | Change::Filters | Change::Ipv6 => work.section = true,
                Change::Metalink(id) if id.gateway == own => {
                    work.metalinks.insert(id.mli);
                }
                Change::AccessLinks(gateway) => work.access_links |= gateway == own,
                Change::Group(address) => {
                    work.groups.insert(address);
                }
                Change::Owner(_) | Change::Metalink(_) => {}
            }
        }
        work
    }
}

fn changed_keys<K: Ord + Clone, V: PartialEq>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> BTreeSet<K> {
    differing(old, new).cloned().collect()
}
