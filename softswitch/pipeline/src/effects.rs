//! What each instruction does to the control flow and to the slots (the 64-bit words that hold a packet's fields).
//!
//! The verifier, the optimizer, the liveness analysis and the translation to machine code all rely on this one
//! description. An access that is missing here lets them drop a value that the interpreter needs.
//!
//! `Op::End`, for example, runs the deparser, so it reads every emitted header. Some slots that instructions access
//! without naming them:
//!
//! | slot | content |
//! | --- | --- |
//! | a header's `valid` | 1 while the header is valid |
//! | a header's *contents* | its fields, and its position in the received frame |
//! | `parser_error_slot`, `checksum_error_slot` | errors that ingress will see in the standard metadata |
//! | `exit_slot` | 1 after P4's `exit` |
//! | a *request slot* | the arguments of a requested clone, digest, resubmission or recirculation |
//!
//! In an instruction, `h` is the index of a header, `t` that of a table, and `ix` an index into another list of the
//! program.

mod trees;

use self::Access::{MayWrite, Read, Write};
use crate::calc::Input;
use crate::info::DigestValue;
use crate::layout::{Field, Header, Slot, words};
use crate::ops::{Op, SelectFrom, TableRuntime};
use crate::program::Program;

/// An access to a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// Written under some conditions only.
    MayWrite,
}

impl Program {
    /// Calls `visit` with every possible successor of the instruction at `pc`. A successor may be repeated.
    pub(crate) fn successors(&self, pc: usize, visit: &mut dyn FnMut(u32)) {
        let op = self.code[pc];
        if let Some(target) = op.jump_target() {
            visit(target);
        }

        match op {
            // A lookup jumps to the code of the action that it has found.
            Op::Apply { ways: index, .. } | Op::ApplyVia { ways: index, .. } => {
                self.action_targets[index as usize].targets().for_each(&mut *visit);
            }
            Op::Select { ix } => self.selects[ix as usize].targets().for_each(&mut *visit),
            _ => {}
        }

        if !op.is_terminator() {
            visit(pc as u32 + 1);
        }
    }

    /// Calls `visit` with every slot that the instruction accesses, reads before writes.
    pub(crate) fn for_each_access(&self, op: &Op, visit: &mut dyn FnMut(Slot, Access)) {
        Accesses { program: self, visit }.instruction(op);
    }

    /// Calls `visit` with every slot that the instruction writes or may write.
    pub(crate) fn for_each_write(&self, op: &Op, visit: &mut dyn FnMut(Slot)) {
        self.for_each_access(op, &mut |slot, access| {
            if access != Read {
                visit(slot);
            }
        });
    }
}

/// Reports accesses. Each method calls `visit` for the slots of the thing that it is named after.
struct Accesses<'p, 'v> {
    program: &'p Program,
    visit: &'v mut dyn FnMut(Slot, Access),
}

