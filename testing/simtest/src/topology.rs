//! The fixed addresses and ids of a simulation. Sites and routers are numbered from 0, and all else follows from the
//! number. Logs and messages name sites by that number. Only the ids of gateways and of Raft's nodes begin at 1.
//!
//! A *site* has one gateway: a switch with its controller. Three sites form a cluster. A *router* registers at a
//! gateway for one protocol, and belongs to one *provider*, the organisation that runs it. The servers of an anycast
//! group take their addresses from the same series as routers.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;

use dmux_controller::model::RegistrationKey;
use dmux_controller::model::{GroupAddress, Transport};
use dmux_wire::{GatewayId, ProtocolId, ProviderId};

/// Number of a site, from 0.
pub type Site = usize;

/// The anycast address at which routers register and servers join.
pub const REGISTRATION: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 2), dmux_wire::DMUX_PORT);
/// The switch port that leads to the Internet.
pub const UPSTREAM_PORT: u16 = 1;
/// The switch port of each site's own LAN, the *access link*, on which its endpoint is.
pub const ACCESS_PORT: u16 = 2;
/// The name of each access link.
pub const ACCESS_LINK: &str = "a";

/// Number of sites of each cluster.
pub const CLUSTER_SITES: usize = 3;

/// Maximum number of clusters.
pub const MAX_CLUSTERS: usize = 3;

/// Number of a site's cluster, from 0.
pub fn cluster(site: Site) -> usize {
    site / CLUSTER_SITES
}

/// Gateway id of a site. All clusters have the same ids.
pub fn gateway(site: Site) -> GatewayId {
    GatewayId(u16::try_from(site % CLUSTER_SITES + 1).unwrap_or(0))
}

/// A gateway's unicast address.
pub fn gateway_address(site: Site) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, u8::try_from(site + 1).unwrap_or(u8::MAX))
}

/// Maximum number of routers.
pub const MAX_ROUTERS: usize = 6;

/// The port of all routers and servers.
pub const HOST_PORT: u16 = 4000;

/// Address and port of the `n`th router, or of the server with this number.
pub fn address(n: usize) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 100 + u8::try_from(n).unwrap_or(0)), HOST_PORT)
}

/// The protocols that routers serve.
pub const PROTOCOLS: [ProtocolId; 2] = [ProtocolId(41), ProtocolId(42)];

/// Protocol of the `n`th router.
pub fn protocol(n: usize) -> ProtocolId {
    ProtocolId(if n % 3 == 2 { 42 } else { 41 })
}

/// Provider of the `n`th router.
pub fn provider(n: usize) -> ProviderId {
    ProviderId(if n.is_multiple_of(2) { 7 } else { 8 })
}

/// Registration key of the `n`th router.
pub fn router_key(n: usize) -> RegistrationKey {
    RegistrationKey { protocol: protocol(n), router: address(n) }
}

/// The number of the first server. Servers are numbered after the routers, so that their addresses differ.
pub const FIRST_SERVER: usize = MAX_ROUTERS;

/// Numbers of the servers of the group, for [`address`].
pub const SERVERS: Range<usize> = FIRST_SERVER..FIRST_SERVER + 3;

/// The anycast group of a run.
pub fn group(transport: Transport) -> GroupAddress {
    GroupAddress { address: SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 10), 80), transport }
}
