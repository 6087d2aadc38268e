//! The recording of a packet's hot path, in a dry run.
//!
//! Most slots are fixed: they follow from the flow's addresses, from table entries and from register cells, and the
//! interpreter has their values. The others get expressions, and each decision on one becomes a guard. An instruction
//! without a rule here pins its operands to their present values, which is always right, and at worst fits no other packet.

use std::sync::atomic::Ordering::Relaxed;

use dmux_kernel::bpf::uapi::*;

use super::frame::{MAX_HEADERS, Transport, varies};
use super::graph::{Graph, Guard, Id, LENGTH, Node, Operand};
use super::maps::{MAX_NODES, scratch};
use crate::calc::Input;
use crate::effects::Access;
use crate::exec::interpreter::Machine;
use crate::exec::{Verdict, bytes, mask};
use crate::folding::condition;
use crate::hashes::Algo;
use crate::layout::{Field, Slot};
use crate::marks::Mark;
use crate::ops::{Cc, ChecksumOp, Op, Select, SelectFrom};

/// A place where each frame is counted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Count {
    Entry { table: usize, cell: u32 },
    Counter { counter: usize, index: usize },
    Tally { table: usize, hit: bool },
}

/// Varying bits of the sent headers.
pub(super) struct Piece {
    pub bits: std::ops::Range<usize>,
    pub value: Id,
}

pub(super) struct Recording {
    pub graph: Graph,
    pub guards: Vec<Guard>,
    pub counts: Vec<Count>,
    pub pieces: Vec<Piece>,
    /// Bytes at the start of the frame that are read and replaced.
    pub received: usize,
    pub transport: Transport,
    /// `None` for a fixed slot.
    slots: Vec<Option<Id>>,
    cells: Vec<(u16, u64)>,
    now: Id,
}

impl Recording {
    /// `None` unless the packet is sent, on a hot path that changes no register. The caller has locked the registers.
    pub fn of(m: &mut Machine<'_, '_>) -> Option<Self> {
        let transport = Transport::of(m.pkt.frame)?;
        let mut graph = Graph::default();
        let now = graph.with(BPF_DIV, Node::Scratch(scratch::NOW_NS), 1000);
        let mut recording = Self {
            graph,
            guards: Vec::new(),
            counts: Vec::new(),
            pieces: Vec::new(),
            received: 0,
            transport,
            slots: vec![None; m.p.slots],
            cells: Vec::new(),
            now,
        };
        recording.read_up_to(8 * transport.end(), m)?;
        recording.set_metadata(m.p.std.packet_length, LENGTH);
        recording.set_metadata(m.p.std.ingress_ts, now);

        let is_hot = m.dry_run(&mut Vec::new(), |op, m| recording.follow(op, m).is_some());
        (is_hot && m.pkt.verdict == Verdict::Sent && recording.graph.0.len() <= MAX_NODES).then_some(recording)
    }

    /// Records an instruction before it runs.
    fn follow(&mut self, op: &Op, m: &Machine<'_, '_>) -> Option<()> {
        let p = m.p;
        match *op {
            Op::Copy { d, a } => self.set(d, self.get(a)),
            Op::Extract { h, .. } => {
                let header = &p.headers[usize::from(h)];
                self.read_up_to(8 * (m.pkt.parsed + header.bytes as usize), m)?;
                for field in &header.fields {
                    self.extract(*field, 8 * m.pkt.parsed + field.bit_offset as usize)?;
                }
                self.set(header.valid, None);
            }
            Op::Lookahead { ix, .. } => {
                let ahead = &p.lookaheads[usize::from(ix)];
                let end = 8 * m.pkt.parsed + (ahead.bit_offset + ahead.width) as usize;
                let width = ahead.width.min(ahead.dst.width);
                self.read_up_to(end, m)?;
                self.fix(ahead.dst);
                self.extract(Field { width, ..ahead.dst }, end - width as usize)?;
            }
            Op::Select { ix } => self.select(&p.selects[ix as usize], op, m)?,
            Op::AddHeader { h } => {
                let header = &p.headers[usize::from(h)];
                if self.pin(header.valid, m) == 0 {
                    header.fields.iter().for_each(|field| self.fix(*field));
                    header.others.iter().chain([&header.valid]).for_each(|valid| self.set(*valid, None));
                }
            }
            Op::CopyHeader { d, s } => {
                let [to, from] = [d, s].map(|h| &p.headers[usize::from(h)]);
                if self.pin(from.valid, m) != 0 && d != s {
                    let slots = to.fields.iter().zip(&from.fields).flat_map(|(to, from)| to.slots().zip(from.slots()));
                    slots.for_each(|(to, from)| self.set(to, self.get(from)));
                    to.others.iter().for_each(|valid| self.set(*valid, None));
                }
                self.set(to.valid, None);
            }
            Op::VerifyChecksum { ix } | Op::UpdateChecksum { ix } => {
                self.checksum(p.checksums[usize::from(ix)], op, m)?
            }
            Op::Hash { ix } if p.calcs[usize::from(p.hashes[usize::from(ix)].calc)].payload => return None,
            Op::Apply { .. } | Op::Count { .. } | Op::Mark { .. } | Op::RegRead { .. } | Op::RegWrite { .. } => {
                self.state(op, m)?
            }
            Op::ToEgress => {
                self.pin_operands(op, m);
                let length = self.graph.with(BPF_ADD, LENGTH, m.pkt.length.wrapping_sub(m.pkt.frame.len() as u64));
                self.set_metadata(p.std.packet_length, length);
                self.set_metadata(p.std.enq_timestamp, self.now);
            }
            Op::End => self.deparse(m),
            _ => {
                if let Some((cc, a, b)) = condition(op) {
                    self.branch(cc, a, b, m);
                } else if let Some((slot, value)) = self.arithmetic(op, m) {
                    self.set(slot, Some(value));
                } else {
                    self.pin_operands(op, m);
                }
            }
        }
        Some(())
    }

