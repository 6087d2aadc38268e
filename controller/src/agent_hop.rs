//! The way from a switch to its machine's agent, which is no uplink.

use dmux_wire::internal::INNER_PREFIX;

use crate::site::SiteConfig;

/// The name of its next hop.
pub const AGENT_HOP: &str = "agent";

/// Its port, if the site has an agent. Other sites may use the name for a router.
pub(crate) fn agent_port(site: &SiteConfig) -> Option<u16> {
    let has_machines = site.routes.iter().any(|route| route.prefix == INNER_PREFIX);
    site.next_hops.get(AGENT_HOP).filter(|_| has_machines).map(|hop| hop.port)
}
