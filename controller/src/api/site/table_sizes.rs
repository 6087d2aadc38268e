//! Finds the smallest tables among the cluster's switches, because every switch needs the entries of all routers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1;
use dmux_mechanisms::Backoff;

use crate::actor::inbox::Input;
use crate::api::services::DmuxService;
use crate::internal::model::table_sizes::TableSizes;

/// Pauses between the rounds. Each calls all controllers, and a program changes only with a restart.
const PAUSES: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(600) };

/// Runs until the controller stops.
pub(crate) async fn follow(service: Arc<DmuxService>) {
    let mut known = BTreeMap::new();
    let mut pause = PAUSES.min;
    loop {
        tokio::time::sleep(pause).await;
        pause = PAUSES.after(pause);

        // The last known sizes count for a silent controller.
        let switches = service.switches(false).await;
        let gateways: BTreeSet<_> = switches.iter().map(|switch| switch.gateway).collect();
        known.retain(|gateway, _| gateways.contains(gateway));
        known.extend(switches.iter().filter_map(|switch| Some((switch.gateway, sizes(switch)?))));

        let smallest = known.values().copied().fold(TableSizes::UNLIMITED, TableSizes::shared_with);
        if service.inputs.send(Input::SmallestTables(smallest)).await.is_err() {
            return;
        }
    }
}

fn sizes(switch: &v1::Switch) -> Option<TableSizes> {
    let size = |name| switch.tables.iter().find(|table| table.table == name && table.size > 0)?.size.try_into().ok();
    Some(TableSizes { routers: size("router")?, buckets: size("bucket")? })
}
