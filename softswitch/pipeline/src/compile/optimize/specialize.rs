//! The optimizer's first step: specialisation of the code for the known values of slots (the 64-bit words that hold a
//! packet's fields).
//!
//! The specializer follows the old code from its entry points with the *facts*: the slots whose values are known on the
//! path so far. It writes new code, without the branches that the facts decide. Each basic block gets one *copy* for
//! each set of facts that it is reached with.
//!
//! ```text
//!   jump to old position + facts ─▶ keep the facts worth a copy ─▶ known copy? ─ yes ─▶ its label
//!                                                                       └─ no ─▶ new label; the copy is pending
//! ```
//!
//! Jumps in the new code have *labels* as their targets, until all copies are generated.
//!
//! A *basic block* is the instructions from one jump target to the next. `pc` is always a position in the old code. A
//! fact is *worth a copy* if later code may still read its slot (the slot is *live*), and enough branches of the
//! program test it. That bounds the growth of the code.

use std::collections::{BTreeMap, HashMap, VecDeque};

use super::map_targets;
use super::survey::{block_starts, count_branch_reads, max_bits};
use crate::folding::{BranchPrediction, SlotValue, condition, fold, implied_values, predict_branch};
use crate::layout::{Header, MAX_SLOTS, Slot};
use crate::liveness::Liveness;
use crate::ops::{ActionTargets, Op, Select};
use crate::program::Program;

/// The code may grow to this multiple of its length, plus [`GROWTH_ALLOWANCE`], before all facts are dropped.
const MAX_GROWTH_FACTOR: usize = 32;
/// Instructions that even the shortest program may grow by.
const GROWTH_ALLOWANCE: usize = 4096;

/// The known values of slots, except for the slots of constants.
pub(super) type Facts = BTreeMap<Slot, u64>;

/// A copy of a basic block.
#[derive(Clone)]
struct BlockCopy {
    /// The position of the block in the old code.
    pc: u32,
    /// What the copy may assume, because it holds on every path that leads there.
    facts: Facts,
    label: u32,
}

/// The state of a specialisation.
pub(super) struct Specializer<'a> {
    /// The program with the old code.
    pub program: &'a Program,
    live: &'a Liveness,
    /// For each old position, whether a basic block starts there.
    starts_block: Vec<bool>,
    /// Number of branches that read each slot. A slot that none reads is not worth a copy.
    branch_reads: Vec<u32>,
    /// Maximum number of bits in each slot.
    pub max_bits: Vec<u8>,

    /// The value in each slot of a constant.
    constants: HashMap<Slot, u64>,
    /// A slot for each of these values.
    slots_by_constant: HashMap<u64, Slot>,
    /// The constants that the old code did not have.
    new_constants: Vec<(Slot, u64)>,
    /// Number of slots, including those of the new constants.
    slot_count: usize,

    /// The label of each copy, by its old position and its facts.
    labels: BTreeMap<(u32, Facts), u32>,
    /// Number of copies of each old position.
    copy_counts: HashMap<u32, u32>,
    /// The position of each label in the new code, once its copy is generated.
    label_positions: Vec<Option<u32>>,
    pending: VecDeque<BlockCopy>,

    /// The new code, and the operands of its selects and lookups.
    pub code: Vec<Op>,
    pub selects: Vec<Select>,
    action_targets: Vec<ActionTargets>,
}

/// Replaces the program's code by its specialisation.
pub(super) fn specialize(program: &mut Program, live: &Liveness) {
    let mut specializer = Specializer::new(program, live);

    // A packet starts with nearly all fields 0. A clone that is parsed again differs in one slot.
    let start = specializer.label_for(program.start, &all_zero(program.zero_at_start()));
    let mut restart = start;
    if let Some(slots) = program.zero_at_restart() {
        restart = specializer.label_for(program.restart, &all_zero(slots));
    }
    let mut reparse = start;
    if let Some(is_clone) = program.requests.cloned {
        let mut facts = all_zero(program.zero_at_start());
        facts.insert(is_clone, 1);
        reparse = specializer.label_for(program.reparse, &facts);
    }

    while let Some(copy) = specializer.pending.pop_front() {
        if !specializer.is_generated(copy.label) {
            specializer.generate_from(copy);
        }
    }

    let Specializer { code, selects, action_targets, label_positions, new_constants, slot_count, .. } = specializer;
    program.code = code;
    program.selects = selects;
    program.action_targets = action_targets;
    program.constants.extend(new_constants);
    program.slot_count = slot_count;
    program.start = start;
    program.restart = restart;
    program.reparse = reparse;

    // Every label has a position, because each copy was pending.
    map_targets(program, |label| label_positions[label as usize].unwrap_or(0));
}

