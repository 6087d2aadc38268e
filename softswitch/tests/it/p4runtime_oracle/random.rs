//! Seeded random numbers (SplitMix64), identical on every machine.

use dmux_wire::splitmix;

pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next(&mut self) -> u64 {
        splitmix::next(&mut self.0)
    }

    /// A number below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    /// True with a probability of 1 in `n`.
    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    /// A number of `bits` bits. Small numbers and the largest ones are frequent, so that keys coincide.
    pub fn value(&mut self, bits: u32) -> u128 {
        let max = if bits >= 128 { u128::MAX } else { (1 << bits) - 1 };
        match self.below(8) {
            0..=4 => (self.below(4) as u128).min(max),
            5 => max,
            6 => max - (self.below(2) as u128).min(max),
            _ => (u128::from(self.next()) << 64 | u128::from(self.next())) & max,
        }
    }
}
