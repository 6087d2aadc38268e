//! The infrequent instructions of the [interpreter](super::interpreter): counters, meters, registers, hashes, checksums
//! and marks, and the arithmetic on 128 bits. They are out of line, to keep the interpreter's loop small. Machine code
//! has the interpreter run those that it does not implement itself.
//!
//! These are methods of [`Machine`], the state of one packet's run. The operands of instructions are
//! [slots](super::slots), the 64-bit words that hold its fields: `d` gets the result, `a` and `b` are the inputs. A
//! result is truncated to `w` bits. `ix` is an index into one of the program's lists.
//!
//! A *cell* is an element of a counter, meter or register array. A *mark* is an instruction that only reports the
//! packet's position, to a trace or to a table's counts of hits and misses.

use std::sync::atomic::Ordering;

use super::bytes::sign_extend_128;
use super::interpreter::Machine;
use super::{ASSERT_FAILED, mask, wide_mask};
use crate::hashes::HashState;
use crate::layout::Slot;
use crate::marks::Mark;
use crate::ops::{Cc, ChecksumOp, HashOp, Op, WideOp, WideShift};

impl Machine<'_, '_> {
    /// Runs an infrequent instruction. Each continues with the next one.
    #[inline(never)]
    pub(super) fn run_rare(&mut self, op: &Op) {
        let program = self.program;
        let header = |index: u16| &program.headers[usize::from(index)];
        match *op {
            Op::AddHeader { h } => self.add_header(header(h)),
            Op::RemoveHeader { h } => self.remove_header(header(h)),
            Op::CopyHeader { d, s } => self.copy_header(header(d), header(s)),
            Op::Slow { ix } => self.run_slow(ix),

            Op::Hash { ix } => self.hash(&program.hashes[usize::from(ix)]),
            Op::VerifyChecksum { ix } => self.verify_checksum(&program.checksums[usize::from(ix)]),
            Op::UpdateChecksum { ix } => self.update_checksum(&program.checksums[usize::from(ix)]),

            Op::Count { counter, index } => self.count(counter, self.slots.get(index)),
            Op::Meter { meter, index, d, w } => self.slots.set(d, self.meter_colour(meter, index) & mask(w)),
            Op::RegRead { reg, index, d } => self.read_register(reg, index, d),
            Op::RegWrite { reg, index, a } => self.write_register(reg, index, a),

            Op::Truncate { a } => {
                let len = usize::try_from(self.slots.get(a)).unwrap_or(usize::MAX);
                self.packet.truncate = self.packet.truncate.min(len);
            }
            Op::Assert { a } => {
                if self.slots.get(a) == 0 {
                    self.packet.flags |= ASSERT_FAILED;
                }
            }
            Op::CloneIngress => self.clone_ingress(),
            Op::CloneEgress { t } => self.clone_egress(t),
            Op::Learn => self.send_digest(),
            Op::Recirculate => self.recirculate(),
            Op::EgressClock => self.stamp_egress(),
            Op::Mark { ix } => self.pass_mark(ix),

            ref wide_op => self.wide_op(wide_op),
        }
    }

    #[inline]
    fn hash(&mut self, hash: &HashOp) {
        // BMv2's rule: a size of 0 counts as 1.
        let size = self.slots.get(hash.size).max(1);
        let base = self.slots.get(hash.base);
        let offset = self.calculate(hash.calc) % size;
        self.slots.set_field(hash.dst, u128::from(offset.wrapping_add(base)));
    }

    #[inline]
    fn verify_checksum(&mut self, checksum: &ChecksumOp) {
        if self.calculate(checksum.calc) != self.slots.get(checksum.field.slot) {
            self.slots.set(self.program.checksum_error_slot, 1);
        }
    }

    #[inline]
    fn update_checksum(&mut self, checksum: &ChecksumOp) {
        let value = self.calculate(checksum.calc);
        self.slots.set_field(checksum.field, u128::from(value));
    }

    /// The packet's value of the calculation (a hash or a checksum) with this index.
    pub(super) fn calculate(&mut self, index: u16) -> u64 {
        let calc = &self.program.calcs[usize::from(index)];
        let slots = self.slots;
        let payload = &self.packet.frame[self.packet.parsed..];
        let payload = &payload[..payload.len().min(self.packet.truncate)];

        // Most algorithms have neither parameters nor a memory of earlier packets.
        let state = &self.dataplane.hash_states[usize::from(index)];
        if let HashState::None = state {
            return calc.value(|slot| slots.get(slot), self.packet.frame, payload, &mut self.scratch.hash_input);
        }
        calc.serialize_inputs(&|slot| slots.get(slot), self.packet.frame, payload, &mut self.scratch.hash_input);
        state.compute(&self.scratch.hash_input).unwrap_or(0)
    }

    /// Counts the packet in a cell of an indirect counter, unless the index is beyond the array.
    pub(crate) fn count(&self, counter: u16, index: u64) {
        if let Some(cell) = self.dataplane.counters[usize::from(counter)].get(index as usize) {
            cell.count(self.packet.frame.len() as u64);
        }
    }

    /// Meters the packet in a cell of an indirect meter.
    #[inline]
    fn meter_colour(&self, meter: u16, index: Slot) -> u64 {
        let (unit, cells) = &self.dataplane.meters[usize::from(meter)];
        // The result for an index beyond the array is undefined (v1model.p4). It is green (0) here, for any previous
        // value of the field.
        let Some(cell) = cells.get(self.slots.get(index) as usize) else { return 0 };
        cell.execute(*unit, self.packet.frame.len() as u64, self.packet.now_us)
    }

