//! `GetLatencies`, behind `dmux get latencies`: the round-trip times between gateways. Each pair has one of three
//! sources:
//!
//! | source | meaning |
//! | --- | --- |
//! | measured | a gateway has probed the other, and recorded the result in the replicated state |
//! | probed | this gateway has probed the other, and the result is not recorded |
//! | estimated | computed from the network coordinates of both, because a large cluster does not probe all pairs |
//!
//! A gateway's coordinate is a point in a space whose distances approximate round-trip times. It is trusted if its
//! error is low.
//!
//! The API's field `reckoned_us` is the estimate, and `peers` are the other gateways that this one probes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dmux_api::states::LatencySource;
use dmux_api::v1;
use dmux_wire::GatewayId;

use crate::api::parts;
use crate::coordinates::Coordinate;
use crate::internal::model::Model;
use crate::probing::PeerView;

/// Maximum number of pairs in a single answer: all pairs of a hundred gateways, with each direction counted.
const MAX_PAIRS: usize = 10_000;

/// Distances, copied from the replicated state because there may be many pairs, and reading them in place would delay
/// the application of commands.
pub(crate) struct Distances {
    /// Recorded in the replicated state, or measured by this gateway only.
    measured: Vec<v1::Latency>,
    coordinates: BTreeMap<GatewayId, Coordinate>,
    /// Restricts the result to pairs that include this gateway.
    only: Option<GatewayId>,
}

impl Distances {
    /// `only` restricts the result to pairs that include this gateway. `peers` are the measurements of `own`.
    pub(crate) fn new(
        model: &Model,
        own: GatewayId,
        peers: &BTreeMap<GatewayId, PeerView>,
        now_ms: u64,
        only: Option<GatewayId>,
    ) -> Self {
        let mut measured = Vec::new();
        for (from, to, latency) in model.latencies() {
            if is_wanted(only, from, to) {
                measured.push(v1::Latency {
                    rtt_us: latency.rtt_us,
                    loss_permille: latency.loss_permille.into(),
                    measured_at_ms: latency.measured_at,
                    ..empty_row(from, to, LatencySource::Measured)
                });
            }
        }

        for (&to, peer) in peers {
            let Some(rtt) = peer.rtt else { continue };
            let is_recorded = model.latency(own, to).is_some();
            // The gateways of other clusters are probed, too.
            let is_in_cluster = model.gateway(to).is_some();
            if is_wanted(only, own, to) && is_in_cluster && !is_recorded {
                measured.push(v1::Latency {
                    rtt_us: u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX),
                    loss_permille: peer.loss_permille.into(),
                    measured_at_ms: now_ms,
                    ..empty_row(own, to, LatencySource::Probed)
                });
            }
        }

        let coordinates = model.gateways().filter_map(|gateway| Some((gateway.id, *model.coordinate(gateway.id)?)));
        Self { measured, coordinates: coordinates.collect(), only }
    }

    /// The published coordinates, by gateway.
    fn coordinates(&self) -> Vec<v1::Coordinate> {
        let mut messages = Vec::new();
        for (gateway, coordinate) in &self.coordinates {
            messages.push(v1::Coordinate {
                gateway: gateway.0.into(),
                position_us: coordinate.position.to_vec(),
                height_us: coordinate.height,
                error_permille: coordinate.error_permille.into(),
                trusted: coordinate.is_trusted(),
            });
        }
        messages
    }

    /// The pairs with a known distance: first the measured ones, then the estimated ones. The latter are listed once,
    /// not for each direction. They are computed on demand, because their number is quadratic in that of the gateways.
    fn pairs(self) -> impl Iterator<Item = v1::Latency> + Send + 'static {
        let Self { mut measured, mut coordinates, only } = self;
        coordinates.retain(|_, coordinate| coordinate.is_trusted());

        // A measured pair shows its estimate, too, for comparison.
        let coordinate_of = |id: u32| coordinates.get(&GatewayId(id.try_into().ok()?));
        for row in &mut measured {
            if let (Some(a), Some(b)) = (coordinate_of(row.from), coordinate_of(row.to)) {
                add_estimate(row, a, b);
            }
        }

        let measured_pairs: BTreeSet<_> =
            measured.iter().map(|row| (row.from.min(row.to), row.from.max(row.to))).collect();
        let estimated = unordered_pairs(coordinates.into_iter().collect()).filter_map(move |((from, a), (to, b))| {
            let is_measured = measured_pairs.contains(&(u32::from(from.0), u32::from(to.0)));
            if is_measured || !is_wanted(only, from, to) {
                return None;
            }
            let mut row = empty_row(from, to, LatencySource::Estimated);
            add_estimate(&mut row, &a, &b);
            row.rtt_us = row.reckoned_us.unwrap_or_default();
            Some(row)
        });
        measured.into_iter().chain(estimated)
    }

    /// One message with up to [`MAX_PAIRS`] pairs.
    pub(crate) fn single_message(self) -> v1::Latencies {
        let coordinates = self.coordinates();
        let mut pairs = self.pairs();
        let latencies = pairs.by_ref().take(MAX_PAIRS).collect();
        v1::Latencies { latencies, coordinates, left_out: pairs.count() as u64 }
    }

    /// All pairs, in several messages.
    pub(crate) fn parts(self) -> impl Iterator<Item = v1::Latencies> + Send + 'static {
        let coordinates = v1::Latencies { coordinates: self.coordinates(), ..Default::default() };
        let pairs = parts::split_list(self.pairs(), |latencies| v1::Latencies { latencies, ..Default::default() });
        std::iter::once(coordinates).chain(pairs)
    }
}

