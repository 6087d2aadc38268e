//! Hashes and checksums over fields (BMv2's "calculations"). The compiler makes a [`Calc`] for each, and packets
//! compute it from their slots, the 64-bit words that hold their fields.
//!
//! In general, the inputs are concatenated into bytes, and the [algorithm](Algo) runs over these. The Internet
//! checksum, which most packets need, has a faster form that sums the slots directly: [`InternetChecksum`].
//!
//! ```text
//!   fields:   │ version: 4 │ ihl: 4 │ diffserv: 8 │ total length: 16 │ …
//!   terms:      version << 12  +  ihl << 8  +  diffserv  +  total length  + …   ─▶ fold to 16 bits ─▶ complement
//! ```
//! A field of an invalid header is left out of any calculation, and the later ones move up. So the faster form is used
//! only while all its headers are valid, which each tells in its *validity slot*. A *varbit* is a field of variable
//! length.

use crate::hashes::{Algo, add_with_carry, fold_to_16_bits, sum16};
use crate::layout::{Field, Slot, Varbit};

/// One input of a calculation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Input {
    /// Left out while its header is invalid.
    Field(Field),
    /// The low `width` bits of `value`.
    Const { value: u128, width: u32 },
    /// Left out while the header with this validity slot is invalid.
    Varbit(Varbit, Slot),
}

impl Input {
    /// Maximum width in bits.
    fn width(&self) -> u32 {
        match self {
            Self::Field(field) => field.width,
            Self::Const { width, .. } => *width,
            Self::Varbit(v, _) => v.max_bits,
        }
    }
}

/// A calculation, ready to run.
#[derive(Debug, Clone)]
pub(crate) struct Calc {
    pub algo: Algo,
    /// The inputs, in the order in which they are concatenated.
    pub inputs: Vec<Input>,
    /// Whether the unparsed rest of the packet follows the inputs.
    pub payload: bool,
    /// Only for an Internet checksum whose inputs allow it.
    prepared: Option<InternetChecksum>,
}

/// Maximum width of an input of a sum. A constant of 48 bits shifted by at most 15 leaves a bit to spare.
const MAX_INPUT_BITS: u32 = 48;
/// Maximum terms of a sum: 2¹⁶ terms of at most 47 bits do not overflow 64 bits.
const MAX_TERMS: usize = 1 << 16;

/// The prepared form of an Internet checksum, for when all headers are valid. Each field is a *term* of the sum: its
/// value, shifted left to its position in a 16-bit word. Its bits above that word count correctly, too, because 2¹⁶ is
/// 1 in one's complement arithmetic.
#[derive(Debug, Clone)]
pub(crate) struct InternetChecksum {
    /// Validity slots of the headers with input fields.
    validity_slots: Vec<Slot>,
    masked_terms: Box<[MaskedTerm]>,
    plain_terms: Box<[PlainTerm]>,
    /// The sum of the constant inputs.
    constant: u64,
    /// The payload starts at an odd byte.
    is_payload_odd: bool,
}

/// The term of an unsigned field of at most 32 bits: `value << left_shift`. The slot's upper bits are 0, so it needs no
/// mask.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlainTerm {
    pub slot: Slot,
    pub left_shift: u8,
}

/// One of the two terms of a wider or signed field: `(value >> right_shift & mask) << left_shift`. The mask keeps at
/// most 32 bits, so that no sum overflows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MaskedTerm {
    pub slot: Slot,
    pub right_shift: u8,
    pub mask: u32,
    pub left_shift: u8,
}

impl Calc {
    /// A calculation over `inputs`, and then over the payload if `payload` is set.
    pub(crate) fn new(algo: Algo, inputs: Vec<Input>, payload: bool) -> Self {
        let prepared = if algo == Algo::Csum16 { InternetChecksum::new(&inputs) } else { None };
        Self { algo, inputs, payload, prepared }
    }

    /// The precomputed form of an Internet checksum, valid while all headers are.
    pub(crate) fn prepared(&self) -> Option<&InternetChecksum> {
        self.prepared.as_ref()
    }

    /// The value of the calculation. `read_slot` reads a slot, `frame` has the contents of varbits, `buf` is scratch
    /// space.
    #[inline]
    pub(crate) fn value(
        &self,
        read_slot: impl Fn(Slot) -> u64,
        frame: &[u8],
        payload: &[u8],
        buf: &mut Vec<u8>,
    ) -> u64 {
        if let Some(prepared) = &self.prepared
            && prepared.validity_slots.iter().all(|valid| read_slot(*valid) != 0)
        {
            let payload = if self.payload { payload } else { &[] };
            return u64::from(!prepared.sum(read_slot, payload));
        }

        self.serialize_inputs(&read_slot, frame, payload, buf);
        self.algo.compute(buf)
    }