impl<'p> Accesses<'p, '_> {
    /// Any instruction. `d` is its destination, and `a` and `b` are its operands.
    fn instruction(&mut self, op: &Op) {
        match *op {
            // Operations on single slots.
            Op::Mov { d, a, .. }
            | Op::Copy { d, a }
            | Op::Not { d, a, .. }
            | Op::ShlI { d, a, .. }
            | Op::ShrI { d, a, .. }
            | Op::SarI { d, a, .. }
            | Op::Sext { d, a, .. } => {
                self.slot(a, Read);
                self.slot(d, Write);
            }
            Op::Add { d, a, b, .. }
            | Op::Sub { d, a, b, .. }
            | Op::Mul { d, a, b, .. }
            | Op::And { d, a, b, .. }
            | Op::Or { d, a, b, .. }
            | Op::Xor { d, a, b, .. }
            | Op::Shl { d, a, b, .. }
            | Op::Shr { d, a, b, .. }
            | Op::Sar { d, a, b, .. }
            | Op::Div { d, a, b }
            | Op::Rem { d, a, b }
            | Op::Set { d, a, b, .. } => {
                self.slots([a, b], Read);
                self.slot(d, Write);
            }

            // Operations on 128 bits, which are two consecutive slots.
            Op::WMov { d, a, .. }
            | Op::WNot { d, a, .. }
            | Op::WSext { d, a, .. }
            | Op::WSat { d, a, .. }
            | Op::WSatU { d, a, .. } => {
                self.slots([a, a + 1], Read);
                self.slots([d, d + 1], Write);
            }
            Op::WBin { d, a, b, .. } => {
                self.slots([a, a + 1, b, b + 1], Read);
                self.slots([d, d + 1], Write);
            }
            Op::WShift { d, a, b, .. } => {
                self.slots([a, a + 1, b], Read);
                self.slots([d, d + 1], Write);
            }
            Op::WSet { d, a, b, .. } => {
                self.slots([a, a + 1, b, b + 1], Read);
                self.slot(d, Write);
            }
            Op::ZExt { d, a } | Op::SExt { d, a } => {
                self.slot(a, Read);
                self.slots([d, d + 1], Write);
            }

            Op::BrZ { a, .. } | Op::BrNz { a, .. } | Op::Truncate { a } | Op::Assert { a } => self.slot(a, Read),
            Op::BrEq { a, b, .. }
            | Op::BrNe { a, b, .. }
            | Op::BrLtU { a, b, .. }
            | Op::BrLeU { a, b, .. }
            | Op::BrLtS { a, b, .. }
            | Op::BrLeS { a, b, .. } => self.slots([a, b], Read),

            // A mark reports the packet's position. A trace, the log of one packet's run, reads every slot there, but
            // traced programs are not optimised.
            Op::Jmp { .. } | Op::Mark { .. } => {}
            // An operation that no other instruction can express, with expression trees as operands.
            Op::Slow { ix } => self.tree_operation(&self.program.slow[ix as usize]),

            // Each of these ignores the instructions of the others.
            _ => {
                self.parser_instruction(op);
                self.header_instruction(op);
                self.extern_or_table_instruction(op);
                self.stage_transition(op);
                self.packet_copy_instruction(op);
            }
        }
    }

    fn parser_instruction(&mut self, op: &Op) {
        let program = self.program;
        match *op {
            // If the header is in a union, separate instructions after this one make the other members invalid.
            Op::Extract { h, .. } => {
                let header = self.header_at(h);
                self.contents(header, MayWrite);
                self.slots([header.valid, program.parser_error_slot], MayWrite);
            }
            Op::SlowExtract { ix, .. } => self.tree_extraction(&program.slow_extracts[ix as usize]),
            Op::Lookahead { ix, .. } => {
                self.field(program.lookaheads[usize::from(ix)].dst, MayWrite);
                self.slot(program.parser_error_slot, MayWrite);
            }
            Op::Advance { a, .. } => {
                self.slot(a, Read);
                self.slot(program.parser_error_slot, MayWrite);
            }

            Op::ParseFail { a, .. } => {
                self.slot(a, Read);
                self.slot(program.parser_error_slot, Write);
            }
            // It counts the states of a parser with a loop, and fails after too many.
            Op::State { .. } => self.slot(program.parser_error_slot, MayWrite),
            Op::Select { ix } => {
                for part in &program.selects[ix as usize].parts {
                    if let SelectFrom::Slot { slot, width } = part.from {
                        self.slots(slot..slot + words(width), Read);
                    }
                }
            }
            _ => {}
        }
    }

    fn header_instruction(&mut self, op: &Op) {
        match *op {
            Op::AddHeader { h } => {
                let header = self.header_at(h);
                self.slot(header.valid, Read);
                self.contents(header, MayWrite);
                self.rest_of_union(header);
                self.slot(header.valid, Write);
            }
            Op::RemoveHeader { h } => {
                let header = self.header_at(h);
                // The packet's length shrinks by the header's, which includes its field of variable length.
                self.slots(header.varbit.map(|varbit| varbit.length_slot), Read);
                self.slot(header.valid, Read);
                self.slot(header.valid, Write);
            }
            Op::CopyHeader { d, s } => {
                let destination = self.header_at(d);
                self.whole_header_read(self.header_at(s));
                self.contents(destination, MayWrite);
                self.rest_of_union(destination);
                self.slot(destination.valid, Write);
            }
            _ => {}
        }
    }

    fn extern_or_table_instruction(&mut self, op: &Op) {
        let program = self.program;
        match *op {
            Op::Apply { t, .. } | Op::ApplyVia { t, .. } => self.table_lookup(&program.table_runtimes[usize::from(t)]),

            Op::Count { index, .. } => self.slot(index, Read),
            Op::Meter { index, d, .. } | Op::RegRead { index, d, .. } => {
                self.slot(index, Read);
                self.slot(d, MayWrite);
            }
            Op::RegWrite { index, a, .. } => self.slots([index, a], Read),
            Op::EgressClock => self.metadata(program.std_meta.egress_ts, MayWrite),

            Op::Hash { ix } => {
                let hash = &program.hashes[usize::from(ix)];
                self.slots([hash.base, hash.size], Read);
                self.calculation(hash.calc);
                self.field(hash.dst, Write);
            }
            Op::VerifyChecksum { ix } => {
                let checksum = &program.checksums[usize::from(ix)];
                self.calculation(checksum.calc);
                self.slot(checksum.field.slot, Read);
                self.slot(program.checksum_error_slot, MayWrite);
            }
            Op::UpdateChecksum { ix } => {
                let checksum = &program.checksums[usize::from(ix)];
                self.calculation(checksum.calc);
                self.field(checksum.field, Write);
            }
            _ => {}
        }
    }

    fn table_lookup(&mut self, table: &TableRuntime) {
        if let Some(selector_hash) = table.indirect.as_ref().and_then(|indirect| indirect.hash) {
            self.calculation(selector_hash);
        }
        for part in &table.key {
            self.slots(part.valid, Read);
            self.slot(part.slot, Read);
            if part.width > 64 {
                self.slot(part.slot + 1, Read);
            }
        }

        // The lookup passes the arguments of the action that it has found in that action's parameter slots.
        for action in &table.actions {
            self.slots(action.param_base..action.param_base + action.param_words, MayWrite);
        }
        if let Some((colour, _width)) = table.meter {
            self.slot(colour, MayWrite);
        }
    }

    fn stage_transition(&mut self, op: &Op) {
        let program = self.program;
        match *op {
            Op::ToIngress => {
                self.slots([program.parser_error_slot, program.checksum_error_slot], Read);
                self.metadata(program.std_meta.parser_error, Write);
                self.metadata(program.std_meta.checksum_error, Write);
                self.slot(program.exit_slot, Write);
            }
            Op::ToEgress => {
                self.metadata(program.std_meta.egress_spec, Read);
                // The priority selects the egress queue.
                self.metadata(program.std_meta.priority, Read);
                self.metadata(program.std_meta.egress_fields(), Write);
                self.metadata(program.std_meta.queueing_fields(), MayWrite);
                self.slot(program.exit_slot, Write);
            }
            // The end of egress, and the drop for a priority without a queue. Both check whether the program has
            // dropped the packet.
            Op::Leave | Op::NoQueue => self.metadata(program.std_meta.egress_spec, Read),
            Op::End => {
                for header in &program.emitted_headers {
                    self.whole_header_read(&program.headers[*header]);
                }
            }
            _ => {}
        }
    }

    /// Instructions that clone, replicate, resubmit or recirculate a packet, or send a digest of it.
    ///
    /// The first ones only read, because their copies start again at the parser. Those of `Multicast`, `Cloned` and
    /// `CloneEgress` continue at the jump target, so the changes to their slots count as writes of the instruction.
    /// `Cloned` is the second step of `CloneIngress`, after the copy has been parsed.
    fn packet_copy_instruction(&mut self, op: &Op) {
        let program = self.program;
        match *op {
            Op::CloneIngress => self.request(program.requests.clone),
            Op::Resubmit => self.request(program.requests.resubmit),
            Op::Recirculate => self.request(program.requests.recirculate),
            Op::Learn => {
                self.slots(program.requests.learn, Read);
                for member in program.learn_lists.iter().flat_map(|list| &list.members) {
                    if let DigestValue::Field(field) = member {
                        self.field(*field, Read);
                        self.slots(field.valid, Read);
                    }
                }
            }

            Op::Multicast { .. } => {
                self.metadata(program.std_meta.mcast_grp, Read);
                self.metadata(program.std_meta.priority, Read);
                self.metadata(program.std_meta.egress_rid, Write);
                self.copy_entering_egress();
            }
            Op::Cloned { .. } | Op::CloneEgress { .. } => {
                self.request(program.requests.clone);
                // A clone's metadata is 0 except for preserved fields, which may be header fields, too.
                for metadata in program.headers.iter().filter(|header| header.metadata) {
                    self.slots(metadata.fields.iter().flat_map(Field::slots), MayWrite);
                }
                self.preserved_fields(MayWrite);
                self.copy_entering_egress();
            }
            _ => {}
        }
    }

    /// The slot through which the program has requested a copy of the packet, and the fields that the copy preserves.
    fn request(&mut self, request_slot: Option<Slot>) {
        self.slots(request_slot, Read);
        self.preserved_fields(Read);
    }

    /// The fields of all field lists, because the list is chosen at run time.
    fn preserved_fields(&mut self, access: Access) {
        self.slots(self.program.field_lists.iter().flatten().flat_map(Field::slots), access);
    }

    fn copy_entering_egress(&mut self) {
        let program = self.program;
        self.metadata(program.std_meta.egress_fields(), MayWrite);
        self.metadata(program.std_meta.queueing_fields(), MayWrite);
        self.metadata(program.std_meta.priority, MayWrite);
        self.slots(program.requests.slots(), MayWrite);
        self.slot(program.exit_slot, MayWrite);
    }

    /// The inputs of a hash or checksum, and the validity of their headers.
    fn calculation(&mut self, index: u16) {
        for input in &self.program.calcs[usize::from(index)].inputs {
            match input {
                Input::Field(field) => {
                    self.slots(field.valid, Read);
                    self.field(*field, Read);
                }
                Input::Varbit(varbit, valid) => self.slots([varbit.position_slot, varbit.length_slot, *valid], Read),
                Input::Const { .. } => {}
            }
        }
    }

    fn header_at(&self, index: u16) -> &'p Header {
        &self.program.headers[usize::from(index)]
    }

    fn whole_header_read(&mut self, header: &Header) {
        self.slot(header.valid, Read);
        self.contents(header, Read);
    }

    /// All slots of a header except its validity.
    fn contents(&mut self, header: &Header, access: Access) {
        self.slots(header.content_slots(), access);
    }

    /// The validity of the other members of a header's union, which is cleared when this header becomes valid.
    fn rest_of_union(&mut self, header: &Header) {
        self.slots(header.sibling_validities.iter().copied(), MayWrite);
    }

    /// Fields of the standard metadata, which have one slot each.
    fn metadata(&mut self, fields: impl IntoIterator<Item = Field>, access: Access) {
        self.slots(fields.into_iter().map(|field| field.slot), access);
    }

    fn field(&mut self, field: Field, access: Access) {
        self.slots(field.slots(), access);
    }

    fn slots(&mut self, slots: impl IntoIterator<Item = Slot>, access: Access) {
        slots.into_iter().for_each(|slot| self.slot(slot, access));
    }

    fn slot(&mut self, slot: Slot, access: Access) {
        (self.visit)(slot, access);
    }
}
