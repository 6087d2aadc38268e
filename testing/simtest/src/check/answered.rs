//! The rule for all faults: a client whose gateway's switch can reach a live, known router is answered.

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_controller::internal::plan::{Entry, Key};
use dmux_controller::model::peering::PeerCluster;
use dmux_controller::model::{Destination, Model};
use dmux_tables::internal::{RouterAction, RouterIndex, RouterKey};

use super::TemporaryViolation;
use super::plan_destinations::{PlanDestinations, new_clients};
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
    if !world.switch(site).works() {
        return Vec::new();
    }
    let node = &nodes[site];
    let port = |n: usize| world.port(topology::address(n));
    let answers = |n: usize| routers[n].is_running() && port(n).is_some_and(|port| world.net.connects(site, port.home));
    let is_known = |n: usize| {
        let key = topology::key(n);
        let chain = node.histories().chain(&key);
        let is_heard_here = port(n).is_some_and(|port| port.path == site) && !routers[n].may_be_refused;
        let known = node.known(|model| {
            let is_guest = world.setup().home_of(n) != topology::cluster(site);
            let may_register = is_heard_here && model.revoked(&chain).is_none() && (!is_guest || hosts(model, n));
            model.is_held_by(topology::gateway(site), node.process().0)
                && model.owner(topology::gateway(site)).is_some_and(|owner| owner.node == node.process().0)
                && (may_register || model.registration(&key).is_some())
        });
        known == Some(true)
    };
    let starts = |site: Site| (nodes[site].process(), nodes[site].has_announced(), world.switch(site).boot());
    // The text of a violation identifies it, so each change of these begins another one.
    let history = |n: usize| {
        let owner = node.known(|model| {
            let gateway = model.registration(&topology::key(n))?.registration.gateway;
            model
                .gateway(gateway)
                .map(|own| own.unicast)
                .or(model.foreign_gateway(gateway).map(|foreign| foreign.unicast))
        });
        let owner = (0..nodes.len()).find(|other| Some(topology::unicast(*other)) == owner.flatten());
        format!("router {n} (stopped at {:?}, starts of its gateway {:?})", routers[n].stopped(), owner.map(starts))
    };
    let mut violations = Vec::new();
    for n in (0..routers.len()).filter(|n| answers(*n) && is_known(*n)) {
        let protocol = topology::protocol(n);
        for destination in [Destination::any(protocol), Destination { protocol, provider: topology::provider(n) }] {
            let router_at = |to| (0..routers.len()).find(|other| Some(topology::address(*other)) == to);
            let used: Vec<_> = tunnels(world, site, destination).into_iter().map(router_at).collect();
            let failed = used.iter().find(|used| !used.is_some_and(answers));
            if used.is_empty() || failed.is_some() {
                let text = format!(
                    "site {} (starts {:?}) could use router {n}, and sends clients of {destination:?} to {}",
                    site + 1,
                    starts(site),
                    failed.copied().flatten().map_or("no router".to_owned(), history)
                );
                violations.push((text, ANSWERED_WITHIN));
            }
        }
    }
    violations
}

/// Whether a router of a peer may register as a guest.
fn hosts(model: &Model, n: usize) -> bool {
    let destination = Destination { protocol: topology::protocol(n), provider: topology::provider(n) };
    let is_revoked = |peer: &PeerCluster| {
        !peer.revoked.is_empty() && certs::router_keys(n).iter().any(|key| peer.revoked.contains(key))
    };
    model.peers().all(|peer| model.hosts(peer, destination) && !is_revoked(peer))
}

/// The routers to which a switch tunnels new clients; `None` for one that it cannot reach, or whose answers it drops.
pub(super) fn tunnels(world: &World, site: Site, destination: Destination) -> Vec<Option<SocketAddrV4>> {
    let switch = world.switch(site);
    let sources = switch.entries().filter(|entry| matches!(entry, Entry::ReturnSource(..)));
    let returns = PlanDestinations::of(sources).returns;
    let tunnel = |index| match switch.tables().get(&Key::from(RouterKey { router: RouterIndex(index) })) {
        Some(Entry::Router(_, RouterAction::Tunnel { dst, dst_port })) => Some(SocketAddrV4::new(*dst, *dst_port)),
        _ => None,
    };
    let indices = new_clients(switch.tables(), destination);
    indices.into_iter().map(|index| tunnel(index).filter(|router| returns.contains(router))).collect()
}