fn all_zero(slots: Vec<Slot>) -> Facts {
    slots.into_iter().map(|slot| (slot, 0)).collect()
}

impl<'a> Specializer<'a> {
    fn new(program: &'a Program, live: &'a Liveness) -> Self {
        Self {
            program,
            live,
            starts_block: block_starts(program),
            branch_reads: count_branch_reads(program),
            max_bits: max_bits(program),
            constants: program.constants.iter().copied().collect(),
            slots_by_constant: program.constants.iter().map(|(slot, value)| (*value, *slot)).collect(),
            new_constants: Vec::new(),
            slot_count: program.slot_count,
            labels: BTreeMap::new(),
            copy_counts: HashMap::new(),
            label_positions: Vec::new(),
            pending: VecDeque::new(),
            code: Vec::new(),
            selects: Vec::new(),
            action_targets: Vec::new(),
        }
    }

    /// The label for a jump to the old position `pc` with these facts.
    pub(super) fn label_for(&mut self, pc: u32, facts: &Facts) -> u32 {
        self.copy_for(pc, facts).label
    }

    /// The copy of the block at `pc` for these facts. A new copy becomes pending.
    fn copy_for(&mut self, pc: u32, facts: &Facts) -> BlockCopy {
        let min_reads = self.min_branch_reads(pc);
        let is_worth_a_copy =
            |slot: Slot| self.branch_reads[usize::from(slot)] >= min_reads && self.live.before(pc).contains(slot);
        let facts: Facts =
            facts.iter().filter(|(slot, _)| is_worth_a_copy(**slot)).map(|(slot, value)| (*slot, *value)).collect();
        if let Some(&label) = self.labels.get(&(pc, facts.clone())) {
            return BlockCopy { pc, facts, label };
        }

        let label = self.label_positions.len() as u32;
        self.label_positions.push(None);
        self.labels.insert((pc, facts.clone()), label);
        *self.copy_counts.entry(pc).or_default() += 1;

        let copy = BlockCopy { pc, facts, label };
        self.pending.push_back(copy.clone());
        copy
    }

    /// The number of branches that must read a slot for its value to justify another copy of the block at `pc`. It
    /// rises with the number of copies, because more copies do not make packets faster, but each slows down loading.
    /// In the end no slot qualifies, and the only further copy is the one without facts.
    fn min_branch_reads(&self, pc: u32) -> u32 {
        if self.code.len() > self.program.code.len() * MAX_GROWTH_FACTOR + GROWTH_ALLOWANCE {
            return u32::MAX;
        }
        match self.copy_counts.get(&pc).copied().unwrap_or(0) {
            0..4 => 1,
            4..8 => 3,
            8..16 => 6,
            _ => u32::MAX,
        }
    }

    fn is_generated(&self, label: u32) -> bool {
        self.label_positions[label as usize].is_some()
    }

    fn place(&mut self, label: u32) {
        self.label_positions[label as usize] = Some(self.code.len() as u32);
    }

    /// Generates a copy and the copies that follow it, until the code ends or reaches one that is generated already.
    fn generate_from(&mut self, copy: BlockCopy) {
        let BlockCopy { mut pc, mut facts, label } = copy;
        self.place(label);

        while let Some(next_pc) = self.specialize_instruction(pc, &mut facts) {
            pc = next_pc;
            if !self.starts_block[pc as usize] {
                continue;
            }

            let next_copy = self.copy_for(pc, &facts);
            if self.is_generated(next_copy.label) {
                self.code.push(Op::Jmp { t: next_copy.label });
                return;
            }
            self.place(next_copy.label);
            facts = next_copy.facts;
        }
    }

