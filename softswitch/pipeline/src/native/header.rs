//! Translation of header extraction, and of changes of validity.

use super::super::effects::{Access, header};
use super::super::layout::{Field, Header};
use super::super::ops::Op;
use super::fields;
use super::flow::{Gen, NONE};
use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

/// A sequence of header bits that is read as one number.
#[derive(Clone, Copy)]
pub(super) struct Run {
    pub bit: u32,
    pub width: u32,
}

impl Gen<'_, '_> {
    /// Translates the instruction, or returns `None` if it is of another group. The result is whether the code
    /// continues with the next one.
    pub(super) fn header(&mut self, op: &Op) -> Option<bool> {
        match *op {
            Op::Extract { h, t } => self.extract(h, t),
            Op::Lookahead { ix, t } => self.lookahead(ix, t)?,
            Op::AddHeader { h } => self.add_header(op, &self.p.headers[usize::from(h)]),
            Op::RemoveHeader { h } => self.remove_header(&self.p.headers[usize::from(h)])?,
            _ => return None,
        }
        Some(true)
    }

    /// Jumps to `t` with a parser error unless the frame has `bytes` more bytes. Returns their start and their end.
    fn next_bytes(&mut self, bytes: u32, t: u32) -> (Value, Value) {
        let at = self.parsed();
        let end = self.plus(at, bytes);
        let (short, fits) = (self.cold(), self.b.create_block());
        let beyond = self.b.ins().icmp(IntCC::UnsignedGreaterThan, end, self.frame_len);
        self.b.ins().brif(beyond, short, NONE, fits, NONE);
        let known = self.known.clone();
        self.b.switch_to_block(short);
        let error = self.number(self.p.errors.packet_too_short);
        self.set(self.p.error_slot, error);
        self.jump(t);
        self.b.switch_to_block(fits);
        self.known = known;
        (at, end)
    }

    /// Translates a lookahead into a narrow, unsigned field.
    fn lookahead(&mut self, ix: u16, t: u32) -> Option<()> {
        let l = &self.p.lookaheads[usize::from(ix)];
        if l.dst.signed || [l.width, l.dst.width].iter().any(|width| !(1..=64).contains(width)) {
            return None;
        }
        let bytes = l.bit_offset.checked_add(l.width).filter(|bits| *bits < 1 << 24)?.div_ceil(8);
        let (at, _) = self.next_bytes(bytes, t);
        let base = self.b.ins().iadd(self.frame, at);
        let v = self.run(base, bytes, Run { bit: l.bit_offset, width: l.width });
        let v = self.cut(v, l.dst.width as u8);
        self.set(l.dst.slot, v);
        Some(())
    }

    fn add_header(&mut self, op: &Op, h: &Header) {
        let (valid, done) = (self.get(h.valid), self.b.create_block());
        self.leave_if(valid, done);
        let mut slots = h.others.to_vec();
        header(h, Access::Write, &mut |s, _| slots.push(s));
        slots.sort_unstable();
        self.clear(&slots);
        let (one, length) = (self.number(1), self.machine(types::I64, fields::LENGTH));
        self.set(h.valid, one);
        let length = self.b.ins().iadd_imm_u(length, i64::from(h.bytes));
        self.set_machine(fields::LENGTH, length);
        self.b.ins().jump(done, NONE);
        self.b.switch_to_block(done);
        self.forget(op);
    }

    /// Translates the removal of a header without a varbit.
    fn remove_header(&mut self, h: &Header) -> Option<()> {
        if h.varbit.is_some() {
            return None;
        }
        let (valid, bytes, zero) = (self.get(h.valid), self.number(h.bytes.into()), self.number(0));
        let (removed, length) = (self.b.ins().select(valid, bytes, zero), self.machine(types::I64, fields::LENGTH));
        let length = self.b.ins().isub(length, removed);
        self.set_machine(fields::LENGTH, length);
        self.set(h.valid, zero);
        Some(())
    }

    fn extract(&mut self, h: u16, t: u32) {
        let h = &self.p.headers[usize::from(h)];
        let (at, end) = self.next_bytes(h.bytes, t);
        let base = self.b.ins().iadd(self.frame, at);
        // Hot paths extract all fields, because cranelift omits the unused ones there.
        match h.partial.as_ref().filter(|_| self.tree.is_none()) {
            Some(wire) => {
                for w in &wire.read {
                    let v = self.load_be(types::I64, base, i32::from(w.at));
                    let v = self.shift_right(v, w.shift);
                    // After the shift, no other bits may be left.
                    let v = if w.shift + w.width == 64 { v } else { self.cut(v, w.width) };
                    self.set(w.slot, v);
                }
            }
            None => {
                for f in &h.fields {
                    self.field(base, at, h, f);
                }
            }
        }
        let (one, origin) = (self.number(1), self.plus(at, 1));
        self.set(h.valid, one);
        self.set(h.origin, origin);
        // The other fields are never read.
        header(h, Access::Write, &mut |s, _| self.known.zero.remove(s));
        self.set_parsed(end);
    }

    /// Extracts a field of the header at the address `base` and the offset `at` of the frame.
    fn field(&mut self, base: Value, at: Value, h: &Header, f: &Field) {
        let mut left = f.width;
        for slot in f.slots() {
            let width = left.min(64);
            left -= width;
            let mut v = self.run(base, h.bytes, Run { bit: f.bit_offset + left, width });
            if f.signed && left == 0 {
                let up = i64::from(64 - width);
                v = self.b.ins().ishl_imm_u(v, up);
                v = self.b.ins().sshr_imm_u(v, up);
            }
            self.set(slot, v);
            if let Some(at) = self.constant(at).filter(|_| self.tree.is_some()) {
                self.known.extracted.insert(slot, (v, 8 * at as u32 + f.bit_offset + left, width));
            }
        }
    }

    /// Reads at most 64 bits of a header of `header` bytes at `base`.
    pub(super) fn run(&mut self, base: Value, header: u32, r: Run) -> Value {
        let first = r.bit / 8;
        let last = (r.bit + r.width - 1) / 8;
        let count = last - first + 1;
        if count > 8 {
            // The bits span nine bytes: read them in two parts.
            let low = r.width / 2;
            let upper = self.run(base, header, Run { bit: r.bit, width: r.width - low });
            let lower = self.run(base, header, Run { bit: r.bit + r.width - low, width: low });
            let upper = self.shift_left(upper, low as u8);
            return self.b.ins().bor(upper, lower);
        }
        let (v, end) = if header >= 8 && !matches!(count, 1 | 2 | 4) {
            let at = first.min(header - 8);
            (self.load_be(types::I64, base, at as i32), (at + 8) * 8)
        } else {
            (self.pieces(base, first, count), (last + 1) * 8)
        };
        let v = self.shift_right(v, (end - r.bit - r.width) as u8);
        self.cut(v, r.width as u8)
    }

    /// Reads `count` big-endian bytes where an eight-byte load would leave the header.
    fn pieces(&mut self, base: Value, mut at: u32, mut count: u32) -> Value {
        let mut all: Option<Value> = None;
        while count > 0 {
            let size = 1 << count.ilog2().min(2);
            let t = [types::I8, types::I16, types::I32][(size as u32).ilog2() as usize];
            let v = self.load_be(t, base, at as i32);
            all = Some(match all {
                Some(upper) => {
                    let upper = self.shift_left(upper, 8 * size as u8);
                    self.b.ins().bor(upper, v)
                }
                None => v,
            });
            at += size as u32;
            count -= size as u32;
        }
        match all {
            Some(v) => v,
            None => self.number(0),
        }
    }
}
