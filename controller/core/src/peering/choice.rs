//! Chooses the routers that the exporter sends to a *peer*, another operator's cluster: a bounded set for each
//! destination, that is each protocol and provider. A *site* is a gateway of this cluster. A *guest* is a router with
//! the peer's certificates that has registered here; the peer gets its guests even if their destination is not
//! exported.
//!
//! The set depends on the replicated state only, so a peer that connects to another controller of this cluster keeps
//! its routers. Sites are ranked by a hash with the peer's id: a sample that is stable, the same for all destinations,
//! and different for each peer.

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

/// A router that the peer gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChosenRouter {
    pub key: RegistrationKey,
    /// The router only keeps its clients.
    pub is_draining: bool,
}

/// The inputs of the choice for one peer.
pub(super) struct Choice<'a> {
    model: &'a Model,
    peer: &'a PeerCluster,
    subscription: &'a Subscription,
    /// Draining routers, and those that are suppressed because they flap. The peer gets both as draining, so they keep
    /// only their clients.
    leaving: BTreeMap<(Destination, GatewayId), BTreeSet<RegistrationKey>>,
}

impl<'a> Choice<'a> {
    /// Prepares the choice at a time, which decides the suppressions.
    pub fn new(model: &'a Model, peer: &'a PeerCluster, subscription: &'a Subscription, unix_ms: u64) -> Self {
        let suppressed = model.suppressed(unix_ms).filter_map(|(key, _)| model.registration(&key));
        let mut leaving = BTreeMap::<_, BTreeSet<_>>::new();
        for Registered { registration, .. } in model.draining().chain(suppressed) {
            // The second destination is that of "any provider".
            let [destination, _] = Destination::served_by(registration);
            leaving.entry((destination, registration.gateway)).or_default().insert(registration.key);
        }
        Self { model, peer, subscription, leaving }
    }

    /// Whether this cluster offers the destination to the peer, and the peer has asked for it.
    fn is_exported(&self, destination: Destination) -> bool {
        covers(&self.peer.settings.exports, destination) && covers(&self.subscription.imports, destination)
    }

    /// The gateways of this cluster with routers of a destination. Those of other peers are left out.
    fn own_sites(&self, destination: Destination) -> impl Iterator<Item = GatewayId> {
        self.model.gateways_serving(destination).filter(|gateway| self.model.gateway(*gateway).is_some())
    }

    /// The destinations that are exported to the peer, or that may have its guests.
    pub fn destinations(&self) -> Vec<Destination> {
        let limit = MAX_EXPORTED_DESTINATIONS.min(self.subscription.max_routers as usize);
        let all = self.model.destinations().map(|(destination, _)| destination);
        all.filter(|destination| self.is_wanted(*destination)).take(limit).collect()
    }

    fn is_wanted(&self, destination: Destination) -> bool {
        // The destination "any provider" needs no export, because each of its routers is also listed under its own
        // provider.
        if destination.provider == ProviderId::ANY {
            return false;
        }
        let admits_guests = || self.model.hosts(self.peer, destination);
        let may_have_guests = !self.peer.guests.is_empty() && admits_guests();
        (self.is_exported(destination) || may_have_guests) && self.own_sites(destination).next().is_some()
    }

    /// At most `limit` routers of a destination. Sites take turns: the best router of each site comes first, then the
    /// second best of each, and so on.
    pub fn routers(&self, destination: Destination, limit: usize) -> Vec<ChosenRouter> {
        let mut sites: Vec<_> = self.own_sites(destination).collect();
        sites.sort_by_cached_key(|gateway| mix(self.peer.description.cluster.0 ^ u64::from(gateway.0)));

        let mut ranked = Vec::new();
        let mut serving_sites = 0;
        // A site that has only draining routers is sent, but does not count towards `MAX_SITES`. So up to twice as many
        // sites are visited.
        for gateway in sites.into_iter().take(2 * MAX_SITES) {
            let routers = self.at_site(destination, gateway);
            if routers.first().is_some_and(|best| !best.is_draining) {
                serving_sites += 1;
            }
            ranked.extend(routers.into_iter().enumerate());
            if serving_sites == MAX_SITES {
                break;
            }
        }

        ranked.sort_by_key(|(turn, _)| *turn);
        ranked.into_iter().take(limit).map(|(_, router)| router).collect()
    }

    /// The serving routers, the closest to their gateway first, and then the draining ones.
    fn at_site(&self, destination: Destination, gateway: GatewayId) -> Vec<ChosenRouter> {
        let is_exported = self.is_exported(destination);
        // The peer verifies each router by its signed request, so a router without one cannot be sent.
        let qualifies = |key: &RegistrationKey| {
            (is_exported || self.peer.guests.contains_key(key)) && self.model.signed_registration(key).is_some()
        };
        let none = BTreeSet::new();
        let leaving = self.leaving.get(&(destination, gateway)).unwrap_or(&none);

        let measured = self.model.closest(destination, gateway).map(|(_, registered)| registered.registration.key);
        let all = self.model.serving(destination, gateway).map(|registered| registered.registration.key);
        let unmeasured = all.filter(|key| self.model.router_rtt(key).is_none());
        let serving = measured.chain(unmeasured).filter(|key| qualifies(key) && !leaving.contains(key));
        let draining = leaving.iter().copied().filter(qualifies);

        let mut chosen = Vec::new();
        chosen.extend(serving.take(MAX_ROUTERS_PER_SITE).map(|key| ChosenRouter { key, is_draining: false }));
        chosen.extend(draining.take(MAX_ROUTERS_PER_SITE).map(|key| ChosenRouter { key, is_draining: true }));
        chosen
    }
}
