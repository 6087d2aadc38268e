//! The recording of one packet's *path*, the instructions of the P4 program that it runs. The [kernel path](super)
//! makes eBPF from it, which forwards the packet's whole flow without the switch's threads, the *workers*. The
//! recording watches the interpreter run the packet without any effect, and sees each instruction just before it runs.
//!
//! Each slot (a 64-bit word of the packet's fields and temporary values) is of one of two kinds:
//!
//! - Most are *fixed*: they are the same for all packets of the flow, because they follow from its addresses, from
//!   table entries and from register cells. The interpreter has their values.
//! - The others are *varying*, such as lengths, checksums and the time. They get [expressions](super::graph).
//!
//! Each decision on a varying slot becomes a *guard*: a comparison that a later packet must satisfy, or else go to the
//! workers. To *pin* a slot is to add the guard that it has its present value. An instruction without a rule here pins
//! its operands, which is always right, and at worst fits no other packet.
//!
//! In an instruction, `d` is the destination slot, `a` and `b` are the slots of the operands, `w` is the width of the
//! result, and `h`, `t` and `ix` are indices of a header, a table or another object of the program.

mod checksum;
mod parser;

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use dmux_kernel::bpf::uapi::*;

use super::frame::{Transport, byte_varies};
use super::graph::{Graph, Guard, Id, LENGTH, Node, Operand};
use super::maps::{MAX_NODES, scratch};
use crate::effects::Access;
use crate::exec::interpreter::Machine;
use crate::exec::{Verdict, mask};
use crate::folding::condition;
use crate::layout::{Field, Header, Slot};
use crate::marks::Mark;
use crate::ops::{Cc, Op};

/// A place where each frame is counted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Count {
    /// The direct counter of a table's entry.
    Entry { table: usize, cell: u32 },
    /// A cell of an indirect counter.
    Counter { counter: usize, index: usize },
    /// A table's number of hits or of misses.
    Tally { table: usize, hit: bool },
}

/// Bits of the sent headers that vary within the flow: their position, and the expression for them.
pub(super) struct VaryingBits {
    pub bits: Range<usize>,
    pub value: Id,
}

/// The reason why the kernel cannot take a path.
enum Obstacle {
    /// The parser reads beyond the frame, or beyond the bytes that the kernel copies.
    LongHeaders,
    /// A varying field is signed or spans more than eight bytes, or a checksum covers a varbit.
    UnsupportedField,
    /// A hash or a checksum covers the payload.
    Payload,
    /// A table has idle timeouts, and the kernel does not keep the time of a hit.
    IdleTimeout,
    /// The path changes a register, or uses a cell that the kernel cannot read.
    Register,
}

/// What a path does with the packets of one flow.
pub(super) struct Recording {
    pub graph: Graph,
    pub guards: Vec<Guard>,
    pub counts: Vec<Count>,
    /// The parts of the sent headers that vary within the flow. All other bits are as in the recorded packet.
    pub sent_varying: Vec<VaryingBits>,
    /// Bytes at the start of the frame that are read and replaced.
    pub received_len: usize,
    pub transport: Transport,
    /// The expression of each slot; `None` for a fixed one.
    expressions: Vec<Option<Id>>,
    /// The cells that have a guard, by register and index.
    pinned_cells: Vec<(u16, u64)>,
    now_us: Id,
}

impl Recording {
    /// Records the machine's packet. `None` unless it is sent, on a path that changes no register and has only
    /// instructions that may be on a hot path (`Program::may_be_hot`). The caller has locked the registers.
    pub fn of(machine: &mut Machine<'_, '_>) -> Option<Self> {
        let transport = Transport::of(machine.packet.frame)?;
        let mut graph = Graph::default();
        let now_us = graph.with_constant(BPF_DIV, Node::Scratch(scratch::NOW_NS), 1000);
        let mut recording = Self {
            graph,
            guards: Vec::new(),
            counts: Vec::new(),
            sent_varying: Vec::new(),
            received_len: 0,
            transport,
            expressions: vec![None; machine.program.slot_count],
            pinned_cells: Vec::new(),
            now_us,
        };

        recording.read_up_to(8 * transport.end(), machine).ok()?;
        recording.set_metadata(machine.program.std_meta.packet_length, LENGTH);
        recording.set_metadata(machine.program.std_meta.ingress_ts, now_us);

        let is_complete = machine.dry_run(&mut Vec::new(), |op, machine| recording.follow(op, machine).is_ok());
        let is_sent = is_complete && machine.packet.verdict == Verdict::Sent;
        if !is_sent || recording.graph.nodes.len() > MAX_NODES {
            return None;
        }
        Some(recording)
    }

