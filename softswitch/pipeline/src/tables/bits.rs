//! Packed keys: the key fields of a table, concatenated into one number. [`Packing`](super::Packing) gives each field
//! its position.
//!
//! The indexes of tables are generic over [`Key`], so that a packet's lookup works on the smallest of four types that
//! holds the key: `u64`, `u128`, `[u64; 4]` or [`Bits`].

use std::hash::Hash;

/// A packed key of up to 512 bits, least significant word first: the form in which a control plane's keys arrive. The
/// ninth word is padding, which the keys of lpm tables need after their fields.
pub(crate) type Bits = [u64; 9];

/// A packed key. Fields are written at bit positions; all other bits are 0.
pub(crate) trait Key: Copy + Eq + Hash + Send + Sync + 'static {
    const ZERO: Self;
    /// Ors `value` in at bit `pos`. It must end within the key.
    fn put(&mut self, pos: u32, value: u64);
    /// Bitwise and.
    fn and(&self, other: &Self) -> Self;
    /// The low bits of a [`Bits`] key.
    fn from_bits(bits: &Bits) -> Self;
    /// The `i`th 64-bit word, lowest first; 0 beyond the end of the key.
    fn word(&self, i: usize) -> u64;
    /// A hash with well-mixed upper bits.
    fn mix(&self, seed: u64) -> u64;
}

/// Exclusive-or of both halves of the 128-bit product: each bit of either factor changes about half of the result's
/// bits.
#[inline]
fn folded_product(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

/// An odd number without a pattern (from the digits of pi).
const ODD: u64 = 0x243f_6a88_85a3_08d3;

impl Key for u64 {
    const ZERO: Self = 0;
    #[inline]
    fn put(&mut self, pos: u32, value: u64) {
        *self |= value << pos;
    }
    #[inline]
    fn and(&self, other: &Self) -> Self {
        self & other
    }
    fn from_bits(bits: &Bits) -> Self {
        bits[0]
    }
    #[inline]
    fn word(&self, i: usize) -> u64 {
        if i == 0 { *self } else { 0 }
    }
    #[inline]
    fn mix(&self, seed: u64) -> u64 {
        folded_product(self ^ seed, ODD)
    }
}

impl Key for u128 {
    const ZERO: Self = 0;
    #[inline]
    fn put(&mut self, pos: u32, value: u64) {
        *self |= Self::from(value) << pos;
    }
    #[inline]
    fn and(&self, other: &Self) -> Self {
        self & other
    }
    fn from_bits(bits: &Bits) -> Self {
        Self::from(bits[0]) | Self::from(bits[1]) << 64
    }
    #[inline]
    fn word(&self, i: usize) -> u64 {
        match i {
            0 => *self as u64,
            1 => (*self >> 64) as u64,
            _ => 0,
        }
    }
    #[inline]
    fn mix(&self, seed: u64) -> u64 {
        folded_product(folded_product(*self as u64 ^ seed, ODD) ^ (*self >> 64) as u64, ODD)
    }
}

impl<const N: usize> Key for [u64; N] {
    const ZERO: Self = [0; N];
    #[inline]
    fn put(&mut self, pos: u32, value: u64) {
        let word = (pos / 64) as usize;
        let bit = pos % 64;
        self[word] |= value << bit;
        // The upper bits of the value spill into the next word.
        if bit != 0 && word + 1 < N {
            self[word + 1] |= value >> (64 - bit);
        }
    }
    #[inline]
    fn and(&self, other: &Self) -> Self {
        let mut result = *self;
        for (word, mask) in result.iter_mut().zip(other) {
            *word &= mask;
        }
        result
    }
    fn from_bits(bits: &Bits) -> Self {
        let mut key = [0; N];
        for (to, from) in key.iter_mut().zip(bits) {
            *to = *from;
        }
        key
    }
    #[inline]
    fn word(&self, i: usize) -> u64 {
        self.get(i).copied().unwrap_or(0)
    }
    #[inline]
    fn mix(&self, seed: u64) -> u64 {
        self.iter().fold(seed, |hash, word| folded_product(hash ^ word, ODD))
    }
}

/// Ors a value of up to 128 bits into a [`Bits`] key.
pub(crate) fn put_wide(bits: &mut Bits, pos: u32, value: u128) {
    bits.put(pos, value as u64);
    let high = (value >> 64) as u64;
    if high != 0 {
        bits.put(pos + 64, high);
    }
}

/// Reads `width` bits (1..=128) at `pos`.
pub(crate) fn read_wide(bits: &Bits, pos: u32, width: u32) -> u128 {
    let first = (pos / 64) as usize;
    let offset = pos % 64;

    // A value that does not begin at a word's lowest bit may reach into a third word.
    let two_words = u128::from(bits.word(first)) | u128::from(bits.word(first + 1)) << 64;
    let mut value = two_words >> offset;
    if offset != 0 {
        value |= u128::from(bits.word(first + 2)) << (128 - offset);
    }
    value & crate::numbers::ones(width)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn take_is_the_inverse_of_put(pos in 0u32..384, width in 1u32..=128, value in any::<u128>()) {
            let value = value & crate::numbers::ones(width);
            let mut b = Bits::ZERO;
            put_wide(&mut b, pos, value);
            prop_assert_eq!(read_wide(&b, pos, width), value);
            prop_assert_eq!(b.iter().map(|w| w.count_ones()).sum::<u32>(), value.count_ones());
        }

        #[test]
        fn all_sizes_agree(pos in 0u32..32, value in any::<u32>()) {
            let (mut a, mut b, mut c) = (0u64, 0u128, [0u64; 4]);
            a.put(pos, u64::from(value));
            b.put(pos, u64::from(value));
            c.put(pos, u64::from(value));
            for i in 0..5 {
                prop_assert_eq!(a.word(i), b.word(i));
                prop_assert_eq!(a.word(i), c.word(i));
            }
            prop_assert_eq!(u64::from_bits(&[a, 1, 2, 3, 4, 5, 6, 7, 8]), a);
        }
    }
}
