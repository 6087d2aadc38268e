//! Machine code for the deparser, which writes a packet's valid headers one after the other. It is a function of its
//! own, and a worker calls it after egress, with the *slots*: the 64-bit words that hold the packet's fields.
//!
//! Most headers leave almost as they came, so there are two ways to write one:
//! - An extracted header with a [`PartialHeader`] is copied from the received frame. Only the 8-byte words with fields
//!   that the program may have written are *patched*: `word & keep | fields`.
//! - Any other header is assembled from the slots of all its fields by a [`FieldWriter`]. The code for frequent paths
//!   (`hot`) uses that, too.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. A *block* is a jump target with the straight code
//! after it. `brif(c, a, …, b, …)` jumps to the block `a` if `c` is not 0, else to `b`. Where two ways join, each
//! passes its value as a parameter of the common block. `band`, `bor`, `ishl` and `ushr` are `&`, `|`, `<<` and `>>`.

use cranelift_codegen::ir::{AbiParam, InstBuilder, Type, Value, types};
use cranelift_frontend::{FunctionBuilder, FunctionBuilderContext};
use cranelift_jit::JITModule;
use cranelift_module::{FuncId, Linkage, Module, ModuleError};

use super::module::{NO_ARGS, aligned_access, define_function, unaligned_access};
use super::values::slot_offset;
use crate::layout::{Field, FieldInWord, Header, PartialHeader, Patch, Slot};
use crate::program::Program;

/// Defines an [`Emit`](crate::machine_code::Emit) function, which returns the number of bytes that it has written.
pub(super) fn define_deparser(program: &Program, module: &mut JITModule) -> Result<FuncId, ModuleError> {
    let mut context = module.make_context();
    let pointer = module.target_config().pointer_type();
    // The parameters are the slots, the received frame, its length, and the output buffer.
    for parameter in [pointer, pointer, types::I64, pointer] {
        context.func.signature.params.push(AbiParam::new(parameter));
    }
    context.func.signature.returns.push(AbiParam::new(types::I64));
    let id = module.declare_function("emit", Linkage::Local, &context.func.signature)?;

    let mut scratch = FunctionBuilderContext::new();
    let mut builder = FunctionBuilder::new(&mut context.func, &mut scratch);
    let start = builder.create_block();
    builder.append_block_params_for_function_params(start);
    builder.switch_to_block(start);
    let [slots, frame, _frame_len, out] = std::array::from_fn(|index| builder.block_params(start)[index]);
    let mut deparser = Deparser { builder, slots, frame, out };

    let mut written = deparser.builder.ins().iconst(types::I64, 0);
    for header in &program.emitted_headers {
        written = deparser.emit_if_valid(&program.headers[*header], written);
    }
    deparser.builder.ins().return_(&[written]);

    deparser.builder.seal_all_blocks();
    deparser.builder.finalize(module.target_config());
    define_function(module, id, context)?;
    Ok(id)
}

/// The function being generated, with the addresses that it gets as parameters.
struct Deparser<'f> {
    builder: FunctionBuilder<'f>,
    slots: Value,
    frame: Value,
    out: Value,
}

impl Deparser<'_> {
    /// Emits a header at an offset of the output, if it is valid. Returns the offset of the next header.
    fn emit_if_valid(&mut self, header: &Header, offset: Value) -> Value {
        let valid = self.builder.create_block();
        let done = self.builder.create_block();
        let next_offset = self.builder.append_block_param(done, types::I64);
        let is_valid = self.load_slot(header.valid);
        self.builder.ins().brif(is_valid, valid, NO_ARGS, done, &[offset.into()]);

        self.builder.switch_to_block(valid);
        let destination = self.builder.ins().iadd(self.out, offset);
        let end = self.builder.ins().iadd_imm_u(offset, i64::from(header.bytes));

        if let Some(partial) = &header.partial {
            // The origin is the header's position in the frame plus 1, or 0 if the program has created the header.
            let extracted = self.builder.create_block();
            let created = self.builder.create_block();
            let origin = self.load_slot(header.origin);
            self.builder.ins().brif(origin, extracted, NO_ARGS, created, NO_ARGS);

            // The parser has checked that the header lies within the frame.
            self.builder.switch_to_block(extracted);
            let source_plus_one = self.builder.ins().iadd(self.frame, origin);
            self.copy_and_patch(partial, header.bytes, source_plus_one, destination);
            self.builder.ins().jump(done, &[end.into()]);

            self.builder.switch_to_block(created);
        }
        self.emit_from_fields(header, destination);
        self.builder.ins().jump(done, &[end.into()]);

        self.builder.switch_to_block(done);
        next_offset
    }

    /// Emits an extracted header of at least eight bytes.
    fn copy_and_patch(&mut self, partial: &PartialHeader, bytes: u32, source_plus_one: Value, destination: Value) {
        // The header is copied in words. The last word may overlap the one before it.
        for offset in (0..bytes).step_by(8) {
            let offset = offset.min(bytes - 8);
            if !is_replaced_by_patch(&partial.patches, offset) {
                let word = self.load_unaligned(source_plus_one, offset as i32 - 1);
                self.builder.ins().store(unaligned_access(), word, destination, offset as i32);
            }
        }

        for (index, patch) in partial.patches.iter().enumerate() {
            let offset = i32::from(patch.at);
            // A patch that overlaps the previous one must be applied to its result.
            let old_word = if overlaps_previous(&partial.patches, index) {
                self.load_unaligned(destination, offset)
            } else {
                self.load_unaligned(source_plus_one, offset - 1)
            };
            let new_word = self.apply_patch(patch, old_word);
            store_big_endian(&mut self.builder, types::I64, new_word, destination, offset);
        }
    }

    /// The number that a big-endian word has after the patch's fields are written into it.
    fn apply_patch(&mut self, patch: &Patch, big_endian: Value) -> Value {
        let word = self.builder.ins().bswap(big_endian);
        let mut word = self.builder.ins().band_imm_u(word, patch.keep as i64);
        for &FieldInWord { slot, mask, shift } in &patch.fields {
            let mut field = self.load_slot(slot);
            if mask != u64::MAX {
                field = self.builder.ins().band_imm_u(field, mask as i64);
            }
            let field = self.builder.ins().ishl_imm_u(field, i64::from(shift));
            word = self.builder.ins().bor(word, field);
        }
        word
    }

    fn emit_from_fields(&mut self, header: &Header, destination: Value) {
        let mut writer = FieldWriter::new(destination, 0);
        for (slot, width) in header.fields.iter().flat_map(FieldWriter::slots_in_wire_order) {
            let value = self.load_slot(slot);
            writer.put(&mut self.builder, value, width);
        }
        writer.finish(&mut self.builder);
    }

    fn load_slot(&mut self, slot: Slot) -> Value {
        self.builder.ins().load(types::I64, aligned_access(), self.slots, slot_offset(slot))
    }

    fn load_unaligned(&mut self, address: Value, offset: i32) -> Value {
        self.builder.ins().load(types::I64, unaligned_access(), address, offset)
    }
}

