//! The way from a switch to its machine's agent, which is no uplink.

use dmux_wire::internal::INNER_PREFIX;

use crate::site::SiteConfig;

/// The name of the next hop that leads to the agent.
pub const AGENT_HOP: &str = "agent";

/// The switch's port to the agent. `None` without an agent, even if a router's next hop is named [`AGENT_HOP`].
pub(crate) fn agent_port(site: &SiteConfig) -> Option<u16> {
    let has_machines = site.routes.iter().any(|route| route.prefix == INNER_PREFIX);
    site.next_hops.get(AGENT_HOP).filter(|_| has_machines).map(|hop| hop.port)
}

/// Whether the switch's default route leads to the agent, so that the switch has no uplink of its own.
pub fn has_one_address(site: &SiteConfig) -> bool {
    site.routes.iter().any(|route| route.prefix.length() == 0 && route.next_hops == [AGENT_HOP])
}