    /// Records an instruction before it runs.
    fn follow(&mut self, op: &Op, machine: &Machine<'_, '_>) -> Result<(), Obstacle> {
        let program = machine.program;
        let header = |index: u16| &program.headers[usize::from(index)];
        match *op {
            Op::Extract { h, .. } => self.extract(header(h), machine)?,
            Op::Lookahead { ix, .. } => self.look_ahead(&program.lookaheads[usize::from(ix)], machine)?,
            Op::Select { ix } => self.select(&program.selects[ix as usize], op, machine)?,

            Op::Copy { d, a } => self.set_expression(d, self.expression(a)),
            Op::AddHeader { h } => self.add_header(header(h), machine),
            Op::CopyHeader { d, s } => self.copy_header(header(d), header(s), d == s, machine),
            Op::VerifyChecksum { ix } | Op::UpdateChecksum { ix } => {
                self.checksum(program.checksums[usize::from(ix)], op, machine)?;
            }
            Op::Hash { ix } if program.calcs[usize::from(program.hashes[usize::from(ix)].calc)].payload => {
                return Err(Obstacle::Payload);
            }

            Op::Apply { t, .. } => self.apply(t.into(), op, machine)?,
            Op::Count { counter, index } => {
                let index = self.pin(index, machine) as usize;
                self.counts.push(Count::Counter { counter: counter.into(), index });
            }
            Op::Mark { ix } => {
                if let Some(&Mark::Lookup { table, hit, .. }) = program.marks.get(ix as usize) {
                    self.counts.push(Count::Tally { table, hit });
                }
            }
            Op::RegRead { reg, index, d } => {
                self.pin_cell(reg, index, machine)?;
                self.set_expression(d, None);
            }
            Op::RegWrite { reg, index, a } => self.write_register(reg, index, a, machine)?,

            Op::ToEgress => self.enter_egress(op, machine),
            Op::End => self.deparse(machine),
            _ => self.follow_plain(op, machine),
        }
        Ok(())
    }

    /// Records a branch, arithmetic, or an instruction without a rule.
    fn follow_plain(&mut self, op: &Op, machine: &Machine<'_, '_>) {
        if let Some((cc, a, b)) = condition(op) {
            self.branch(cc, a, b, machine);
        } else if let Some((slot, value)) = self.arithmetic(op, machine) {
            self.set_expression(slot, Some(value));
        } else {
            self.pin_operands(op, machine);
        }
    }
}

/// The controls and the deparser.
impl Recording {
    fn add_header(&mut self, header: &Header, machine: &Machine<'_, '_>) {
        if self.pin(header.valid, machine) != 0 {
            return;
        }
        for field in &header.fields {
            self.set_fixed(*field);
        }
        for valid in header.sibling_validities.iter().chain([&header.valid]) {
            self.set_expression(*valid, None);
        }
    }

    fn copy_header(&mut self, to: &Header, from: &Header, is_same: bool, machine: &Machine<'_, '_>) {
        if self.pin(from.valid, machine) != 0 && !is_same {
            for (to_field, from_field) in to.fields.iter().zip(&from.fields) {
                for (to_slot, from_slot) in to_field.slots().zip(from_field.slots()) {
                    self.set_expression(to_slot, self.expression(from_slot));
                }
            }
            for valid in &to.sibling_validities {
                self.set_expression(*valid, None);
            }
        }
        self.set_expression(to.valid, None);
    }

    /// Pins the key of a table, so that all packets get the same entry.
    fn apply(&mut self, table: usize, op: &Op, machine: &Machine<'_, '_>) -> Result<(), Obstacle> {
        let info = &machine.program.tables[table];
        if info.support_timeout {
            return Err(Obstacle::IdleTimeout);
        }

        self.pin_operands(op, machine);
        if info.direct_counter {
            let found = machine.dataplane.lookup(machine.side, table, machine.slots.all());
            if found.hit {
                self.counts.push(Count::Entry { table, cell: found.cell });
            }
        }
        Ok(())
    }

