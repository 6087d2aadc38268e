//! A background task that polls all gateways for the tables of their switches, and tells this controller's actor two
//! things:
//!
//! - the smallest table sizes in the cluster, because every switch needs the entries of all routers;
//! - the gateways whose switches answer the checks of tunnels, which not every P4 program does. Such a check tests
//!   the tunnel by which clients of groups go to another gateway (`actor/groups/tunnel_checks.rs`).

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

/// Pauses between the rounds. Each calls all controllers, and a program changes only with a restart.
const PAUSES: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(600) };

/// Runs until the controller stops.
pub(crate) async fn follow(service: Arc<DmuxService>) {
    let mut sizes_by_gateway = BTreeMap::new();
    let mut answering = BTreeSet::new();
    let mut pause = PAUSES.min;
    loop {
        let is_gateway_new = wait_for_new_gateway(&service, pause).await;
        pause = if is_gateway_new { PAUSES.min } else { PAUSES.after(pause) };

        // A controller that does not answer reports no tables, so its last known ones stay.
        let switches = service.switches(false).await;
        let gateways: BTreeSet<_> = switches.iter().map(|switch| switch.gateway).collect();
        sizes_by_gateway.retain(|gateway, _| gateways.contains(gateway));
        for switch in &switches {
            let (Some(sizes), Ok(id)) = (sizes(switch), u16::try_from(switch.gateway)) else { continue };
            sizes_by_gateway.insert(switch.gateway, sizes);
            if switch.answers_tunnel_checks {
                answering.insert(GatewayId(id));
            } else {
                answering.remove(&GatewayId(id));
            }
        }

        let smallest = sizes_by_gateway.values().copied().fold(TableSizes::UNLIMITED, TableSizes::shared_with);
        if service.inputs.send(Input::SwitchTables { smallest, answering: answering.clone() }).await.is_err() {
            return;
        }
    }
}

/// Waits until the cluster has more gateways, for `pause` at most. Returns whether it has.
async fn wait_for_new_gateway(service: &DmuxService, pause: Duration) -> bool {
    let count = || service.store.read(|r| r.gateways().count());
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
fn sizes(switch: &v1::Switch) -> Option<TableSizes> {
    let size = |name| switch.tables.iter().find(|table| table.table == name && table.size > 0)?.size.try_into().ok();
    Some(TableSizes { routers: size("router")?, buckets: size("bucket")? })
}
