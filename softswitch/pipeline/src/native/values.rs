//! How machine code reads and writes *slots*, the 64-bit words that hold a packet's fields. The translations of all
//! instructions use these methods. They run at compile time and emit code for cranelift, the code generator, in which a
//! `Value` names a number that exists at run time.
//!
//! The generator emits a load only if it does not know the slot's value. It looks in this order:
//!
//! ```text
//!   a constant of the program ─▶ still 0 (`Known::zero`) ─▶ read or written before (`Known::values`) ─▶ memory
//! ```
//!
//! Some instructions are left to Rust code, which sees only memory. So it matters which slots are there, and that
//! differs between the two functions that are generated (`is_hot` tells which one this is):
//!
//! | | general code: runs any packet | hot paths: only frequent ways, which never join |
//! | --- | --- | --- |
//! | a written slot | is stored at once | is stored only for Rust code that reads it |
//! | a slot that is still 0 | is stored only for code that reads it from memory | the same |
//!
//! A slot is *lazy* if it is not cleared before each packet, so that its memory may be stale while it counts as 0. It
//! is *live* if later code may read it before writing it. `zeros` has both analyses.

use std::collections::HashMap;

use cranelift_codegen::ir::{InstBuilder, InstructionData, Opcode, Type, Value, types};

use super::fields;
use super::generator::Generator;
use super::header::BitRange;
use super::hot::Effect;
use super::module::{aligned_access, movable_frame_read, unaligned_access};
use crate::effects::Access;
use crate::layout::{Field, Slot};
use crate::liveness::SlotSet;
use crate::ops::Op;

/// What the generator knows at a position of the generated code.
#[derive(Clone, Default)]
pub(super) struct Known {
    /// Values of slots that need not be loaded. On hot paths they are not in memory.
    pub values: HashMap<Slot, Value>,
    /// The number of parsed bytes.
    pub parsed_bytes: Option<Value>,
    /// Slots that are 0, although their memory may have any value; see [`zeros`](super::zeros).
    pub zero: SlotSet,
    /// Whether the packet certainly holds the lock of the P4 registers that packets both read and write.
    pub has_register_lock: bool,
    /// On hot paths: the slots that were extracted from the frame.
    pub extracted: HashMap<Slot, Extracted>,
    /// On hot paths: the counts and register writes that wait for the end of the path.
    pub effects: Vec<Effect>,
}

/// The value that the parser has given a slot, and the bits of the frame that it came from.
#[derive(Clone, Copy)]
pub(super) struct Extracted {
    pub value: Value,
    pub source: BitRange,
}

/// The offset of a slot in bytes from the first slot.
pub(super) fn slot_offset(slot: Slot) -> i32 {
    i32::from(slot) * 8
}

impl Generator<'_, '_> {
    /// The value of a slot.
    pub(super) fn read_slot(&mut self, slot: Slot) -> Value {
        if let Some(number) = self.constants.get(&slot) {
            return self.constant(*number);
        }
        if self.known.zero.contains(slot) {
            return self.constant(0);
        }
        if let Some(value) = self.known.values.get(&slot) {
            return *value;
        }
        let value = self.builder.ins().load(types::I64, aligned_access(), self.slots, slot_offset(slot));
        self.known.values.insert(slot, value);
        value
    }

    /// Gives a slot a new value.
    pub(super) fn write_slot(&mut self, slot: Slot, value: Value) {
        if !self.is_hot() {
            self.store_slot(slot, value);
        }
        self.known.values.insert(slot, value);
        self.known.zero.remove(slot);
    }

    fn store_slot(&mut self, slot: Slot, value: Value) {
        self.builder.ins().store(aligned_access(), value, self.slots, slot_offset(slot));
    }

