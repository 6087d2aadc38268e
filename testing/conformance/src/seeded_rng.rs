//! Pseudorandom numbers for the generators and fuzzers. A seed must mean the same numbers in every later version, so
//! that a reported seed reproduces its failure. The crate `rand` does not promise that for its standard generators.

use dmux_wire::splitmix;

/// A random generator (SplitMix64, Steele et al. 2014).
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// A generator with this seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// An independent generator for part `n`, derived from this one.
    pub fn derive(&self, n: u64) -> Self {
        let mut other = Self(self.0 ^ n.wrapping_mul(0xd1b5_4a32_d192_ed03));
        other.next_u64();
        other
    }

    /// 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        splitmix::next(&mut self.0)
    }

    /// A number below `n`; 0 if `n` is 0.
    pub fn below(&mut self, n: usize) -> usize {
        if n == 0 { 0 } else { (self.next_u64() % n as u64) as usize }
    }

    /// True with probability 1/`n`.
    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// A random element.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        of.get(self.below(of.len()))
    }

    /// Random bytes.
    pub fn bytes(&mut self, n: usize) -> Vec<u8> {
        (0..n).map(|_| self.next_u64() as u8).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_determines_all_draws() {
        // Fixed, so that recorded seeds stay valid.
        assert_eq!(SeededRng::new(0).next_u64(), 0xe220_a839_7b1d_cdaf);
        let (mut a, mut b) = (SeededRng::new(7).derive(1), SeededRng::new(7).derive(2));
        assert_ne!(a.next_u64(), b.next_u64());
        assert_eq!(SeededRng::new(7).derive(1).bytes(3), SeededRng::new(7).derive(1).bytes(3));
        assert_eq!(a.below(0), 0);
        assert!(a.pick::<u8>(&[]).is_none());
    }
}
