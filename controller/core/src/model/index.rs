//! Indexes of the registrations of protocol routers. They are derived from the state: not in snapshots, and rebuilt on
//! restore.
//!
//! They answer the queries of `state.rs` without a scan of all registrations. `register.rs` removes and inserts a
//! registration here whenever it changes. No map keeps an empty set or a count of zero, so the presence of a key is
//! itself an answer.
//!
//! A *destination* is what a client asks for: a protocol, of one provider or of any. So each registration *serves* two
//! destinations. A *draining* router gets no new clients. The gateways of *peers*, other operators' clusters, are
//! listed under an *alias*: a gateway id that is free in this cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_wire::GatewayId;

use super::id_allocator::IdAllocator;
use super::{Destination, MAX_REGISTRATIONS, Registered, RegistrationKey};

/// Registrations by destination and gateway, and the router indices and destinations in use.
#[derive(Debug, Clone)]
pub(super) struct Index {
    /// The registrations that serve each destination, by gateway.
    serving: BTreeMap<Destination, BTreeMap<GatewayId, BTreeSet<RegistrationKey>>>,
    by_gateway: BTreeMap<GatewayId, BTreeSet<RegistrationKey>>,
    /// The free router indices.
    free_routers: IdAllocator,
    draining: BTreeSet<RegistrationKey>,
    /// Number of draining registrations by destination and gateway, without zeros.
    draining_counts: BTreeMap<Destination, BTreeMap<GatewayId, usize>>,
    /// Registrations whose round trip from their gateway is known, ordered by it, in µs.
    by_rtt: BTreeMap<Destination, BTreeMap<GatewayId, BTreeSet<(u32, RegistrationKey)>>>,
    /// The gateways of this cluster and of its peers, by unicast address.
    gateways_by_address: BTreeMap<Ipv4Addr, GatewayId>,
}

impl Default for Index {
    fn default() -> Self {
        Self {
            serving: BTreeMap::new(),
            by_gateway: BTreeMap::new(),
            free_routers: IdAllocator::new(MAX_REGISTRATIONS as u32),
            draining: BTreeSet::new(),
            draining_counts: BTreeMap::new(),
            by_rtt: BTreeMap::new(),
            gateways_by_address: BTreeMap::new(),
        }
    }
}

impl Index {
    /// Adds a registration. `rtt_us` is the round trip from its gateway, if known.
    pub(super) fn insert(&mut self, registered: &Registered, rtt_us: Option<u32>) {
        let registration = &registered.registration;
        self.free_routers.take(registered.router.0);
        if registration.draining.is_some() {
            self.draining.insert(registration.key);
        }
        self.by_gateway.entry(registration.gateway).or_default().insert(registration.key);

        for destination in Destination::served_by(registration) {
            let gateways = self.serving.entry(destination).or_default();
            gateways.entry(registration.gateway).or_default().insert(registration.key);
            if registration.draining.is_some() {
                *self.draining_counts.entry(destination).or_default().entry(registration.gateway).or_default() += 1;
            }
        }
        self.update_rtt(registered, None, rtt_us);
    }

    /// Updates the round trip between a registration and its gateway.
    pub(super) fn update_rtt(&mut self, registered: &Registered, old: Option<u32>, new: Option<u32>) {
        let registration = &registered.registration;
        let gateway = registration.gateway;
        let key = registration.key;
        for destination in Destination::served_by(registration) {
            if let Some(old) = old
                && let Some(gateways) = self.by_rtt.get_mut(&destination)
            {
                remove_from_gateway(gateways, gateway, &(old, key));
                if gateways.is_empty() {
                    self.by_rtt.remove(&destination);
                }
            }
            if let Some(new) = new {
                let gateways = self.by_rtt.entry(destination).or_default();
                gateways.entry(gateway).or_default().insert((new, key));
            }
        }
    }

    /// The registrations at a gateway that serve a destination and whose round trip is known, the closest first.
    pub(super) fn closest(
        &self,
        destination: Destination,
        gateway: GatewayId,
    ) -> impl Iterator<Item = &(u32, RegistrationKey)> {
        self.by_rtt.get(&destination).and_then(|gateways| gateways.get(&gateway)).into_iter().flatten()
    }

    /// Whether any registration that serves the destination drains.
    pub(super) fn drains(&self, destination: Destination) -> bool {
        self.draining_counts.contains_key(&destination)
    }

    /// Whether all registrations at the gateway that serve the destination drain.
    pub(super) fn all_drain(&self, destination: Destination, gateway: GatewayId) -> bool {
        let draining = self.draining_counts.get(&destination).and_then(|gateways| gateways.get(&gateway));
        let serving = self.serving.get(&destination).and_then(|gateways| gateways.get(&gateway));
        draining.copied().unwrap_or(0) == serving.map_or(0, BTreeSet::len)
    }

