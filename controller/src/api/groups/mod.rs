//! Calls about anycast groups, their members and their flows.

pub(crate) mod ended_flows;
mod filters;
pub(crate) mod flow_census;
pub(crate) mod flow_list;
pub(crate) mod flows;
mod ipv6;
pub(crate) mod members;
pub(crate) mod messages;
mod public_ports;
pub(crate) mod service;
