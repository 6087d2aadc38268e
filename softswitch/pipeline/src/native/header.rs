//! Machine code for the parser's reads of the frame (`extract` and `lookahead`), and for P4's `setValid` and
//! `setInvalid`. [`Generator::translate`] offers each instruction to `try_header`.
//!
//! Extraction copies the fields of a header from the frame into their *slots*, the 64-bit words that the program
//! computes with. A header has two further slots: `valid`, and `origin`, which tells the deparser where in the frame
//! the header was. The frame's length is checked once for each header, and no load reaches beyond the checked bytes.
//!
//! The same methods serve the *general code*, which runs any packet, and the *hot paths* (`is_hot`), which are code for
//! the frequent ways through the program only. `self.known` is what the generator knows about the slots at the current
//! position.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. A *block* is a jump target with the straight code
//! after it. `brif(c, a, …, b, …)` jumps to the block `a` if `c` is not 0, else to `b`.

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

use super::fields;
use super::generator::Generator;
use super::module::NO_ARGS;
use super::values::Extracted;
use crate::layout::{Field, Header, PartialHeader};
use crate::ops::{Lookahead, Op};

/// A lookahead is translated if it ends before this bit, so that its offsets fit those of a load.
const MAX_LOOKAHEAD_BITS: u32 = 1 << 24;

/// Consecutive bits that are read as one number. Bit 0 is the most significant bit of the first byte.
#[derive(Clone, Copy)]
pub(super) struct BitRange {
    pub start: u32,
    pub width: u32,
}

impl BitRange {
    /// The first bit after the range.
    pub(super) fn end(self) -> u32 {
        self.start + self.width
    }
}

/// The offsets in the frame of bytes that are known to exist.
struct CheckedBytes {
    start: Value,
    end: Value,
}

impl Generator<'_, '_> {
    /// Translates an instruction on a header. Returns false if the instruction is none, or has no translation.
    pub(super) fn try_header(&mut self, op: &Op) -> bool {
        let program = self.program;
        let header = |index: u16| &program.headers[usize::from(index)];
        match *op {
            Op::Extract { h, t: on_failure } => self.extract(header(h), on_failure),
            Op::Lookahead { ix, t: on_failure } => {
                return self.try_lookahead(&program.lookaheads[usize::from(ix)], on_failure);
            }
            Op::AddHeader { h } => self.add_header(op, header(h)),
            Op::RemoveHeader { h } if header(h).varbit.is_none() => self.remove_header(header(h)),
            _ => return false,
        }
        true
    }

    /// Checks that the frame has `bytes` more bytes after the parsed ones. If not, the code sets the parser error
    /// `PacketTooShort` and jumps to the instruction `on_failure`.
    fn require_bytes(&mut self, bytes: u32, on_failure: u32) -> CheckedBytes {
        let start = self.parsed_bytes();
        let end = self.add_constant(start, bytes);
        let too_short = self.cold_block();
        let long_enough = self.builder.create_block();
        let is_too_short = self.builder.ins().icmp(IntCC::UnsignedGreaterThan, end, self.frame_len);
        self.builder.ins().brif(is_too_short, too_short, NO_ARGS, long_enough, NO_ARGS);
        let known_before_branch = self.known.clone();

        self.builder.switch_to_block(too_short);
        let error = self.constant(self.program.errors.packet_too_short);
        self.write_slot(self.program.parser_error_slot, error);
        self.jump(on_failure);

        self.builder.switch_to_block(long_enough);
        self.known = known_before_branch;
        CheckedBytes { start, end }
    }

    /// Translates a lookahead of at most 64 bits into an unsigned field of one slot. Returns false for any other.
    fn try_lookahead(&mut self, lookahead: &Lookahead, on_failure: u32) -> bool {
        let bits = BitRange { start: lookahead.bit_offset, width: lookahead.width };
        let fits_one_slot = (1..=64).contains(&bits.width) && lookahead.dst.is_unsigned_word();
        if !fits_one_slot || bits.start.saturating_add(bits.width) >= MAX_LOOKAHEAD_BITS {
            return false;
        }

        let bytes = bits.end().div_ceil(8);
        let checked = self.require_bytes(bytes, on_failure);
        let address = self.builder.ins().iadd(self.frame, checked.start);
        let value = self.load_bits(address, bytes, bits);
        let value = self.truncate(value, lookahead.dst.width as u8);
        self.write_slot(lookahead.dst.slot, value);
        true
    }

    /// Translates `setValid`, which does nothing to a valid header.
    fn add_header(&mut self, op: &Op, header: &Header) {
        let is_valid = self.read_slot(header.valid);
        let done = self.builder.create_block();
        self.branch_to_block(is_valid, done);

        // The fields start as 0, and the other members of the header's union become invalid.
        let mut cleared = header.sibling_validities.to_vec();
        cleared.extend(header.content_slots());
        cleared.sort_unstable();
        self.clear_slots(&cleared);

        let one = self.constant(1);
        let old_length = self.load_machine(types::I64, fields::LENGTH);
        self.write_slot(header.valid, one);
        let new_length = self.builder.ins().iadd_imm_u(old_length, i64::from(header.bytes));
        self.store_machine(fields::LENGTH, new_length);
        self.builder.ins().jump(done, NO_ARGS);

        self.builder.switch_to_block(done);
        self.forget_results(op);
    }

