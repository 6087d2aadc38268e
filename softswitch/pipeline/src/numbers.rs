//! Numbers of any width, stored and exchanged as values of at most 128 bits, called pieces.
//!
//! Keys and action arguments have this form between a control plane and the tables.
//!
//! ```text
//!   a number of 300 bits:   │ 44 bits │ 128 bits │ 128 bits │     three pieces, the most significant first
//! ```

use num_bigint::BigUint;

/// Maximum field width in bits.
pub(crate) const MAX_WIDTH: u32 = 16_384;

/// Maximum bits of one value.
pub const PIECE: u32 = 128;

/// The widths of the values that represent a number between a control plane and the data plane. A number of at most
/// [`PIECE`] bits is one value. A wider one is split into pieces of [`PIECE`] bits from its low end, the high piece
/// first.
pub fn pieces(width: u32) -> impl Iterator<Item = u32> {
    let count = width.div_ceil(PIECE).max(1);
    (0..count).map(move |index| if index == 0 { width - PIECE * (count - 1) } else { PIECE })
}

/// A number with the low `width` bits 1.
pub(crate) fn ones(width: u32) -> u128 {
    if width >= 128 { u128::MAX } else { (1 << width) - 1 }
}

/// The [`pieces`] of a number, truncated to `width` bits.
pub fn cut_number(number: &BigUint, width: u32) -> Vec<u128> {
    let mut values = Vec::with_capacity(pieces(width).count());
    let mut bits_below = width;
    for piece_width in pieces(width) {
        bits_below -= piece_width;
        let shifted = number >> bits_below;
        let mut words = shifted.iter_u64_digits().map(u128::from);
        let low = words.next().unwrap_or(0);
        let high = words.next().unwrap_or(0);
        values.push((low | high << 64) & ones(piece_width));
    }
    values
}

/// The comparison of a number with the bounds of a range, piece by piece from the most significant one. For each bound,
/// the first piece in which the number differs from it decides.
#[derive(Default)]
pub(crate) struct RangeComparison {
    is_above_low: bool,
    is_below_high: bool,
}

impl RangeComparison {
    /// Compares the next piece of the number with those of the bounds. The range contains the number if all its pieces
    /// are accepted.
    #[inline]
    pub(crate) fn accepts_piece(&mut self, piece: u128, low: u128, high: u128) -> bool {
        let is_inside = (self.is_above_low || piece >= low) && (self.is_below_high || piece <= high);
        self.is_above_low |= piece > low;
        self.is_below_high |= piece < high;
        is_inside
    }
}
