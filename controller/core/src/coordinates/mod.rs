//! Network coordinates: distances between gateways that have never probed each other.
//!
//! Where there are too many gateways to probe all pairs, each gateway probes a few. It keeps a [`Coordinate`] from
//! which the distances to them follow (Vivaldi with height: Dabek, Cox, Kaashoek, Morris, SIGCOMM 2004). It publishes
//! the coordinate when that has moved enough to matter (the filters: Ledlie, Gardner, Seltzer, "Network Coordinates in
//! the Wild", NSDI 2007). The distances to all other gateways are computed.
//!
//! ```text
//!   probe replies ─▶ moving-percentile filter ──▶ Vivaldi ─▶ Publisher (centroid, relative change) ─▶ replicated
//!                                                    ▲                                                   │
//!                                                    └────────── coordinates of the probed ──────────────┘
//! ```
//!
//! Pure: [`Mapper`] takes `now` and samples, and returns the gateways to probe and the coordinate to publish.

mod filter;
mod mapper;
mod neighbours;
mod vivaldi;

use serde::{Deserialize, Serialize};

pub use filter::{PUBLISH_EVERY, RELATIVE_CHANGE};
pub use mapper::Mapper;
pub use neighbours::{NEAR, RANDOM, RECHOOSE};
pub use vivaldi::Vivaldi;

/// Dimensions in addition to the height. Two leave noticeably larger errors on measured maps, more than three gain
/// little.
pub const DIMENSIONS: usize = 3;
/// Maximum error of a coordinate that is used for selection.
pub const TRUSTED_PERMILLE: u16 = 500;
/// Maximum component of a valid coordinate, µs. No place on Earth is farther from the origin.
const MAX_US: i32 = 100_000_000;

/// The network position of a gateway, in µs of round-trip time: a position, and a height above it, which is the access
/// link that every path to the gateway includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coordinate {
    pub position: [i32; DIMENSIONS],
    pub height: u32,
    /// Relative error of the distances computed from the coordinate, in thousandths, smoothed.
    pub error_permille: u16,
}

impl Coordinate {
    /// The round-trip time to another coordinate, µs: the distance of the positions, plus both heights.
    pub fn distance_us(&self, other: &Self) -> u64 {
        let mut square = 0.0;
        for (&own, &other) in self.position.iter().zip(&other.position) {
            let difference = f64::from(own) - f64::from(other);
            square += difference * difference;
        }
        square.sqrt() as u64 + u64::from(self.height) + u64::from(other.height)
    }

    /// Whether the error is small enough for selection.
    pub fn is_trusted(&self) -> bool {
        self.error_permille <= TRUSTED_PERMILLE
    }

    /// Whether the components are in the valid range.
    pub fn is_sane(&self) -> bool {
        self.position.iter().all(|x| (-MAX_US..=MAX_US).contains(x)) && self.height <= MAX_US as u32
    }
}

/// Whether distances are computed instead of measured. `before` is the previous answer. Hysteresis prevents a single
/// gateway from switching the mode back and forth: computing begins above `limit` gateways and ends at an eighth below
/// it.
pub fn by_coordinates(before: bool, gateways: usize, limit: usize) -> bool {
    if before { gateways > limit - limit / 8 } else { gateways > limit }
}

#[cfg(test)]
mod tests;
