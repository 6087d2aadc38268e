//! The two filters that keep a gateway's network coordinate stable (Ledlie, Gardner, Seltzer, "Network Coordinates in
//! the Wild", NSDI 2007, §4 and §5).
//!
//! A *network coordinate* is a point in a space in which distances predict round trips. The `Mapper` moves it with each
//! measurement.
//!
//! [`PercentileFilter`] removes outliers from the round trips before they move the coordinate. [`Publisher`] decides
//! when the coordinate has moved enough to be written to the cluster, because every gateway plans anew after that.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Coordinate, DIMENSIONS};

/// Window of a link's moving percentile, in samples (the paper's h).
const LINK_WINDOW: usize = 4;
/// The index of the sample that counts, in the sorted window. The lowest of four is the 25th percentile (the paper's
/// p).
const LINK_RANK: usize = 0;
/// The published coordinate is the centroid of this many own coordinates, taken at this interval.
const CENTROID_SAMPLES: usize = 16;
const CENTROID_EVERY: Duration = Duration::from_secs(1);
/// A coordinate is published when it has moved by this fraction of the distance to the nearest neighbour,
/// and by at least 1 ms.
pub const RELATIVE_CHANGE: f64 = 0.3;
/// The smallest move that is published, because a smaller one affects no selection.
const MIN_CHANGE_US: f64 = 1_000.0;
/// A coordinate is also published when its error has changed by more than this, in thousandths.
const ERROR_CHANGE: u16 = 150;
/// Minimum interval between publications of one gateway.
pub const PUBLISH_EVERY: Duration = Duration::from_secs(10);

/// Moving-percentile filter for the round-trip times of one link.
#[derive(Debug, Clone, Default)]
pub(super) struct PercentileFilter(VecDeque<u64>);

impl PercentileFilter {
    /// Adds a sample and returns the filtered value.
    pub fn add_sample(&mut self, rtt_us: u64) -> u64 {
        if self.0.len() == LINK_WINDOW {
            self.0.pop_front();
        }
        self.0.push_back(rtt_us);
        let mut sorted: Vec<_> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted[LINK_RANK]
    }
}

/// Decides when a coordinate has moved enough to be published.
#[derive(Debug, Clone, Default)]
pub(super) struct Publisher {
    /// The last own coordinates, the oldest first.
    recent: VecDeque<Coordinate>,
    /// The earliest time for the next of them.
    next_add: Duration,
    published: Option<Coordinate>,
    /// The earliest time of the next publication.
    next_publication: Duration,
}

impl Publisher {
    /// Notes the gateway's current coordinate.
    pub fn add(&mut self, now: Duration, coordinate: Coordinate) {
        if now < self.next_add {
            return;
        }
        self.next_add = now + CENTROID_EVERY;
        if self.recent.len() == CENTROID_SAMPLES {
            self.recent.pop_front();
        }
        self.recent.push_back(coordinate);
    }

    /// The coordinate to publish, if one is due. It counts as published from then on. `nearest_us` is the distance to
    /// the nearest neighbour.
    pub fn take_due(&mut self, now: Duration, nearest_us: Option<u64>) -> Option<Coordinate> {
        if now < self.next_publication || self.recent.len() < CENTROID_SAMPLES / 2 {
            return None;
        }

        let centroid = self.centroid()?;
        if let Some(old) = &self.published {
            let moved = shift(old, &centroid);
            let threshold = nearest_us.map_or(0.0, |us| us as f64 * RELATIVE_CHANGE).max(MIN_CHANGE_US);
            if moved <= threshold && old.error_permille.abs_diff(centroid.error_permille) <= ERROR_CHANGE {
                return None;
            }
        }

        self.published = Some(centroid);
        self.next_publication = now + PUBLISH_EVERY;
        Some(centroid)
    }

    /// The last publication failed, so the next one is due without a change.
    pub fn on_failure(&mut self) {
        self.published = None;
    }

    /// The mean of the recent coordinates.
    fn centroid(&self) -> Option<Coordinate> {
        let count = i64::try_from(self.recent.len()).ok().filter(|&n| n > 0)?;
        let mean = |get: &dyn Fn(&Coordinate) -> i64| self.recent.iter().map(get).sum::<i64>() / count;
        Some(Coordinate {
            position: std::array::from_fn(|d| mean(&|c| c.position[d].into()) as i32),
            height: u32::try_from(mean(&|c| c.height.into())).unwrap_or(0),
            // The latest error counts, because errors fall while a node converges.
            error_permille: self.recent.back()?.error_permille,
        })
    }
}

/// Distance between a coordinate's old and new place, µs.
fn shift(old: &Coordinate, new: &Coordinate) -> f64 {
    let square: f64 = (0..DIMENSIONS).map(|d| (f64::from(old.position[d]) - f64::from(new.position[d])).powi(2)).sum();
    square.sqrt() + f64::from(old.height.abs_diff(new.height))
}
