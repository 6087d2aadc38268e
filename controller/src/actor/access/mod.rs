//! Access LANs: endpoints and their metalinks.

pub(crate) mod attachment;
pub(crate) mod endpoint_watch;
pub(crate) mod leases;
pub(crate) mod lending;
pub(crate) mod mac_learning;
pub(crate) mod metanet_owners;
pub(crate) mod provisioning;
pub(crate) mod renewals;
pub(crate) mod uplink;