    /// Writes a standard metadata field, truncated to its width, if the program has it and may read it later.
    pub(super) fn write_metadata(&mut self, field: Option<Field>, value: Value) {
        let Some(field) = field else { return };
        let is_live = self.is_hot() || self.live_after().contains(field.slot);
        // The liveness analysis covers neither the slots that are not lazy, nor the deparser's reads of headers. A
        // field has a validity slot if it is in a header.
        let is_unanalysed = usize::from(field.slot) >= self.zeros.lazy_slot_count || field.valid.is_some();
        if is_live || is_unanalysed {
            let value = self.truncate(value, field.width as u8);
            self.write_slot(field.slot, value);
        }
    }

    /// The number in a slot, if it is known during translation.
    pub(super) fn constant_in(&self, slot: Slot) -> Option<u64> {
        if let Some(number) = self.constants.get(&slot) {
            return Some(*number);
        }
        if self.known.zero.contains(slot) {
            return Some(0);
        }
        self.as_constant(*self.known.values.get(&slot)?)
    }

    /// The number of a value, if the value is a constant.
    pub(super) fn as_constant(&self, value: Value) -> Option<u64> {
        let graph = &self.builder.func.dfg;
        let definition = graph.value_def(value).inst()?;
        match graph.insts[definition] {
            InstructionData::UnaryImm { opcode: Opcode::Iconst, imm } => Some(imm.bits() as u64),
            _ => None,
        }
    }

    /// Makes the general code load slots again after a call, which is cheaper than saving their values around it.
    pub(super) fn forget_values_after_call(&mut self) {
        if !self.is_hot() {
            self.known.values.clear();
        }
    }

    /// Forgets what is known about the slots that an instruction may have changed in memory.
    pub(super) fn forget_results(&mut self, op: &Op) {
        // No instruction that a hot path leaves to Rust code parses bytes.
        if !self.is_hot() {
            self.known.parsed_bytes = None;
        }
        self.program.for_each_write(op, &mut |slot| {
            self.known.values.remove(&slot);
            self.known.zero.remove(slot);
        });
    }

    /// Stores 0 in slots, which are in ascending order. Two adjacent slots share one 128-bit store.
    pub(super) fn clear_slots(&mut self, slots: &[Slot]) {
        for adjacent in slots.chunk_by(|slot, next| slot + 1 == *next) {
            for pair in adjacent.chunks(2) {
                let mut zero = self.constant(0);
                if pair.len() == 2 {
                    zero = self.builder.ins().splat(types::I64X2, zero);
                }
                self.builder.ins().store(unaligned_access(), zero, self.slots, slot_offset(pair[0]));
            }
        }
    }

    /// Stores the zeros of the slots that the instruction may or may not write, because later code reads them from
    /// memory in both cases.
    pub(super) fn clear_optional_results(&mut self, op: &Op) {
        let mut slots = self.lazy_slots_with_access(op, Access::MayWrite);
        slots.retain_all(&self.known.zero);
        self.known.zero.remove_all(&slots);

        let mut live = self.live_after();
        live.insert_all(self.zeros.live.before(self.pc));
        slots.retain_all(&live);
        self.clear_slots(&slots.to_vec());
    }

    /// Stores the slots that Rust code reads for the current instruction, if they are not in memory. The instruction
    /// must not have written a slot yet.
    pub(super) fn store_operands(&mut self) {
        let op = &self.program.code[self.pc as usize];
        if self.is_hot() {
            self.store_hot_operands(op);
            return;
        }

        // The general code has all values in memory, except for zeros.
        let mut slots = self.lazy_slots_with_access(op, Access::Read);
        // These instructions may copy all slots, for a packet that continues later.
        if matches!(op, Op::ToEgress | Op::Multicast { .. } | Op::Cloned { .. } | Op::CloneEgress { .. }) {
            slots.insert_all(&self.live_after());
        }
        slots.retain_all(self.zeros.before(self.pc));
        self.clear_slots(&slots.to_vec());
    }

