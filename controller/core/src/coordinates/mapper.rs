//! Maintains the network coordinate of this gateway, a point in a space in which distances predict round trips. Other
//! gateways estimate their distance to it from that, without probing it.
//!
//! The controller asks the [`Mapper`] which gateways to probe, passes it the measured round trips, and writes the
//! coordinate to the cluster when the mapper says so. In a small cluster the mapper is not *active*: all gateways are
//! probed, and no coordinate is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;

use super::filter::{PercentileFilter, Publisher};
use super::neighbours::{RECHOOSE, choose};
use super::{Coordinate, Vivaldi, by_coordinates};

/// Minimum interval between samples of one link that move the coordinate, so that frequently probed links have no
/// greater weight.
const SAMPLE_EVERY: Duration = Duration::from_millis(900);

/// The samples of the path to one neighbour.
#[derive(Debug, Clone, Default)]
struct Link {
    filter: PercentileFilter,
    /// The earliest time of the next sample.
    next_sample: Duration,
    /// The filtered round trip.
    rtt_us: u64,
}

/// One gateway's network coordinate, its neighbours and its publications. See the [module](super).
#[derive(Debug)]
pub struct Mapper {
    own: GatewayId,
    seed: u64,
    active: bool,
    vivaldi: Vivaldi,
    links: BTreeMap<GatewayId, Link>,
    publisher: Publisher,
    /// The neighbours: the gateways that are probed.
    chosen: BTreeSet<GatewayId>,
    next_choice: Duration,
    /// Number of gateways at the last choice of neighbours.
    gateway_count: usize,
}

impl Mapper {
    /// A gateway without samples. Different seeds choose different neighbours.
    pub fn new(own: GatewayId, seed: u64) -> Self {
        Self {
            own,
            seed,
            active: false,
            vivaldi: Vivaldi::new(seed),
            links: BTreeMap::new(),
            publisher: Publisher::default(),
            chosen: BTreeSet::new(),
            next_choice: Duration::ZERO,
            gateway_count: 0,
        }
    }

    /// Whether distances are computed from coordinates, because there are too many gateways to probe all.
    pub fn is_active(&self) -> bool {
        self.active
    }

    /// The current coordinate, which may not be published yet.
    pub fn coordinate(&self) -> Coordinate {
        self.vivaldi.coordinate()
    }

    /// The gateways to probe. `gateways` are all gateways with their published coordinates, and `all_pairs_up_to` is
    /// the number up to which all are probed. Cheap, except when neighbours are chosen again: after [`RECHOOSE`], or
    /// when the number of gateways has changed.
    pub fn neighbours(
        &mut self,
        now: Duration,
        gateways: &[(GatewayId, Option<Coordinate>)],
        all_pairs_up_to: usize,
    ) -> BTreeSet<GatewayId> {
        // The limit has a hysteresis, so the previous mode matters.
        self.active = by_coordinates(self.active, gateways.len(), all_pairs_up_to);
        if !self.active {
            self.chosen.clear();
            return gateways.iter().map(|(id, _)| *id).filter(|&id| id != self.own).collect();
        }

        if self.chosen.is_empty() || self.gateway_count != gateways.len() || now >= self.next_choice {
            self.choose_neighbours(now, gateways);
        }
        self.chosen.clone()
    }

    fn choose_neighbours(&mut self, now: Duration, gateways: &[(GatewayId, Option<Coordinate>)]) {
        self.next_choice = now + RECHOOSE;
        self.gateway_count = gateways.len();

        // A measured distance is better than one from the coordinates.
        let own = self.coordinate();
        let mut distances = Vec::new();
        for (id, theirs) in gateways.iter().filter(|(id, _)| *id != self.own) {
            let measured = self.links.get(id).map(|link| link.rtt_us);
            distances.push((*id, measured.or_else(|| theirs.map(|theirs| own.distance_us(&theirs)))));
        }

        self.chosen = choose(self.seed, &distances);
        self.links.retain(|id, _| self.chosen.contains(id));
    }

    /// Adds the measured round-trip time to another gateway, with that gateway's published coordinate, if any.
    pub fn sample(&mut self, now: Duration, to: GatewayId, rtt: Duration, theirs: Option<&Coordinate>) {
        if !self.active {
            return;
        }
        let link = self.links.entry(to).or_default();
        if now < link.next_sample {
            return;
        }
        link.next_sample = now + SAMPLE_EVERY;
        link.rtt_us = link.filter.add_sample(u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX));
        if let Some(theirs) = theirs {
            self.vivaldi.update(link.rtt_us as f64, theirs);
        }
        self.publisher.add(now, self.vivaldi.coordinate());
    }

    /// The coordinate to publish, if it has moved enough.
    pub fn publish(&mut self, now: Duration) -> Option<Coordinate> {
        if !self.active {
            return None;
        }
        let nearest = self.links.values().map(|link| link.rtt_us).min();
        self.publisher.take_due(now, nearest)
    }

    /// The last publication did not reach the cluster.
    pub fn publish_failed(&mut self) {
        self.publisher.on_failure();
    }
}
