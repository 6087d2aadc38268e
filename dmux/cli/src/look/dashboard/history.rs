//! Time series in memory, and the rates of counters. Pure. Controllers keep only the totals.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;

/// Interval of samples.
pub const INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of samples: one hour.
const MAX_SAMPLES: usize = 720;
/// Maximum number of series of a sample.
const MAX_SERIES: usize = 128;
/// Maximum number of series of a chart, because more colours cannot be told apart.
const MAX_SHOWN: usize = 8;
/// Time without a sample after which a line is interrupted, s.
const GAP_S: u64 = 30;

/// Values by series and Unix time in seconds.
pub type Points = BTreeMap<String, BTreeMap<u64, f64>>;

/// The last samples of one chart.
#[derive(Debug, Default)]
pub struct History {
    /// Unix time in seconds, and the values by series.
    samples: VecDeque<(u64, HashMap<Arc<str>, f64>)>,
}

impl History {
    /// Adds a sample. Of too many series the first ones are kept.
    pub fn record(&mut self, at_s: u64, values: Vec<(String, f64)>) {
        let last = self.samples.back().map(|(_, values)| values);
        // Consecutive samples share their names.
        let shared = |name: String| {
            last.and_then(|last| last.get_key_value(&*name)).map_or_else(|| name.into(), |(known, _)| known.clone())
        };
        let values = values.into_iter().take(MAX_SERIES).map(|(name, value)| (shared(name), value)).collect();
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((at_s, values));
    }

    /// The times of all samples, also of those without a value.
    pub fn times(&self) -> BTreeSet<u64> {
        self.samples.iter().map(|(at_s, _)| *at_s).collect()
    }

    pub fn points(&self) -> Points {
        let mut points = BTreeMap::<&str, BTreeMap<u64, f64>>::new();
        for (at_s, values) in &self.samples {
            for (name, value) in values {
                points.entry(name).or_default().insert(*at_s, *value);
            }
        }
        points.into_iter().map(|(name, values)| (name.to_owned(), values)).collect()
    }
}

/// The series of a chart, on common times.
#[derive(Debug, PartialEq, Serialize)]
pub struct Plot {
    times: Vec<u64>,
    series: Vec<(String, Vec<Option<f64>>)>,
    /// Number of further series that match the filter.
    left_out: usize,
}

impl Plot {
    /// The highest series whose names contain `filter`, ordered by name. `step_s` is the interval of the points. A
    /// series has a gap at each of the `times` for which it has no value.
    pub fn new(points: Points, mut times: BTreeSet<u64>, filter: &str, step_s: u64) -> Self {
        let filter = filter.trim().to_lowercase();
        let matching = points.into_iter().filter(|(name, _)| name.to_lowercase().contains(&filter));
        let mut all: Vec<_> = matching.map(|(name, values)| (values.values().sum::<f64>(), name, values)).collect();
        all.sort_by(|(a, ..), (b, ..)| b.total_cmp(a));
        let left_out = all.len().saturating_sub(MAX_SHOWN);
        all.truncate(MAX_SHOWN);
        all.sort_by(|(_, a, _), (_, b, _)| a.cmp(b));
        times.extend(all.iter().flat_map(|(.., values)| values.keys().copied()));
        // A time without values interrupts the lines.
        let pairs = times.iter().zip(times.iter().skip(1));
        let gaps: Vec<_> = pairs.filter(|(a, b)| *b - *a > GAP_S.max(2 * step_s)).map(|(a, _)| a + step_s).collect();
        times.extend(gaps);
        let series =
            all.into_iter().map(|(_, name, values)| (name, times.iter().map(|at| values.get(at).copied()).collect()));
        Self { series: series.collect(), times: times.into_iter().collect(), left_out }
    }
}

/// A reading of a counter.
pub struct Reading {
    /// Series to which the counter adds.
    pub series: String,
    /// Gateway and port of the counter. Each counter has a rate of its own, so that a gateway that is silent or
    /// restarts causes no spike.
    pub source: (u32, u32),
    pub total: f64,
}

