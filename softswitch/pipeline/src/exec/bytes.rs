//! Conversion between the bytes of a frame and the fields in a packet's [slots](super::slots) (64-bit words): the
//! interpreter's parser *extracts* headers, and its deparser *emits* them.
//!
//! A field has a slot for each 64 bits, low word first, and a signed one is kept sign-extended. A varbit (a field of
//! variable length) stays in the received frame: its slots have only its position and its length. Positions in slots
//! are stored plus 1, so that 0 can mean "not from the frame".
//!
//! If the program uses only some fields of a header ([`Header::partial`]), only these are extracted. Such a header is
//! emitted as a copy of the received bytes, with the written fields patched in.

use num_bigint::BigUint;

use super::mask;
use super::slots::Slots;
use crate::layout::{Field, FieldInWord, Header, PartialHeader, Varbit};

/// Eight bytes at `at`, big-endian. Bytes after the end read 0.
#[inline]
fn load_padded(buf: &[u8], at: usize) -> u64 {
    if let Some(bytes) = buf.get(at..at + 8)
        && let Ok(bytes) = bytes.try_into()
    {
        return u64::from_be_bytes(bytes);
    }

    let mut padded = [0; 8];
    let rest = buf.get(at..).unwrap_or(&[]);
    padded[..rest.len()].copy_from_slice(rest);
    u64::from_be_bytes(padded)
}

/// Eight bytes at `at` of a header, big-endian. The compiler has made sure that the header contains them.
#[inline]
fn load_word(header: &[u8], at: u16) -> u64 {
    let at = usize::from(at);
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&header[at..at + 8]);
    u64::from_be_bytes(bytes)
}

/// `width` (1..=64) bits at a bit offset.
#[inline]
fn read_short_bits(buf: &[u8], bit: usize, width: u32) -> u64 {
    let at = bit / 8;
    let skipped = (bit % 8) as u32;
    let value = load_padded(buf, at) << skipped >> (64 - width);
    if skipped + width <= 64 {
        return value;
    }

    // The field ends in a ninth byte.
    let last_bits = skipped + width - 64;
    let last_byte = u64::from(buf.get(at + 8).copied().unwrap_or(0));
    value | last_byte >> (8 - last_bits)
}

/// `width` (1..=128) bits at a bit offset. Bits after the end read 0.
pub(super) fn read_bits(buf: &[u8], bit: usize, width: u32) -> u128 {
    if width <= 64 {
        return u128::from(read_short_bits(buf, bit, width));
    }
    let high_bits = width - 64;
    u128::from(read_short_bits(buf, bit, high_bits)) << 64
        | u128::from(read_short_bits(buf, bit + high_bits as usize, 64))
}

/// As [`read_bits`], for any width.
pub(super) fn read_long_bits(buf: &[u8], bit: usize, width: u32) -> BigUint {
    let mut bytes = Vec::with_capacity(width as usize / 8 + 1);
    let odd_bits = width % 8;
    if odd_bits > 0 {
        bytes.push(read_short_bits(buf, bit, odd_bits) as u8);
    }
    let start = bit + odd_bits as usize;
    bytes.extend((0..width as usize / 8).map(|index| read_short_bits(buf, start + index * 8, 8) as u8));
    BigUint::from_bytes_be(&bytes)
}

/// The low `width` bits, sign-extended.
#[inline]
pub(super) fn sign_extend_64(value: u64, width: u32) -> u64 {
    let unused = 64 - width;
    ((value << unused) as i64 >> unused) as u64
}

/// As [`sign_extend_64`], for two slots.
#[inline]
pub(super) fn sign_extend_128(value: u128, width: u32) -> u128 {
    let unused = 128 - width;
    ((value << unused) as i128 >> unused) as u128
}

/// Reads a header's fields; `buf` is the whole header.
#[inline]
pub(super) fn extract(header: &Header, buf: &[u8], slots: Slots<'_>) {
    match &header.partial {
        Some(partial) => {
            for window in &partial.read {
                slots.set(window.slot, load_word(buf, window.at) >> window.shift & mask(window.width));
            }
        }
        None => extract_all(header, buf, slots),
    }
}

#[inline(never)]
fn extract_all(header: &Header, buf: &[u8], slots: Slots<'_>) {
    for field in &header.fields {
        extract_field(*field, buf, field.bit_offset as usize, field.width, slots);
    }
}

