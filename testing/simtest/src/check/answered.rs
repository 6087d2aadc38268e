//! An invariant for all faults: a client is answered if its gateway's switch can reach a live router that the gateway
//! knows. `Checks::during` checks it for each *site*, which is one switch with its controller.
//!
//! No clients are simulated. The check reads from the switch's tables to which routers it would tunnel new clients, and
//! compares them with the routers that really run and are reachable. Routers are numbered, and `n` is such a number. A
//! *destination* is what a client asks for: a protocol, and either one provider of routers or any.
//!
//! A violation is allowed for [`ANSWERED_WITHIN`], and is known by its text. The texts include the restarts of the
//! gateways concerned, so that each restart begins that time anew.

use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_controller::internal::plan::{Entry, Key};
use dmux_controller::model::peering::PeerCluster;
use dmux_controller::model::{Destination, Model};
use dmux_tables::internal::{RouterAction, RouterIndex, RouterKey};

use super::TemporaryViolation;
use super::plan_destinations::{PlanDestinations, routers_of_new_clients};
use crate::certs;
use crate::node::Node;
use crate::router::Router;
use crate::topology::{self, Site};
use crate::world::World;

/// Maximum time without an answer, with default timers. It counts from the failure of the router that has the clients,
/// and from each restart of this gateway or that router's. It stands above the sum of a router's longest pause (10 s)
/// and the longest pause before the retry of a refused update (5 s).
pub(super) const ANSWERED_WITHIN: Duration = Duration::from_secs(16);

/// The destinations whose new clients get no answer at a site, each with a router that could answer them.
pub(super) fn unanswered_clients(
    world: &World,
    site: Site,
    nodes: &[Node],
    routers: &[Router],
) -> Vec<TemporaryViolation> {
    if !world.switch(site).is_healthy() {
        return Vec::new();
    }

    let check = SiteCheck { world, site, nodes, routers };
    let mut violations = Vec::new();
    for n in 0..routers.len() {
        if check.answers(n) && check.is_known(n) {
            let protocol = topology::protocol(n);
            violations.extend(check.unanswered(n, Destination::any(protocol)));
            violations.extend(check.unanswered(n, Destination { protocol, provider: topology::provider(n) }));
        }
    }
    violations
}

/// The routers, as seen from one site.
struct SiteCheck<'a> {
    world: &'a World,
    site: Site,
    nodes: &'a [Node],
    routers: &'a [Router],
}

impl SiteCheck<'_> {
    /// Whether a router runs, and is reachable from the site.
    fn answers(&self, n: usize) -> bool {
        self.routers[n].is_running() && self.world.reaches(self.site, topology::address(n))
    }

    /// Whether the site's controller is in charge of its gateway, and either has the router's registration or could
    /// accept it now.
    fn is_known(&self, n: usize) -> bool {
        let node = &self.nodes[self.site];
        let key = topology::router_key(n);
        let chain = node.history().certificate_keys(&key);
        let is_routed_here =
            self.world.uplink(topology::address(n)).is_some_and(|uplink| uplink.routed_to == self.site);
        let is_heard = is_routed_here && !self.routers[n].may_be_refused;
        // A guest is a router of another cluster's operator.
        let is_guest = self.world.setup().cluster_of_router(n) != topology::cluster(self.site);

        let is_known = node.read_serving_state(|model| {
            let may_register = is_heard && model.revoked(&chain).is_none() && (!is_guest || admits_guest(model, n));
            node.owns_gateway(model) && (may_register || model.registration(&key).is_some())
        });
        is_known == Some(true)
    }

    /// A violation if the switch sends new clients of a destination nowhere, or to a router that does not answer. The
    /// router `usable` could answer them.
    fn unanswered(&self, usable: usize, destination: Destination) -> Option<TemporaryViolation> {
        let used = tunnels_of_new_clients(self.world, self.site, destination);
        let router_at = |to| (0..self.routers.len()).find(|n| Some(topology::address(*n)) == to);
        let first_failing =
            used.iter().map(|to| router_at(*to)).find(|router| !router.is_some_and(|n| self.answers(n)));
        let target = match first_failing {
            Some(Some(n)) => self.describe_router(n),
            // All tunnels lead to routers that answer.
            None if !used.is_empty() => return None,
            // There is no tunnel, or one leads to no router.
            _ => "no router".to_owned(),
        };

        let text = format!(
            "site {} (starts {:?}) could use router {usable}, and sends clients of {destination:?} to {target}",
            self.site,
            self.restart_marker(self.site),
        );
        Some(TemporaryViolation::new(text, ANSWERED_WITHIN))
    }

    /// A router with its last stop and its gateway's starts. Each change of this text begins another violation.
    fn describe_router(&self, n: usize) -> String {
        let gateway = self.nodes[self.site].read_serving_state(|model| address_of_routers_gateway(model, n)).flatten();
        let starts =
            gateway.and_then(|address| self.world.site_of_gateway(address)).map(|site| self.restart_marker(site));
        format!("router {n} (stopped at {:?}, starts of its gateway {starts:?})", self.routers[n].stopped_at())
    }

    /// A value for the texts, which changes when a site's controller or switch restarts.
    fn restart_marker(&self, site: Site) -> impl Debug + use<> {
        let node = &self.nodes[site];
        (node.process(), node.may_write_switch(), self.world.switch(site).start_number())
    }
}

/// The address of the gateway at which a router is registered, in this cluster or in a peer.
fn address_of_routers_gateway(model: &Model, n: usize) -> Option<Ipv4Addr> {
    let gateway = model.registration(&topology::router_key(n))?.registration.gateway;
    match model.gateway(gateway) {
        Some(own) => Some(own.unicast),
        None => model.foreign_gateway(gateway).map(|foreign| foreign.unicast),
    }
}

/// Whether a router of a peer may register as a guest.
fn admits_guest(model: &Model, n: usize) -> bool {
    let destination = Destination { protocol: topology::protocol(n), provider: topology::provider(n) };
    let is_revoked = |peer: &PeerCluster| {
        !peer.revoked.is_empty() && certs::router_keys(n).iter().any(|key| peer.revoked.contains(key))
    };
    model.peers().all(|peer| model.hosts(peer, destination) && !is_revoked(peer))
}

/// The addresses to which a switch tunnels new clients of a destination. `None` stands for a router for which the
/// switch lacks the tunnel's entry, or the entry that admits its answers.
pub(super) fn tunnels_of_new_clients(world: &World, site: Site, destination: Destination) -> Vec<Option<SocketAddrV4>> {
    let switch = world.switch(site);
    let sources = switch.entries().filter(|entry| matches!(entry, Entry::ReturnSource(..)));
    let answering = PlanDestinations::of(sources).answer_sources;

    let mut tunnels = Vec::new();
    for index in routers_of_new_clients(switch.tables(), destination) {
        let router = match switch.tables().get(&Key::from(RouterKey { router: RouterIndex(index) })) {
            Some(Entry::Router(_, RouterAction::Tunnel { dst, dst_port })) => Some(SocketAddrV4::new(*dst, *dst_port)),
            _ => None,
        };
        tunnels.push(router.filter(|router| answering.contains(router)));
    }
    tunnels
}