/// The previous readings of counters.
#[derive(Debug, Default)]
pub struct Counters {
    at: Option<Instant>,
    totals: HashMap<(String, (u32, u32)), f64>,
}

impl Counters {
    /// Increase per second of each series since the previous readings, the highest first. A series is unknown, and
    /// omitted, if one of its counters has appeared, vanished or restarted.
    pub fn rates(&mut self, now: Instant, readings: impl IntoIterator<Item = Reading>) -> Vec<(String, f64)> {
        let totals = readings.into_iter().map(|reading| ((reading.series, reading.source), reading.total)).collect();
        let before = std::mem::replace(self, Self { at: Some(now), totals });
        let seconds = before.at.map_or(0.0, |at| now.saturating_duration_since(at).as_secs_f64());
        let mut rates = BTreeMap::<&String, Option<f64>>::new();
        for key in self.totals.keys().chain(before.totals.keys().filter(|key| !self.totals.contains_key(key))) {
            let increase = self.totals.get(key).zip(before.totals.get(key)).map(|(total, previous)| total - previous);
            let sum = rates.entry(&key.0).or_insert(Some(0.0));
            *sum = sum
                .zip(increase.filter(|increase| *increase >= 0.0 && seconds > 0.0))
                .map(|(sum, increase)| sum + increase / seconds);
        }
        highest_first(rates.into_iter().filter_map(|(name, rate)| Some((name.clone(), rate?))))
    }
}

/// Orders series by their values.
pub fn highest_first(values: impl IntoIterator<Item = (String, f64)>) -> Vec<(String, f64)> {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_and_restarted_gateways_cause_a_gap() {
        let (mut counters, start) = (Counters::default(), Instant::now());
        let mut rate = |second, totals: &[(u32, f64)]| {
            let readings =
                totals.iter().map(|&(gateway, total)| Reading { series: "in".into(), source: (gateway, 0), total });
            counters.rates(start + Duration::from_secs(second), readings).first().map(|(_, rate)| *rate)
        };
        assert_eq!(rate(0, &[(1, 1e6), (2, 1e6)]), None);
        assert_eq!(rate(5, &[(1, 1e6 + 50.0), (2, 1e6 + 100.0)]), Some(30.0));
        assert_eq!(rate(10, &[(1, 1e6 + 100.0)]), None);
        assert_eq!(rate(15, &[(1, 1e6 + 150.0), (2, 2e6)]), None);
        assert_eq!(rate(20, &[(1, 5.0), (2, 2e6 + 100.0)]), None);
        assert_eq!(rate(25, &[(1, 55.0), (2, 2e6 + 100.0)]), Some(10.0));
    }

    #[test]
    fn the_history_of_a_night_is_as_long_as_that_of_an_hour() {
        let mut history = History::default();
        for sample in 0..12 * MAX_SAMPLES as u64 {
            // Members come and go.
            let series = if sample % 100 == 0 { 2 * MAX_SERIES } else { 1 };
            history.record(sample * 5, (0..series).map(|n| (format!("{sample} {n}"), 1.0)).collect());
        }
        assert_eq!(history.samples.len(), MAX_SAMPLES);
        assert_eq!(history.samples.iter().map(|(_, values)| values.len()).max(), Some(MAX_SERIES));
    }

    #[test]
    fn a_plot_has_the_highest_series_and_shows_gaps() {
        let mut history = History::default();
        for at_s in [0, 5, 100] {
            history.record(at_s, (0..10).map(|n| (format!("R{n}"), f64::from(n))).collect());
        }
        let plot = Plot::new(history.points(), history.times(), "", 5);
        assert_eq!((plot.times, plot.series.len(), plot.left_out), (vec![0, 5, 10, 100], MAX_SHOWN, 2));
        assert_eq!(plot.series[0], ("R2".into(), vec![Some(2.0), Some(2.0), None, Some(2.0)]));
        assert_eq!(Plot::new(history.points(), history.times(), "r1", 5).series.len(), 1);
    }
}
