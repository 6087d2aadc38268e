//! Lazy initialisation of fields. A packet starts with all fields 0, but clearing them would cost every packet time for
//! every field of the program. So machine code treats a field as the constant 0 until it is written. It stores the 0
//! only for the interpreter, and where its path joins one that has written the field and the field is still read.

use super::super::effects::{Access, header};
use super::super::layout::Slot;
use super::super::liveness::{Liveness, MAX_ANALYSIS, SlotSet};
use super::super::ops::Op;
use super::super::program::Program;
use super::super::tree::Slow;

pub(super) struct Zeros {
    /// Number of slots that are initialised lazily. The other fields are cleared before each packet.
    pub lazy_slots: usize,
    /// For each instruction, the slots that are 0 on every path to it. Their memory may have any value.
    unwritten: Vec<SlotSet>,
    pub live: Liveness,
}

impl Zeros {
    pub(super) fn of(p: &Program) -> Self {
        let lazy_slots = p.field_slots.min(MAX_ANALYSIS / p.code.len().max(1));
        let assigned = assigned_validity(p);
        let live = Liveness::by(p, lazy_slots, &|op, f| {
            if *op != Op::End {
                return p.for_each_access(op, f);
            }
            // The deparser reads valid headers only, and the instructions that make one valid store its fields.
            for h in p.deparse.iter().map(|h| &p.headers[*h]) {
                f(h.valid, Access::Read);
                if assigned.contains(h.valid) {
                    header(h, Access::Read, f);
                }
            }
        });
        let mut zeros = Self { lazy_slots, unwritten: Vec::new(), live };
        zeros.unwritten = zeros.propagate(p);
        zeros
    }

    /// For hot paths, which have no joins: only [`at_start`](Self::at_start) may be called.
    pub(super) fn without_analysis(p: &Program) -> Self {
        Self { lazy_slots: p.field_slots, unwritten: Vec::new(), live: Liveness::default() }
    }

    /// The slots that are 0 before an instruction.
    pub(super) fn before(&self, pc: u32) -> &SlotSet {
        &self.unwritten[pc as usize]
    }

    /// The slots of a received packet that are 0 without being stored.
    pub(super) fn at_start(&self, p: &Program) -> SlotSet {
        self.set_of(p.zero_at_start())
    }

    /// The slots to clear on a jump to `t`, if `zero` are 0 without being stored.
    pub(super) fn to_store(&self, zero: &SlotSet, t: u32) -> Vec<Slot> {
        let mut slots = zero.clone();
        slots.remove_all(self.before(t));
        slots.retain_all(self.live.before(t));
        slots.iter().collect()
    }

    fn set_of(&self, slots: Vec<Slot>) -> SlotSet {
        let mut set = SlotSet::new(self.lazy_slots);
        slots.into_iter().filter(|s| usize::from(*s) < self.lazy_slots).for_each(|s| set.insert(s));
        set
    }

    /// Forward analysis from the entry points, to a fixed point.
    fn propagate(&self, p: &Program) -> Vec<SlotSet> {
        let mut all: Vec<Option<SlotSet>> = vec![None; p.code.len()];
        let join = |all: &mut [Option<SlotSet>], t: u32, zero: &SlotSet| match &mut all[t as usize] {
            Some(there) => there.retain_all(zero),
            none => none.replace(zero.clone()).is_none(),
        };
        let none = SlotSet::new(self.lazy_slots);
        join(&mut all, p.start, &self.at_start(p));
        if let Some(slots) = p.zero_at_restart() {
            join(&mut all, p.restart, &self.set_of(slots));
        }
        if let Some(cloned) = p.requests.cloned {
            let mut zero = self.at_start(p);
            zero.remove(cloned);
            join(&mut all, p.reparse, &zero);
        }
        p.copy_entries().for_each(|t| _ = join(&mut all, t, &none));
        let mut changed = true;
        while changed {
            changed = false;
            for (pc, op) in p.code.iter().enumerate() {
                let Some(mut zero) = all[pc].clone() else { continue };
                if let Op::Extract { h, t } = *op {
                    let mut failed = zero.clone();
                    failed.remove(p.error_slot);
                    changed |= join(&mut all, t, &failed);
                    let h = &p.headers[usize::from(h)];
                    header(h, Access::Write, &mut |s, _| zero.remove(s));
                    zero.remove(h.valid);
                    changed |= join(&mut all, pc as u32 + 1, &zero);
                    continue;
                }
                p.for_each_access(op, &mut |s, access| {
                    if access != Access::Read {
                        zero.remove(s);
                    }
                });
                p.successors(pc, &mut |t| changed |= join(&mut all, t, &zero));
            }
        }
        all.into_iter().map(|zero| zero.unwrap_or_else(|| none.clone())).collect()
    }
}

/// Slots that are written other than by an instruction for whole headers. BMv2 JSON can assign a header's validity
/// without its fields.
fn assigned_validity(p: &Program) -> SlotSet {
    let mut assigned = SlotSet::new(p.slots);
    p.field_lists.iter().flatten().for_each(|f| assigned.insert(f.slot));
    for op in &p.code {
        let is_whole = match *op {
            Op::Extract { .. } | Op::SlowExtract { .. } => true,
            Op::AddHeader { .. } | Op::RemoveHeader { .. } | Op::CopyHeader { .. } => true,
            Op::Slow { ix } => {
                matches!(p.slow[ix as usize], Slow::Copy { .. } | Slow::Add(_) | Slow::Remove(_) | Slow::Shift { .. })
            }
            _ => false,
        };
        p.for_each_access(op, &mut |s, access| {
            if access != Access::Read && !is_whole {
                assigned.insert(s);
            }
        });
    }
    assigned
}
