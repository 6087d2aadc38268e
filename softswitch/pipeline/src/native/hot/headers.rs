//! Machine code for `setValid`, the assignment of headers, and the deparser on *hot paths*: the frequent ways through
//! the program, which the parent module compiles apart from the code for any packet.
//!
//! A path decides which headers the parser extracts, so their validity and their positions in the frame are constants
//! at compile time. These instructions then need no branches, and the deparser writes to constant offsets. It copies
//! unchanged fields from the received frame. Where something is not constant after all, the result is [`NotConstant`],
//! and packets that get there start again in the code for any packet.
//!
//! A header's fields, its validity and its `origin` (its place in the received frame) are *slots*, 64-bit words of the
//! packet. `constant_in` returns a slot's value if it is known at compile time.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time.

use cranelift_codegen::ir::{InstBuilder, Value, types};

use crate::layout::{Field, Header, Slot};
use crate::native::deparser::FieldWriter;
use crate::native::fields;
use crate::native::generator::Generator;
use crate::native::header::BitRange;
use crate::native::module::{movable_frame_read, unaligned_access};
use crate::ops::Op;

/// A header's validity, position or length depends on more than the path. No code was generated for the instruction.
pub(super) struct NotConstant;

/// A header that the deparser emits.
struct ValidHeader<'p> {
    header: &'p Header,
    /// Its offset in the received frame; `None` if the program has created it.
    frame_offset: Option<u32>,
}

/// Consecutive fields of a header that together fill whole bytes.
struct FieldGroup {
    fields: Vec<Field>,
    /// Whether any of them may differ from the received frame.
    is_changed: bool,
}

impl Generator<'_, '_> {
    /// Translates `AddHeader`, `CopyHeader` or `End`.
    pub(super) fn translate_with_known_validity(&mut self, op: &Op) -> Result<(), NotConstant> {
        let headers = &self.program.headers;
        match *op {
            Op::AddHeader { h } => self.add_hot_header(&headers[usize::from(h)]),
            Op::CopyHeader { d, s } => self.copy_hot_header(&headers[usize::from(d)], &headers[usize::from(s)]),
            _ => self.deparse_and_finish(),
        }
    }

    fn is_valid(&self, header: &Header) -> Result<bool, NotConstant> {
        Ok(self.constant_in(header.valid).ok_or(NotConstant)? != 0)
    }

    fn add_hot_header(&mut self, header: &Header) -> Result<(), NotConstant> {
        if self.is_valid(header)? {
            return Ok(());
        }

        for slot in header.content_slots() {
            self.write_constant(slot, 0);
        }
        self.make_valid(header);

        let old_length = self.load_machine(types::I64, fields::LENGTH);
        let new_length = self.add_constant(old_length, header.bytes);
        self.store_machine(fields::LENGTH, new_length);
        Ok(())
    }

    fn copy_hot_header(&mut self, destination: &Header, source: &Header) -> Result<(), NotConstant> {
        if !self.is_valid(source)? {
            self.write_constant(destination.valid, 0);
            return Ok(());
        }
        let is_same_header = destination.valid == source.valid;
        if is_same_header {
            return Ok(());
        }

        for (destination_field, source_field) in destination.fields.iter().zip(&source.fields) {
            for (to, from) in destination_field.slots().zip(source_field.slots()) {
                let value = self.read_slot(from);
                self.write_slot(to, value);
            }
        }
        // The destination no longer corresponds to bytes of the frame.
        self.write_constant(destination.origin, 0);
        self.make_valid(destination);
        Ok(())
    }

    /// Makes a header valid, and the other members of its union invalid.
    fn make_valid(&mut self, header: &Header) {
        for other_validity in &header.sibling_validities {
            self.write_constant(*other_validity, 0);
        }
        self.write_constant(header.valid, 1);
    }

    /// The bits of the frame that a slot was extracted from, if it still has that value. `None` in the general code.
    pub(in crate::native) fn position_in_frame(&self, slot: Slot) -> Option<BitRange> {
        let extracted = self.known.extracted.get(&slot)?;
        let is_unchanged = self.known.values.get(&slot) == Some(&extracted.value);
        if is_unchanged { Some(extracted.source) } else { None }
    }

    /// Emits the valid headers, and ends the path.
    fn deparse_and_finish(&mut self) -> Result<(), NotConstant> {
        let mut valid_headers = Vec::new();
        for index in &self.program.emitted_headers {
            let header = &self.program.headers[*index];
            if !self.is_valid(header)? {
                continue;
            }
            if header.varbit.is_some() {
                return Err(NotConstant);
            }
            // The origin is the offset in the frame plus 1, or 0.
            let origin = self.constant_in(header.origin).ok_or(NotConstant)? as u32;
            valid_headers.push(ValidHeader { header, frame_offset: origin.checked_sub(1) });
        }

        let out = self.hot_tree.as_ref().ok_or(NotConstant)?.out;
        let mut written = 0;
        for valid in valid_headers {
            self.emit_header(&valid, out, written);
            written += valid.header.bytes;
        }

        // The caller appends the payload, which starts after the parsed bytes.
        let parsed_bytes = self.parsed_bytes();
        self.store_machine(fields::PARSED, parsed_bytes);
        self.finish_if_train(written);
        self.finish_hot_path(written);
        Ok(())
    }

    /// Emits a header at an offset from `out`.
    fn emit_header(&mut self, valid: &ValidHeader<'_>, out: Value, out_offset: u32) {
        for group in self.group_fields(valid) {
            let first_byte = group.fields[0].bit_offset / 8;
            if let Some(frame_offset) = valid.frame_offset
                && !group.is_changed
            {
                let bits: u32 = group.fields.iter().map(|field| field.width).sum();
                self.copy_from_frame(frame_offset + first_byte, out, out_offset + first_byte, bits / 8);
                continue;
            }

            let mut writer = FieldWriter::new(out, (out_offset + first_byte) as i32);
            for (slot, width) in group.fields.iter().flat_map(FieldWriter::slots_in_wire_order) {
                let value = self.read_slot(slot);
                writer.put(&mut self.builder, value, width);
            }
            writer.finish(&mut self.builder);
        }
    }

    /// Splits a header at byte boundaries into groups, which are alternately changed and unchanged.
    fn group_fields(&self, valid: &ValidHeader<'_>) -> Vec<FieldGroup> {
        let mut groups: Vec<FieldGroup> = Vec::new();
        // Fields that share a byte stay together.
        for fields in valid.header.fields.chunk_by(|_, next| next.bit_offset % 8 != 0) {
            let is_written = fields.iter().flat_map(Field::slots).any(|slot| self.position_in_frame(slot).is_none());
            let is_changed = valid.frame_offset.is_none() || is_written;
            match groups.last_mut() {
                Some(last) if last.is_changed == is_changed => last.fields.extend(fields),
                _ => groups.push(FieldGroup { fields: fields.to_vec(), is_changed }),
            }
        }
        groups
    }

    /// Copies bytes of the frame, in the widest pieces that fit. The last piece may overlap the one before it.
    fn copy_from_frame(&mut self, frame_offset: u32, out: Value, out_offset: u32, length: u32) {
        let piece = [types::I8, types::I16, types::I32, types::I64][length.ilog2().min(3) as usize];
        for offset in (0..length).step_by(piece.bytes() as usize) {
            let offset = offset.min(length - piece.bytes());
            let bytes =
                self.builder.ins().load(piece, movable_frame_read(), self.frame, (frame_offset + offset) as i32);
            self.builder.ins().store(unaligned_access(), bytes, out, (out_offset + offset) as i32);
        }
    }
}
