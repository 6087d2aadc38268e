//! The access links and the metanet that simulated operators create, and the metalink that each simulated endpoint
//! requests.
//!
//! An *access link* is the capacity of a site's LAN. A *metanet* is a network that endpoints on such a LAN can join,
//! and a *metalink* is one endpoint's leased share of the link, towards one metanet.
//!
//! The link here has room for exactly one metalink. So if a controller ever leaks one, the endpoint's next request
//! fails, and the run notices.

use dmux_controller::model::{AccessLink, Admission, Destination, LinkKey, Metanet};
use dmux_host::endpoint::MetalinkRequest;
use dmux_wire::metalink::{Lease, MetanetId};
use dmux_wire::{MacAddr, ProtocolId, ProviderId};

use crate::topology::{ACCESS_LINK, Site, gateway};

/// Rate of each endpoint's metalink, bit/s.
pub const RATE: u64 = 15_000_000;
/// Capacity of an access link: just above one metalink's rate, so that a leaked one leaves no room for the next.
const CAPACITY: u64 = RATE + 1;
/// An access link offers a short and a long lease. Runs in which endpoints crash request the short one, so that a dead
/// endpoint's metalink ends within the run.
pub const SHORT_LEASE_MS: u64 = 10_000;
/// The long lease, which outlasts the outage of a controller.
pub const LONG_LEASE_MS: u64 = 60_000;
/// A metanet is named by the number of its protocol.
const METANET: ProtocolId = ProtocolId(41);

/// MAC address of a site's endpoint.
pub fn endpoint_mac(site: Site) -> MacAddr {
    MacAddr([2, 0, 0, 0, 9, u8::try_from(site).unwrap_or(u8::MAX)])
}

/// Name of a site's access link.
pub fn link_key(site: Site) -> LinkKey {
    LinkKey { gateway: gateway(site), name: ACCESS_LINK.into() }
}

/// A site's access link, with room for one metalink.
pub fn link(site: Site, short_lease_ms: u64) -> AccessLink {
    AccessLink { short_lease_ms, long_lease_ms: LONG_LEASE_MS, ..AccessLink::new(link_key(site), CAPACITY) }
}

/// A metanet that admits endpoints without asking its owner.
pub fn metanet() -> Metanet {
    Metanet::new(Destination::any(METANET), "video", Admission::Automatic { up_to: RATE })
}

/// The metalink that an endpoint requests.
pub fn metalink_request(lease: Lease) -> MetalinkRequest {
    let metanet = MetanetId { protocol: METANET, provider: ProviderId::ANY };
    MetalinkRequest { metanet, rate: RATE, lease }
}
