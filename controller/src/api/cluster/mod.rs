//! Calls about the cluster's nodes, gateways and settings.

pub(crate) mod changes;
pub(crate) mod config;
pub(crate) mod gateways;
pub(crate) mod hand_over;
pub(crate) mod latencies;
pub(crate) mod nodes;
pub(crate) mod settings;
