//! Distances from this gateway to the others, and the hysteresis that keeps jitter from moving clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;

use super::LocalState;
use crate::model::Model;
use crate::probing::distance_us;

/// Minimum improvement for a change of the chosen gateway. The improvement also has to exceed a tenth of the current
/// distance. Differences below a millisecond reflect the load of machines on the path, not the path.
pub const HYSTERESIS_FLOOR: Duration = Duration::from_millis(1);

/// Distance to a gateway, for ranking; less is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// This gateway itself. Preferred without hysteresis, because it is not measured and has no jitter.
    Own,
    /// Distance in µs: the round trip plus a penalty for packet loss ([`distance_us`]), and a peer's margin.
    Measured(u64),
    /// Not measured yet.
    Unknown,
    /// The gateway does not answer. Its last distance in µs, if any, ranks it among suspect gateways.
    Suspect(u64),
}

/// The distances from one gateway to all candidates.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Distances {
    to: BTreeMap<GatewayId, Distance>,
}

impl Distances {
    /// Uses this gateway's measurements. Without one, it uses the replicated state: the round trip in either direction,
    /// or network coordinates.
    pub fn new(model: &Model, local: &LocalState) -> Self {
        // Gateways of peers have no distances but this gateway's own measurements.
        let probed = local.rtts.keys().chain(&local.unreachable).copied();
        let foreign = probed.filter(|alias| model.foreign_gateway(*alias).is_some());
        let all = model.gateways().map(|gateway| gateway.id).chain(foreign);
        Self { to: all.map(|gateway| (gateway, distance(model, local, gateway))).collect() }
    }

    /// The gateways with different distances in `self` and `other`.
    pub fn differing(&self, other: &Self) -> BTreeSet<GatewayId> {
        let both = self.to.keys().chain(other.to.keys()).copied();
        both.filter(|gateway| self.to.get(gateway) != other.to.get(gateway)).collect()
    }

    /// The distance to one gateway.
    pub fn to(&self, gateway: GatewayId) -> Distance {
        self.to.get(&gateway).copied().unwrap_or(Distance::Unknown)
    }
}

fn distance(model: &Model, local: &LocalState, to: GatewayId) -> Distance {
    if to == local.gateway {
        return Distance::Own;
    }
    let recorded = || {
        let latency = model.latency(local.gateway, to).or_else(|| model.latency(to, local.gateway))?;
        Some(distance_us(latency.rtt_us, latency.loss_permille))
    };
    let reckoned = || {
        let (own, theirs) = (model.coordinate(local.gateway)?, model.coordinate(to)?);
        (own.is_trusted() && theirs.is_trusted()).then(|| own.distance_us(theirs))
    };
    // Without an own measurement, prefer the source that is kept up to date.
    let others = || if local.by_coordinates { reckoned().or_else(recorded) } else { recorded().or_else(reckoned) };
    let own = local.rtts.get(&to).map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX));
    let distance = own.or_else(others).map(|rtt| rtt.saturating_add(margin_us(model, to)));
    match (local.unreachable.contains(&to), distance) {
        (true, rtt) => Distance::Suspect(rtt.unwrap_or(u64::MAX)),
        (false, Some(rtt)) => Distance::Measured(rtt),
        (false, None) => Distance::Unknown,
    }
}

/// The margin within which own routers are preferred to those at a peer's gateway. 0 for a gateway of this cluster.
pub(crate) fn margin_us(model: &Model, gateway: GatewayId) -> u64 {
    model.peer_at(gateway).map_or(0, |peer| u64::from(peer.settings.margin_ms) * 1_000)
}

/// Minimum improvement in µs that justifies a change.
pub(super) fn hysteresis(rtt: u64) -> u64 {
    (HYSTERESIS_FLOOR.as_micros() as u64).max(rtt / 10)
}

/// Whether a change from `old` to `new` is worth it.
pub(super) fn is_markedly_closer(new: Distance, old: Distance) -> bool {
    match (new, old) {
        (Distance::Measured(new), Distance::Measured(old)) | (Distance::Suspect(new), Distance::Suspect(old)) => {
            old.saturating_sub(new) > hysteresis(old)
        }
        (Distance::Unknown, Distance::Unknown) => false,
        _ => new < old,
    }
}
