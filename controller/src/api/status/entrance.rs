//! A background task for `dmux status`: chooses the anycast addresses that this machine contacts
//! [as a client](crate::entrance), and runs those checks.
//!
//! They test the entrance: the upstream router's route to the anycast prefixes, and its firewall. No other check passes
//! that way. A check means something only if its packets really pass the router, and if no filter of dmux denies them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use dmux_wire::internal::twin;

use super::has_one_address_gateways;
use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::services::DmuxService;
use crate::config::RoutingConfig;
use crate::entrance::{Route, Target, is_redirected, source_beside, source_to};
use crate::internal::Ipv6View;
use crate::internal::model::filters::Service;
use crate::internal::model::{GroupAddress, Model};

/// Pause between two rounds of checks.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of checked groups. Each check takes a socket, and a flow at a gateway.
const MAX_GROUPS: usize = 32;
/// Bits of an IPv6 address that name a host in its network.
const INTERFACE_ID_BITS: u32 = 64;

/// Runs until the controller stops.
pub(super) async fn check(controller: &DmuxService) {
    loop {
        tokio::time::sleep(PAUSE).await;
        let routes = routes(controller).await;
        controller.status_memory.entrance.round(&routes).await;
    }
}

/// The checks of the next round, each with the source address that the kernel would use.
async fn routes(controller: &DmuxService) -> Vec<Route> {
    let file = controller.current_config.borrow().clone();
    // Gateways with one address, such as cloud VMs, have no anycast prefix that an upstream router knows.
    if file.routing.skips_entrance_checks || controller.store.read(|r| has_one_address_gateways(r)) {
        return Vec::new();
    }
    let uplink_networks = UplinkNetworks::of(&file.routing);
    if uplink_networks.ipv4_sources.is_empty() {
        return Vec::new();
    }

    let served = backend::ask_actor(&controller.inputs, |reply| Input::ServedTcpGroups { most: MAX_GROUPS, reply });
    let groups = served.await.unwrap_or_default();
    let candidates = controller.known_state.read(|model| candidates(model, &groups));

    let mut routes = Vec::new();
    for to in candidates {
        let Some(from) = source_to(to.address()) else { continue };
        let route = Route { from, to };
        let passes_router = uplink_networks.contain(from) && !is_redirected(to.address());
        if passes_router && !controller.known_state.read(|model| is_denied(model, route)) {
            routes.push(route);
        }
    }
    routes
}

/// The addresses to check: the one at which routers and servers register, and those of the served TCP `groups`. A group
/// is a load-balanced address and port.
fn candidates(model: &Model, groups: &[GroupAddress]) -> Vec<Target> {
    let mut targets = vec![Target::Registration(model.config().registration)];
    // In a cluster that machines can join with a token, the groups' servers may be such machines. Their idle traffic
    // has to stay low, so no group is checked.
    let takes_tokens = model.issuers().next().is_some();
    if takes_tokens {
        return targets;
    }

    for &group in groups {
        // A group with only an IPv6 address has a hidden IPv4 one, which no network routes.
        if !twin::HIDDEN.contains(*group.address.ip()) {
            targets.push(Target::Group { address: group.address.into(), group });
        }
        let ipv6_address = Ipv6View(model).given().get(group.address.ip()).copied();
        if let Some(ipv6) = ipv6_address {
            targets.push(Target::Group { address: SocketAddr::from((ipv6, group.address.port())), group });
        }
    }
    targets
}

fn is_denied(model: &Model, route: Route) -> bool {
    match route.to {
        Target::Registration(_) => false,
        Target::Group { group, .. } => model.denied_by(Service::Group(group), route.from).is_some(),
    }
}

/// The networks that this machine shares with the gateway's uplinks. Only a check from an address in them stands for a
/// client, because a management network need not reach the services.
struct UplinkNetworks<'a> {
    /// Its addresses in the networks of the gateway's next hops.
    ipv4_sources: Vec<IpAddr>,
    routing: &'a RoutingConfig,
}

impl<'a> UplinkNetworks<'a> {
    fn of(routing: &'a RoutingConfig) -> Self {
        let ipv4_sources = routing.next_hop_addresses.values().filter_map(|hop| source_beside(*hop)).collect();
        Self { ipv4_sources, routing }
    }

    fn contain(&self, source: IpAddr) -> bool {
        let IpAddr::V6(source) = source else { return self.ipv4_sources.contains(&source) };
        let mut of_gateway = self.routing.ipv6.iter().flat_map(|site| &site.addresses);
        of_gateway.any(|address| address.to_bits() >> INTERFACE_ID_BITS == source.to_bits() >> INTERFACE_ID_BITS)
    }
}
