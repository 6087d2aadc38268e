//! Hashes and checksums over fields (BMv2's "calculations").

use crate::hashes::{Algo, add, fold, sum16};
use crate::layout::{Field, Slot, Varbit};

/// One input of a calculation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Input {
    /// Left out while its header is invalid.
    Field(Field),
    Const {
        value: u128,
        width: u32,
    },
    /// Left out while the header with this validity slot is invalid.
    Varbit(Varbit, Slot),
}

impl Input {
    fn width(&self) -> u32 {
        match self {
            Self::Field(f) => f.width,
            Self::Const { width, .. } => *width,
            Self::Varbit(v, _) => v.max_bits,
        }
    }
}

/// A calculation, ready to run.
#[derive(Debug, Clone)]
pub(crate) struct Calc {
    pub algo: Algo,
    pub inputs: Vec<Input>,
    pub payload: bool,
    /// Precomputed form of the Internet checksum for when all headers are valid: each narrow field contributes its
    /// value, shifted to its position in a 16-bit word.
    fast: Option<InternetChecksum>,
}

/// Maximum terms of a sum: 2¹⁶ terms of at most 47 bits do not overflow 64 bits.
const MAX_TERMS: usize = 1 << 16;

#[derive(Debug, Clone)]
pub(crate) struct InternetChecksum {
    valid: Vec<Slot>,
    /// Slot, right shift, mask and left shift. The mask keeps at most 32 bits of a field, so that no sum overflows.
    terms: Box<[(Slot, u8, u32, u8)]>,
    /// Slot and left shift of unsigned fields of at most 32 bits. The slot's upper bits are 0, so no mask is needed.
    plain: Box<[(Slot, u8)]>,
    constant: u64,
    /// The payload starts at an odd byte.
    odd: bool,
}

impl Calc {
    pub(crate) fn new(algo: Algo, inputs: Vec<Input>, payload: bool) -> Self {
        let fast = if algo == Algo::Csum16 { InternetChecksum::new(&inputs) } else { None };
        Self { algo, inputs, payload, fast }
    }

    /// The precomputed form of an Internet checksum, valid while all headers are.
    pub(crate) fn fast(&self) -> Option<&InternetChecksum> {
        self.fast.as_ref()
    }

    /// The value of the calculation. `s` reads a slot, `frame` has the contents of varbits, `buf` is scratch space.
    #[inline]
    pub(crate) fn value(&self, s: impl Fn(Slot) -> u64, frame: &[u8], payload: &[u8], buf: &mut Vec<u8>) -> u64 {
        if let Some(fast) = &self.fast
            && fast.valid.iter().all(|v| s(*v) != 0)
        {
            let payload = if self.payload { payload } else { &[] };
            return u64::from(!fast.sum(s, payload));
        }
        self.serialize_inputs(&s, frame, payload, buf);
        self.algo.over(buf)
    }

    /// Serialises the inputs of the calculation into `buf`.
    #[inline(never)]
    pub(crate) fn serialize_inputs(&self, s: &dyn Fn(Slot) -> u64, frame: &[u8], payload: &[u8], buf: &mut Vec<u8>) {
        buf.clear();
        let mut bits = 0u32;
        for i in &self.inputs {
            match i {
                Input::Const { value, width } => put_bits(buf, &mut bits, *value, *width),
                Input::Field(f) if f.valid.is_some_and(|v| s(v) == 0) => {}
                Input::Field(f) => {
                    let mut top = (f.width - 1) % 64 + 1;
                    for slot in f.slots().rev() {
                        put_bits(buf, &mut bits, u128::from(s(slot)), top);
                        top = 64;
                    }
                }
                Input::Varbit(_, valid) if s(*valid) == 0 => {}
                Input::Varbit(v, _) => {
                    let at = s(v.at) as usize;
                    for n in 0..s(v.bits) as usize / 8 {
                        let byte = if at == 0 { 0 } else { byte_at(frame, at - 1 + n * 8) };
                        put_bits(buf, &mut bits, u128::from(byte), 8);
                    }
                }
            }
        }
        if self.payload {
            buf.extend_from_slice(payload);
        }
    }
}

/// The eight bits that start at a bit offset.
fn byte_at(buf: &[u8], bit: usize) -> u8 {
    let byte = |i: usize| u16::from(buf.get(i).copied().unwrap_or(0));
    ((byte(bit / 8) << 8 | byte(bit / 8 + 1)) >> (8 - bit % 8)) as u8
}

