//! The optimizer's treatment of a `select`, the parser's choice of its next state: the fields of a *key* are joined
//! into one number, and the first *case* that matches it gives the target.
//!
//! `specialize` walks the *old code* with *facts*, the known values of slots (the 64-bit words that hold fields), and
//! writes *new code*. It calls this module for each select on its way, which uses the facts in three ways:
//! - Cases that contradict the known fields of the key are removed.
//! - A case that matches a whole field adds that field's value to the facts of its target.
//! - A select with few cases, which each test one field, becomes plain comparisons.
//!
//! `label_for` returns the label of the new code for an old position under some facts.

use super::specialize::{Facts, Specializer};
use crate::folding::SlotValue;
use crate::layout::{FieldInWord, Slot};
use crate::ops::{NarrowSelect, Op, Select, SelectCase};

/// Maximum cases of a select that is replaced by comparisons.
const MAX_COMPARISONS: usize = 3;

/// A case of a key of at most 64 bits. It matches if `key & mask == value`.
type Case = SelectCase<u64>;

/// A field of the key.
struct KeyField {
    slot: Slot,
    /// Its bits in the key.
    key_mask: u64,
    /// The position of the lowest of these bits.
    shift: u8,
    /// Whether the slot never has more bits than the key takes from it, so that the key tells its whole value.
    is_whole_slot: bool,
}

impl KeyField {
    /// The value of the slot if the case matches.
    fn value_in(&self, case: Case) -> SlotValue {
        SlotValue { slot: self.slot, value: (case.value & self.key_mask) >> self.shift }
    }
}

/// A key of at most 64 bits, and what is known about it.
struct Key {
    fields: Vec<KeyField>,
    /// The bits whose values are not known. The padding between fields is known to be 0.
    unknown_bits: u64,
    /// The values of the other bits.
    known_value: u64,
}

impl Key {
    fn new(select: &NarrowSelect, facts: &Facts, max_bits: &[u8]) -> Self {
        let mut key = Self { fields: Vec::new(), unknown_bits: 0, known_value: 0 };
        for &FieldInWord { slot, mask, shift } in &select.parts {
            match facts.get(&slot) {
                Some(value) => key.known_value |= (value & mask) << shift,
                None => key.unknown_bits |= mask << shift,
            }
            let is_whole_slot = u32::from(max_bits[usize::from(slot)]) <= mask.count_ones();
            key.fields.push(KeyField { slot, key_mask: mask << shift, shift, is_whole_slot });
        }
        key
    }

    fn contradicts(&self, case: Case) -> bool {
        (case.value ^ self.known_value) & case.mask & !self.unknown_bits != 0
    }

    /// The values of the slots that the case matches entirely.
    fn values_implied_by(&self, case: Case) -> impl Iterator<Item = SlotValue> {
        let is_implied = move |field: &&KeyField| field.is_whole_slot && case.mask & field.key_mask == field.key_mask;
        self.fields.iter().filter(is_implied).map(move |field| field.value_in(case))
    }

    /// The case as `slot == value`, if the unknown bits that it tests are exactly one whole slot.
    fn as_comparison(&self, case: Case) -> Option<SlotValue> {
        let tested_bits = case.mask & self.unknown_bits;
        let field = self.fields.iter().find(|field| field.key_mask == tested_bits)?;
        if field.is_whole_slot { Some(field.value_in(case)) } else { None }
    }
}

impl Specializer<'_> {
    /// Generates the select with this index. Returns the position in the old code at which the new code continues;
    /// `None` if it has ended with a `Select`.
    pub(super) fn specialize_select(&mut self, index: u32, facts: &Facts) -> Option<u32> {
        let mut select = self.program.selects[index as usize].clone();
        // A key of more than 64 bits, or with a lookahead, is not analysed. Only the targets are replaced.
        let Some(narrow) = &select.narrow else {
            for target in select.targets_mut() {
                *target = self.label_for(*target, facts);
            }
            self.emit_select(select);
            return None;
        };
        let key = Key::new(narrow, facts, &self.max_bits);

        let mut cases = Vec::new();
        let mut default = select.default;
        for &case in &narrow.cases {
            if key.contradicts(case) {
                continue;
            }
            // A case that tests only known bits always matches, so the later ones never do.
            if case.mask & key.unknown_bits == 0 {
                default = case.target;
                break;
            }
            cases.push(case);
        }

        // From here on, the targets of the cases are labels of the new code.
        for case in &mut cases {
            let mut facts_at_target = facts.clone();
            facts_at_target.extend(key.values_implied_by(*case).map(|implied| (implied.slot, implied.value)));
            case.target = self.label_for(case.target, &facts_at_target);
        }

        if let Some(branches) = self.as_branches(&key, &cases) {
            self.code.extend(branches);
            return Some(default);
        }

        let widened =
            |case: &Case| SelectCase { value: case.value.into(), mask: case.mask.into(), target: case.target };
        select.cases = cases.iter().map(widened).collect();
        select.default = self.label_for(default, facts);
        self.emit_select(select);
        None
    }

    /// A branch for each case, if there are few cases and each is a comparison of one slot with a constant.
    fn as_branches(&mut self, key: &Key, cases: &[Case]) -> Option<Vec<Op>> {
        if cases.len() > MAX_COMPARISONS {
            return None;
        }
        let comparisons: Vec<SlotValue> = cases.iter().map(|case| key.as_comparison(*case)).collect::<Option<_>>()?;

        let mut branches = Vec::new();
        for (comparison, case) in comparisons.into_iter().zip(cases) {
            let constant = self.constant_slot(comparison.value)?;
            branches.push(Op::BrEq { a: comparison.slot, b: constant, t: case.target });
        }
        Some(branches)
    }

    fn emit_select(&mut self, select: Select) {
        let ix = self.selects.len() as u32;
        self.selects.push(select);
        self.code.push(Op::Select { ix });
    }
}
