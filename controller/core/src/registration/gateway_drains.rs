//! The gateways that operators drain, or have just undrained.
//!
//! A drained gateway withdraws its anycast routes, so its routers move to other gateways, and back after the undrain.
//! The registrar asks [`GatewayDrains::affects`] so that it counts no flap penalty for such moves, nor for the routers'
//! silence meanwhile. (The penalty suppresses routers that often come and go, as in RFC 2439.)

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;

/// Time after an undrain in which routes may still change.
const CONVERGENCE: Duration = Duration::from_secs(60);

/// The drains that may still affect routing.
#[derive(Debug, Default)]
pub(super) struct GatewayDrains {
    /// The end of each gateway's last drain; `None` while the drain lasts.
    ends: BTreeMap<GatewayId, Option<Duration>>,
}

impl GatewayDrains {
    /// Sets the gateways that are drained now. The drains of all other gateways end now, if they have not ended before.
    pub(super) fn update(&mut self, now: Duration, drained: &BTreeSet<GatewayId>) {
        for end in self.ends.values_mut() {
            end.get_or_insert(now);
        }
        self.ends.retain(|_, end| is_converging(now, *end));
        for &gateway in drained {
            self.ends.insert(gateway, None);
        }
    }

    /// Whether a drain of the gateway may be moving routers.
    pub(super) fn affects(&self, now: Duration, gateway: GatewayId) -> bool {
        self.ends.get(&gateway).is_some_and(|end| is_converging(now, *end))
    }
}

/// Whether routes may still change because of a drain with this end.
fn is_converging(now: Duration, end: Option<Duration>) -> bool {
    end.is_none_or(|end| now < end + CONVERGENCE)
}