    /// Generates the instruction at `pc`, if it is still needed, and updates the facts. Returns the old position at
    /// which the new code continues, if it does.
    fn specialize_instruction(&mut self, pc: u32, facts: &mut Facts) -> Option<u32> {
        let program = self.program;
        let op = program.code[pc as usize];

        match predict_branch(&op, &|slot| self.value_of(slot, facts)) {
            BranchPrediction::Taken => return op.jump_target(),
            BranchPrediction::NotTaken => return Some(pc + 1),
            BranchPrediction::Unknown => {}
        }

        match op {
            Op::Jmp { t: target } => return Some(target),
            Op::Select { ix } => return self.specialize_select(ix, facts),
            Op::Apply { .. } | Op::ApplyVia { .. } => self.lookup(op, facts),
            Op::ToIngress => self.enter_ingress(facts),
            Op::ToEgress => {
                self.emit(op, facts);
                facts.insert(program.exit_slot, 0);
            }
            Op::Multicast { .. } | Op::Cloned { .. } | Op::CloneEgress { .. } => self.replication(op, facts),
            Op::AddHeader { h } => self.add_header(op, &program.headers[usize::from(h)], facts),
            Op::RemoveHeader { h } => self.remove_header(op, &program.headers[usize::from(h)], facts),
            _ if op.jump_target().is_some() => self.undecided_branch(op, facts),
            _ => self.computation(op, facts),
        }

        // No packet continues after `NoQueue` or `Resubmit`, but the instructions after them are copied all the same.
        let is_followed = !op.is_terminator() || matches!(op, Op::NoQueue | Op::Resubmit);
        if is_followed { Some(pc + 1) } else { None }
    }

    /// Generates a table lookup. It gets its own list of targets, which are copies for the current facts.
    fn lookup(&mut self, mut op: Op, facts: &mut Facts) {
        self.forget_results(&op, facts);
        if let Op::Apply { ways: index, .. } | Op::ApplyVia { ways: index, .. } = &mut op {
            let mut targets = self.program.action_targets[*index as usize].clone();
            for target in targets.targets_mut() {
                *target = self.label_for(*target, facts);
            }
            *index = self.action_targets.len() as u32;
            self.action_targets.push(targets);
        }
        self.code.push(op);
    }

    /// Generates `ToIngress`, which copies the errors into the standard metadata, and resets the flag of `exit`.
    fn enter_ingress(&mut self, facts: &mut Facts) {
        let program = self.program;
        let has_no_parser_error = self.value_of(program.parser_error_slot, facts) == Some(0);
        let has_no_checksum_error = self.value_of(program.checksum_error_slot, facts) == Some(0);
        self.emit(Op::ToIngress, facts);

        if has_no_parser_error && let Some(field) = program.std_meta.parser_error {
            facts.insert(field.slot, 0);
        }
        if has_no_checksum_error && let Some(field) = program.std_meta.checksum_error {
            facts.insert(field.slot, 0);
        }
        facts.insert(program.exit_slot, 0);
    }

    /// Generates an instruction whose target is where replicas of the packet continue.
    fn replication(&mut self, op: Op, facts: &mut Facts) {
        self.forget_results(&op, facts);

        // The requests of the original packet, such as that for a clone, do not apply to its replicas.
        let mut facts_of_replicas = facts.clone();
        for slot in self.program.requests.slots() {
            facts_of_replicas.insert(slot, 0);
        }
        facts_of_replicas.insert(self.program.exit_slot, 0);
        self.emit_jump(op, &facts_of_replicas);
    }

    /// Generates `setValid`, which does nothing to a valid header, and clears the fields of an invalid one.
    fn add_header(&mut self, op: Op, header: &Header, facts: &mut Facts) {
        let validity = self.value_of(header.valid, facts);
        if validity == Some(1) {
            return;
        }
        self.emit(op, facts);
        facts.insert(header.valid, 1);
        if validity == Some(0) {
            facts.extend(header.content_slots().map(|slot| (slot, 0)));
        }
    }

