//! Liveness analysis. A slot (one of the 64-bit words that hold a packet's fields) is *live* at a position of the code
//! if some path from there reads it before writing it.
//!
//! The optimizer removes instructions whose results are not live, and machine code does not initialise such slots.
//!
//! This is the usual backward data-flow analysis: the live slots before an instruction are those after it, without the
//! ones that it certainly writes, and with the ones that it reads. `pc` is the position of an instruction.

use crate::effects::Access;
use crate::layout::Slot;
use crate::ops::Op;
use crate::program::Program;

/// Maximum size of an analysis (instructions times slots), because it takes memory in proportion.
pub(crate) const MAX_ANALYSIS: usize = 1 << 28;

/// The accesses of an instruction, as [`Program::for_each_access`] reports them.
pub(crate) type Accesses<'a> = dyn Fn(&Op, &mut dyn FnMut(Slot, Access)) + 'a;

/// A set of the slots below a limit. It has one bit for each, and ignores other slots.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SlotSet(Box<[u64]>);

impl SlotSet {
    /// An empty set for at least `slots` slots.
    pub(crate) fn new(slots: usize) -> Self {
        Self(vec![0; slots.div_ceil(64)].into())
    }

    /// Whether the slot is in the set.
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.0.get(usize::from(slot) / 64).is_some_and(|word| word >> (slot % 64) & 1 != 0)
    }

    /// Adds a slot.
    pub(crate) fn insert(&mut self, slot: Slot) {
        if let Some(word) = self.0.get_mut(usize::from(slot) / 64) {
            *word |= 1 << (slot % 64);
        }
    }

    /// Removes a slot.
    pub(crate) fn remove(&mut self, slot: Slot) {
        if let Some(word) = self.0.get_mut(usize::from(slot) / 64) {
            *word &= !(1 << (slot % 64));
        }
    }

    /// Adds the slots of another set.
    pub(crate) fn insert_all(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| *own |= other);
    }

    /// Removes the slots of another set.
    pub(crate) fn remove_all(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| *own &= !other);
    }

    /// Intersection with a set of the same limit. Returns whether a slot was removed.
    pub(crate) fn retain_all(&mut self, other: &Self) -> bool {
        let mut changed = false;
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            changed |= *own & !other != 0;
            *own &= other;
        }
        changed
    }

    /// The slots in ascending order.
    pub(crate) fn to_vec(&self) -> Vec<Slot> {
        let mut slots = Vec::new();
        for (index, word) in self.0.iter().enumerate() {
            let mut remaining = *word;
            while remaining != 0 {
                let bit = remaining.trailing_zeros();
                slots.push((index * 64) as Slot + bit as Slot);
                remaining &= !(1 << bit);
            }
        }
        slots
    }
}

/// For each instruction, the slots that are live before it.
#[derive(Default)]
pub(crate) struct Liveness {
    slots: usize,
    before: Vec<SlotSet>,
}

impl Liveness {
    /// The liveness of all slots.
    pub(crate) fn of(program: &Program) -> Self {
        Self::with_accesses(program, program.slot_count, &|op, visit| program.for_each_access(op, visit))
    }

    /// Strong liveness: [dead](is_dead) instructions read nothing. So one analysis finds whole chains of them.
    pub(crate) fn strong(program: &Program) -> Self {
        Self::solve(program, program.slot_count, &|op, live| {
            if !is_dead(program, op, live) {
                step_back(op, live, &|op, visit| program.for_each_access(op, visit));
            }
        })
    }

    /// The liveness of the first `slots` slots, if instructions have these accesses.
    pub(crate) fn with_accesses(program: &Program, slots: usize, accesses: &Accesses<'_>) -> Self {
        Self::solve(program, slots, &|op, live| step_back(op, live, accesses))
    }

    /// The fixed point of `transfer`, which turns the live slots after an instruction into those before it.
    fn solve(program: &Program, slots: usize, transfer: &dyn Fn(&Op, &mut SlotSet)) -> Self {
        let mut predecessors = vec![Vec::new(); program.code.len()];
        for pc in 0..program.code.len() {
            program.successors(pc, &mut |successor| predecessors[successor as usize].push(pc));
        }

        let mut live = Self { slots, before: vec![SlotSet::new(slots); program.code.len()] };
        let mut is_outdated = vec![true; program.code.len()];
        // Code mostly goes forward, so the first pass from the end leaves few instructions for later ones.
        while is_outdated.contains(&true) {
            for pc in (0..program.code.len()).rev() {
                if !is_outdated[pc] {
                    continue;
                }
                is_outdated[pc] = false;

                let mut live_slots = live.after(program, pc);
                transfer(&program.code[pc], &mut live_slots);
                if live.before[pc] != live_slots {
                    live.before[pc] = live_slots;
                    for predecessor in &predecessors[pc] {
                        is_outdated[*predecessor] = true;
                    }
                }
            }
        }
        live
    }

    /// The slots that are live before an instruction.
    pub(crate) fn before(&self, pc: u32) -> &SlotSet {
        &self.before[pc as usize]
    }

    /// The slots that are live after an instruction, in any of its successors.
    pub(crate) fn after(&self, program: &Program, pc: usize) -> SlotSet {
        let mut live_slots: Option<SlotSet> = None;
        program.successors(pc, &mut |successor| match &mut live_slots {
            Some(live_slots) => live_slots.insert_all(self.before(successor)),
            None => live_slots = Some(self.before(successor).clone()),
        });
        live_slots.unwrap_or_else(|| SlotSet::new(self.slots))
    }
}

/// Whether an instruction only writes slots that are not live after it.
pub(crate) fn is_dead(program: &Program, op: &Op, live_after: &SlotSet) -> bool {
    if !op.is_pure() {
        return false;
    }
    let mut is_needed = false;
    program.for_each_write(op, &mut |slot| is_needed |= live_after.contains(slot));
    !is_needed
}

/// Turns the live slots after an instruction into those before it.
fn step_back(op: &Op, live: &mut SlotSet, accesses: &Accesses<'_>) {
    // Writes first, because an instruction reads its operands before it writes.
    accesses(op, &mut |slot, access| {
        if access == Access::Write {
            live.remove(slot);
        }
    });
    accesses(op, &mut |slot, access| {
        if access == Access::Read {
            live.insert(slot);
        }
    });
}
