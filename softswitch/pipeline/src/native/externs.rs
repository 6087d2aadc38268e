//! Machine code for P4's registers, counters and hashes, and for the counts of each table's hits and misses (the
//! *tallies*). [`Generator::translate`] offers each instruction to `try_extern`. Operands are in *slots*, the 64-bit
//! words that hold a packet's data, and a *cell* is an element of a register or counter array.
//!
//! A change of state that outlives the packet is an [`Effect`]. The *general code*, which runs any packet, performs it
//! at once. The code of a *hot path*, one frequent way through the program, defers its effects to its end. A packet
//! that turns out to go another way starts again in the general code, and must not be counted twice.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. `select(c, a, b)` is `if c != 0 { a } else { b }`
//! without a jump. A *block* is a jump target with the straight code after it.

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{AtomicRmwOp, Block, InstBuilder, Value, types};

use super::generator::Generator;
use super::hot::Effect;
use super::module::{NO_ARGS, aligned_access};
use super::{calls, fields};
use crate::layout::Slot;
use crate::marks::{Mark, Marking};
use crate::ops::{HashOp, Op};
use crate::steps::hash_stamp;

/// An element of a register array.
struct Cell {
    /// The address of the cell, or that of the first cell if the index is out of bounds, so that a load is safe.
    address: Value,
    is_out_of_bounds: Value,
}

impl Generator<'_, '_> {
    /// Translates an instruction on an extern. Returns false if the instruction is none, or has no translation.
    pub(super) fn try_extern(&mut self, op: &Op) -> bool {
        let program = self.program;
        // Registers with cells of more than 64 bits are left to the interpreter.
        let is_narrow = |register: u16| program.registers[usize::from(register)].is_narrow();
        match *op {
            Op::RegRead { reg, index, d: destination } if is_narrow(reg) => self.read_register(reg, index, destination),
            Op::RegWrite { reg, index, a: source } if is_narrow(reg) => self.write_register(reg, index, source),
            Op::Count { counter, index } => {
                let index = self.read_slot(index);
                self.perform_or_defer(Effect::Count { counter, index });
            }
            Op::Hash { ix } => return self.try_hash(&program.hashes[usize::from(ix)]),
            Op::Mark { ix } if program.target.marking == Marking::Tables => {
                let Some(Mark::Lookup { table, hit, .. }) = program.marks.get(ix as usize) else { return false };
                // The worker has two counts for each table: the misses, then the hits.
                self.perform_or_defer(Effect::Tally(2 * table + usize::from(*hit)));
            }
            _ => return false,
        }
        true
    }

    /// Translates the read of a register. A cell that is out of bounds reads 0.
    fn read_register(&mut self, register: u16, index: Slot, destination: Slot) {
        let cell = self.register_cell(register, index);
        let mut value = self.load_word(cell.address, 0);

        // The packet must see its own writes, although a hot path has not stored them yet.
        for effect in self.known.effects.clone() {
            if let Effect::RegisterWrite { register: written, address, is_out_of_bounds, value: new_value } = effect
                && written == register
            {
                let is_same_cell = self.builder.ins().icmp(IntCC::Equal, cell.address, address);
                let after_write = self.builder.ins().select(is_out_of_bounds, value, new_value);
                value = self.builder.ins().select(is_same_cell, after_write, value);
            }
        }

        let zero = self.constant(0);
        let value = self.builder.ins().select(cell.is_out_of_bounds, zero, value);
        self.write_slot(destination, value);
    }

    fn write_register(&mut self, register: u16, index: Slot, source: Slot) {
        let Cell { address, is_out_of_bounds } = self.register_cell(register, index);
        let value = self.read_slot(source);
        let value = self.truncate(value, self.program.registers[usize::from(register)].width as u8);
        self.perform_or_defer(Effect::RegisterWrite { register, address, is_out_of_bounds, value });
    }

    /// The cell whose index is in a slot. Locks the register first if packets both read and write it.
    fn register_cell(&mut self, register: u16, index: Slot) -> Cell {
        if self.program.shared_registers[usize::from(register)] && !self.known.has_register_lock {
            self.lock_registers(register);
        }

        let index = self.read_slot(index);
        let size = self.constant(self.program.registers[usize::from(register)].size as u64);
        let zero = self.constant(0);
        let is_out_of_bounds = self.builder.ins().icmp(IntCC::UnsignedGreaterThanOrEqual, index, size);
        let safe_index = self.builder.ins().select(is_out_of_bounds, zero, index);

        let registers = self.load_machine(types::I64, fields::REGISTERS);
        let first_cell = self.load_word(registers, register.into());
        // A cell has 2³ bytes.
        let offset = self.shift_left(safe_index, 3);
        Cell { address: self.builder.ins().iadd(first_cell, offset), is_out_of_bounds }
    }