/// Whether the eight bytes of a patch share any with those of the patch before it.
fn overlaps_previous(patches: &[Patch], index: usize) -> bool {
    index > 0 && patches[index].at < patches[index - 1].at + 8
}

/// Whether a patch reads the word at this offset from the frame and writes it, so that it need not be copied.
fn is_replaced_by_patch(patches: &[Patch], offset: u32) -> bool {
    (0..patches.len()).any(|index| u32::from(patches[index].at) == offset && !overlaps_previous(patches, index))
}

/// Stores the low bytes of a 64-bit value as a big-endian integer.
fn store_big_endian(builder: &mut FunctionBuilder<'_>, integer: Type, mut value: Value, address: Value, offset: i32) {
    if integer != types::I64 {
        value = builder.ins().ireduce(integer, value);
    }
    if integer != types::I8 {
        value = builder.ins().bswap(value);
    }
    builder.ins().store(unaligned_access(), value, address, offset);
}

/// Generates the stores of consecutive fields. It collects their bits, and stores 64 at a time.
pub(super) struct FieldWriter {
    address: Value,
    /// The offset of the next store from `address`.
    offset: i32,
    /// The word that collects bits; `None` while it has none.
    word: Option<Value>,
    /// The number of collected bits, which are the low ones of `word`.
    collected_bits: u32,
}

impl FieldWriter {
    /// A writer at an offset from an address.
    pub(super) fn new(address: Value, offset: i32) -> Self {
        Self { address, offset, word: None, collected_bits: 0 }
    }

    /// The slots of a field with the number of bits in each, the most significant first, as on the wire.
    pub(super) fn slots_in_wire_order(field: &Field) -> impl Iterator<Item = (Slot, u32)> {
        let bits_in_top_slot = (field.width - 1) % 64 + 1;
        let widths = std::iter::once(bits_in_top_slot).chain(std::iter::repeat(64));
        field.slots().rev().zip(widths)
    }

    /// Writes the low `width` bits of a value.
    pub(super) fn put(&mut self, builder: &mut FunctionBuilder<'_>, value: Value, width: u32) {
        let bits_for_next_word = (self.collected_bits + width).saturating_sub(64);
        let upper_bits = builder.ins().ushr_imm_u(value, i64::from(bits_for_next_word));
        self.collect(builder, upper_bits, width - bits_for_next_word);

        if self.collected_bits == 64
            && let Some(full_word) = self.word.take()
        {
            store_big_endian(builder, types::I64, full_word, self.address, self.offset);
            self.offset += 8;
            self.collected_bits = 0;
        }

        if bits_for_next_word > 0 {
            self.collect(builder, value, bits_for_next_word);
        }
    }

    /// Appends the low `width` bits of a value to the word, which has room for them.
    fn collect(&mut self, builder: &mut FunctionBuilder<'_>, value: Value, width: u32) {
        self.collected_bits += width;
        let Some(word) = self.word else {
            // Bits above the first field are shifted out or not stored, so it needs no mask.
            self.word = Some(value);
            return;
        };
        let shifted = builder.ins().ishl_imm_u(word, i64::from(width));
        let masked = builder.ins().band_imm_u(value, ((1u64 << width) - 1) as i64);
        self.word = Some(builder.ins().bor(shifted, masked));
    }

    /// Writes the last bytes, fewer than eight, with the widest stores that fit.
    pub(super) fn finish(mut self, builder: &mut FunctionBuilder<'_>) {
        let Some(word) = self.word else { return };
        while self.collected_bits > 0 {
            let integer = [types::I8, types::I16, types::I32][(self.collected_bits / 8).ilog2() as usize];
            self.collected_bits -= integer.bits();
            let upper_bits = builder.ins().ushr_imm_u(word, i64::from(self.collected_bits));
            store_big_endian(builder, integer, upper_bits, self.address, self.offset);
            self.offset += integer.bytes() as i32;
        }
    }
}
