//! Opens the store with the settings of the configuration file. The store is this controller's Raft node, with its
//! replica of the cluster's state. `start.rs` opens it; the renewal of certificates and `--check` use only its
//! settings.

use std::time::Duration;

use dmux_raft_store::{Listen, Start, Store, StoreBuilder, StoreConfig, Timing};
use dmux_wire::GatewayId;

use super::ControllerError;
use super::credentials::cluster_tls;
use crate::actor::cluster::gateway_ownership::gateway_to_inherit;
use crate::config::ControllerConfig;
use crate::replicated::Replicated;

/// Maximum number of voters. More would make writes slower and the cluster hardly safer. Further members are learners
/// until they are promoted.
const MAX_VOTERS: u32 = 5;

/// Opens the store. A data directory that cannot be written is still read, so that the gateway can serve from it.
pub(super) async fn open(config: &ControllerConfig, start: Start) -> Result<Store<Replicated>, ControllerError> {
    let builder = StoreBuilder::new(store_config(config, start)?).max_voters(Some(MAX_VOTERS)).read_if_unwritable();
    Ok(builder.open(Replicated::default()).await?)
}

/// The store's settings. Reads the cluster's certificates from their files.
pub(super) fn store_config(config: &ControllerConfig, start: Start) -> Result<StoreConfig, ControllerError> {
    let mut store = StoreConfig::new(config.node, &config.data, Listen::Addr(config.cluster.listen), start);
    store.timing = Timing { heartbeat: Duration::from_millis(config.cluster.heartbeat_ms), ..Timing::default() };
    store.advertise = config.cluster.members.get(&config.node.to_string()).cloned();
    store.tls = cluster_tls(config)?;
    Ok(store)
}

/// The gateway that this node owns according to the replica, if the cluster has no gateway with the file's id. That
/// happens when a machine has replaced a lost one.
pub(super) fn inherited_gateway(config: &ControllerConfig, store: &Store<Replicated>) -> Option<GatewayId> {
    // `gateway_to_inherit` also finds a gateway whose owner has left the cluster, and which is yet to be handed over.
    // Counting all nodes as members excludes that case.
    let is_member = |_| true;
    store.read(|replica| {
        let gateway = gateway_to_inherit(replica, config.gateway_id(), config.gateway.address, config.node, is_member)?;
        Some(gateway.id)
    })
}