    /// Instructions on tables, counters and registers.
    fn state(&mut self, op: &Op, m: &Machine<'_, '_>) -> Option<()> {
        match *op {
            Op::Apply { t, .. } => {
                let table = usize::from(t);
                // The kernel does not keep the time of a hit.
                if m.p.tables[table].support_timeout {
                    return None;
                }
                self.pin_operands(op, m);
                if m.p.tables[table].direct_counter {
                    let found = m.dp.lookup(m.side, table, m.s.all());
                    self.counts.extend(found.hit.then_some(Count::Entry { table, cell: found.cell }));
                }
            }
            Op::Count { counter, index } => {
                let index = self.pin(index, m) as usize;
                self.counts.push(Count::Counter { counter: counter.into(), index });
            }
            Op::Mark { ix } => {
                if let Some(&Mark::Way { table, hit, .. }) = m.p.marks.get(ix as usize) {
                    self.counts.push(Count::Tally { table, hit });
                }
            }
            Op::RegRead { reg, index, d } => {
                self.pin_cell(reg, index, m)?;
                self.set(d, None);
            }
            Op::RegWrite { reg, index, a } => {
                let value = self.pin(a, m) & mask(m.p.registers[usize::from(reg)].width as u8);
                // Workers write other registers without the lock, so these cannot move to the kernel.
                (m.p.shared_registers[usize::from(reg)] && self.pin_cell(reg, index, m)? == value).then_some(())?;
            }
            _ => return None,
        }
        Some(())
    }

    /// The result of an instruction with a varying operand, if eBPF has the operation.
    fn arithmetic(&mut self, op: &Op, m: &Machine<'_, '_>) -> Option<(Slot, Id)> {
        let mut binary = |operation, a, b| {
            let [a, b] = self.operands(a, Some(b), m)?;
            Some(self.graph.binary(operation, a, b))
        };
        let (slot, value, width) = match *op {
            Op::Add { d, a, b, w } => (d, binary(BPF_ADD, a, b)?, w),
            Op::Sub { d, a, b, w } => (d, binary(BPF_SUB, a, b)?, w),
            Op::Mul { d, a, b, w } => (d, binary(BPF_MUL, a, b)?, w),
            Op::And { d, a, b, w } => (d, binary(BPF_AND, a, b)?, w),
            Op::Or { d, a, b, w } => (d, binary(BPF_OR, a, b)?, w),
            Op::Xor { d, a, b, w } => (d, binary(BPF_XOR, a, b)?, w),
            Op::Mov { d, a, w } => (d, self.get(a)?, w),
            Op::ShlI { d, a, k: k @ ..64, w } => (d, self.graph.with(BPF_LSH, self.get(a)?, k.into()), w),
            Op::ShrI { d, a, k: k @ ..64, w } => (d, self.graph.with(BPF_RSH, self.get(a)?, k.into()), w),
            Op::Not { d, a, w } => (d, self.graph.with(BPF_XOR, self.get(a)?, mask(w)), w),
            Op::Set { d, a, b, cc } => {
                let operands = self.operands(a, Some(b), m)?;
                (d, self.graph.add(Node::Compare(Guard { cc, operands, holds: true })), 1)
            }
            _ => return None,
        };
        Some((slot, self.graph.cut(value, width.into())))
    }

