//! Anycast groups: their members here and at other gateways.
//!
//! A *group* is a load-balanced address and port, and a *member* is one of its servers. A member joins at one gateway,
//! and renews a lease there. The switch keeps each client's *flow* with its member. Other gateways tunnel their clients
//! to a gateway with members.
//!
//! | module | content |
//! | --- | --- |
//! | `members`, `membership` | the members at this gateway; the requests about them |
//! | `idle_leases` | long leases for a group's only server |
//! | `member_checks` | checks of those members |
//! | `kept_flows`, `flow_sweep` | flows that have outlasted a restart; the clearing of expired ones |
//! | `count_exchange` | the numbers of members at other gateways |
//! | `gateway_checks`, `tunnel_checks` | checks of those members, and of the tunnels to them |

pub(crate) mod count_exchange;
mod flow_sweep;
mod gateway_checks;
mod idle_leases;
mod kept_flows;
pub(crate) mod member_checks;
pub(crate) mod members;
pub(crate) mod membership;
pub(crate) mod tunnel_checks;

use super::context::Context;
use crate::internal::census::EndedFlow;

/// Lets the clients and servers of ended flows find out that their connections are gone. The gateway knows no sequence
/// numbers for a reset. So it sends each end a segment that provokes an answer, and that answer gets the reset.
pub(super) fn notify_ends_of_cleared_flows(cx: &mut Context, flows: &[EndedFlow]) {
    let gateway = &cx.config.gateway;
    let flow_address = gateway.flow_addresses.map_or(gateway.address, |addresses| addresses.address());
    let segments: Vec<_> =
        cx.known_state.read(|model| flows.iter().flat_map(|flow| flow.prods(model, flow_address)).collect());
    for segment in &segments {
        cx.send(segment);
    }
}
