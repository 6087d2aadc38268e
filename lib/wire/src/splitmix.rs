//! SplitMix64 (Steele, Lea and Flood, 2014): the seeded hash and random generator of all crates. Not for direct use.
//!
//! The results must never change, because controllers and routers of different releases derive buckets and subnets
//! from them. They are predictable, so they protect no secret.

/// The step of the generator's state: 2⁶⁴ divided by the golden ratio.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// A bijection in which every input bit reaches every output bit. It maps 0 to 0.
#[inline]
pub const fn finalise(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// A hash of `value`: the first number of the generator with that seed.
#[inline]
pub const fn mix(value: u64) -> u64 {
    finalise(value.wrapping_add(GAMMA))
}

/// The next number of a generator. Any seed is a valid `state`.
#[inline]
pub const fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(GAMMA);
    finalise(*state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_are_those_of_splitmix64() {
        let mut state = 0;
        let numbers = [next(&mut state), next(&mut state), next(&mut state)];
        assert_eq!(numbers, [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4, 0x06c4_5d18_8009_454f]);
        assert_eq!(mix(0), numbers[0]);
    }
}
