//! Constant folding: what follows for one instruction if the values of some *slots*, the 64-bit words that hold a
//! packet's fields, are known before any packet runs. The optimizer uses it at load, and the translation of frequent
//! paths to machine code later.
//!
//! | function | tells |
//! | --- | --- |
//! | [`fold`] | the result of arithmetic |
//! | [`predict_branch`] | whether a branch is taken; this is a certainty, not a guess |
//! | [`implied_values`] | what each side of a branch learns: after `x == 5` holds, `x` is 5 |
//!
//! Each takes `known`, which returns a slot's value if the caller knows it. In an instruction, `d` is the destination
//! slot, `a` and `b` are the slots of the operands, `k` is a constant, and `w` is the result's width.

use crate::layout::Slot;
use crate::ops::{Cc, Op};

/// A slot and the value that it is known to have.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SlotValue {
    pub slot: Slot,
    pub value: u64,
}

/// The predicted result of a branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BranchPrediction {
    Taken,
    NotTaken,
    /// An operand is not known, or the instruction is no conditional branch.
    Unknown,
}

/// What the code after a branch knows, on each side, that the code before it did not.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ImpliedValues {
    pub if_taken: Option<SlotValue>,
    pub if_not_taken: Option<SlotValue>,
}

/// The result of a frequent arithmetic instruction, if its operands are known.
pub(crate) fn fold(op: &Op, known: &impl Fn(Slot) -> Option<u64>) -> Option<SlotValue> {
    let (slot, value, width) = match *op {
        Op::Mov { d, a, w } => (d, known(a)?, w),
        Op::Copy { d, a } => (d, known(a)?, 64),
        Op::Not { d, a, w } => (d, !known(a)?, w),
        Op::Add { d, a, b, w } => (d, known(a)?.wrapping_add(known(b)?), w),
        Op::Sub { d, a, b, w } => (d, known(a)?.wrapping_sub(known(b)?), w),
        Op::And { d, a, b, w } => (d, known(a)? & known(b)?, w),
        Op::Or { d, a, b, w } => (d, known(a)? | known(b)?, w),
        Op::Xor { d, a, b, w } => (d, known(a)? ^ known(b)?, w),
        Op::ShlI { d, a, k, w } => (d, known(a)?.checked_shl(u32::from(k)).unwrap_or(0), w),
        Op::ShrI { d, a, k, w } => (d, known(a)?.checked_shr(u32::from(k)).unwrap_or(0), w),
        Op::Set { d, a, b, cc } => (d, u64::from(cc.holds(known(a)?, known(b)?)), 64),
        _ => return None,
    };
    let mask = u64::MAX >> (64 - width);
    Some(SlotValue { slot, value: value & mask })
}

/// The comparison of a conditional branch, and its left and right operands. A right operand of `None` is 0.
pub(crate) fn condition(op: &Op) -> Option<(Cc, Slot, Option<Slot>)> {
    Some(match *op {
        Op::BrZ { a, .. } => (Cc::Eq, a, None),
        Op::BrNz { a, .. } => (Cc::Ne, a, None),
        Op::BrEq { a, b, .. } => (Cc::Eq, a, Some(b)),
        Op::BrNe { a, b, .. } => (Cc::Ne, a, Some(b)),
        Op::BrLtU { a, b, .. } => (Cc::LtU, a, Some(b)),
        Op::BrLeU { a, b, .. } => (Cc::LeU, a, Some(b)),
        Op::BrLtS { a, b, .. } => (Cc::LtS, a, Some(b)),
        Op::BrLeS { a, b, .. } => (Cc::LeS, a, Some(b)),
        _ => return None,
    })
}

/// Predicts a branch from its known operands.
pub(crate) fn predict_branch(op: &Op, known: &impl Fn(Slot) -> Option<u64>) -> BranchPrediction {
    let Some((cc, left, right)) = condition(op) else { return BranchPrediction::Unknown };
    match (known(left), right.map_or(Some(0), known)) {
        (Some(left), Some(right)) if cc.holds(left, right) => BranchPrediction::Taken,
        (Some(_), Some(_)) => BranchPrediction::NotTaken,
        _ => BranchPrediction::Unknown,
    }
}

/// The values that follow from a test for equality of which one operand is known. `left_is_one_bit` says that the left
/// operand can only be 0 or 1.
pub(crate) fn implied_values(op: &Op, known: &impl Fn(Slot) -> Option<u64>, left_is_one_bit: bool) -> ImpliedValues {
    let Some((cc, left, right)) = condition(op) else { return ImpliedValues::default() };

    let mut if_equal = None;
    let mut if_different = None;
    match (known(left), right.map_or(Some(0), known)) {
        (None, Some(value)) => {
            if_equal = Some(SlotValue { slot: left, value });
            // A bit that is not 0 is 1, and vice versa.
            if left_is_one_bit && value <= 1 {
                if_different = Some(SlotValue { slot: left, value: 1 - value });
            }
        }
        (Some(value), None) => if_equal = right.map(|slot| SlotValue { slot, value }),
        _ => {}
    }

    match cc {
        Cc::Eq => ImpliedValues { if_taken: if_equal, if_not_taken: if_different },
        Cc::Ne => ImpliedValues { if_taken: if_different, if_not_taken: if_equal },
        _ => ImpliedValues::default(),
    }
}
