//! Encoding and decoding of values, with errors that name them.

use dmux_p4rt::bytestring;
use num_bigint::BigUint;
use tonic::Code;

use super::error::Refused;
use crate::pipeline::PIECE;
use crate::pipeline::internal::cut_number;

pub(crate) use dmux_p4rt::bytestring::encode;

/// The largest value of a field of `width` bits.
pub(crate) fn all_ones(width: u32) -> u128 {
    if width >= u128::BITS { u128::MAX } else { (1 << width) - 1 }
}

/// Decodes a value of `width` bits. `what` names it in the error, which is OUT_OF_RANGE (§8.3).
pub(crate) fn decode(bytes: &[u8], width: u32, what: impl Fn() -> String) -> Result<u128, Refused> {
    bytestring::decode(bytes, width).map_err(|e| Refused::new(Code::OutOfRange, format!("{}: {e}", what())))
}

/// A number of a match field: a `u128` if it has at most 128 bits, else a big integer.
pub(crate) trait Number: Sized + PartialOrd {
    /// Decodes a value of `width` bits, as [`decode`] does.
    fn read(bytes: &[u8], width: u32, what: impl Fn() -> String) -> Result<Self, Refused>;
    /// The canonical byte string.
    fn written(&self) -> Vec<u8>;
    fn is_zero(&self) -> bool;
    fn is_all_ones(&self, width: u32) -> bool;
    /// Whether the low `n` bits are 0.
    fn ends_in_zeros(&self, n: u32) -> bool;
    /// Whether all set bits are in the mask.
    fn within(&self, mask: &Self) -> bool;
}

impl Number for u128 {
    fn read(bytes: &[u8], width: u32, what: impl Fn() -> String) -> Result<Self, Refused> {
        decode(bytes, width, what)
    }
    fn written(&self) -> Vec<u8> {
        encode(*self)
    }
    fn is_zero(&self) -> bool {
        *self == 0
    }
    fn is_all_ones(&self, width: u32) -> bool {
        *self == all_ones(width)
    }
    fn ends_in_zeros(&self, n: u32) -> bool {
        self & all_ones(n) == 0
    }
    fn within(&self, mask: &Self) -> bool {
        self & !mask == 0
    }
}

impl Number for BigUint {
    fn read(bytes: &[u8], width: u32, what: impl Fn() -> String) -> Result<Self, Refused> {
        let checked = bytestring::check(bytes, width);
        let bytes = checked.map_err(|e| Refused::new(Code::OutOfRange, format!("{}: {e}", what())))?;
        Ok(Self::from_bytes_be(bytes))
    }
    fn written(&self) -> Vec<u8> {
        self.to_bytes_be()
    }
    fn is_zero(&self) -> bool {
        *self == Self::ZERO
    }
    fn is_all_ones(&self, width: u32) -> bool {
        self.count_ones() == u64::from(width)
    }
    fn ends_in_zeros(&self, n: u32) -> bool {
        self.trailing_zeros().is_none_or(|zeros| zeros >= u64::from(n))
    }
    fn within(&self, mask: &Self) -> bool {
        self & mask == *self
    }
}

/// A number of more than 128 bits.
pub(crate) trait Wide {
    /// Splits the number into its pieces.
    fn cut(&self, width: u32) -> Vec<u128>;
    /// Joins pieces to a number.
    fn joined(pieces: impl Iterator<Item = u128>) -> Self;
}

impl Wide for BigUint {
    fn cut(&self, width: u32) -> Vec<u128> {
        cut_number(self, width)
    }
    fn joined(pieces: impl Iterator<Item = u128>) -> Self {
        pieces.fold(Self::ZERO, |n, p| (n << PIECE) | Self::from(p))
    }
}
