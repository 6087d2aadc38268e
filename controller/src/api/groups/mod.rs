//! Calls about anycast groups, their members and their flows.
//!
//! A group is a load-balanced address and port, and a member is one of its servers. Groups are in the replicated state.
//! Members are known only to the gateway at which they have joined, and flows only to its switch.
//!
//! `service` and `filters` are the gRPC services. `ended_flows` and `flow_census` are background tasks.

pub(crate) mod ended_flows;
mod filters;
pub(crate) mod flow_census;
pub(crate) mod flow_list;
mod flow_trace;
pub(crate) mod flows;
mod group_changes;
mod group_list;
mod ipv6;
mod joins;
pub(crate) mod members;
pub(crate) mod messages;
mod prefixes;
mod public_ports;
pub(crate) mod service;