    /// Translates `setInvalid` of a header without a varbit. The packet gets shorter only if the header was valid.
    fn remove_header(&mut self, header: &Header) {
        let was_valid = self.read_slot(header.valid);
        let header_bytes = self.constant(header.bytes.into());
        let zero = self.constant(0);
        let removed_bytes = self.builder.ins().select(was_valid, header_bytes, zero);

        let old_length = self.load_machine(types::I64, fields::LENGTH);
        let new_length = self.builder.ins().isub(old_length, removed_bytes);
        self.store_machine(fields::LENGTH, new_length);
        self.write_slot(header.valid, zero);
    }

    /// Translates the extraction of a header of a fixed length. If the frame is too short, the code continues at the
    /// instruction `on_failure`.
    fn extract(&mut self, header: &Header, on_failure: u32) {
        let checked = self.require_bytes(header.bytes, on_failure);
        let address = self.builder.ins().iadd(self.frame, checked.start);

        match &header.partial {
            // `partial` lists the fields that the program uses. Hot paths extract all fields, because there a field is
            // only a value and not a store, and cranelift omits the unused ones.
            Some(partial) if !self.is_hot() => self.extract_used_fields(partial, address),
            _ => {
                for field in &header.fields {
                    self.extract_field(header, field, address, checked.start);
                }
            }
        }

        // The origin tells the deparser where the header was in the frame. It is 1 more, because 0 means nowhere.
        let one = self.constant(1);
        let origin = self.add_constant(checked.start, 1);
        self.write_slot(header.valid, one);
        self.write_slot(header.origin, origin);

        // Fields that were not extracted are never read, so their zeros need never be stored.
        for slot in header.content_slots() {
            self.known.zero.remove(slot);
        }
        self.set_parsed_bytes(checked.end);
    }

    /// Extracts only the fields that the program uses. Each lies within one 8-byte window of the header at `address`.
    fn extract_used_fields(&mut self, partial: &PartialHeader, address: Value) {
        for window in &partial.read {
            let word = self.load_big_endian(types::I64, address, i32::from(window.at));
            let mut value = self.shift_right(word, window.shift);
            let has_bits_above = window.shift + window.width != 64;
            if has_bits_above {
                value = self.truncate(value, window.width);
            }
            self.write_slot(window.slot, value);
        }
    }

    /// Extracts a field of the header at `address`, which is `header_offset` bytes into the frame.
    fn extract_field(&mut self, header: &Header, field: &Field, address: Value, header_offset: Value) {
        // The first slot has the low bits, which are the last ones in the frame.
        let mut bits_above = field.width;
        for slot in field.slots() {
            let width = bits_above.min(64);
            bits_above -= width;
            let start = field.bit_offset + bits_above;

            let mut value = self.load_bits(address, header.bytes, BitRange { start, width });
            if field.signed && bits_above == 0 {
                value = self.sign_extend(value, width);
            }
            self.write_slot(slot, value);

            // While the slot has this value, a hot path can use the bytes of the frame in its place.
            if self.is_hot()
                && let Some(header_offset) = self.as_constant(header_offset)
            {
                let source = BitRange { start: 8 * header_offset as u32 + start, width };
                self.known.extracted.insert(slot, Extracted { value, source });
            }
        }
    }

    /// Reads at most 64 bits from the `readable_bytes` bytes at `address`.
    pub(super) fn load_bits(&mut self, address: Value, readable_bytes: u32, bits: BitRange) -> Value {
        let first_byte = bits.start / 8;
        let end_byte = bits.end().div_ceil(8);
        let byte_count = end_byte - first_byte;
        if byte_count > 8 {
            return self.load_bits_in_halves(address, readable_bytes, bits);
        }

        // No load has 3, 5, 6 or 7 bytes. One load of 8 bytes is cheaper than several, if there is room for it.
        let (loaded, loaded_end_byte) = if readable_bytes >= 8 && !matches!(byte_count, 1 | 2 | 4) {
            let offset = first_byte.min(readable_bytes - 8);
            (self.load_big_endian(types::I64, address, offset as i32), offset + 8)
        } else {
            (self.load_exact_bytes(address, first_byte, byte_count), end_byte)
        };

        let value = self.shift_right(loaded, (8 * loaded_end_byte - bits.end()) as u8);
        self.truncate(value, bits.width as u8)
    }

    /// Reads bits that span nine bytes.
    fn load_bits_in_halves(&mut self, address: Value, readable_bytes: u32, bits: BitRange) -> Value {
        let low_width = bits.width / 2;
        let high_bits = BitRange { start: bits.start, width: bits.width - low_width };
        let low_bits = BitRange { start: high_bits.end(), width: low_width };

        let high = self.load_bits(address, readable_bytes, high_bits);
        let low = self.load_bits(address, readable_bytes, low_bits);
        let high = self.shift_left(high, low_width as u8);
        self.builder.ins().bor(high, low)
    }

    /// Reads exactly `count` bytes as a big-endian number, with loads of 4, 2 and 1 bytes.
    fn load_exact_bytes(&mut self, address: Value, mut offset: u32, mut count: u32) -> Value {
        let mut number = None;
        while count > 0 {
            let integer = match count {
                1 => types::I8,
                2 | 3 => types::I16,
                _ => types::I32,
            };
            let mut value = self.load_big_endian(integer, address, offset as i32);
            if let Some(earlier_bytes) = number {
                let high = self.shift_left(earlier_bytes, integer.bits() as u8);
                value = self.builder.ins().bor(high, value);
            }
            number = Some(value);
            offset += integer.bytes();
            count -= integer.bytes();
        }
        number.unwrap_or_else(|| self.constant(0))
    }
}
