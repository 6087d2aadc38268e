//! The gateways that operators drain, or have just undrained. Routers follow the routes, so their moves and their
//! silence in that time are no flaps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;

/// Time after an undrain in which routes may still change.
const CONVERGENCE: Duration = Duration::from_secs(60);

/// The end of each gateway's last drain; `None` while it lasts.
#[derive(Debug, Default)]
pub(super) struct GatewayDrains(BTreeMap<GatewayId, Option<Duration>>);

impl GatewayDrains {
    pub(super) fn update(&mut self, now: Duration, drained: &BTreeSet<GatewayId>) {
        self.0.retain(|_, ended| now < *ended.get_or_insert(now) + CONVERGENCE);
        self.0.extend(drained.iter().map(|gateway| (*gateway, None)));
    }

    /// Whether a drain of the gateway may be moving routers.
    pub(super) fn affects(&self, now: Duration, gateway: GatewayId) -> bool {
        self.0.get(&gateway).is_some_and(|ended| ended.is_none_or(|ended| now < ended + CONVERGENCE))
    }
}