/// Reads `width` bits at a bit offset into a field, which may be wider or narrower.
pub(super) fn extract_field(field: Field, buf: &[u8], bit: usize, width: u32, slots: Slots<'_>) {
    if field.width <= 128 && width <= 128 {
        slots.set_field(field, read_bits(buf, bit, width));
        return;
    }

    // The low word comes first, so the bits are read from their end.
    let mut end = bit + width as usize;
    let mut bits_left = width.min(field.width);
    for slot in field.slots() {
        let word_bits = bits_left.min(64);
        end -= word_bits as usize;
        let word = if word_bits == 0 { 0 } else { read_short_bits(buf, end, word_bits) };

        let has_sign_bit = field.signed && width >= field.width && (1..=64).contains(&bits_left);
        slots.set(slot, if has_sign_bit { sign_extend_64(word, word_bits) } else { word });
        bits_left -= word_bits;
    }
}

/// Reads the fields around a header's varbit of this length. Returns the bit offset of the varbit in the header.
pub(super) fn extract_with_varbit(
    header: &Header,
    varbit: Varbit,
    buf: &[u8],
    varbit_bits: usize,
    slots: Slots<'_>,
) -> usize {
    let (before, after) = header.fields.split_at(varbit.fields_before.min(header.fields.len()));
    for field in before {
        extract_field(*field, buf, field.bit_offset as usize, field.width, slots);
    }
    for field in after {
        extract_field(*field, buf, field.bit_offset as usize + varbit_bits, field.width, slots);
    }
    before.last().map_or(0, |field| (field.bit_offset + field.width) as usize)
}

/// Writes a header into `out`, which has the header's length. `frame` is the received frame, and the header's `origin`
/// slot has its position there.
#[inline]
pub(super) fn emit(out: &mut [u8], header: &Header, slots: Slots<'_>, frame: &[u8]) {
    let origin = slots.get(header.origin) as usize;
    if origin != 0
        && let Some(partial) = &header.partial
        && let Some(received) = frame.get(origin - 1..origin - 1 + out.len())
    {
        copy_words(out, received);
        patch(out, partial, slots);
        return;
    }
    emit_all(out, header, slots);
}

/// Copies at least eight bytes, eight at a time. For lengths of headers this is faster than `copy_from_slice`.
#[inline]
fn copy_words(out: &mut [u8], source: &[u8]) {
    let (out_words, _) = out.as_chunks_mut::<8>();
    let (source_words, _) = source.as_chunks::<8>();
    for (to, from) in out_words.iter_mut().zip(source_words) {
        *to = *from;
    }

    // The last eight bytes cover the rest, and may overlap the last word.
    if let (Some(to), Some(from)) = (out.last_chunk_mut::<8>(), source.last_chunk::<8>()) {
        *to = *from;
    }
}

/// Writes the fields that the program may have changed into a copy of the received header.
#[inline]
fn patch(out: &mut [u8], partial: &PartialHeader, slots: Slots<'_>) {
    for patch in &partial.patches {
        let mut word = load_word(out, patch.at) & patch.keep;
        for FieldInWord { slot, mask, shift } in &patch.fields {
            word |= (slots.get(*slot) & mask) << shift;
        }
        let at = usize::from(patch.at);
        out[at..at + 8].copy_from_slice(&word.to_be_bytes());
    }
}

fn emit_all(out: &mut [u8], header: &Header, slots: Slots<'_>) {
    let mut writer = BitWriter::new(out);
    for field in &header.fields {
        writer.put_field(field, slots);
    }
    writer.finish();
}

/// Writes a header with a varbit. Returns its length.
pub(super) fn emit_with_varbit(
    out: &mut [u8],
    header: &Header,
    varbit: Varbit,
    slots: Slots<'_>,
    frame: &[u8],
) -> usize {
    let varbit_bytes = (slots.get(varbit.length_slot) / 8) as usize;
    let len = header.bytes as usize + varbit_bytes;
    let mut writer = BitWriter::new(&mut out[..len]);

    let (before, after) = header.fields.split_at(varbit.fields_before.min(header.fields.len()));
    for field in before {
        writer.put_field(field, slots);
    }

    // A varbit that is not from the frame is all zeros.
    let start = (slots.get(varbit.position_slot) as usize).checked_sub(1);
    for index in 0..varbit_bytes {
        let byte = start.map_or(0, |start| read_short_bits(frame, start + index * 8, 8));
        writer.put(byte, 8);
    }

    for field in after {
        writer.put_field(field, slots);
    }
    writer.finish();
    len
}

