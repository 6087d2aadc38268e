//! Lazy initialisation of fields: the analysis that tells the generator which slots (the 64-bit words that hold the
//! fields) are still 0 at each instruction.
//!
//! A packet starts with all fields 0, but clearing them would cost every packet time for every field of the program. So
//! machine code treats a field as the constant 0 until it is written, whatever its memory holds. It stores the 0 only
//! for the interpreter, and where its path joins one that has written the field and the field is still read:
//!
//! ```text
//!          ┌─ x = 5 ───────────────┐
//!   start ─┤                       ├─▶ read x from memory
//!          └─ x is 0 ─▶ store 0 ───┘
//! ```
//!
//! | term | meaning |
//! | --- | --- |
//! | lazy slot | one that is treated in this way; all fields are, except in very large programs |
//! | unwritten | no path to the instruction has written the slot, so it is 0 |
//! | live | some path from the instruction reads the slot before writing it |
//! | `pc` | the position of an instruction in the program's code |
//!
//! The analysis runs once, before the *general code* (the machine code for any packet) is generated. It is a forward
//! data-flow analysis: a set of unwritten slots starts at each entry point, each instruction removes those that it may
//! write, and where paths join, their sets are intersected.

use crate::effects::Access;
use crate::layout::Slot;
use crate::liveness::{Liveness, MAX_ANALYSIS, SlotSet};
use crate::ops::Op;
use crate::program::Program;
use crate::tree::Slow;

/// The result of the analysis.
pub(super) struct Zeros {
    /// The slots below this number are initialised lazily. The other fields are cleared before each packet.
    pub lazy_slot_count: usize,
    /// For each instruction, the slots that are 0 on every path to it. Their memory may have any value.
    unwritten: Vec<SlotSet>,
    /// For each instruction, the lazy slots that are still read.
    pub live: Liveness,
}

impl Zeros {
    /// Analyses the whole program. In a very large one only the first slots are lazy, which bounds the memory.
    pub(super) fn of(program: &Program) -> Self {
        let lazy_slot_count = program.field_slot_count.min(MAX_ANALYSIS / program.code.len().max(1));
        let mut zeros = Self { lazy_slot_count, unwritten: Vec::new(), live: liveness(program, lazy_slot_count) };
        zeros.unwritten = zeros.find_unwritten(program);
        zeros
    }

    /// For the code of the frequent paths. These never join, so the generator follows their zeros itself, and only
    /// [`at_start`](Self::at_start) may be called.
    pub(super) fn for_hot_paths(program: &Program) -> Self {
        Self { lazy_slot_count: program.field_slot_count, unwritten: Vec::new(), live: Liveness::default() }
    }

    /// The slots that are 0 before an instruction.
    pub(super) fn before(&self, pc: u32) -> &SlotSet {
        &self.unwritten[pc as usize]
    }

    /// The slots of a received packet that are 0 without being stored.
    pub(super) fn at_start(&self, program: &Program) -> SlotSet {
        self.lazy_subset(program.zero_at_start())
    }

    /// The slots to clear on a jump to `target`, from a position where `unstored` are 0 without being stored: those
    /// that the target does not know to be 0, and still reads.
    pub(super) fn to_clear_on_jump(&self, unstored: &SlotSet, target: u32) -> Vec<Slot> {
        let mut slots = unstored.clone();
        slots.remove_all(self.before(target));
        slots.retain_all(self.live.before(target));
        slots.to_vec()
    }

    fn lazy_subset(&self, slots: Vec<Slot>) -> SlotSet {
        let mut set = SlotSet::new(self.lazy_slot_count);
        for slot in slots {
            if usize::from(slot) < self.lazy_slot_count {
                set.insert(slot);
            }
        }
        set
    }

