//! Anycast groups: their members here and at other gateways.

mod flow_sweep;
mod gateway_checks;
mod kept_flows;
pub(crate) mod member_checks;
pub(crate) mod members;
pub(crate) mod membership;
pub(crate) mod peer_exchange;