    /// Takes the one lock of all shared registers, unless the packet holds it already.
    fn lock_registers(&mut self, register: u16) {
        let holds_lock = self.load_machine(types::I8, fields::HAS_REGISTER_LOCK);
        let locked = self.builder.create_block();
        self.branch_to_block(holds_lock, locked);

        let unused = self.constant(0);
        self.call(calls::lock_registers, register.into(), unused);
        self.builder.ins().jump(locked, NO_ARGS);

        self.builder.switch_to_block(locked);
        self.forget_values_after_call();
        self.known.has_register_lock = true;
    }

    /// Translates `destination = base + hash % size`, with the hash from the flow cache. Returns false if the cache
    /// does not record this hash, or if the destination is not an unsigned field of one slot.
    fn try_hash(&mut self, hash: &HashOp) -> bool {
        let Some(step) = self.program.steps.hash(hash.calc) else { return false };
        if !hash.dst.is_unsigned_word() {
            return false;
        }

        // The flow cache has the hash of the flow's previous packet, marked with this stamp. It is computed anew only
        // if the inputs differ.
        let stamp = self.constant(hash_stamp(hash.calc));
        let current = self.cached_step(step, stamp, calls::record_hash, hash.calc);
        let value = self.load_word(current.address, step.result_at());

        // BMv2's rule: a size of 0 counts as 1.
        let size = match self.constant_in(hash.size) {
            Some(size) => self.constant(size.max(1)),
            None => {
                let size = self.read_slot(hash.size);
                let one = self.constant(1);
                self.builder.ins().umax(size, one)
            }
        };

        let remainder = self.builder.ins().urem(value, size);
        let base = self.read_slot(hash.base);
        let result = self.builder.ins().iadd(remainder, base);
        let result = self.truncate(result, hash.dst.width as u8);
        self.write_slot(hash.dst.slot, result);
        true
    }

    /// Generates an effect, or on a hot path keeps it for the end.
    pub(super) fn perform_or_defer(&mut self, effect: Effect) {
        if self.is_hot() {
            self.known.effects.push(effect);
        } else {
            self.perform(effect);
        }
    }

    /// Generates the code of an effect.
    pub(super) fn perform(&mut self, effect: Effect) {
        let done = self.builder.create_block();

        match effect {
            Effect::DirectCounter(counter) => {
                self.skip_if_zero(counter, done);
                let one = self.constant(1);
                self.add_atomically(counter, fields::COUNTED_PACKETS, one);
                self.add_atomically(counter, fields::COUNTED_BYTES, self.frame_len);
            }
            Effect::Hit { table, cell, is_hit } => {
                self.skip_if_zero(is_hit, done);
                self.call(calls::count_hit, table.into(), cell);
            }
            Effect::Count { counter, index } => {
                self.call(calls::count, counter.into(), index);
            }
            Effect::Tally(index) => {
                // Only this worker writes its counts, so the addition need not be atomic.
                let tallies = self.load_machine(types::I64, fields::TALLIES);
                let count = self.load_word(tallies, index);
                let count = self.builder.ins().iadd_imm_u(count, 1);
                self.builder.ins().store(aligned_access(), count, tallies, 8 * index as i32);
            }
            Effect::RegisterWrite { address, is_out_of_bounds, value, .. } => {
                self.branch_to_block(is_out_of_bounds, done);
                self.builder.ins().store(aligned_access(), value, address, 0);
            }
        }

        self.builder.ins().jump(done, NO_ARGS);
        self.builder.switch_to_block(done);
    }

    fn skip_if_zero(&mut self, value: Value, done: Block) {
        let is_zero = self.builder.ins().icmp_imm_u(IntCC::Equal, value, 0);
        self.branch_to_block(is_zero, done);
    }

    fn add_atomically(&mut self, counter: Value, field_offset: i64, amount: Value) {
        let address = self.builder.ins().iadd_imm_u(counter, field_offset);
        self.builder.ins().atomic_rmw(types::I64, aligned_access(), AtomicRmwOp::Add, address, amount);
    }
}