/// Appends the low `width` bits of `value`, most significant first; the last byte is padded with zeros.
fn put_bits(buf: &mut Vec<u8>, bits: &mut u32, value: u128, width: u32) {
    if bits.is_multiple_of(8) && width.is_multiple_of(8) {
        *bits += width;
        // Byte by byte, because a call of `memcpy` takes longer than a few bytes.
        return buf.extend((0..width / 8).rev().map(|n| (value >> (8 * n)) as u8));
    }
    let mut left = width;
    while left > 0 {
        let used = *bits % 8;
        if used == 0 {
            buf.push(0);
        }
        let take = left.min(8 - used);
        let part = (value >> (left - take)) as u32 & ((1 << take) - 1);
        if let Some(last) = buf.last_mut() {
            *last |= (part << (8 - used - take)) as u8;
        }
        *bits += take;
        left -= take;
    }
}

impl InternetChecksum {
    /// Validity slots of the headers with input fields.
    pub(crate) fn valid(&self) -> &[Slot] {
        &self.valid
    }

    /// Slot, right shift, mask and left shift of the fields that need a mask.
    pub(crate) fn terms(&self) -> &[(Slot, u8, u32, u8)] {
        &self.terms
    }

    /// Slot and left shift of the fields that need no mask.
    pub(crate) fn plain(&self) -> &[(Slot, u8)] {
        &self.plain
    }

    /// The sum of the constant inputs.
    pub(crate) fn constant(&self) -> u64 {
        self.constant
    }

    pub(crate) fn new(inputs: &[Input]) -> Option<Self> {
        let mut fast =
            Self { valid: Vec::new(), terms: Box::default(), plain: Box::default(), constant: 0, odd: false };
        let (mut terms, mut plain) = (Vec::new(), Vec::new());
        let mut end = 0u32;
        for i in inputs {
            // The length of a varbit is not known. A constant of 48 bits shifted by at most 15 leaves a bit to spare.
            if i.width() > 48 || matches!(i, Input::Varbit(..)) {
                return None;
            }
            end += i.width();
            let shift = ((16 - end % 16) % 16) as u8;
            match i {
                Input::Field(f) => {
                    if f.width <= 32 && !f.signed {
                        plain.push((f.slot, shift));
                    } else {
                        terms.push((f.slot, 0, u32::MAX >> (32 - f.width.min(32)), shift));
                        // Bits 32 and up are two 16-bit words higher, so they need the same left shift.
                        let high = f.width.saturating_sub(32);
                        terms.push((f.slot, 32, if high == 0 { 0 } else { u32::MAX >> (32 - high) }, shift));
                    }
                    if let Some(v) = f.valid
                        && !fast.valid.contains(&v)
                    {
                        fast.valid.push(v);
                    }
                }
                Input::Varbit(..) => return None,
                Input::Const { value, .. } => fast.constant = add(fast.constant, (*value as u64) << shift),
            }
        }
        if terms.len() + plain.len() > MAX_TERMS {
            return None;
        }
        (fast.terms, fast.plain) = (terms.into_boxed_slice(), plain.into_boxed_slice());
        fast.odd = end.div_ceil(8) % 2 == 1;
        Some(fast)
    }

    #[inline]
    fn sum(&self, s: impl Fn(Slot) -> u64, payload: &[u8]) -> u16 {
        let mut sum = 0;
        for (slot, down, mask, up) in &self.terms {
            sum += (s(*slot) >> down & u64::from(*mask)) << up;
        }
        for (slot, up) in &self.plain {
            sum += s(*slot) << up;
        }
        sum = add(sum, self.constant);
        if !payload.is_empty() {
            let p = fold(sum16(payload));
            sum = add(sum, u64::from(if self.odd { p.swap_bytes() } else { p }));
        }
        fold(sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_checksum_over_fields_equals_that_over_their_bytes(
            fields in proptest::collection::vec((1u32..=48, any::<u64>()), 1..12),
            payload in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            let mut s = vec![1u64];
            let mut inputs = Vec::new();
            for (width, value) in &fields {
                let slot = s.len() as Slot;
                s.push(value & (u64::MAX >> (64 - width)));
                inputs.push(Input::Field(Field { slot, width: *width, signed: false, valid: Some(0), bit_offset: 0 }));
            }
            let calc = Calc::new(Algo::Csum16, inputs, true);
            prop_assert!(calc.fast.is_some());
            let fast = calc.value(|i| s[usize::from(i)], &[], &payload, &mut Vec::new());
            let slow = Calc { fast: None, ..calc }.value(|i| s[usize::from(i)], &[], &payload, &mut Vec::new());
            prop_assert_eq!(fast, slow);
        }
    }
}
