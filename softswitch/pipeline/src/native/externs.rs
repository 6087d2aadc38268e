//! Translation of registers, counters, hashes, and the counts of tables' hits and misses.

use super::super::layout::Slot;
use super::super::marks::{Mark, Marking};
use super::super::ops::Op;
use super::super::steps::hash_stamp;
use super::flow::{Gen, NONE, own_memory};
use super::hot::Effect;
use super::{calls, fields};
use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{AtomicRmwOp, InstBuilder, Value, types};

impl Gen<'_, '_> {
    /// Translates the instruction and returns true, or returns `None` if it is of another group or has no translation.
    pub(super) fn externs(&mut self, op: &Op) -> Option<bool> {
        match *op {
            Op::RegRead { reg, index, d } => {
                let (cell, beyond) = self.cell(reg, index)?;
                let mut v = self.word(cell, 0);
                for effect in self.known.effects.clone() {
                    if let Effect::RegisterWrite { reg: written, cell: to, beyond, value } = effect
                        && written == reg
                    {
                        let (is_same, value) =
                            (self.b.ins().icmp(IntCC::Equal, cell, to), self.b.ins().select(beyond, v, value));
                        v = self.b.ins().select(is_same, value, v);
                    }
                }
                let zero = self.number(0);
                let v = self.b.ins().select(beyond, zero, v);
                self.set(d, v);
            }
            Op::RegWrite { reg, index, a } => {
                let (cell, beyond) = self.cell(reg, index)?;
                let value = self.get(a);
                let value = self.cut(value, self.p.registers[usize::from(reg)].width as u8);
                self.effect(Effect::RegisterWrite { reg, cell, beyond, value });
            }
            Op::Count { counter, index } => {
                let index = self.get(index);
                self.effect(Effect::Count { counter, index });
            }
            Op::Hash { ix } => self.hash(ix)?,
            Op::Mark { ix } if self.p.target.marking == Marking::Tables => {
                let Some(Mark::Lookup { table, hit, .. }) = self.p.marks.get(ix as usize) else { return None };
                self.effect(Effect::Tally(2 * table + usize::from(*hit)));
            }
            _ => return None,
        }
        Some(true)
    }

    /// Generates an effect, or on a hot path keeps it for the end.
    pub(super) fn effect(&mut self, effect: Effect) {
        if self.tree.is_some() { self.known.effects.push(effect) } else { self.perform(effect) }
    }

    pub(super) fn perform(&mut self, effect: Effect) {
        let done = self.b.create_block();
        let skip_if_zero = |g: &mut Self, v: Value| {
            let is_zero = g.b.ins().icmp_imm_u(IntCC::Equal, v, 0);
            g.leave_if(is_zero, done);
        };
        match effect {
            Effect::DirectCounter(counter) => {
                skip_if_zero(self, counter);
                for (field, n) in [(fields::COUNTED_PACKETS, self.number(1)), (fields::COUNTED_BYTES, self.frame_len)] {
                    let count = self.b.ins().iadd_imm_u(counter, field);
                    self.b.ins().atomic_rmw(types::I64, own_memory(), AtomicRmwOp::Add, count, n);
                }
            }
            Effect::Hit { table, cell, condition } => {
                skip_if_zero(self, condition);
                self.call(calls::count_hit, table.into(), cell);
            }
            Effect::Count { counter, index } => _ = self.call(calls::count, counter.into(), index),
            Effect::Tally(at) => {
                let tallies = self.machine(types::I64, fields::TALLIES);
                let count = self.word(tallies, at);
                let count = self.b.ins().iadd_imm_u(count, 1);
                self.b.ins().store(own_memory(), count, tallies, 8 * at as i32);
            }
            Effect::RegisterWrite { cell, beyond, value, .. } => {
                self.leave_if(beyond, done);
                self.b.ins().store(own_memory(), value, cell, 0);
            }
        }
        self.b.ins().jump(done, NONE);
        self.b.switch_to_block(done);
    }

    /// The address of a register's cell, and whether the index is beyond the array; the address is that of the first
    /// cell then. `None` for a register without cells.
    fn cell(&mut self, reg: u16, index: Slot) -> Option<(Value, Value)> {
        let info = &self.p.registers[usize::from(reg)];
        if !info.is_narrow() {
            return None;
        }
        if self.p.shared_registers[usize::from(reg)] && !self.known.has_turn {
            let (has_turn, locked) = (self.machine(types::I8, fields::HAS_TURN), self.b.create_block());
            self.leave_if(has_turn, locked);
            let unused = self.number(0);
            self.call(calls::lock_registers, reg.into(), unused);
            self.b.ins().jump(locked, NONE);
            self.b.switch_to_block(locked);
            self.after_call();
            self.known.has_turn = true;
        }
        let (index, size, zero) = (self.get(index), self.number(info.size as u64), self.number(0));
        let beyond = self.b.ins().icmp(IntCC::UnsignedGreaterThanOrEqual, index, size);
        let index = self.b.ins().select(beyond, zero, index);
        let registers = self.machine(types::I64, fields::REGISTERS);
        let (cells, offset) = (self.word(registers, reg.into()), self.shift_left(index, 3));
        Some((self.b.ins().iadd(cells, offset), beyond))
    }

    /// Translates a hash that has a step in the flow cache and a narrow, unsigned result.
    fn hash(&mut self, ix: u16) -> Option<()> {
        let h = &self.p.hashes[usize::from(ix)];
        let step = self.p.steps.hash(h.calc).filter(|_| (1..=64).contains(&h.dst.width) && !h.dst.signed)?;
        let stamp = self.number(hash_stamp(h.calc));
        let (address, _) = self.cached(step, stamp, calls::record_hash, h.calc);
        let value = self.word(address, step.result_at());
        // BMv2's rule: a size of 0 counts as 1.
        let size = match self.constant_in(h.size) {
            Some(size) => self.number(size.max(1)),
            None => {
                let (size, one) = (self.get(h.size), self.number(1));
                self.b.ins().umax(size, one)
            }
        };
        let (value, base) = (self.b.ins().urem(value, size), self.get(h.base));
        let value = self.b.ins().iadd(value, base);
        let value = self.cut(value, h.dst.width as u8);
        self.set(h.dst.slot, value);
        Some(())
    }
}
