//! The charts: their values from the controller's counters, or from Prometheus.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use dmux_api::GatewayNames;
use dmux_api::v1::{Member, Port, Switch};
use dmux_wire::internal::DropReason;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::cache::{Cache, Freshness, Query};
use super::history::{Counters, History, INTERVAL, Plot, Reading, highest_first};
use super::prometheus::Prometheus;
use crate::input::unix_now;
use crate::listing::{Listing, MetalinkState, Resource};

/// Number of points that are requested from Prometheus.
const POINTS: u64 = 360;
/// Minimum windows of a rate in Prometheus, s. A rate needs two scrapes, so the second window serves where there is
/// only one a minute, as by default.
const MIN_WINDOWS_S: [u64; 2] = [60, 300];
/// Maximum time span of a chart.
const MAX_SPAN: Duration = Duration::from_secs(366 * 86_400);

/// Values of a sample by series, the most important first.
type Values = Vec<(String, f64)>;

struct Chart {
    name: &'static str,
    title: &'static str,
    unit: &'static str,
    resource: Resource,
    values: fn(&Listing, &mut Counters, Instant) -> Values,
    /// Title of the chart from Prometheus. It differs, because scrapes do not query the switches (docs/reference/metrics.md).
    prometheus_title: &'static str,
    /// PromQL, with `WINDOW` for the window of rates. The labels of a result name its series.
    query: &'static str,
}

const CHARTS: [Chart; 5] = [
    Chart {
        name: "packets",
        title: "Packets at all ports",
        unit: "/s",
        resource: Resource::Ports,
        values: |list, counters, now| packets(list.objects(), counters, now),
        prometheus_title: "Packets of the embedded switches",
        query: "sum by (direction) (rate(dmux_packets_total[WINDOW]))",
    },
    Chart {
        name: "drops",
        title: "Drops by reason",
        unit: "/s",
        resource: Resource::Switches,
        values: |list, counters, now| drops(list.objects(), counters, now),
        prometheus_title: "Drops of the embedded switches by reason",
        query: "sum by (reason) (rate(dmux_drops_total[WINDOW]))",
    },
    Chart {
        name: "tables",
        title: "Table fill in the fullest switch",
        unit: "%",
        resource: Resource::Switches,
        values: |list, _, _| tables(list.objects()),
        prometheus_title: "Table fill in the fullest switch",
        query: "100 * max by (table) (dmux_switch_table_entries / (dmux_switch_table_capacity > 0)) > 0",
    },
    Chart {
        name: "shares",
        title: "Members' shares of their group's packets",
        unit: "%",
        resource: Resource::Members,
        // The members at a gateway that does not answer are missing, so the others' shares would be too large.
        values: |list, counters, now| {
            shares(if list.warnings.is_empty() { list.objects() } else { &[] }, counters, now)
        },
        prometheus_title: "Members' shares of their group's new flows",
        query: "100 * sum by (group, member) (rate(dmux_member_new_flows_total[WINDOW])) \
                / on (group) group_left sum by (group) (rate(dmux_member_new_flows_total[WINDOW]))",
    },
    Chart {
        name: "metalinks",
        title: "Use of the metalinks' promised rates",
        unit: "%",
        resource: Resource::Metalinks,
        values: |list, counters, now| metalinks(list.objects(), &list.gateways, counters, now),
        prometheus_title: "Capacity of access links that is promised to metalinks",
        query: "100 * sum by (instance, link) (dmux_access_link_promised_bits_per_second) \
                / sum by (instance, link) (dmux_access_link_capacity_bits_per_second)",
    },
];

fn packets(ports: &[Port], counters: &mut Counters, now: Instant) -> Values {
    let readings = ports.iter().filter_map(|port| Some(((port.gateway, port.number), port.counts?))).flat_map(
        |(source, counts)| {
            let totals = [("received", counts.received_frames), ("sent", counts.sent_frames)];
            totals.map(|(series, total)| Reading { series: series.into(), source, total: total as f64 })
        },
    );
    counters.rates(now, readings)
}