    /// As [`store_operands`](Self::store_operands) on a hot path, where neither written slots nor the parser's position
    /// are in memory.
    fn store_hot_operands(&mut self, op: &Op) {
        // A slot that may stay unwritten needs its old value in memory, too.
        let mut operands = Vec::new();
        self.program.for_each_access(op, &mut |slot, access| {
            if access != Access::Write {
                operands.push(slot);
            }
        });

        for slot in operands {
            if self.known.zero.contains(slot) {
                let zero = self.constant(0);
                self.store_slot(slot, zero);
            } else if let Some(&value) = self.known.values.get(&slot) {
                self.store_slot(slot, value);
            }
        }

        let parsed_bytes = self.parsed_bytes();
        self.store_machine(fields::PARSED, parsed_bytes);
    }

    /// The slots that are read after the current instruction.
    fn live_after(&self) -> SlotSet {
        self.zeros.live.after(self.program, self.pc as usize)
    }

    /// The lazily initialised slots to which the instruction has this access.
    fn lazy_slots_with_access(&self, op: &Op, wanted: Access) -> SlotSet {
        let mut slots = SlotSet::new(self.zeros.lazy_slot_count);
        self.program.for_each_access(op, &mut |slot, access| {
            if access == wanted {
                slots.insert(slot);
            }
        });
        slots
    }

    /// A value for a constant. It is usable in the current block, and in those that only this block leads to.
    pub(super) fn constant(&mut self, number: u64) -> Value {
        self.builder.ins().iconst(types::I64, number as i64)
    }

    /// `value + addend`, which is a constant if `value` is.
    pub(super) fn add_constant(&mut self, value: Value, addend: u32) -> Value {
        match self.as_constant(value) {
            Some(number) => self.constant(number.wrapping_add(addend.into())),
            None => self.builder.ins().iadd_imm_u(value, i64::from(addend)),
        }
    }

    /// The low `width` bits of a value, which are a constant if the value is.
    pub(super) fn truncate(&mut self, value: Value, width: u8) -> Value {
        if width >= 64 {
            return value;
        }
        let mask = (1u64 << width) - 1;
        match self.as_constant(value) {
            Some(number) => self.constant(number & mask),
            None => self.builder.ins().band_imm_u(value, mask as i64),
        }
    }

    /// `value & mask`
    pub(super) fn mask(&mut self, value: Value, mask: u64) -> Value {
        if mask == u64::MAX { value } else { self.builder.ins().band_imm_u(value, mask as i64) }
    }

    /// Loads the field of `Machine` at an offset from [`fields`].
    pub(super) fn load_machine(&mut self, field_type: Type, offset: i32) -> Value {
        self.builder.ins().load(field_type, aligned_access(), self.machine, offset)
    }

    /// Stores the field of `Machine` at an offset from [`fields`].
    pub(super) fn store_machine(&mut self, offset: i32, value: Value) {
        self.builder.ins().store(aligned_access(), value, self.machine, offset);
    }

    /// Loads an element of an array of 64-bit words.
    pub(super) fn load_word(&mut self, array: Value, index: usize) -> Value {
        self.builder.ins().load(types::I64, aligned_access(), array, 8 * index as i32)
    }

    /// The number of bytes that the parser has consumed.
    pub(super) fn parsed_bytes(&mut self) -> Value {
        if let Some(bytes) = self.known.parsed_bytes {
            return bytes;
        }
        let bytes = self.load_machine(types::I64, fields::PARSED);
        self.known.parsed_bytes = Some(bytes);
        bytes
    }

    /// Moves the parser to this offset in the frame.
    pub(super) fn set_parsed_bytes(&mut self, bytes: Value) {
        if !self.is_hot() {
            self.store_machine(fields::PARSED, bytes);
        }
        self.known.parsed_bytes = Some(bytes);
    }

    /// Loads a big-endian integer from the frame, and extends it to 64 bits.
    pub(super) fn load_big_endian(&mut self, integer: Type, address: Value, offset: i32) -> Value {
        let flags = if self.is_hot() { movable_frame_read() } else { unaligned_access() };
        let mut value = self.builder.ins().load(integer, flags, address, offset);
        if integer != types::I8 {
            value = self.builder.ins().bswap(value);
        }
        if integer != types::I64 {
            value = self.builder.ins().uextend(types::I64, value);
        }
        value
    }
}
