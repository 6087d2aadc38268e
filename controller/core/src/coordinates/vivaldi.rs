//! The Vivaldi algorithm (SIGCOMM 2004, §2.5 adaptive time step, §5.4 height vectors).
//!
//! Each node has a position, and a height for its access link. Their distance to another node's predicts the round
//! trip. A measurement acts like a spring: it pushes this node away if the prediction was too short, and pulls it
//! closer otherwise. The less sure the node is of its own place, compared with the other node, the further it moves.

use super::{Coordinate, DIMENSIONS, MAX_US};

/// Maximum weight of a sample for the coordinate (`c_c`) and for the error estimate (`c_e`).
const STEP: f64 = 0.25;
/// Minimum height, µs, because a height of zero could not grow again.
const MIN_HEIGHT: f64 = 100.0;
/// Minimum error, so that no weight becomes zero.
const MIN_ERROR: f64 = 0.001;
/// Maximum error, which means that the position is unknown.
const MAX_ERROR: f64 = 1.0;
/// Minimum round-trip time, µs. Shorter ones are raised to it, because a relative error against almost nothing is
/// noise.
const MIN_RTT: f64 = 200.0;

/// The coordinate of this node, moved by samples.
#[derive(Debug, Clone, PartialEq)]
pub struct Vivaldi {
    position: [f64; DIMENSIONS],
    height: f64,
    error: f64,
    /// State of the generator for a direction between two nodes at the same place.
    random: u64,
}

impl Vivaldi {
    /// At the origin, with the maximum error.
    pub fn new(seed: u64) -> Self {
        Self { position: [0.0; DIMENSIONS], height: MIN_HEIGHT, error: MAX_ERROR, random: seed | 1 }
    }

    /// Adds a measured round-trip time, µs, to a node with the coordinate `remote`.
    pub fn update(&mut self, rtt_us: f64, remote: &Coordinate) {
        let rtt = rtt_us.max(MIN_RTT);
        let remote_error = (f64::from(remote.error_permille) / 1000.0).clamp(MIN_ERROR, MAX_ERROR);

        let mut direction = [0.0; DIMENSIONS];
        for (d, (own, other)) in direction.iter_mut().zip(self.position.iter().zip(&remote.position)) {
            *d = own - f64::from(*other);
        }
        let mut length = norm(&direction);
        let heights = self.height + f64::from(remote.height);
        let distance = length + heights;

        // Confidence in the remote coordinate relative to this one.
        let weight = self.error / (self.error + remote_error);
        let sample_error = (distance - rtt).abs() / rtt;
        self.error = (sample_error * STEP * weight + self.error * (1.0 - STEP * weight)).clamp(MIN_ERROR, MAX_ERROR);

        // Two nodes at the same place have no direction between them.
        if length < 1.0 {
            direction = self.some_direction();
            length = norm(&direction);
        }
        let force = STEP * weight * (rtt - distance);
        for (own, d) in self.position.iter_mut().zip(&direction) {
            *own = (*own + force * d / length).clamp(-f64::from(MAX_US), f64::from(MAX_US));
        }
        // The height changes in proportion to its part of the distance.
        if distance > 0.0 {
            let height = self.height + force * heights / distance;
            self.height = height.clamp(MIN_HEIGHT, f64::from(MAX_US));
        }
    }

    /// The rounded coordinate, for publication.
    pub fn coordinate(&self) -> Coordinate {
        Coordinate {
            position: self.position.map(|x| x.round() as i32),
            height: self.height.round() as u32,
            error_permille: (self.error * 1000.0).round() as u16,
        }
    }

    /// A random direction, from a xorshift generator.
    fn some_direction(&mut self) -> [f64; DIMENSIONS] {
        std::array::from_fn(|_| {
            self.random ^= self.random << 13;
            self.random ^= self.random >> 7;
            self.random ^= self.random << 17;
            // In (-0.5, 0.5), and never exactly 0.
            ((self.random >> 11) as f64 + 0.5) / (1_u64 << 53) as f64 - 0.5
        })
    }
}

fn norm(vector: &[f64; DIMENSIONS]) -> f64 {
    vector.iter().map(|x| x * x).sum::<f64>().sqrt()
}
