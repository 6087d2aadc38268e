//! `GetLatencies`: distances between gateways, and their sources.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dmux_api::states::LatencySource;
use dmux_api::v1;
use dmux_wire::GatewayId;

use crate::api::parts;
use crate::coordinates::Coordinate;
use crate::model::Model;
use crate::probing::PeerView;

/// Maximum number of pairs in a single answer: all pairs of a hundred gateways, with each direction counted.
const MAX_PAIRS: usize = 10_000;

/// Distances, copied from the replicated state because there may be many pairs, and reading them in place would delay
/// the application of commands.
pub(crate) struct Distances {
    /// Recorded in the replicated state, or measured by this gateway only.
    measured: Vec<v1::Latency>,
    coordinates: BTreeMap<GatewayId, Coordinate>,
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
        let wanted = |from, to| only.is_none_or(|only| only == from || only == to);
        let recorded = model.latencies().filter(|(from, to, _)| wanted(*from, *to));
        let recorded = recorded.map(|(from, to, latency)| v1::Latency {
            from: from.0.into(),
            to: to.0.into(),
            rtt_us: latency.rtt_us,
            loss_permille: latency.loss_permille.into(),
            measured_at_ms: latency.measured_at,
            source: LatencySource::Measured.into(),
            ..Default::default()
        });
        let probed = peers.iter().filter(|(to, _)| wanted(own, **to) && model.latency(own, **to).is_none());
        let probed = probed.filter(|(to, _)| model.gateway(**to).is_some()).filter_map(|(to, peer)| {
            Some(v1::Latency {
                from: own.0.into(),
                to: to.0.into(),
                rtt_us: u32::try_from(peer.rtt?.as_micros()).unwrap_or(u32::MAX),
                loss_permille: peer.loss_permille.into(),
                measured_at_ms: now_ms,
                source: LatencySource::Probed.into(),
                ..Default::default()
            })
        });
        let measured = recorded.chain(probed).collect();
        let coordinates = model.gateways().filter_map(|g| Some((g.id, *model.coordinate(g.id)?))).collect();
        Self { measured, coordinates, only }
    }

    /// The published coordinates, by gateway.
    pub(crate) fn coordinates(&self) -> Vec<v1::Coordinate> {
        let told = |(id, coordinate): (&GatewayId, &Coordinate)| v1::Coordinate {
            gateway: id.0.into(),
            position_us: coordinate.position.to_vec(),
            height_us: coordinate.height,
            error_permille: coordinate.error_permille.into(),
            trusted: coordinate.is_trusted(),
        };
        self.coordinates.iter().map(told).collect()
    }

    /// The pairs with a known distance: first the measured ones, then those that are computed from network coordinates.
    /// The latter are listed once, not for each direction.
    pub(crate) fn pairs(self) -> impl Iterator<Item = v1::Latency> + Send + 'static {
        let Self { measured, coordinates, only } = self;
        let known: BTreeSet<_> = measured.iter().map(|l| (l.from.min(l.to), l.from.max(l.to))).collect();
        let trusted: Vec<_> = coordinates.into_iter().filter(|(_, coordinate)| coordinate.is_trusted()).collect();
        let trusted: Arc<[_]> = trusted.into();
        let all = trusted.clone();
        let both = (0..all.len()).flat_map(move |n| {
            let all = all.clone();
            (n + 1..all.len()).map(move |m| (all[n], all[m]))
        });
        let wanted = move |from: GatewayId, to| only.is_none_or(|only| only == from || only == to);
        let reckoned = both.filter(move |((from, _), (to, _))| {
            wanted(*from, *to) && !known.contains(&(u32::from(from.0), u32::from(to.0)))
        });
        let reckoned = reckoned.map(|((from, a), (to, b))| {
            let row = v1::Latency {
                from: from.0.into(),
                to: to.0.into(),
                source: LatencySource::Estimated.into(),
                ..Default::default()
            };
            let row = add_computed_distance(row, &a, &b);
            v1::Latency { rtt_us: row.reckoned_us.unwrap_or_default(), ..row }
        });
        let at = move |id: u32| {
            let place = trusted.binary_search_by_key(&id, |(known, _)| u32::from(known.0)).ok()?;
            Some(trusted[place].1)
        };
        let measured = measured.into_iter().map(move |row| match at(row.from).zip(at(row.to)) {
            Some((a, b)) => add_computed_distance(row, &a, &b),
            None => row,
        });
        measured.chain(reckoned)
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

/// Adds the distance that follows from the coordinates of both gateways.
fn add_computed_distance(row: v1::Latency, a: &Coordinate, b: &Coordinate) -> v1::Latency {
    v1::Latency {
        reckoned_us: Some(u32::try_from(a.distance_us(b)).unwrap_or(u32::MAX)),
        error_permille: Some(a.error_permille.max(b.error_permille).into()),
        ..row
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;
    use crate::model::{Command, Gateway, LatencySample};
    use dmux_api::Part;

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
