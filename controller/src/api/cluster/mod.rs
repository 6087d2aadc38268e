//! Calls about the cluster's nodes, gateways and settings. A gateway is a switch with its controller, and a node is a
//! controller's membership in Raft.
//!
//! `nodes` and `settings` are gRPC services. The other modules are calls of the `Dmux` service in `operator.rs`.

pub(crate) mod changes;
pub(crate) mod config;
mod gateway_removal;
pub(crate) mod gateways;
pub(crate) mod hand_over;
pub(crate) mod latencies;
pub(crate) mod nodes;
pub(crate) mod settings;