    fn branch(&mut self, cc: Cc, a: Slot, b: Option<Slot>, m: &Machine<'_, '_>) {
        let Some(operands) = self.operands(a, b, m) else { return };
        self.guards.push(match (&self.graph.0[operands[0]], b) {
            (Node::Compare(inner), None) => Guard { holds: m.s.get(a) != 0, ..*inner },
            _ => Guard { cc, operands, holds: cc.holds(m.s.get(a), b.map_or(0, |b| m.s.get(b))) },
        });
    }

    fn select(&mut self, select: &Select, op: &Op, m: &Machine<'_, '_>) -> Option<()> {
        let Some(narrow) = &select.narrow else {
            for part in &select.parts {
                let SelectFrom::Lookahead { bit_offset, width } = part.from else { continue };
                let start = 8 * m.pkt.parsed + bit_offset as usize;
                let end = start + width as usize;
                self.read_up_to(end, m)?;
                for bits in (start..end).step_by(32).map(|at| at..end.min(at + 32)) {
                    let value = bytes::bits(m.pkt.frame, bits.start, bits.len() as u32);
                    self.require(Node::Bits(bits), value as u64);
                }
            }
            self.pin_operands(op, m);
            return Some(());
        };

        let mut key = 0;
        let mut open = 0;
        let mut varying = None;
        for &(slot, mask, shift) in &narrow.parts {
            key |= (m.s.get(slot) & mask) << shift;
            let Some(part) = self.get(slot) else { continue };
            let part = self.graph.with(BPF_AND, part, mask);
            let part = self.graph.with(BPF_LSH, part, shift.into());
            varying = Some(varying.map_or(part, |others| self.graph.binary(BPF_OR, others, part)));
            open |= mask << shift;
        }
        let Some(varying) = varying else { return Some(()) };
        for &(value, mask, _) in narrow.cases.iter().filter(|(value, mask, _)| ((key & mask) ^ value) & !open == 0) {
            let masked = self.graph.with(BPF_AND, varying, mask);
            let holds = key & mask == value;
            self.guards.push(Guard { holds, ..self.graph.guard(masked, Cc::Eq, Node::Constant(value & open)) });
            if holds {
                break;
            }
        }
        Some(())
    }

    fn checksum(&mut self, ChecksumOp { calc, target }: ChecksumOp, op: &Op, m: &Machine<'_, '_>) -> Option<()> {
        let calc = Some(&m.p.calcs[usize::from(calc)]).filter(|calc| !calc.payload)?;
        if calc.algo != Algo::Csum16 || target.width != 16 || target.signed {
            self.pin_operands(op, m);
            return Some(());
        }

        let mut terms = Vec::new();
        let mut varying = Vec::new();
        let mut end = 0u32;
        for input in &calc.inputs {
            match *input {
                Input::Const { width, .. } => end += width,
                Input::Varbit(..) => return None,
                Input::Field(field) if field.valid.is_some_and(|valid| self.pin(valid, m) == 0) => {}
                Input::Field(field) => {
                    end += field.width;
                    if let Some(term) = self.get(field.slot).filter(|_| field.width <= 32 && !field.signed) {
                        terms.push((term, end.wrapping_neg() % 16));
                        varying.push(field.slot);
                    } else {
                        field.slots().for_each(|slot| _ = self.pin(slot, m));
                    }
                }
            }
        }
        let without =
            |slots: &[Slot]| calc.value(|s| if slots.contains(&s) { 0 } else { m.s.get(s) }, &[], &[], &mut Vec::new());
        terms.push((self.graph.add(Node::Fixed(without(&varying) ^ 0xffff)), 0));
        let sum = self.graph.add(Node::Checksum(terms));

        if matches!(op, Op::UpdateChecksum { .. }) {
            self.set(target.slot, Some(sum));
        } else {
            let field = self.value(target.slot, m);
            self.guards.push(Guard { cc: Cc::Eq, operands: [sum, field], holds: without(&[]) == m.s.get(target.slot) });
        }
        Some(())
    }

