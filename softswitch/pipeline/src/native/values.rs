//! Values of slots during translation: constants, values of this path, and fields that are still 0.

use super::super::effects::Access;
use super::super::layout::{Field, Slot};
use super::super::liveness::SlotSet;
use super::super::ops::Op;
use super::fields;
use super::flow::{Gen, bytes, frame_bytes, own_memory};
use super::hot::Effect;
use cranelift_codegen::ir::{InstBuilder, InstructionData, Opcode, Type, Value, types};
use std::collections::HashMap;

/// The facts at a position of the generated code.
#[derive(Clone, Default)]
pub(super) struct Known {
    /// Values of slots that need not be loaded. On hot paths they are not in memory.
    pub values: HashMap<Slot, Value>,
    /// The number of parsed bytes.
    pub parsed: Option<Value>,
    /// Slots that are 0, although their memory may have any value; see [`zeros`](super::zeros).
    pub zero: SlotSet,
    /// Whether the packet has locked the shared registers.
    pub has_turn: bool,
    /// On hot paths: the value, the bit position in the frame and the width of each extracted slot.
    pub extracted: HashMap<Slot, (Value, u32, u32)>,
    /// On hot paths: the effects for the end of the path.
    pub effects: Vec<Effect>,
}

impl Gen<'_, '_> {
    /// The value of a slot.
    pub(super) fn get(&mut self, s: Slot) -> Value {
        if let Some(v) = self.consts.get(&s) {
            return self.number(*v);
        }
        if self.known.zero.contains(s) {
            return self.number(0);
        }
        if let Some(v) = self.known.values.get(&s) {
            return *v;
        }
        let v = self.b.ins().load(types::I64, own_memory(), self.slots, i32::from(s) * 8);
        self.known.values.insert(s, v);
        v
    }

    /// The value of a slot, if it is a constant.
    pub(super) fn constant_in(&self, s: Slot) -> Option<u64> {
        let zero = self.known.zero.contains(s).then_some(0);
        self.consts.get(&s).copied().or(zero).or_else(|| self.constant(*self.known.values.get(&s)?))
    }

    pub(super) fn constant(&self, v: Value) -> Option<u64> {
        let values = &self.b.func.dfg;
        match values.insts[values.value_def(v).inst()?] {
            InstructionData::UnaryImm { opcode: Opcode::Iconst, imm } => Some(imm.bits() as u64),
            _ => None,
        }
    }

    /// A sum, which is a constant if `v` is.
    pub(super) fn plus(&mut self, v: Value, n: u32) -> Value {
        match self.constant(v) {
            Some(v) => self.number(v.wrapping_add(n.into())),
            None => self.b.ins().iadd_imm_u(v, i64::from(n)),
        }
    }

    /// Loads slots again after a call in general code, because that is cheaper than saving their values around it.
    pub(super) fn after_call(&mut self) {
        if self.tree.is_none() {
            self.known.values.clear();
        }
    }

    pub(super) fn set(&mut self, s: Slot, v: Value) {
        if self.tree.is_none() {
            self.b.ins().store(own_memory(), v, self.slots, i32::from(s) * 8);
        }
        self.known.values.insert(s, v);
        self.known.zero.remove(s);
    }

    /// Writes a standard metadata field, truncated to its width, if the program has it and reads it later.
    pub(super) fn set_field(&mut self, f: Option<Field>, v: Value) {
        let Some(f) = f else { return };
        let is_read = self.tree.is_some() || self.zeros.live.after(self.p, self.pc as usize).contains(f.slot);
        if is_read || usize::from(f.slot) >= self.zeros.lazy_slots || f.valid.is_some() {
            let v = self.cut(v, f.width as u8);
            self.set(f.slot, v);
        }
    }

    /// Stores 0 in slots, which are in ascending order.
    pub(super) fn clear(&mut self, slots: &[Slot]) {
        for run in slots.chunk_by(|a, b| a + 1 == *b) {
            for pair in run.chunks(2) {
                let zero = self.number(0);
                let zero = if pair.len() == 2 { self.b.ins().splat(types::I64X2, zero) } else { zero };
                self.b.ins().store(bytes(), zero, self.slots, i32::from(pair[0]) * 8);
            }
        }
    }