    /// Removes a registration. `rtt_us` is the round trip with which it is in the index.
    pub(super) fn remove(&mut self, registered: &Registered, rtt_us: Option<u32>) {
        let registration = &registered.registration;
        self.free_routers.release(registered.router.0);
        self.draining.remove(&registration.key);
        self.update_rtt(registered, rtt_us, None);
        remove_from_gateway(&mut self.by_gateway, registration.gateway, &registration.key);

        for destination in Destination::served_by(registration) {
            if let Some(gateways) = self.serving.get_mut(&destination) {
                remove_from_gateway(gateways, registration.gateway, &registration.key);
                if gateways.is_empty() {
                    self.serving.remove(&destination);
                }
            }
            if registration.draining.is_some() {
                self.remove_draining(destination, registration.gateway);
            }
        }
    }

    fn remove_draining(&mut self, destination: Destination, gateway: GatewayId) {
        let Some(gateways) = self.draining_counts.get_mut(&destination) else { return };
        if let Some(count) = gateways.get_mut(&gateway) {
            *count -= 1;
            if *count == 0 {
                gateways.remove(&gateway);
            }
        }
        if gateways.is_empty() {
            self.draining_counts.remove(&destination);
        }
    }

    /// The registrations that drain.
    pub(super) fn draining(&self) -> impl Iterator<Item = &RegistrationKey> {
        self.draining.iter()
    }

    /// Whether any registration serves the destination.
    pub(super) fn is_served(&self, destination: Destination) -> bool {
        self.serving.contains_key(&destination)
    }

    /// The gateways with a registration that serves the destination.
    pub(super) fn gateways_serving(&self, destination: Destination) -> impl Iterator<Item = GatewayId> {
        self.serving.get(&destination).into_iter().flat_map(|gateways| gateways.keys().copied())
    }

    /// The registrations at a gateway that serve the destination.
    pub(super) fn serving(
        &self,
        destination: Destination,
        gateway: GatewayId,
    ) -> impl Iterator<Item = &RegistrationKey> {
        self.serving.get(&destination).and_then(|gateways| gateways.get(&gateway)).into_iter().flatten()
    }

    /// Number of registrations that serve a destination, by gateway.
    pub(super) fn counts(&self, destination: Destination) -> impl Iterator<Item = (GatewayId, usize)> {
        self.serving.get(&destination).into_iter().flatten().map(|(&gateway, keys)| (gateway, keys.len()))
    }

    /// All registrations at a gateway.
    pub(super) fn keys_at(&self, gateway: GatewayId) -> impl Iterator<Item = &RegistrationKey> {
        self.by_gateway.get(&gateway).into_iter().flatten()
    }

    /// The gateways with a registration.
    pub(super) fn gateways(&self) -> impl Iterator<Item = GatewayId> {
        self.by_gateway.keys().copied()
    }

    /// The gateway of this cluster, or the alias of a peer's gateway, with this unicast address.
    pub(super) fn gateway_at(&self, address: Ipv4Addr) -> Option<GatewayId> {
        self.gateways_by_address.get(&address).copied()
    }

    /// Updates a gateway's address. An old one that another id has taken stays with that id.
    pub(super) fn set_gateway_address(&mut self, id: GatewayId, old: Option<Ipv4Addr>, new: Option<Ipv4Addr>) {
        if let Some(old) = old
            && self.gateway_at(old) == Some(id)
        {
            self.gateways_by_address.remove(&old);
        }
        if let Some(new) = new {
            self.gateways_by_address.insert(new, id);
        }
    }

    /// Number of registrations at a gateway.
    pub(super) fn count_at(&self, gateway: GatewayId) -> usize {
        self.by_gateway.get(&gateway).map_or(0, BTreeSet::len)
    }

    /// The first unused router index after `last`, with wrap-around.
    pub(super) fn free_router(&self, last: u32) -> Option<u32> {
        self.free_routers.after(last)
    }
}

/// The first number of `1..=limit` after `last` that is not `taken`, with wrap-around. `used` is the number of taken
/// ones, which saves the search if all are.
pub(super) fn first_free_after(last: u32, limit: u32, used: usize, taken: impl Fn(u32) -> bool) -> Option<u32> {
    if used >= limit as usize {
        return None;
    }
    let after = last.min(limit);
    (after + 1..=limit).chain(1..=after).find(|&index| !taken(index))
}

/// Removes an element from a gateway's set, and the set with its last element.
fn remove_from_gateway<T: Ord>(map: &mut BTreeMap<GatewayId, BTreeSet<T>>, gateway: GatewayId, key: &T) {
    if let Some(keys) = map.get_mut(&gateway) {
        keys.remove(key);
        if keys.is_empty() {
            map.remove(&gateway);
        }
    }
}
