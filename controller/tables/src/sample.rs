//! Random entries from a seed, for property tests of all tables.

use crate::{Prefix, Priority, Ternary, Value};
use dmux_wire::splitmix;

/// A type with random values for tests.
pub trait Sample {
    fn sample(source: &mut Source) -> Self;
}

/// A random number generator (splitmix64) that prefers edge cases.
pub struct Source(u64);

impl Source {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn word(&mut self) -> u64 {
        splitmix::next(&mut self.0)
    }

    pub fn below(&mut self, end: usize) -> usize {
        (self.word() % end as u64) as usize
    }

    fn bits(&mut self, bits: u32) -> u128 {
        let all = u128::MAX >> (u128::BITS - bits);
        match self.below(8) {
            0 => 0,
            1 => all,
            2 => 1,
            // A low byte of zero, which the canonical form must keep.
            3 => all & !0xff,
            _ => ((u128::from(self.word()) << 64) | u128::from(self.word())) & all,
        }
    }

    pub fn value<T: Value>(&mut self) -> T {
        // Types that have no value for some bit patterns are narrow, so a few attempts suffice.
        (0..100_000).find_map(|_| T::from_bits(self.bits(T::BITS))).expect("a type without values")
    }

    pub fn lpm<T: Value>(&mut self) -> Prefix<T> {
        let len = self.below(T::BITS as usize + 1) as u8;
        let value = self.value();
        Prefix::new(value, len).unwrap()
    }

    pub fn ternary<T: Value>(&mut self) -> Ternary<T> {
        let mask = self.bits(T::BITS);
        let value = self.value();
        Ternary::new(value, mask).unwrap()
    }

    pub fn priority(&mut self) -> Priority {
        let priority = (self.word() >> 33) as i32;
        Priority::new(priority.max(1)).unwrap()
    }
}
