//! Headers on hot paths, where their validity and their positions are constants.

use super::super::super::effects::{Access, header};
use super::super::super::layout::{Field, Header, Slot};
use super::super::super::ops::Op;
use super::super::deparser::FieldWriter;
use super::super::fields;
use super::super::flow::{Gen, bytes, frame_bytes};
use cranelift_codegen::ir::{InstBuilder, Value, types};

impl Gen<'_, '_> {
    /// Translates the instruction, or returns `None` if it is of another group. The result is whether the code
    /// continues with the next one.
    pub(super) fn hot_header(&mut self, op: &Op) -> Option<bool> {
        let p = self.p;
        let translated = match *op {
            Op::AddHeader { h } => self.add_hot_header(&p.headers[usize::from(h)]),
            Op::CopyHeader { d, s } => self.copy_hot_header(&p.headers[usize::from(d)], &p.headers[usize::from(s)]),
            Op::End => self.deparse(),
            _ => return None,
        };
        // The program has computed a header's validity.
        if translated.is_none() {
            self.miss();
        }
        Some(translated.is_some() && *op != Op::End)
    }

    fn add_hot_header(&mut self, h: &Header) -> Option<()> {
        if self.constant_in(h.valid)? == 0 {
            header(h, Access::Write, &mut |s, _| self.set_constant(s, 0));
            self.make_valid(h);
            let length = self.machine(types::I64, fields::LENGTH);
            let length = self.plus(length, h.bytes);
            self.set_machine(fields::LENGTH, length);
        }
        Some(())
    }

    fn copy_hot_header(&mut self, to: &Header, from: &Header) -> Option<()> {
        if self.constant_in(from.valid)? == 0 {
            self.set_constant(to.valid, 0);
        } else if to.valid != from.valid {
            for (to, from) in to.fields.iter().zip(&from.fields).flat_map(|(to, from)| to.slots().zip(from.slots())) {
                let v = self.get(from);
                self.set(to, v);
            }
            self.set_constant(to.origin, 0);
            self.make_valid(to);
        }
        Some(())
    }

    fn make_valid(&mut self, h: &Header) {
        h.others.iter().for_each(|other| self.set_constant(*other, 0));
        self.set_constant(h.valid, 1);
    }

    /// The bit position in the frame and the width of a slot that still has its extracted value.
    pub(in super::super) fn position_in_frame(&self, s: Slot) -> Option<(u32, u32)> {
        let (value, bit, width) = self.known.extracted.get(&s)?;
        (self.known.values.get(&s) == Some(value)).then_some((*bit, *width))
    }

    /// Emits the valid headers, and ends the path.
    fn deparse(&mut self) -> Option<()> {
        let mut valid = Vec::new();
        for h in self.p.deparse.iter().map(|h| &self.p.headers[*h]) {
            if self.constant_in(h.valid)? != 0 {
                valid.push((h, self.constant_in(h.origin).filter(|_| h.varbit.is_none())? as u32));
            }
        }
        let (out, mut at) = (self.tree.as_ref()?.out, 0);
        for (h, origin) in valid {
            self.emit(h, origin.checked_sub(1), out, at);
            at += h.bytes;
        }
        let parsed = self.parsed();
        self.set_machine(fields::PARSED, parsed);
        self.finish_train(at);
        self.finish(at);
        Some(())
    }

    /// Emits a header at an offset of `out`. Bytes without a changed field are copied from its position in the frame.
    fn emit(&mut self, h: &Header, position: Option<u32>, out: Value, at: u32) {
        let is_changed = |f: &Field| position.is_none() || f.slots().any(|s| self.position_in_frame(s).is_none());
        // Fields that share a byte are written together.
        let groups = h.fields.chunk_by(|_, next| next.bit_offset % 8 != 0);
        let groups: Vec<_> = groups.map(|group| (group.iter().any(is_changed), group)).collect();
        for run in groups.chunk_by(|a, b| a.0 == b.0) {
            let fields: Vec<Field> = run.iter().flat_map(|(_, group)| *group).copied().collect();
            let (first, length) = (fields[0].bit_offset / 8, fields.iter().map(|f| f.width).sum::<u32>() / 8);
            if let Some(position) = position.filter(|_| !run[0].0) {
                self.copy_bytes(position + first, out, at + first, length);
                continue;
            }
            let mut writer = FieldWriter::new(out, (at + first) as i32);
            for (slot, width) in fields.iter().flat_map(FieldWriter::pieces) {
                let v = self.get(slot);
                writer.put(&mut self.b, v, width);
            }
            writer.finish(&mut self.b);
        }
    }

    /// Copies bytes of the frame, in the widest pieces that fit. The last one may overlap the previous one.
    fn copy_bytes(&mut self, from: u32, out: Value, to: u32, length: u32) {
        let t = [types::I8, types::I16, types::I32, types::I64][length.ilog2().min(3) as usize];
        for at in (0..length).step_by(t.bytes() as usize).map(|at| at.min(length - t.bytes())) {
            let v = self.b.ins().load(t, frame_bytes(), self.frame, (from + at) as i32);
            self.b.ins().store(bytes(), v, out, (to + at) as i32);
        }
    }
}
