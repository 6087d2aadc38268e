//! The link from a switch to the *agent* on the same machine: the daemon that keeps the tunnels to joined machines.
//!
//! The site's configuration has that link as an ordinary port and next hop. It is no uplink, so the announcement, the
//! log and `dmux status` have to tell it from the others.

use dmux_wire::internal::INNER_PREFIX;

use crate::site::SiteConfig;

/// The name of the next hop that leads to the agent.
pub const AGENT_HOP: &str = "agent";

/// The switch's port to the agent. `None` without an agent, even if a router's next hop is named [`AGENT_HOP`].
pub(crate) fn agent_port(site: &SiteConfig) -> Option<u16> {
    // The joined machines have their addresses in this prefix.
    let has_machines = site.routes.iter().any(|route| route.prefix == INNER_PREFIX);
    if !has_machines {
        return None;
    }
    site.next_hops.get(AGENT_HOP).map(|hop| hop.port)
}

/// Whether the switch's default route leads to the agent, so that the switch has no uplink of its own.
pub fn has_one_address(site: &SiteConfig) -> bool {
    site.routes.iter().any(|route| route.prefix.length() == 0 && route.next_hops == [AGENT_HOP])
}
