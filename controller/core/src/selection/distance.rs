//! Distances from this gateway to the others, and the hysteresis that keeps jitter from moving clients.
//!
//! The planner computes [`Distances`] again when a measurement changes. `gateways.rs` ranks gateways by them, and so do
//! anycast groups. A distance comes from the first source that has one:
//!
//! 1. this gateway's own probes;
//! 2. a round trip that either of the two gateways has recorded in the replicated state;
//! 3. an estimate from the network coordinates of both. In a cluster that is too large to probe all pairs, this comes
//!    before the recorded round trip.
//!
//! A *peer* is another operator's cluster. Its gateways count as farther by a configured margin, so that own routers
//! are preferred. Here they have an *alias*: a gateway id that is free in this cluster.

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
    /// The gateway answers no probes. Its last distance in µs, or else `u64::MAX`, ranks it among such gateways.
    Suspect(u64),
}

impl Distance {
    /// The distance to a router behind a gateway at this distance. `rtt_us` is the round trip between the two, if
    /// known.
    pub(crate) fn plus_router(self, rtt_us: Option<u64>) -> Self {
        match (self, rtt_us) {
            (Self::Own, Some(rtt_us)) => Self::Measured(rtt_us),
            (Self::Measured(us), Some(rtt_us)) => Self::Measured(us.saturating_add(rtt_us)),
            (Self::Suspect(us), _) => Self::Suspect(us.saturating_add(rtt_us.unwrap_or(0))),
            (Self::Unknown, _) | (_, None) => Self::Unknown,
        }
    }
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
        let of_peers = probed.filter(|alias| model.foreign_gateway(*alias).is_some());
        let all = model.gateways().map(|gateway| gateway.id).chain(of_peers);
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

    // `local.rtts` includes the penalty for loss already.
    let path_us = match local.rtts.get(&to) {
        Some(rtt) => Some(u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
        // Without an own measurement, the source that the cluster keeps up to date comes first. `by_coordinates` is
        // set in a cluster that is too large to probe all pairs.
        None if local.by_coordinates => {
            estimated_us(model, local.gateway, to).or_else(|| recorded_us(model, local.gateway, to))
        }
        None => recorded_us(model, local.gateway, to).or_else(|| estimated_us(model, local.gateway, to)),
    };
    let distance_us = path_us.map(|us| us.saturating_add(margin_us(model, to)));

    if local.unreachable.contains(&to) {
        Distance::Suspect(distance_us.unwrap_or(u64::MAX))
    } else {
        distance_us.map_or(Distance::Unknown, Distance::Measured)
    }
}

/// The distance by the round trip that one of the two gateways has recorded in the replicated state.
fn recorded_us(model: &Model, from: GatewayId, to: GatewayId) -> Option<u64> {
    let latency = model.latency(from, to).or_else(|| model.latency(to, from))?;
    Some(distance_us(latency.rtt_us, latency.loss_permille))
}

/// The distance by network coordinates, if both are accurate enough.
fn estimated_us(model: &Model, from: GatewayId, to: GatewayId) -> Option<u64> {
    let own = model.coordinate(from)?;
    let other = model.coordinate(to)?;
    if own.is_trusted() && other.is_trusted() { Some(own.distance_us(other)) } else { None }
}

/// The margin within which own routers are preferred to those at a peer's gateway. 0 for a gateway of this cluster.
pub(crate) fn margin_us(model: &Model, gateway: GatewayId) -> u64 {
    model.peer_at(gateway).map_or(0, |peer| u64::from(peer.settings.margin_ms) * 1_000)
}

/// The largest difference from a distance that still counts as jitter: a tenth, but at least [`HYSTERESIS_FLOOR`].
pub(super) fn jitter_allowance_us(distance_us: u64) -> u64 {
    (HYSTERESIS_FLOOR.as_micros() as u64).max(distance_us / 10)
}

/// Whether `new` is closer than `old` by more than jitter, so that moving clients there is worth it.
pub(super) fn is_markedly_closer(new: Distance, old: Distance) -> bool {
    match (new, old) {
        (Distance::Measured(new), Distance::Measured(old)) | (Distance::Suspect(new), Distance::Suspect(old)) => {
            old.saturating_sub(new) > jitter_allowance_us(old)
        }
        (Distance::Unknown, Distance::Unknown) => false,
        // Distances of different kinds rank in the order of the variants, without hysteresis.
        _ => new < old,
    }
}