    /// Accepts a write of the value that the cell has already, which the kernel can leave out.
    fn write_register(
        &mut self,
        register: u16,
        index: Slot,
        from: Slot,
        machine: &Machine<'_, '_>,
    ) -> Result<(), Obstacle> {
        let value = self.pin(from, machine) & mask(machine.program.registers[usize::from(register)].width as u8);
        // Workers write other registers without the lock, so these cannot move to the kernel.
        if !machine.program.shared_registers[usize::from(register)] {
            return Err(Obstacle::Register);
        }
        if self.pin_cell(register, index, machine)? != value {
            return Err(Obstacle::Register);
        }
        Ok(())
    }

    /// The slot and the result of an instruction with a varying operand, if eBPF has the operation.
    fn arithmetic(&mut self, op: &Op, machine: &Machine<'_, '_>) -> Option<(Slot, Id)> {
        let (slot, value, width) = match *op {
            Op::Add { d, a, b, w } => (d, self.binary(BPF_ADD, a, b, machine)?, w),
            Op::Sub { d, a, b, w } => (d, self.binary(BPF_SUB, a, b, machine)?, w),
            Op::Mul { d, a, b, w } => (d, self.binary(BPF_MUL, a, b, machine)?, w),
            Op::And { d, a, b, w } => (d, self.binary(BPF_AND, a, b, machine)?, w),
            Op::Or { d, a, b, w } => (d, self.binary(BPF_OR, a, b, machine)?, w),
            Op::Xor { d, a, b, w } => (d, self.binary(BPF_XOR, a, b, machine)?, w),

            Op::Mov { d, a, w } => (d, self.expression(a)?, w),
            Op::ShlI { d, a, k, w } if k < 64 => {
                (d, self.graph.with_constant(BPF_LSH, self.expression(a)?, k.into()), w)
            }
            Op::ShrI { d, a, k, w } if k < 64 => {
                (d, self.graph.with_constant(BPF_RSH, self.expression(a)?, k.into()), w)
            }
            Op::Not { d, a, w } => (d, self.graph.with_constant(BPF_XOR, self.expression(a)?, mask(w)), w),

            Op::Set { d, a, b, cc } => {
                let operands = self.operands(a, Some(b), machine)?;
                (d, self.graph.add(Node::Compare(Guard { cc, operands, holds: true })), 1)
            }
            _ => return None,
        };
        Some((slot, self.graph.truncate(value, width.into())))
    }

    /// `None` if both operands are fixed.
    fn binary(&mut self, operation: u8, a: Slot, b: Slot, machine: &Machine<'_, '_>) -> Option<Id> {
        let [a, b] = self.operands(a, Some(b), machine)?;
        Some(self.graph.binary(operation, a, b))
    }

    /// Requires that a comparison has the same result. Without `b`, it is one with 0.
    fn branch(&mut self, cc: Cc, a: Slot, b: Option<Slot>, machine: &Machine<'_, '_>) {
        let Some(operands) = self.operands(a, b, machine) else { return };
        let a_value = machine.slots.get(a);
        let b_value = b.map_or(0, |b| machine.slots.get(b));

        let guard = match (&self.graph.nodes[operands[0]], b) {
            // A test of an earlier comparison's result is a guard on that comparison.
            (Node::Compare(earlier), None) => Guard { holds: a_value != 0, ..*earlier },
            _ => Guard { cc, operands, holds: cc.holds(a_value, b_value) },
        };
        self.guards.push(guard);
    }

    fn enter_egress(&mut self, op: &Op, machine: &Machine<'_, '_>) {
        self.pin_operands(op, machine);

        // Egress sees the length with the headers that ingress has added and removed.
        let growth = machine.packet.length.wrapping_sub(machine.packet.frame.len() as u64);
        let length = self.graph.with_constant(BPF_ADD, LENGTH, growth);
        self.set_metadata(machine.program.std_meta.packet_length, length);
        self.set_metadata(machine.program.std_meta.enq_timestamp, self.now_us);
    }