/// Collects fields into 64-bit words, so that a field costs a shift and an or.
struct BitWriter<'a> {
    /// The bytes that are not written yet.
    out: &'a mut [u8],
    word: u64,
    /// Number of bits written to `word`, from the top.
    used: u32,
}

impl<'a> BitWriter<'a> {
    #[inline]
    fn new(out: &'a mut [u8]) -> Self {
        Self { out, word: 0, used: 0 }
    }

    /// Appends a value that fits `width` (1..=64) bits.
    #[inline]
    fn put(&mut self, value: u64, width: u32) {
        let free = 64 - self.used;
        if width < free {
            self.word |= value << (free - width);
            self.used += width;
            return;
        }

        // The value completes the word, and its other bits begin the next one.
        let excess = width - free;
        self.word |= value >> excess;
        self.flush(8);
        self.word = if excess == 0 { 0 } else { value << (64 - excess) };
        self.used = excess;
    }

    #[inline]
    fn put_field(&mut self, field: &Field, slots: Slots<'_>) {
        if field.width <= 64 {
            self.put(slots.get(field.slot) & mask(field.width as u8), field.width);
            return;
        }

        // The highest word comes first, and is the only one that may have fewer than 64 bits.
        let mut width = (field.width - 1) % 64 + 1;
        for slot in field.slots().rev() {
            self.put(slots.get(slot) & mask(width as u8), width);
            width = 64;
        }
    }

    /// Writes the first bytes of the word.
    fn flush(&mut self, bytes: usize) {
        let (written, rest) = std::mem::take(&mut self.out).split_at_mut(bytes);
        written.copy_from_slice(&self.word.to_be_bytes()[..bytes]);
        self.out = rest;
    }

    /// Writes the last, incomplete word. A header ends at a whole byte.
    #[inline]
    fn finish(mut self) {
        self.flush((self.used / 8) as usize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{Field, words};
    use proptest::prelude::*;

    fn header(widths: &[u32]) -> (Header, usize) {
        let (mut fields, mut bit, mut slot) = (Vec::new(), 0, 1);
        for w in widths {
            fields.push(Field { slot, width: *w, signed: false, valid: None, bit_offset: bit });
            bit += w;
            slot += words(*w);
        }
        let h = Header { bytes: bit / 8, fields, ..Header::default() };
        (h, usize::from(slot))
    }

    proptest! {
        #[test]
        fn emit_is_the_inverse_of_extract(mut widths in proptest::collection::vec(1u32..=300, 1..12), bytes in proptest::collection::vec(any::<u8>(), 450)) {
            let sum: u32 = widths.iter().sum();
            if !sum.is_multiple_of(8) {
                widths.push(8 - sum % 8);
            }
            let (h, slots) = header(&widths);
            let mut s = vec![0; slots];
            // SAFETY: `s` has all slots of the header.
            let s = unsafe { Slots::new(&mut s) };
            let frame = &bytes[..h.bytes as usize];
            extract(&h, frame, s);
            // Compares each field with a bit-by-bit reading.
            for f in &h.fields {
                let naive = (0..f.width).fold(BigUint::ZERO, |v, i| {
                    let bit = (f.bit_offset + i) as usize;
                    (v << 1) | BigUint::from(frame[bit / 8] >> (7 - bit % 8) & 1)
                });
                let got = f.slots().rev().fold(BigUint::ZERO, |v, slot| (v << 64) | BigUint::from(s.get(slot)));
                prop_assert_eq!(&got, &naive);
                prop_assert_eq!(read_long_bits(frame, f.bit_offset as usize, f.width), naive);
            }
            let mut out = vec![0xff; frame.len()];
            emit(&mut out, &h, s, frame);
            prop_assert_eq!(&out[..], frame);
        }
    }

    #[test]
    fn signed_fields_keep_their_sign() {
        assert_eq!(sign_extend_64(0xff, 8), u64::MAX);
        assert_eq!(sign_extend_64(0x7f, 8), 0x7f);
        assert_eq!(sign_extend_128(1 << 99, 100), u128::MAX << 99);
    }
}