    /// Follows the zeros forward from the entry points, until no instruction loses another one.
    fn find_unwritten(&self, program: &Program) -> Vec<SlotSet> {
        let no_slots = SlotSet::new(self.lazy_slot_count);
        let mut analysis = Propagation { zero_before: vec![None; program.code.len()], has_changed: false };

        analysis.arrive(program.start, &self.at_start(program));
        // A resubmitted or recirculated packet starts again with the fields that it preserves.
        if let Some(slots) = program.zero_at_restart() {
            analysis.arrive(program.restart, &self.lazy_subset(slots));
        }
        if let Some(cloned) = program.requests.cloned {
            // A clone is parsed like a received packet, except that this slot is 1.
            let mut zero = self.at_start(program);
            zero.remove(cloned);
            analysis.arrive(program.reparse, &zero);
        }
        // Replicas continue in egress with the slots of their packet, so none is known to be 0.
        for pc in program.copy_entry_points() {
            analysis.arrive(pc, &no_slots);
        }

        while analysis.has_changed {
            analysis.has_changed = false;
            for pc in 0..program.code.len() {
                analysis.pass_through(program, pc);
            }
        }
        analysis.zero_before.into_iter().map(|zero| zero.unwrap_or_else(|| no_slots.clone())).collect()
    }
}

/// The state of [`Zeros::find_unwritten`].
struct Propagation {
    /// For each instruction, the slots that are 0 on all paths found so far; `None` before the first path.
    zero_before: Vec<Option<SlotSet>>,
    has_changed: bool,
}

impl Propagation {
    /// Notes a path that reaches the instruction at `pc` with these slots 0.
    fn arrive(&mut self, pc: u32, zero: &SlotSet) {
        match &mut self.zero_before[pc as usize] {
            Some(on_other_paths) => self.has_changed |= on_other_paths.retain_all(zero),
            unreached => {
                *unreached = Some(zero.clone());
                self.has_changed = true;
            }
        }
    }

    /// Passes the zeros that an instruction leaves unwritten on to its successors.
    fn pass_through(&mut self, program: &Program, pc: usize) {
        let Some(mut zero) = self.zero_before[pc].clone() else { return };
        let op = &program.code[pc];

        // An extraction writes either the error or the header, so each of its successors keeps the other's zeros.
        if let Op::Extract { h: header, t: on_failure } = *op {
            let mut after_failure = zero.clone();
            after_failure.remove(program.parser_error_slot);
            self.arrive(on_failure, &after_failure);

            let header = &program.headers[usize::from(header)];
            for slot in header.content_slots() {
                zero.remove(slot);
            }
            zero.remove(header.valid);
            self.arrive(pc as u32 + 1, &zero);
            return;
        }

        program.for_each_write(op, &mut |slot| zero.remove(slot));
        program.successors(pc, &mut |successor| self.arrive(successor, &zero));
    }
}

/// The liveness of the lazy slots, in which the deparser (`Op::End`) counts as reading fewer slots than it may.
///
/// The deparser reads valid headers only, and the instructions that make a whole header valid store its fields. So the
/// zeros of a header's fields matter to it only if the program assigns the validity bit by itself, as BMv2 JSON can.
fn liveness(program: &Program, lazy_slot_count: usize) -> Liveness {
    let assigned = individually_assigned_slots(program);
    Liveness::with_accesses(program, lazy_slot_count, &|op, visit| {
        if *op != Op::End {
            program.for_each_access(op, visit);
            return;
        }

        for header in &program.emitted_headers {
            let header = &program.headers[*header];
            visit(header.valid, Access::Read);
            if assigned.contains(header.valid) {
                header.content_slots().for_each(|slot| visit(slot, Access::Read));
            }
        }
    })
}

/// Slots that are written other than by an instruction for whole headers. This includes the fields that a copy of a
/// packet preserves.
fn individually_assigned_slots(program: &Program) -> SlotSet {
    let mut assigned = SlotSet::new(program.slot_count);
    for field in program.field_lists.iter().flatten() {
        assigned.insert(field.slot);
    }
    for op in &program.code {
        if !writes_whole_headers(program, op) {
            program.for_each_write(op, &mut |slot| assigned.insert(slot));
        }
    }
    assigned
}

/// Whether an instruction changes a header's validity together with all that belongs to it.
fn writes_whole_headers(program: &Program, op: &Op) -> bool {
    match *op {
        Op::Extract { .. } | Op::SlowExtract { .. } => true,
        Op::AddHeader { .. } | Op::RemoveHeader { .. } | Op::CopyHeader { .. } => true,
        Op::Slow { ix } => {
            matches!(
                program.slow[ix as usize],
                Slow::CopyHeader { .. } | Slow::SetValid(_) | Slow::SetInvalid(_) | Slow::ShiftStack { .. }
            )
        }
        _ => false,
    }
}
