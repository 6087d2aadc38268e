//! Numbers of any width, stored and exchanged as values of at most 128 bits.

use num_bigint::BigUint;

/// Maximum field width in bits.
pub(crate) const MAX_WIDTH: u32 = 16_384;

/// Maximum bits of one value.
pub const PIECE: u32 = 128;

/// The widths of the values that represent a number between a control plane and the data plane. A number of at most
/// [`PIECE`] bits is one value. A wider one is split into pieces of [`PIECE`] bits from its low end, the high piece
/// first.
pub fn pieces(width: u32) -> impl Iterator<Item = u32> {
    let n = width.div_ceil(PIECE).max(1);
    (0..n).map(move |i| if i == 0 { width - PIECE * (n - 1) } else { PIECE })
}

/// A number with the low `width` bits 1.
pub(crate) fn ones(width: u32) -> u128 {
    if width >= 128 { u128::MAX } else { (1 << width) - 1 }
}

/// The [`pieces`] of a number, truncated to `width` bits.
pub fn cut_number(number: &BigUint, width: u32) -> Vec<u128> {
    let mut below = width;
    let piece = |bits: u32| {
        below -= bits;
        let mut words = (number >> below).iter_u64_digits().map(u128::from).collect::<Vec<_>>().into_iter();
        let low = words.next().unwrap_or(0) | words.next().unwrap_or(0) << 64;
        low & ones(bits)
    };
    pieces(width).map(piece).collect()
}