fn drops(switches: &[Switch], counters: &mut Counters, now: Instant) -> Values {
    // Switches list only the reasons that have occurred. The others count as 0, so that a first drop has a rate.
    let mut readings = Vec::new();
    for switch in switches.iter().filter(|switch| switch.drops_read || !switch.drops.is_empty()) {
        let mut totals: BTreeMap<_, _> = DropReason::ALL.iter().map(|reason| (reason.to_string(), 0)).collect();
        totals.extend(switch.drops.iter().map(|drop| (drop.reason.clone(), drop.packets)));
        let source = (switch.gateway, 0);
        readings.extend(totals.into_iter().map(|(series, total)| Reading { series, source, total: total as f64 }));
    }
    let has_occurred =
        |reason: &str| switches.iter().flat_map(|switch| &switch.drops).any(|drop| drop.reason == reason);
    counters.rates(now, readings).into_iter().filter(|(reason, _)| has_occurred(reason)).collect()
}

fn tables(switches: &[Switch]) -> Values {
    let mut fullest = BTreeMap::<String, f64>::new();
    for table in switches.iter().flat_map(|switch| &switch.tables).filter(|table| table.entries > 0 && table.size > 0) {
        let fill = fullest.entry(table.table.clone()).or_default();
        *fill = fill.max(100.0 * table.entries as f64 / table.size as f64);
    }
    highest_first(fullest)
}

fn shares(members: &[Member], counters: &mut Counters, now: Instant) -> Values {
    let reading = |member: &Member| {
        let series = format!("{} {}", member.group, member.member);
        Some(Reading { series, source: (member.gateway, 0), total: member.packets? as f64 })
    };
    let rates = counters.rates(now, members.iter().filter_map(reading));
    let group = |series: &str| series.split(' ').next().unwrap_or_default().to_owned();
    let mut totals = HashMap::<String, f64>::new();
    for (series, rate) in &rates {
        *totals.entry(group(series)).or_default() += rate;
    }
    let known: BTreeSet<_> = rates.iter().map(|(series, _)| series.clone()).collect();
    for member in members.iter().filter(|member| !known.contains(&format!("{} {}", member.group, member.member))) {
        totals.remove(&member.group);
    }
    let share = |(series, rate): (String, f64)| {
        let total = totals.get(&group(&series)).filter(|total| **total > 0.0)?;
        Some((series, 100.0 * rate / total))
    };
    rates.into_iter().filter_map(share).collect()
}

fn metalinks(metalinks: &[MetalinkState], gateways: &GatewayNames, counters: &mut Counters, now: Instant) -> Values {
    let mut readings = Vec::new();
    let mut promised = HashMap::new();
    for MetalinkState { metalink, rx, tx, .. } in metalinks.iter().filter(|known| known.metalink.rate > 0) {
        let id = metalink.id.unwrap_or_default();
        for (direction, used) in [("sent", rx), ("received", tx)] {
            let Some(used) = used else { continue };
            let series = format!("gateway {} MLI {} {direction}", gateways.name(id.gateway), id.mli);
            promised.insert(series.clone(), metalink.rate as f64);
            readings.push(Reading { series, source: (id.gateway, 0), total: 8.0 * used.bytes as f64 });
        }
    }
    let used = |(series, rate): (String, f64)| promised.get(&series).map(|promised| (series, 100.0 * rate / promised));
    highest_first(counters.rates(now, readings).into_iter().filter_map(used))
}

/// Selects a chart.
#[derive(Deserialize)]
pub struct ChartRequest {
    name: String,
    /// Text that the names of the series contain.
    filter: String,
    /// Time span that is requested from Prometheus, s. 0: the dashboard's own samples.
    span_s: u64,
}

/// The sources of the charts.
pub struct Charts {
    /// In the order of [`CHARTS`].
    histories: [Arc<Mutex<History>>; CHARTS.len()],
    prometheus: Option<Prometheus>,
}

impl Charts {
    pub fn new(prometheus: Option<Prometheus>) -> Self {
        Self { histories: Default::default(), prometheus }
    }

    pub fn has_prometheus(&self) -> bool {
        self.prometheus.is_some()
    }

