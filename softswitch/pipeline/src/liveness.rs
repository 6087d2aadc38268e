//! Liveness analysis: which slots are still read after each instruction.

use super::effects::Access;
use super::layout::Slot;
use super::ops::Op;
use super::program::Program;

/// Maximum size of an analysis (instructions times slots), because it takes memory in proportion.
pub(crate) const MAX_ANALYSIS: usize = 1 << 28;

/// The accesses of an instruction, as [`Program::for_each_access`] reports them.
pub(crate) type Accesses<'a> = dyn Fn(&Op, &mut dyn FnMut(Slot, Access)) + 'a;

/// A set of the slots below a limit. Other slots are never in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SlotSet(Box<[u64]>);

impl SlotSet {
    /// An empty set for at least `slots` slots.
    pub(crate) fn new(slots: usize) -> Self {
        Self(vec![0; slots.div_ceil(64)].into())
    }

    pub(crate) fn contains(&self, s: Slot) -> bool {
        self.0.get(usize::from(s) / 64).is_some_and(|word| word >> (s % 64) & 1 != 0)
    }

    pub(crate) fn insert(&mut self, s: Slot) {
        if let Some(word) = self.0.get_mut(usize::from(s) / 64) {
            *word |= 1 << (s % 64);
        }
    }

    pub(crate) fn remove(&mut self, s: Slot) {
        if let Some(word) = self.0.get_mut(usize::from(s) / 64) {
            *word &= !(1 << (s % 64));
        }
    }

    pub(crate) fn insert_all(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| *own |= other);
    }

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
    pub(crate) fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        self.0.iter().enumerate().flat_map(|(n, word)| {
            let rests = std::iter::successors(Some(*word), |rest| Some(rest & rest.wrapping_sub(1)));
            rests.take_while(|rest| *rest != 0).map(move |rest| (n * 64) as Slot + rest.trailing_zeros() as Slot)
        })
    }
}

/// For each instruction, the slots that are live before it.
#[derive(Default)]
pub(crate) struct Liveness {
    slots: usize,
    before: Vec<SlotSet>,
}

impl Liveness {
    pub(crate) fn of(p: &Program) -> Self {
        Self::by(p, p.slots, &|op, f| p.for_each_access(op, f))
    }

    /// Strong liveness: [dead](is_dead) instructions read nothing. So one analysis finds whole chains of them.
    pub(crate) fn strong(p: &Program) -> Self {
        Self::solve(p, p.slots, &|op, live| {
            if !is_dead(p, op, live) {
                step_back(op, live, &|op, f| p.for_each_access(op, f));
            }
        })
    }

    /// The liveness of the first `slots` slots, if instructions have these accesses.
    pub(crate) fn by(p: &Program, slots: usize, accesses: &Accesses<'_>) -> Self {
        Self::solve(p, slots, &|op, live| step_back(op, live, accesses))
    }

    /// The fixed point of `transfer`, which turns the live slots after an instruction into those before it.
    fn solve(p: &Program, slots: usize, transfer: &dyn Fn(&Op, &mut SlotSet)) -> Self {
        let mut predecessors = vec![Vec::new(); p.code.len()];
        for pc in 0..p.code.len() {
            p.successors(pc, &mut |t| predecessors[t as usize].push(pc));
        }
        let mut live = Self { slots, before: vec![SlotSet::new(slots); p.code.len()] };
        let mut is_outdated = vec![true; p.code.len()];
        // Code mostly goes forward, so the first pass from the end leaves few instructions for later ones.
        while is_outdated.contains(&true) {
            for pc in (0..p.code.len()).rev() {
                if !is_outdated[pc] {
                    continue;
                }
                is_outdated[pc] = false;
                let mut row = live.after(p, pc);
                transfer(&p.code[pc], &mut row);
                if live.before[pc] != row {
                    live.before[pc] = row;
                    predecessors[pc].iter().for_each(|earlier| is_outdated[*earlier] = true);
                }
            }
        }
        live
    }

    pub(crate) fn before(&self, pc: u32) -> &SlotSet {
        &self.before[pc as usize]
    }

    /// The slots that are live after an instruction, in any of its successors.
    pub(crate) fn after(&self, p: &Program, pc: usize) -> SlotSet {
        let mut row: Option<SlotSet> = None;
        p.successors(pc, &mut |t| match &mut row {
            Some(row) => row.insert_all(self.before(t)),
            None => row = Some(self.before(t).clone()),
        });
        row.unwrap_or_else(|| SlotSet::new(self.slots))
    }
}

/// Whether an instruction only writes slots that are not live after it.
pub(crate) fn is_dead(p: &Program, op: &Op, live_after: &SlotSet) -> bool {
    if !op.is_pure() {
        return false;
    }
    let mut is_needed = false;
    p.for_each_access(op, &mut |s, access| is_needed |= access != Access::Read && live_after.contains(s));
    !is_needed
}

/// Turns the live slots after an instruction into those before it.
fn step_back(op: &Op, live: &mut SlotSet, accesses: &Accesses<'_>) {
    // Writes first, because an instruction reads its operands before it writes.
    accesses(op, &mut |s, access| {
        if access == Access::Write {
            live.remove(s);
        }
    });
    accesses(op, &mut |s, access| {
        if access == Access::Read {
            live.insert(s);
        }
    });
}
