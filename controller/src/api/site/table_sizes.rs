//! Follows the tables of the cluster's switches: the smallest ones, because every switch needs the entries of all routers, and
//! which switches answer the checks of tunnels.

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
    let mut known = BTreeMap::new();
    let mut answering = BTreeSet::new();
    let mut pause = PAUSES.min;
    loop {
        let is_gateway_new = wait(&service, pause).await;
        pause = if is_gateway_new { PAUSES.min } else { PAUSES.after(pause) };

        // The last known tables count for a silent controller.
        let switches = service.switches(false).await;
        let gateways: BTreeSet<_> = switches.iter().map(|switch| switch.gateway).collect();
        known.retain(|gateway, _| gateways.contains(gateway));
        for switch in &switches {
            let (Some(sizes), Ok(id)) = (sizes(switch), u16::try_from(switch.gateway)) else { continue };
            known.insert(switch.gateway, sizes);
            if switch.answers_tunnel_checks {
                answering.insert(GatewayId(id));
            } else {
                answering.remove(&GatewayId(id));
            }
        }

        let smallest = known.values().copied().fold(TableSizes::UNLIMITED, TableSizes::shared_with);
        if service.inputs.send(Input::SwitchTables { smallest, answering: answering.clone() }).await.is_err() {
            return;
        }
    }
}

/// Returns whether a new gateway has ended the pause.
async fn wait(service: &DmuxService, pause: Duration) -> bool {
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

fn sizes(switch: &v1::Switch) -> Option<TableSizes> {
    let size = |name| switch.tables.iter().find(|table| table.table == name && table.size > 0)?.size.try_into().ok();
    Some(TableSizes { routers: size("router")?, buckets: size("bucket")? })
}
