//! The state that `GetStatus` keeps between calls, and shares with the metrics.

use std::collections::BTreeMap;

use dmux_api::states::FindingKind;
use dmux_wire::ProviderId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::kernel_rules::MissingRule;
use crate::model::{Destination, Model};

/// Time for which a protocol is missed after its last router, ms. deploy/monitoring/alerts.yml has the same.
const MISSED_FOR_MS: u64 = 3_600_000;

#[derive(Debug, Default)]
pub(crate) struct StatusMemory {
    pub(super) protocols: Mutex<RecentProtocols>,
    /// The number of findings of each kind that need no other controller.
    pub(super) counts: Mutex<BTreeMap<FindingKind, u64>>,
    pub(crate) missing_rule: watch::Sender<Option<MissingRule>>,
}

/// The protocols that have had routers lately, with the last such time.
#[derive(Debug, Default)]
pub(super) struct RecentProtocols(pub BTreeMap<Destination, u64>);

impl RecentProtocols {
    pub fn update(&mut self, model: &Model, now_ms: u64) {
        let served = model.destinations().map(|(destination, _)| destination);
        self.0.extend(served.filter(|destination| destination.provider == ProviderId::ANY).map(|any| (any, now_ms)));
        self.0.retain(|_, seen| now_ms.saturating_sub(*seen) < MISSED_FOR_MS);
    }
}