    /// Serialises the inputs of the calculation into `buf`.
    #[inline(never)]
    pub(crate) fn serialize_inputs(
        &self,
        read_slot: &dyn Fn(Slot) -> u64,
        frame: &[u8],
        payload: &[u8],
        buf: &mut Vec<u8>,
    ) {
        buf.clear();
        let mut bits = 0u32;
        for input in &self.inputs {
            match input {
                Input::Const { value, width } => append_bits(buf, &mut bits, *value, *width),

                Input::Field(field) if field.valid.is_some_and(|valid| read_slot(valid) == 0) => {}
                Input::Field(field) => {
                    // The highest word comes first, and is the only one that may have fewer than 64 bits.
                    let mut width = (field.width - 1) % 64 + 1;
                    for slot in field.slots().rev() {
                        append_bits(buf, &mut bits, u128::from(read_slot(slot)), width);
                        width = 64;
                    }
                }

                Input::Varbit(_, valid) if read_slot(*valid) == 0 => {}
                Input::Varbit(varbit, _) => {
                    // The slot has the bit position of the contents in the frame plus 1, or 0 if they are all zeros.
                    let start = (read_slot(varbit.position_slot) as usize).checked_sub(1);
                    for index in 0..read_slot(varbit.length_slot) as usize / 8 {
                        let byte = start.map_or(0, |start| byte_at(frame, start + index * 8));
                        append_bits(buf, &mut bits, u128::from(byte), 8);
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
    let byte = |at: usize| u16::from(buf.get(at).copied().unwrap_or(0));
    ((byte(bit / 8) << 8 | byte(bit / 8 + 1)) >> (8 - bit % 8)) as u8
}

/// Appends the low `width` bits of `value`, most significant first; the last byte is padded with zeros. `bits` counts
/// the bits in `buf`.
fn append_bits(buf: &mut Vec<u8>, bits: &mut u32, value: u128, width: u32) {
    if bits.is_multiple_of(8) && width.is_multiple_of(8) {
        // Byte by byte, because a call of `memcpy` takes longer than a few bytes.
        buf.extend((0..width / 8).rev().map(|byte| (value >> (8 * byte)) as u8));
        *bits += width;
        return;
    }

    // Each round fills the last byte as far as it can.
    let mut remaining = width;
    while remaining > 0 {
        let used = *bits % 8;
        if used == 0 {
            buf.push(0);
        }
        let taken = remaining.min(8 - used);
        let part = (value >> (remaining - taken)) as u32 & ((1 << taken) - 1);
        if let Some(last) = buf.last_mut() {
            *last |= (part << (8 - used - taken)) as u8;
        }
        *bits += taken;
        remaining -= taken;
    }
}

/// A mask of `width` ones (0..=32).
fn low_ones(width: u32) -> u32 {
    u32::MAX.checked_shr(32 - width).unwrap_or(0)
}

impl InternetChecksum {
    /// Validity slots of the headers with input fields.
    pub(crate) fn validity_slots(&self) -> &[Slot] {
        &self.validity_slots
    }

    /// The terms of the fields that need a mask.
    pub(crate) fn masked_terms(&self) -> &[MaskedTerm] {
        &self.masked_terms
    }

    /// The terms of the fields that need no mask.
    pub(crate) fn plain_terms(&self) -> &[PlainTerm] {
        &self.plain_terms
    }

    /// The sum of the constant inputs.
    pub(crate) fn constant(&self) -> u64 {
        self.constant
    }

    /// `None` if an input is a varbit, whose length is not known, or if the sum could overflow.
    pub(crate) fn new(inputs: &[Input]) -> Option<Self> {
        let mut validity_slots = Vec::new();
        let mut masked_terms = Vec::new();
        let mut plain_terms = Vec::new();
        let mut constant = 0;

        // The bit position after the current input.
        let mut end = 0u32;
        for input in inputs {
            if input.width() > MAX_INPUT_BITS {
                return None;
            }
            end += input.width();
            let left_shift = ((16 - end % 16) % 16) as u8;

            let field = match input {
                Input::Field(field) => field,
                Input::Varbit(..) => return None,
                Input::Const { value, .. } => {
                    constant = add_with_carry(constant, (*value as u64) << left_shift);
                    continue;
                }
            };

            let slot = field.slot;
            if field.width <= 32 && !field.signed {
                plain_terms.push(PlainTerm { slot, left_shift });
            } else {
                let low_mask = low_ones(field.width.min(32));
                let high_mask = low_ones(field.width.saturating_sub(32));
                masked_terms.push(MaskedTerm { slot, right_shift: 0, mask: low_mask, left_shift });
                // Bits 32 and up are two 16-bit words higher, so they need the same left shift.
                masked_terms.push(MaskedTerm { slot, right_shift: 32, mask: high_mask, left_shift });
            }
            if let Some(slot) = field.valid
                && !validity_slots.contains(&slot)
            {
                validity_slots.push(slot);
            }
        }

        if masked_terms.len() + plain_terms.len() > MAX_TERMS {
            return None;
        }
        let is_payload_odd = end.div_ceil(8) % 2 == 1;
        Some(Self {
            validity_slots,
            masked_terms: masked_terms.into(),
            plain_terms: plain_terms.into(),
            constant,
            is_payload_odd,
        })
    }

    /// The one's complement sum of all inputs.
    #[inline]
    fn sum(&self, read_slot: impl Fn(Slot) -> u64, payload: &[u8]) -> u16 {
        let mut sum = 0;
        for MaskedTerm { slot, right_shift, mask, left_shift } in &self.masked_terms {
            sum += (read_slot(*slot) >> right_shift & u64::from(*mask)) << left_shift;
        }
        for PlainTerm { slot, left_shift } in &self.plain_terms {
            sum += read_slot(*slot) << left_shift;
        }
        sum = add_with_carry(sum, self.constant);

        if !payload.is_empty() {
            let payload_sum = fold_to_16_bits(sum16(payload));
            // At an odd position, each byte is in the other half of its word.
            let aligned_sum = if self.is_payload_odd { payload_sum.swap_bytes() } else { payload_sum };
            sum = add_with_carry(sum, u64::from(aligned_sum));
        }
        fold_to_16_bits(sum)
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
            prop_assert!(calc.prepared.is_some());
            let fast = calc.value(|i| s[usize::from(i)], &[], &payload, &mut Vec::new());
            let slow = Calc { prepared: None, ..calc }.value(|i| s[usize::from(i)], &[], &payload, &mut Vec::new());
            prop_assert_eq!(fast, slow);
        }
    }
}