    /// Samples the counters until the future is dropped.
    pub(crate) async fn sample(&self, cache: &Arc<Cache>) {
        let samplers =
            CHARTS.iter().zip(&self.histories).map(|(chart, history)| sample(chart, history.clone(), cache.clone()));
        samplers.collect::<JoinSet<_>>().join_all().await;
    }

    pub(crate) async fn answer(&self, ChartRequest { name, filter, span_s }: ChartRequest) -> anyhow::Result<Value> {
        let found = CHARTS.iter().zip(&self.histories).find(|(chart, _)| chart.name == name);
        let (chart, history) = found.with_context(|| format!("there is no chart {name:?}"))?;
        let (title, plot) = if span_s == 0 {
            let history = history.lock();
            (chart.title, Plot::new(history.points(), history.times(), &filter, INTERVAL.as_secs()))
        } else {
            ensure!(span_s <= MAX_SPAN.as_secs(), "a chart spans a year at most");
            let prometheus =
                self.prometheus.as_ref().context("a longer history needs `dmux dashboard --prometheus URL`")?;
            let (end_s, step_s) = (unix_now().as_secs(), span_s.div_ceil(POINTS));
            let with_window =
                |least: u64| format!("({})", chart.query.replace("WINDOW", &format!("{}s", step_s.max(least))));
            let query = MIN_WINDOWS_S.map(with_window).join(" or ");
            let points = prometheus.range(&query, end_s.saturating_sub(step_s * POINTS)..=end_s, step_s).await?;
            (chart.prometheus_title, Plot::new(points, BTreeSet::new(), &filter, step_s))
        };
        Ok(json!({ "title": title, "unit": chart.unit, "plot": plot }))
    }
}

async fn sample(chart: &Chart, history: Arc<Mutex<History>>, cache: Arc<Cache>) {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut counters, mut last) = (Counters::default(), None);
    loop {
        ticks.tick().await;
        // A failed read leaves a gap in the chart. The lists report the reason.
        let Ok(cached) = cache.get(Query::all(chart.resource), Freshness::Current).await else { continue };
        let read_at = cached.snapshot.read_at;
        if last.replace(read_at) != Some(read_at) {
            let values = (chart.values)(&cached.snapshot.listing, &mut counters, read_at);
            history.lock().record(unix_now().as_secs(), values);
        }
    }
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::DropCount;

    use super::*;

    #[test]
    fn shares_add_up_within_each_group_and_idle_groups_have_none() {
        let (mut counters, start) = (Counters::default(), Instant::now());
        let members = |packets: [u64; 4]| {
            let member = |((group, member), packets): ((&str, &str), u64)| Member {
                group: group.into(),
                member: member.into(),
                packets: Some(packets),
                ..Member::default()
            };
            [("web", "a"), ("web", "b"), ("dns", "c"), ("idle", "d")]
                .into_iter()
                .zip(packets)
                .map(member)
                .collect::<Vec<_>>()
        };
        shares(&members([7; 4]), &mut counters, start);
        let found = shares(&members([37, 17, 12, 7]), &mut counters, start + INTERVAL);
        assert_eq!(found, [("web a".into(), 75.0), ("web b".into(), 25.0), ("dns c".into(), 100.0)]);
    }

    #[test]
    fn the_first_drops_of_a_reason_have_a_rate() {
        let (mut counters, start) = (Counters::default(), Instant::now());
        let switch = |drops| [Switch { drops_read: true, drops, ..Switch::default() }];
        assert_eq!(drops(&switch(Vec::new()), &mut counters, start), []);
        let reason = DropReason::ALL[1].to_string();
        let dropped = switch(vec![DropCount { reason: reason.clone(), packets: 10, bytes: 0 }]);
        assert_eq!(drops(&dropped, &mut counters, start + INTERVAL), [(reason, 2.0)]);
        let unread = [Switch { state: "synced".into(), ..Switch::default() }];
        assert_eq!(drops(&unread, &mut counters, start + 2 * INTERVAL), []);
        assert_eq!(drops(&dropped, &mut counters, start + 3 * INTERVAL), [], "the total is no spike");
    }
}
