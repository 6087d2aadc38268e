//! The settings of the replicated store.

use std::time::Duration;

use dmux_raft_store::{Listen, Start, Store, StoreConfig, Timing};
use dmux_wire::GatewayId;

use super::credentials::cluster_tls;
use crate::actor::cluster::gateway_ownership::gateway_to_inherit;
use crate::config::ControllerConfig;

use super::ControllerError;
use crate::replicated::Replicated;

/// Maximum number of voters. More would make writes slower and the cluster hardly safer. Further members are learners
/// until they are promoted.
pub(super) const MAX_VOTERS: u32 = 5;

/// The gateway that this node has inherited, if the file has another id.
pub(super) fn inherited_gateway(config: &ControllerConfig, store: &Store<Replicated>) -> Option<GatewayId> {
    let (own, address) = (config.gateway_id(), config.gateway.address);
    store.read(|r| gateway_to_inherit(r, own, address, config.node, |_| true).map(|gateway| gateway.id))
}

pub(super) fn store_config(config: &ControllerConfig, start: Start) -> Result<StoreConfig, ControllerError> {
    let mut store = StoreConfig::new(config.node, &config.data, Listen::Addr(config.cluster.listen), start);
    store.timing = Timing { heartbeat: Duration::from_millis(config.cluster.heartbeat_ms), ..Timing::default() };
    store.advertise = config.cluster.members.get(&config.node.to_string()).cloned();
    store.tls = cluster_tls(config)?;
    Ok(store)
}