    /// Stores the zeros of the slots that the instruction may leave unwritten, if they are read later.
    pub(super) fn clear_optional_results(&mut self, op: &Op) {
        let mut slots = self.accessed(op, Access::MayWrite);
        let mut needed = self.zeros.live.after(self.p, self.pc as usize);
        needed.insert_all(self.zeros.live.before(self.pc));
        slots.retain_all(&self.known.zero);
        self.known.zero.remove_all(&slots);
        slots.retain_all(&needed);
        self.clear(&slots.iter().collect::<Vec<_>>());
    }

    /// Stores the slots that Rust code reads for this instruction, if they are not in memory. The instruction must not
    /// have written a slot yet.
    pub(super) fn store_operands(&mut self) {
        let op = &self.p.code[self.pc as usize];
        if self.tree.is_some() {
            let mut slots = Vec::new();
            self.p.for_each_access(op, &mut |s, access| slots.extend((access != Access::Write).then_some(s)));
            for s in slots {
                let zero = self.known.zero.contains(s).then(|| self.number(0));
                if let Some(v) = zero.or_else(|| self.known.values.get(&s).copied()) {
                    self.b.ins().store(own_memory(), v, self.slots, i32::from(s) * 8);
                }
            }
            let parsed = self.parsed();
            return self.set_machine(fields::PARSED, parsed);
        }
        let mut slots = self.accessed(op, Access::Read);
        // These instructions may copy all slots, for a packet that continues later.
        if matches!(op, Op::ToEgress | Op::Multicast { .. } | Op::Cloned { .. } | Op::CloneEgress { .. }) {
            slots.insert_all(&self.zeros.live.after(self.p, self.pc as usize));
        }
        slots.retain_all(self.zeros.before(self.pc));
        self.clear(&slots.iter().collect::<Vec<_>>());
    }

    /// The lazily initialised slots to which the instruction has this access.
    fn accessed(&self, op: &Op, access: Access) -> SlotSet {
        let mut slots = SlotSet::new(self.zeros.lazy_slots);
        self.p.for_each_access(op, &mut |s, a| {
            if a == access {
                slots.insert(s);
            }
        });
        slots
    }

    /// Removes the facts about slots that an instruction may have changed in memory.
    pub(super) fn forget(&mut self, op: &Op) {
        let known = &mut self.known;
        // No instruction that a hot path leaves to Rust code parses bytes.
        known.parsed = known.parsed.filter(|_| self.tree.is_some());
        self.p.for_each_access(op, &mut |s, access| {
            if access != Access::Read {
                known.values.remove(&s);
                known.zero.remove(s);
            }
        });
    }

    /// A constant, valid in this block and its successors.
    pub(super) fn number(&mut self, v: u64) -> Value {
        self.b.ins().iconst(types::I64, v as i64)
    }

    /// The low `w` bits.
    pub(super) fn cut(&mut self, v: Value, w: u8) -> Value {
        match self.constant(v) {
            _ if w >= 64 => v,
            Some(v) => self.number(v & ((1 << w) - 1)),
            None => self.b.ins().band_imm_u(v, ((1u64 << w) - 1) as i64),
        }
    }

    /// Loads a field of `Machine`.
    pub(super) fn machine(&mut self, t: Type, field: i32) -> Value {
        self.b.ins().load(t, own_memory(), self.m, field)
    }

    pub(super) fn set_machine(&mut self, field: i32, v: Value) {
        self.b.ins().store(own_memory(), v, self.m, field);
    }

    /// The number of parsed bytes.
    pub(super) fn parsed(&mut self) -> Value {
        let v = self.known.parsed.unwrap_or_else(|| self.machine(types::I64, fields::PARSED));
        self.known.parsed = Some(v);
        v
    }

    pub(super) fn set_parsed(&mut self, v: Value) {
        if self.tree.is_none() {
            self.set_machine(fields::PARSED, v);
        }
        self.known.parsed = Some(v);
    }

    /// Loads big-endian bytes of the frame.
    pub(super) fn load_be(&mut self, t: Type, base: Value, at: i32) -> Value {
        let flags = if self.tree.is_some() { frame_bytes() } else { bytes() };
        let v = self.b.ins().load(t, flags, base, at);
        let v = if t == types::I8 { v } else { self.b.ins().bswap(v) };
        if t == types::I64 { v } else { self.b.ins().uextend(types::I64, v) }
    }
}
