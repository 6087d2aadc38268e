//! Known slot values at a code position, and their consequences (constant folding).

use super::layout::Slot;
use super::ops::{Cc, Op};
use std::collections::BTreeMap;

/// Slots with known values, except for slots of constants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct KnownValues(pub BTreeMap<Slot, u64>);

/// The predicted result of a branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BranchPrediction {
    Taken,
    Passed,
    Open,
}

fn cut(w: u8) -> u64 {
    u64::MAX >> (64 - w)
}

/// Constant folding: the destination and the value that an instruction writes, if `get` has its operands.
pub(crate) fn fold(op: &Op, get: &impl Fn(Slot) -> Option<u64>) -> Option<(Slot, u64)> {
    let two = |a: Slot, b: Slot| Some((get(a)?, get(b)?));
    Some(match *op {
        Op::Mov { d, a, w } => (d, get(a)? & cut(w)),
        Op::Copy { d, a } => (d, get(a)?),
        Op::Not { d, a, w } => (d, !get(a)? & cut(w)),
        Op::Add { d, a, b, w } => {
            let (a, b) = two(a, b)?;
            (d, a.wrapping_add(b) & cut(w))
        }
        Op::Sub { d, a, b, w } => {
            let (a, b) = two(a, b)?;
            (d, a.wrapping_sub(b) & cut(w))
        }
        Op::And { d, a, b, w } => {
            let (a, b) = two(a, b)?;
            (d, a & b & cut(w))
        }
        Op::Or { d, a, b, w } => {
            let (a, b) = two(a, b)?;
            (d, (a | b) & cut(w))
        }
        Op::Xor { d, a, b, w } => {
            let (a, b) = two(a, b)?;
            (d, (a ^ b) & cut(w))
        }
        Op::ShlI { d, a, k, w } => (d, get(a)?.checked_shl(u32::from(k)).unwrap_or(0) & cut(w)),
        Op::ShrI { d, a, k, w } => (d, get(a)?.checked_shr(u32::from(k)).unwrap_or(0) & cut(w)),
        Op::Set { d, a, b, cc } => {
            let (a, b) = two(a, b)?;
            (d, u64::from(cc.holds(a, b)))
        }
        _ => return None,
    })
}

/// The comparison of a branch, and its operands. A second operand of `None` is 0.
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
pub(crate) fn predict_branch(op: &Op, get: &impl Fn(Slot) -> Option<u64>) -> BranchPrediction {
    let Some((cc, a, b)) = condition(op) else { return BranchPrediction::Open };
    match (get(a), b.map_or(Some(0), get)) {
        (Some(a), Some(b)) if cc.holds(a, b) => BranchPrediction::Taken,
        (Some(_), Some(_)) => BranchPrediction::Passed,
        _ => BranchPrediction::Open,
    }
}

/// The slot value that follows from a branch being `taken` or not.
pub(crate) fn implied_value(
    op: &Op,
    taken: bool,
    get: &impl Fn(Slot) -> Option<u64>,
    one_bit: bool,
) -> Option<(Slot, u64)> {
    let (cc, a, b) = condition(op)?;
    let (known_a, known_b) = (get(a), b.map_or(Some(0), get));
    let equal = match cc {
        Cc::Eq => taken,
        Cc::Ne => !taken,
        _ => return None,
    };
    match (known_a, known_b) {
        (None, Some(v)) if equal => Some((a, v)),
        (Some(v), None) if equal => b.map(|b| (b, v)),
        // A bit that is not 0 is 1, and vice versa.
        (None, Some(v)) if one_bit && v <= 1 => Some((a, 1 - v)),
        _ => None,
    }
}