    fn remove_header(&mut self, op: Op, header: &Header, facts: &mut Facts) {
        if self.value_of(header.valid, facts) != Some(0) {
            self.emit(op, facts);
            facts.insert(header.valid, 0);
        }
    }

    /// Generates a branch that the facts do not decide, or a parser instruction, which jumps if it fails. Each side
    /// learns what follows from it.
    fn undecided_branch(&mut self, op: Op, facts: &mut Facts) {
        let parser_error_slot = self.program.parser_error_slot;
        let error_before = self.value_of(parser_error_slot, facts);
        let tests_one_bit = condition(&op).is_some_and(|(_, left, _)| self.max_bits[usize::from(left)] == 1);
        let implied = implied_values(&op, &|slot| self.value_of(slot, facts), tests_one_bit);

        let mut facts_at_target = facts.clone();
        self.forget_results(&op, facts);
        if let Op::Extract { h, .. } = op {
            // A failed extraction writes the error only.
            facts_at_target.remove(&parser_error_slot);
            facts.insert(self.program.headers[usize::from(h)].valid, 1);
        } else {
            self.forget_results(&op, &mut facts_at_target);
        }

        // Without a failure, the error is unchanged.
        if let Some(error) = error_before {
            facts.insert(parser_error_slot, error);
        }
        if let Some(SlotValue { slot, value }) = implied.if_not_taken {
            facts.insert(slot, value);
        }
        if let Some(SlotValue { slot, value }) = implied.if_taken {
            facts_at_target.insert(slot, value);
        }
        self.emit_jump(op, &facts_at_target);
    }

    /// Generates an instruction without a jump. If its result is known, it becomes the copy of a constant.
    fn computation(&mut self, op: Op, facts: &mut Facts) {
        let Some(SlotValue { slot, value }) = fold(&op, &|slot| self.value_of(slot, facts)) else {
            self.emit(self.without_needless_truncation(op), facts);
            return;
        };

        // A value that the slot already has is not written.
        if self.value_of(slot, facts) == Some(value) {
            return;
        }
        match self.constant_slot(value) {
            Some(constant) => self.code.push(Op::Copy { d: slot, a: constant }),
            None => self.code.push(op),
        }
        facts.insert(slot, value);
    }

    /// Turns a `Mov`, which truncates to its width, into a plain `Copy` if the source always fits.
    fn without_needless_truncation(&self, op: Op) -> Op {
        match op {
            Op::Mov { d, a: source, w: width } if self.max_bits[usize::from(source)] <= width => {
                Op::Copy { d, a: source }
            }
            _ => op,
        }
    }

    fn value_of(&self, slot: Slot, facts: &Facts) -> Option<u64> {
        facts.get(&slot).or_else(|| self.constants.get(&slot)).copied()
    }

    fn emit(&mut self, op: Op, facts: &mut Facts) {
        self.forget_results(&op, facts);
        self.code.push(op);
    }

    /// Emits an instruction, with its target replaced by the copy for these facts.
    fn emit_jump(&mut self, mut op: Op, facts_at_target: &Facts) {
        if let Some(target) = op.jump_target_mut() {
            *target = self.label_for(*target, facts_at_target);
        }
        self.code.push(op);
    }

    /// Removes the facts about the slots that the instruction may change.
    fn forget_results(&self, op: &Op, facts: &mut Facts) {
        self.program.for_each_write(op, &mut |slot| {
            facts.remove(&slot);
        });
    }

    /// The slot of a constant; `None` if there are no slots left.
    pub(super) fn constant_slot(&mut self, value: u64) -> Option<Slot> {
        if let Some(slot) = self.slots_by_constant.get(&value) {
            return Some(*slot);
        }
        if self.slot_count >= MAX_SLOTS {
            return None;
        }

        let slot = self.slot_count as Slot;
        self.slot_count += 1;
        self.slots_by_constant.insert(value, slot);
        self.constants.insert(slot, value);
        self.new_constants.push((slot, value));
        Some(slot)
    }
}
