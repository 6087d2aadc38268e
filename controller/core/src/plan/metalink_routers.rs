//! Plans how the switch reaches a protocol router: by a UDP tunnel, or by a metalink.
//!
//! A *metalink* is the virtual link of a host on an access LAN (an *endpoint*) to the network of one protocol (a
//! *metanet*), and its *MLI* identifies it. A router on such a host asks for its metalink to be used by registering
//! with the port [`METALINK_ROUTER_PORT`]. It also has to be a next hop in the gateway's configuration, because the
//! planner finds the metalink from the router's address:
//!
//! ```text
//! address ──host route──▶ next hop ──port, MAC──▶ endpoint ──▶ its metalink to a metanet that the router serves
//! ```
//!
//! Other gateways tunnel to the router's address, and so does this one while there is no metalink. The table `router`
//! has the way to a router, and `return_source` accepts its answers.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{RouterAction, RouterKey};
use dmux_wire::internal::METALINK_ROUTER_PORT;

use super::{Entry, Planner, entries};
use crate::model::{
    Destination, Endpoint, Ipv4Prefix, MetalinkId, Mli, Model, Registered, RegistrationKey, RouterIndex,
};

impl Planner {
    /// Plans the `router` entry of a registration, and the `return_source` of its metalink.
    pub(super) fn plan_way_to_router(&mut self, model: &Model, registered: &Registered) {
        let key = registered.registration.key;
        if key.router.port() != METALINK_ROUTER_PORT {
            self.put(entries::router(registered.router, key.router));
            return;
        }

        let mli = self.metalink_of_router(model, registered);
        if self.metalink_routers.get(&key) != Some(&mli) {
            self.drop_metalink_of_router(&key);
            self.metalink_routers.insert(key, mli);
        }
        self.put(self.router_entry(registered.router, &key));
        if let Some(mli) = mli {
            self.put(entries::return_source(&self.key_as_metalink_source(&key, mli)));
        }
    }

    /// The `router` entry that was last planned for a registration.
    pub(super) fn router_entry(&self, router: RouterIndex, key: &RegistrationKey) -> Entry {
        // The map has all routers that ask for a metalink, with `None` while they have none.
        let metalink = self.metalink_routers.get(key).copied().flatten();
        let Some(mli) = metalink.and_then(|mli| dmux_tables::Mli::new(mli.0)) else {
            return entries::router(router, key.router);
        };
        let action = RouterAction::ToMetalink { mli, gateway: self.local.gateway };
        (RouterKey { router: entries::switch_router_index(router) }, action).into()
    }

    /// Plans all routers that ask for a metalink again, after metalinks or next hops have changed.
    pub(super) fn replan_metalink_routers(&mut self, model: &Model) {
        let routers: Vec<_> = self.metalink_routers.keys().filter_map(|key| model.registration(key)).collect();
        for registered in routers {
            self.plan_way_to_router(model, registered);
        }
    }

    /// Forgets a router's metalink, and stops accepting answers from that metalink unless another router uses it.
    pub(super) fn drop_metalink_of_router(&mut self, key: &RegistrationKey) {
        let Some(Some(mli)) = self.metalink_routers.remove(key) else { return };
        // A host with several addresses has one metalink for its routers.
        if !self.metalink_routers.values().any(|other| *other == Some(mli)) {
            self.remove(&entries::return_source_key(&self.key_as_metalink_source(key, mli)));
        }
    }

    /// A router's key with the source that the program gives to frames from a metalink: the MLI as the address, and the
    /// gateway's id as the port (p4src/normalise.p4).
    fn key_as_metalink_source(&self, key: &RegistrationKey, mli: Mli) -> RegistrationKey {
        RegistrationKey { router: SocketAddrV4::new(Ipv4Addr::from_bits(mli.0), self.local.gateway.0), ..*key }
    }

    /// The metalink by which this gateway can reach a router, if there is one.
    fn metalink_of_router(&self, model: &Model, registered: &Registered) -> Option<Mli> {
        let site = &self.site.config;
        let address = *registered.registration.key.router.ip();
        let route = site.routes.iter().find(|route| route.prefix == Ipv4Prefix::host(address))?;
        let [name] = &route.next_hops[..] else { return None };
        let hop = site.next_hops.get(name)?;
        // A next hop has an ARP entry unless the configuration gives its MAC address.
        let mac = match self.local.next_hops.get(name) {
            Some(arp_entry) => arp_entry.mac?,
            None => hop.mac,
        };

        let served_metanets = Destination::served_by(&registered.registration);
        self.metalinks.of_endpoint(&Endpoint { port: hop.port, mac }).find(|&mli| {
            let metalink = model.metalink(MetalinkId { gateway: self.local.gateway, mli });
            metalink.is_some_and(|metalink| served_metanets.contains(&metalink.metanet))
        })
    }
}
