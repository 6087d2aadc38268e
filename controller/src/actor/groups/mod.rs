//! Anycast groups: their members here and at other gateways.

mod flow_sweep;
mod gateway_checks;
mod idle_leases;
mod kept_flows;
pub(crate) mod member_checks;
pub(crate) mod members;
pub(crate) mod membership;
pub(crate) mod peer_exchange;
pub(crate) mod tunnel_checks;

use super::context::Context;
use crate::internal::census::EndedFlow;

/// Makes the clients and servers of ended flows send a segment, which gets a reset.
pub(super) fn prod_ends(cx: &mut Context, flows: &[EndedFlow]) {
    let gateway = &cx.config.gateway;
    let flow_address = gateway.flow_addresses.map_or(gateway.address, |addresses| addresses.address());
    let prods: Vec<_> = cx.state.read(|model| flows.iter().flat_map(|flow| flow.prods(model, flow_address)).collect());
    prods.iter().for_each(|prod| cx.send(prod));
}
