//! The routers that a peer gets: a bounded set for each destination.
//!
//! The set depends on the replicated state only, so a peer that connects to another listener keeps its routers. Sites
//! are ranked by a hash with the peer's id: a sample that is stable, the same for all destinations, and different for
//! each peer.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::splitmix::mix;
use dmux_wire::{GatewayId, ProviderId};

use super::Subscription;
use crate::model::peering::{PeerCluster, covers};
use crate::model::{Destination, Model, Registered, RegistrationKey};

/// Maximum number of destinations, each with one provider, that one peer gets.
pub const MAX_EXPORTED_DESTINATIONS: usize = 64;

/// Maximum number of gateways with serving routers of one destination.
pub const MAX_SITES: usize = 32;

/// Maximum number of serving routers of one destination at one gateway, and again of draining ones.
pub const MAX_ROUTERS_PER_SITE: usize = 8;

/// The inputs of the choice for one peer.
pub(super) struct Choice<'a> {
    model: &'a Model,
    peer: &'a PeerCluster,
    subscription: &'a Subscription,
    /// Draining and suppressed routers. The peer gets both as draining, so they keep only their clients.
    leaving: BTreeMap<(Destination, GatewayId), BTreeSet<RegistrationKey>>,
}

impl<'a> Choice<'a> {
    pub fn new(model: &'a Model, peer: &'a PeerCluster, subscription: &'a Subscription, unix_ms: u64) -> Self {
        let suppressed = model.suppressed(unix_ms).filter_map(|(key, _)| model.registration(&key));
        let mut leaving = BTreeMap::<_, BTreeSet<_>>::new();
        for Registered { registration, .. } in model.draining().chain(suppressed) {
            let [destination, _] = Destination::served_by(registration);
            leaving.entry((destination, registration.gateway)).or_default().insert(registration.key);
        }
        Self { model, peer, subscription, leaving }
    }

    fn is_exported(&self, destination: Destination) -> bool {
        covers(&self.peer.settings.exports, destination) && covers(&self.subscription.imports, destination)
    }

    fn own_sites(&self, destination: Destination) -> impl Iterator<Item = GatewayId> {
        self.model.gateways_serving(destination).filter(|gateway| self.model.gateway(*gateway).is_some())
    }

    /// The destinations that are exported to the peer, or that may have its guests.
    pub fn destinations(&self) -> Vec<Destination> {
        let may_have_guests = |destination| !self.peer.guests.is_empty() && self.model.hosts(self.peer, destination);
        let all = self.model.destinations().map(|(destination, _)| destination);
        all.filter(|destination| destination.provider != ProviderId::ANY)
            .filter(|destination| self.is_exported(*destination) || may_have_guests(*destination))
            .filter(|destination| self.own_sites(*destination).next().is_some())
            .take(MAX_EXPORTED_DESTINATIONS.min(self.subscription.max_routers as usize))
            .collect()
    }

    /// At most `limit` routers of a destination, each with whether it drains. Sites take turns.
    pub fn routers(&self, destination: Destination, limit: usize) -> Vec<(RegistrationKey, bool)> {
        let mut sites: Vec<_> = self.own_sites(destination).collect();
        sites.sort_by_cached_key(|gateway| mix(self.peer.description.cluster.0 ^ u64::from(gateway.0)));
        let mut ranked = Vec::new();
        let mut serving_sites = 0;
        // Sites with draining routers only stay in the sample, and as many others join it.
        for gateway in sites.into_iter().take(2 * MAX_SITES) {
            let routers = self.at_site(destination, gateway);
            serving_sites += usize::from(routers.first().is_some_and(|(_, is_draining)| !is_draining));
            ranked.extend(routers.into_iter().enumerate());
            if serving_sites == MAX_SITES {
                break;
            }
        }
        ranked.sort_by_key(|(turn, _)| *turn);
        ranked.into_iter().take(limit).map(|(_, router)| router).collect()
    }

    /// The serving routers, the closest to their gateway first, and then the draining ones.
    fn at_site(&self, destination: Destination, gateway: GatewayId) -> Vec<(RegistrationKey, bool)> {
        let is_exported = self.is_exported(destination);
        let qualifies = |key: &RegistrationKey| {
            (is_exported || self.peer.guests.contains_key(key)) && self.model.signed_registration(key).is_some()
        };
        let none = BTreeSet::new();
        let leaving = self.leaving.get(&(destination, gateway)).unwrap_or(&none);
        let measured = self.model.closest(destination, gateway).map(|(_, registered)| registered.registration.key);
        let all = self.model.serving(destination, gateway).map(|registered| registered.registration.key);
        let unmeasured = all.filter(|key| self.model.router_rtt(key).is_none());
        let serving = measured.chain(unmeasured).filter(|key| qualifies(key) && !leaving.contains(key));
        let draining = leaving.iter().copied().filter(qualifies).take(MAX_ROUTERS_PER_SITE);
        serving.take(MAX_ROUTERS_PER_SITE).map(|key| (key, false)).chain(draining.map(|key| (key, true))).collect()
    }
}
