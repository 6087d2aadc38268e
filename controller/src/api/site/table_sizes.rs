//! A background task that learns from the other controllers what their switches' P4 programs can do. `api/server.rs`
//! spawns it. After each round of calls, it tells the actor, the task that plans this switch's entries, two things:
//!
//! - The smallest sizes of the tables `router` and `bucket` in the cluster. Every switch needs the entries of all
//!   protocol routers, so the smallest switch limits the whole cluster.
//! - The tunnel responders: the gateways whose switches answer test packets in the tunnels between gateways, which not
//!   every P4 program does. `actor/groups/tunnel_checks.rs` sends those packets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1;
use dmux_mechanisms::Backoff;
use dmux_wire::GatewayId;
use tokio::time::Instant;

use crate::actor::inbox::Input;
use crate::api::services::DmuxService;
use crate::internal::model::table_sizes::TableSizes;

/// The pause before each round. It grows, because a round calls all controllers and a switch's program changes only
/// with a restart. A new gateway resets it.
const PAUSES: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(600) };

/// Runs until the controller stops.
pub(crate) async fn follow(controller: Arc<DmuxService>) {
    let mut sizes_by_gateway = BTreeMap::new();
    let mut tunnel_responders = BTreeSet::new();
    let mut pause = PAUSES.min;
    loop {
        let is_gateway_new = wait_for_new_gateway(&controller, pause).await;
        pause = if is_gateway_new { PAUSES.min } else { PAUSES.after(pause) };

        // A controller that does not answer reports no tables, so its last known ones stay.
        let switches = controller.all_switches().await;
        let gateways: BTreeSet<_> = switches.iter().map(|switch| switch.gateway).collect();
        sizes_by_gateway.retain(|gateway, _| gateways.contains(gateway));
        for switch in &switches {
            let (Some(sizes), Ok(id)) = (table_sizes(switch), u16::try_from(switch.gateway)) else { continue };
            sizes_by_gateway.insert(switch.gateway, sizes);
            if switch.answers_tunnel_checks {
                tunnel_responders.insert(GatewayId(id));
            } else {
                tunnel_responders.remove(&GatewayId(id));
            }
        }

        let smallest = sizes_by_gateway.values().copied().fold(TableSizes::UNLIMITED, TableSizes::shared_with);
        let result = Input::SwitchTables { smallest, answering: tunnel_responders.clone() };
        if controller.inputs.send(result).await.is_err() {
            return;
        }
    }
}

/// Waits until the cluster has more gateways, for `pause` at most. Returns whether it has.
async fn wait_for_new_gateway(controller: &DmuxService, pause: Duration) -> bool {
    let count = || controller.store.read(|r| r.gateways().count());
    let before = count();
    let end = Instant::now() + pause;
    while Instant::now() < end {
        tokio::time::sleep(PAUSES.min).await;
        if count() > before {
            return true;
        }
    }
    false
}

/// `None` unless the switch reports the sizes of both tables.
fn table_sizes(switch: &v1::Switch) -> Option<TableSizes> {
    let size = |name| switch.tables.iter().find(|table| table.table == name && table.size > 0)?.size.try_into().ok();
    Some(TableSizes { routers: size("router")?, buckets: size("bucket")? })
}