/// Whether a request for the pairs of `only` one gateway, or for all pairs, includes this pair.
fn is_wanted(only: Option<GatewayId>, from: GatewayId, to: GatewayId) -> bool {
    only.is_none_or(|only| only == from || only == to)
}

fn empty_row(from: GatewayId, to: GatewayId, source: LatencySource) -> v1::Latency {
    v1::Latency { from: from.0.into(), to: to.0.into(), source: source.into(), ..Default::default() }
}

/// Adds the distance that follows from the coordinates of both gateways.
fn add_estimate(row: &mut v1::Latency, a: &Coordinate, b: &Coordinate) {
    row.reckoned_us = Some(u32::try_from(a.distance_us(b)).unwrap_or(u32::MAX));
    row.error_permille = Some(a.error_permille.max(b.error_permille).into());
}

/// Each item together with each later one.
fn unordered_pairs<T: Copy>(items: Arc<[T]>) -> impl Iterator<Item = (T, T)> {
    (0..items.len()).flat_map(move |first| {
        let items = items.clone();
        (first + 1..items.len()).map(move |second| (items[first], items[second]))
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use dmux_api::Part;

    use super::*;
    use crate::internal::model::{Command, Gateway, LatencySample};

    /// Gateways on a line, one for each error. The `n`th is `n` · 10 ms from the first and has a height of 1 ms.
    fn model(errors: &[u16]) -> Model {
        let mut model = Model::new();
        let mut apply = |command| {
            let index = model.applied() + 1;
            assert_eq!(model.apply_command(index, &command).refusal(), None);
        };
        for (n, &error_permille) in (0_u16..).zip(errors) {
            let [high, low] = (n + 1).to_be_bytes();
            let gateway = Gateway {
                id: GatewayId(n + 1),
                name: format!("site-{n}"),
                unicast: Ipv4Addr::new(192, 0, high, low),
                api: String::new(),
                node: u64::from(n) + 1,
            };
            apply(Command::PutGateway { at: 0, gateway });
            let coordinate = Coordinate { position: [i32::from(n) * 10_000, 0, 0], height: 1_000, error_permille };
            apply(Command::RecordCoordinate { at: 0, from: GatewayId(n + 1), coordinate });
        }
        let samples = vec![LatencySample { to: GatewayId(2), rtt_us: 11_500, loss_permille: 3 }];
        apply(Command::RecordLatencies { at: 77, from: GatewayId(1), samples });
        model
    }

    fn told(answer: &v1::Latencies) -> Vec<(u32, u32, u32, &str)> {
        answer.latencies.iter().map(|l| (l.from, l.to, l.rtt_us, l.source.as_str())).collect()
    }

    #[test]
    fn each_pair_is_listed_once_with_its_source() {
        // The error of the fourth gateway is too high for its coordinate to count.
        let model = model(&[20, 50, 100, 900]);
        let peer = PeerView {
            rtt: Some(Duration::from_micros(20_900)),
            loss_permille: 0,
            distance: None,
            reachable: true,
            watched: false,
        };
        let peers = BTreeMap::from([(GatewayId(2), peer), (GatewayId(3), peer)]);
        let answer = Distances::new(&model, GatewayId(1), &peers, 99, None).single_message();
        assert_eq!(told(&answer), [(1, 2, 11_500, "measured"), (1, 3, 20_900, "probed"), (2, 3, 12_000, "reckoned")]);
        let [measured, probed, reckoned] = &answer.latencies[..] else { panic!("three") };
        assert_eq!((measured.reckoned_us, measured.error_permille), (Some(12_000), Some(50)));
        assert_eq!((measured.measured_at_ms, measured.loss_permille), (77, 3));
        assert_eq!((probed.reckoned_us, probed.error_permille, probed.measured_at_ms), (Some(22_000), Some(100), 99));
        assert_eq!(
            (reckoned.reckoned_us, reckoned.error_permille, reckoned.measured_at_ms),
            (Some(12_000), Some(100), 0)
        );
        let coordinates: Vec<_> = answer.coordinates.iter().map(|c| (c.gateway, c.position_us[0], c.trusted)).collect();
        assert_eq!(coordinates, [(1, 0, true), (2, 10_000, true), (3, 20_000, true), (4, 30_000, false)]);
        let of_one = Distances::new(&model, GatewayId(1), &peers, 99, Some(GatewayId(3))).single_message();
        assert_eq!(told(&of_one), [(1, 3, 20_900, "probed"), (2, 3, 12_000, "reckoned")]);
    }

    #[test]
    fn pairs_beyond_the_limit_are_counted_and_can_be_streamed() {
        let model = model(&[10; 200]);
        let ask = |only| Distances::new(&model, GatewayId(1), &BTreeMap::new(), 0, only);
        let answer = ask(None).single_message();
        assert_eq!((answer.latencies.len(), answer.left_out), (MAX_PAIRS, (200 * 199 / 2 - MAX_PAIRS) as u64));
        let of_one = ask(Some(GatewayId(9))).single_message();
        assert_eq!((of_one.latencies.len(), of_one.left_out), (199, 0));
        let mut whole = v1::Latencies::default();
        ask(None).parts().for_each(|part| whole.append(part));
        assert_eq!((whole.latencies.len(), whole.coordinates.len(), whole.left_out), (200 * 199 / 2, 200, 0));
        assert_eq!(whole.latencies[..MAX_PAIRS], answer.latencies);
    }
}