    /// Lists the varying pieces of the sent headers.
    fn deparse(&mut self, machine: &Machine<'_, '_>) {
        let mut emitted_bits = 0;
        for index in &machine.program.emitted_headers {
            let header = &machine.program.headers[*index];
            if self.pin(header.valid, machine) == 0 {
                continue;
            }
            for field in &header.fields {
                for (slot, bits) in slots_of(*field, emitted_bits + field.bit_offset as usize) {
                    let Some(value) = self.expression(slot) else { continue };
                    self.sent_varying.push(VaryingBits { value: self.graph.truncate(value, bits.len() as u32), bits });
                }
            }
            emitted_bits += 8 * header.bytes as usize;
        }

        // Received bytes that the parser has not consumed follow the emitted headers.
        for byte in (machine.packet.parsed..self.received_len).filter(|byte| byte_varies(*byte)) {
            let start = emitted_bits + 8 * (byte - machine.packet.parsed);
            self.sent_varying
                .push(VaryingBits { bits: start..start + 8, value: self.graph.add(Node::bytes(byte..byte + 1)) });
        }
    }
}

/// Guards, and the expressions of slots.
impl Recording {
    /// Adds the guard that a node has this value.
    pub fn require(&mut self, node: impl Operand, value: u64) {
        self.guards.push(self.graph.guard(node, Cc::Eq, Node::Fixed(value)));
    }

    /// Requires the present value of a slot, and returns it.
    fn pin(&mut self, slot: Slot, machine: &Machine<'_, '_>) -> u64 {
        let value = machine.slots.get(slot);
        if let Some(expression) = self.expression(slot) {
            self.require(expression, value);
        }
        value
    }

    /// The same for a register's cell. The control plane and other flows may change it, so it always gets a guard.
    fn pin_cell(&mut self, register: u16, index: Slot, machine: &Machine<'_, '_>) -> Result<u64, Obstacle> {
        let index = self.pin(index, machine);
        let cell = machine.dataplane.registers[usize::from(register)].get(index as usize).ok_or(Obstacle::Register)?;
        let value = cell.load(Relaxed);
        if !self.pinned_cells.contains(&(register, index)) {
            self.pinned_cells.push((register, index));
            let index = self.graph.add(Node::Fixed(index));
            self.require(Node::Cell(register, index), value);
        }
        Ok(value)
    }

    /// Makes an instruction do the same for all packets of the record. Its results are fixed then.
    fn pin_operands(&mut self, op: &Op, machine: &Machine<'_, '_>) {
        machine.program.for_each_access(op, &mut |slot, access| {
            if access != Access::Write {
                self.pin(slot, machine);
            }
            if access != Access::Read {
                self.set_expression(slot, None);
            }
        });
    }

    /// The nodes of two operands; `None` if both are fixed. A missing second one is 0.
    fn operands(&mut self, a: Slot, b: Option<Slot>, machine: &Machine<'_, '_>) -> Option<[Id; 2]> {
        let is_varying = self.expression(a).is_some() || b.is_some_and(|b| self.expression(b).is_some());
        if !is_varying {
            return None;
        }

        let first = self.node_of(a, machine);
        let second = match b {
            Some(b) => self.node_of(b, machine),
            None => self.graph.add(Node::Constant(0)),
        };
        Some([first, second])
    }

    /// A node for the value of any slot.
    fn node_of(&mut self, slot: Slot, machine: &Machine<'_, '_>) -> Id {
        if let Some(expression) = self.expression(slot) {
            return expression;
        }
        let value = machine.slots.get(slot);
        let is_constant = machine.program.constants.iter().any(|(constant, _)| *constant == slot);
        self.graph.add(if is_constant { Node::Constant(value) } else { Node::Fixed(value) })
    }

    /// Makes a standard metadata field varying, if the program has it.
    fn set_metadata(&mut self, field: Option<Field>, value: impl Operand) {
        if let Some(field) = field {
            let value = value.id(&mut self.graph);
            self.expressions[usize::from(field.slot)] = Some(self.graph.truncate(value, field.width));
        }
    }

    fn set_fixed(&mut self, field: Field) {
        for slot in field.slots() {
            self.set_expression(slot, None);
        }
    }

    /// The expression of a slot; `None` if the slot is fixed.
    fn expression(&self, slot: Slot) -> Option<Id> {
        self.expressions[usize::from(slot)]
    }

    fn set_expression(&mut self, slot: Slot, expression: Option<Id>) {
        self.expressions[usize::from(slot)] = expression;
    }
}

/// The slots of a field that starts at this bit, each with its bits. The first slot has the last 64 bits.
fn slots_of(field: Field, start: usize) -> impl Iterator<Item = (Slot, Range<usize>)> {
    let ends = (start..=start + field.width as usize).rev().step_by(64);
    field.slots().zip(ends.map(move |end| end.saturating_sub(64).max(start)..end))
}