    /// Reads a cell of a register of at most 64 bits; 0 beyond the array, as for meters.
    #[inline]
    fn read_register(&mut self, register: u16, index: Slot, to: Slot) {
        self.lock_shared_registers(register);
        let cell = self.dataplane.registers[usize::from(register)].get(self.slots.get(index) as usize);
        self.slots.set(to, cell.map_or(0, |cell| cell.load(Ordering::Relaxed)));
    }

    #[inline]
    fn write_register(&mut self, register: u16, index: Slot, from: Slot) {
        self.lock_shared_registers(register);
        if let Some(cell) = self.dataplane.registers[usize::from(register)].get(self.slots.get(index) as usize) {
            let width = self.program.registers[usize::from(register)].width as u8;
            cell.store(self.slots.get(from) & mask(width), Ordering::Relaxed);
        }
    }

    /// Writes the egress timestamp, the first time that the packet needs it.
    #[inline]
    fn stamp_egress(&mut self) {
        if !self.packet.egress_stamped {
            self.packet.egress_stamped = true;
            self.slots.set_metadata(self.program.std_meta.egress_ts, self.dataplane.clock().now_us());
        }
    }

    /// Reports the packet's position to its trace, and counts a table's hit or miss.
    #[inline]
    fn pass_mark(&mut self, index: u32) {
        let Some(mark) = self.program.marks.get(index as usize) else { return };
        if let Mark::Lookup { table, hit, .. } = mark
            && *table < self.program.tables.len()
        {
            // SAFETY: the worker has counts for each table of the program.
            let count = unsafe { &(*self.tallies.add(*table))[usize::from(*hit)] };
            // Only this worker writes the count, so it needs no atomic addition.
            count.store(count.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        }
        self.trace.add_mark(self.dataplane, self.side, self.slots.all(), mark);
    }

    /// Runs an instruction on wide values, which have two slots each.
    fn wide_op(&mut self, op: &Op) {
        let slots = self.slots;
        match *op {
            Op::WMov { d, a, w } => slots.set_wide(d, slots.wide(a) & wide_mask(w)),
            Op::WBin { op, d, a, b, w } => slots.set_wide(d, binary(op, slots.wide(a), slots.wide(b)) & wide_mask(w)),
            Op::WShift { op, d, a, b, w } => slots.set_wide(d, shift(op, slots.wide(a), slots.get(b)) & wide_mask(w)),
            Op::WNot { d, a, w } => slots.set_wide(d, !slots.wide(a) & wide_mask(w)),
            Op::WSet { d, a, b, cc } => slots.set(d, u64::from(compare(cc, slots.wide(a), slots.wide(b)))),

            // Extensions: of the low `w` bits by their sign, and of one slot by zeros or by its sign.
            Op::WSext { d, a, w } => slots.set_wide(d, sign_extend_128(slots.wide(a), u32::from(w))),
            Op::ZExt { d, a } => slots.set_wide(d, u128::from(slots.get(a))),
            Op::SExt { d, a } => slots.set_wide(d, i128::from(slots.get(a) as i64) as u128),

            // Saturation, of a signed and of an unsigned input.
            Op::WSat { d, a, w, signed } => slots.set_wide(d, saturate(slots.wide(a) as i128, w, signed) as u128),
            Op::WSatU { d, a, w } => {
                let max = if w == 0 { 0 } else { wide_mask(w) };
                slots.set_wide(d, slots.wide(a).min(max));
            }

            // The callers handle all other instructions.
            _ => {}
        }
    }
}

#[inline]
fn binary(op: WideOp, a: u128, b: u128) -> u128 {
    match op {
        WideOp::Add => a.wrapping_add(b),
        WideOp::Sub => a.wrapping_sub(b),
        WideOp::Mul => a.wrapping_mul(b),
        WideOp::And => a & b,
        WideOp::Or => a | b,
        WideOp::Xor => a ^ b,
        WideOp::Div => a.checked_div(b).unwrap_or(0),
        WideOp::Rem => a.checked_rem(b).unwrap_or(0),
    }
}

/// A shift by 128 or more gives 0, or the sign for an arithmetic shift.
#[inline]
fn shift(op: WideShift, value: u128, by: u64) -> u128 {
    let by = by.min(128) as u32;
    match op {
        WideShift::Shl => value.checked_shl(by).unwrap_or(0),
        WideShift::Shr => value.checked_shr(by).unwrap_or(0),
        WideShift::Sar => (value as i128 >> by.min(127)) as u128,
    }
}

#[inline]
fn compare(comparison: Cc, a: u128, b: u128) -> bool {
    match comparison {
        Cc::Eq => a == b,
        Cc::Ne => a != b,
        Cc::LtU => a < b,
        Cc::LeU => a <= b,
        Cc::LtS => (a as i128) < b as i128,
        Cc::LeS => a as i128 <= b as i128,
    }
}

/// The nearest value that a signed or unsigned number of `width` bits can have.
#[inline]
fn saturate(value: i128, width: u8, is_signed: bool) -> i128 {
    if is_signed {
        let min = -1i128 << (width - 1);
        return value.clamp(min, !min);
    }
    let max = if width >= 127 { i128::MAX } else { (1 << width) - 1 };
    value.clamp(0, max)
}