    fn deparse(&mut self, m: &Machine<'_, '_>) {
        let mut at = 0;
        for header in m.p.deparse.iter().map(|h| &m.p.headers[*h]) {
            if self.pin(header.valid, m) == 0 {
                continue;
            }
            for field in &header.fields {
                for (slot, bits) in slots_of(*field, at + field.bit_offset as usize) {
                    let Some(value) = self.get(slot) else { continue };
                    self.pieces.push(Piece { value: self.graph.cut(value, bits.len() as u32), bits });
                }
            }
            at += 8 * header.bytes as usize;
        }

        for byte in (m.pkt.parsed..self.received).filter(|byte| varies(*byte)) {
            let start = at + 8 * (byte - m.pkt.parsed);
            self.pieces.push(Piece { bits: start..start + 8, value: self.graph.add(Node::bytes(byte..byte + 1)) });
        }
    }

    /// `None` if the frame has fewer bits.
    fn read_up_to(&mut self, bit: usize, m: &Machine<'_, '_>) -> Option<()> {
        self.received = self.received.max(bit.div_ceil(8));
        (self.received <= m.pkt.frame.len().min(MAX_HEADERS)).then_some(())
    }

    fn extract(&mut self, field: Field, start: usize) -> Option<()> {
        for (slot, bits) in slots_of(field, start) {
            let bytes = bits.start / 8..bits.end.div_ceil(8);
            let is_varying = bytes.clone().any(varies);
            if is_varying && (field.signed || bytes.len() > 8) {
                return None;
            }
            let value = is_varying.then(|| self.graph.add(Node::Bits(bits)));
            self.set(slot, value);
        }
        Some(())
    }

    /// Makes an instruction do the same for all packets of the record.
    fn pin_operands(&mut self, op: &Op, m: &Machine<'_, '_>) {
        m.p.for_each_access(op, &mut |slot, access| {
            if access != Access::Write {
                self.pin(slot, m);
            }
            if access != Access::Read {
                self.set(slot, None);
            }
        });
    }

    /// Requires the present value of a slot, and returns it.
    fn pin(&mut self, slot: Slot, m: &Machine<'_, '_>) -> u64 {
        if let Some(value) = self.get(slot) {
            self.require(value, m.s.get(slot));
        }
        m.s.get(slot)
    }

    /// The same for a register's cell; `None` if there is no such cell.
    fn pin_cell(&mut self, register: u16, index: Slot, m: &Machine<'_, '_>) -> Option<u64> {
        let index = self.pin(index, m);
        let value = m.dp.registers[usize::from(register)].get(index as usize)?.load(Relaxed);
        if !self.cells.contains(&(register, index)) {
            self.cells.push((register, index));
            let index = self.graph.add(Node::Fixed(index));
            self.require(Node::Cell(register, index), value);
        }
        Some(value)
    }

    pub fn require(&mut self, node: impl Operand, value: u64) {
        self.guards.push(self.graph.guard(node, Cc::Eq, Node::Fixed(value)));
    }

    /// `None` if both are fixed. A missing second one is 0.
    fn operands(&mut self, a: Slot, b: Option<Slot>, m: &Machine<'_, '_>) -> Option<[Id; 2]> {
        self.get(a).or_else(|| self.get(b?))?;
        Some([
            self.value(a, m),
            match b {
                Some(b) => self.value(b, m),
                None => self.graph.add(Node::Constant(0)),
            },
        ])
    }

    fn value(&mut self, slot: Slot, m: &Machine<'_, '_>) -> Id {
        self.get(slot).unwrap_or_else(|| {
            let is_constant = m.p.consts.iter().any(|(constant, _)| *constant == slot);
            self.graph.add(if is_constant { Node::Constant(m.s.get(slot)) } else { Node::Fixed(m.s.get(slot)) })
        })
    }

    fn set_metadata(&mut self, field: Option<Field>, value: impl Operand) {
        if let Some(field) = field {
            let value = value.id(&mut self.graph);
            self.slots[usize::from(field.slot)] = Some(self.graph.cut(value, field.width));
        }
    }

    fn fix(&mut self, field: Field) {
        field.slots().for_each(|slot| self.set(slot, None));
    }

    fn get(&self, slot: Slot) -> Option<Id> {
        self.slots[usize::from(slot)]
    }

    fn set(&mut self, slot: Slot, value: Option<Id>) {
        self.slots[usize::from(slot)] = value;
    }
}

/// The slots of a field that starts at this bit, each with its bits.
fn slots_of(field: Field, start: usize) -> impl Iterator<Item = (Slot, std::ops::Range<usize>)> {
    let ends = (start..=start + field.width as usize).rev().step_by(64);
    field.slots().zip(ends.map(move |end| end.saturating_sub(64).max(start)..end))
}
