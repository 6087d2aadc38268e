//! The text of the table entry that a packet has matched, for the [trace](super::trace) that shows a user the packet's
//! way. An example is `dst=0xa000000/8 -> forward(port=0x1)`.
//!
//! An entry has one value for each of the [`pieces`] of a key field or an argument. One of more than 128 bits has
//! several pieces, and is printed as one number.

use num_bigint::BigUint;

use crate::entry::{ActionCall, EntryView, IndirectAction, MatchValue, Outcome};
use crate::info::TableInfo;
use crate::numbers::{PIECE, pieces};
use crate::program::Program;

/// Maximum actions that are printed of an entry with a set of weighted actions; there may be hundreds.
const NAMED_ACTIONS: usize = 8;

/// `key=value, …; priority N -> action(…)`: each field in the notation of its match kind, the priority if the table has
/// priorities.
pub(super) fn describe(program: &Program, table: &TableInfo, entry: &EntryView) -> String {
    let mut rest = entry.key.as_slice();
    let mut fields = Vec::new();
    for field in &table.key {
        let (own, after) = rest.split_at(pieces(field.width).count().min(rest.len()));
        fields.push(format!("{}={}", field.name, value(own, field.width)));
        rest = after;
    }

    let priority = if table.needs_priority { format!("; priority {}", entry.priority) } else { String::new() };
    format!("{}{priority} -> {}", fields.join(", "), outcome(program, &entry.action))
}

/// The number with these [`pieces`].
fn number(pieces: impl Iterator<Item = u128>) -> BigUint {
    pieces.fold(BigUint::ZERO, |higher, piece| (higher << PIECE) | BigUint::from(piece))
}

/// The match value of a field of `width` bits, from its pieces, which are of one kind.
fn value(pieces: &[MatchValue], width: u32) -> String {
    let value = number(pieces.iter().map(value_or_low_bound));
    let mask_or_high = number(pieces.iter().map(mask_or_high_bound));
    let is_all_ones = mask_or_high == (BigUint::from(1u8) << width) - 1u8;

    match pieces.first() {
        None | Some(MatchValue::Optional(None)) => "any".to_owned(),
        Some(MatchValue::Exact(_) | MatchValue::Optional(Some(_))) => format!("{value:#x}"),
        Some(MatchValue::Lpm { .. }) => format!("{value:#x}/{}", pieces.iter().map(prefix_len).sum::<u32>()),
        Some(MatchValue::Ternary { .. }) if mask_or_high == BigUint::ZERO => "any".to_owned(),
        Some(MatchValue::Ternary { .. }) if is_all_ones => format!("{value:#x}"),
        Some(MatchValue::Ternary { .. }) => format!("{value:#x} &&& {mask_or_high:#x}"),
        Some(MatchValue::Range { .. }) if value == BigUint::ZERO && is_all_ones => "any".to_owned(),
        Some(MatchValue::Range { .. }) => format!("{value:#x}..{mask_or_high:#x}"),
    }
}

fn value_or_low_bound(piece: &MatchValue) -> u128 {
    match *piece {
        MatchValue::Exact(value) | MatchValue::Optional(Some(value)) => value,
        MatchValue::Lpm { value, .. } | MatchValue::Ternary { value, .. } => value,
        MatchValue::Range { low, .. } => low,
        MatchValue::Optional(None) => 0,
    }
}

fn mask_or_high_bound(piece: &MatchValue) -> u128 {
    match *piece {
        MatchValue::Ternary { mask, .. } => mask,
        MatchValue::Range { high, .. } => high,
        _ => 0,
    }
}

fn prefix_len(piece: &MatchValue) -> u32 {
    if let MatchValue::Lpm { prefix_len, .. } = piece { *prefix_len } else { 0 }
}

fn outcome(program: &Program, outcome: &Outcome) -> String {
    match outcome {
        Outcome::Call(action_call) => call(program, action_call),
        Outcome::Via(IndirectAction::Member(id)) => format!("member {id}"),
        Outcome::Via(IndirectAction::Group(id)) => format!("group {id}"),
        Outcome::Via(IndirectAction::Set(set)) => {
            let mut actions = Vec::new();
            for action in set.actions.iter().take(NAMED_ACTIONS) {
                actions.push(format!("{} x {}", action.weight, call(program, &action.call)));
            }
            if set.actions.len() > NAMED_ACTIONS {
                actions.push("…".to_owned());
            }
            format!("one of {}", actions.join(", "))
        }
    }
}

fn call(program: &Program, call: &ActionCall) -> String {
    let Some(action) = program.actions.get(call.action.0) else { return "?".to_owned() };
    let mut rest = call.args.as_slice();
    let mut args = Vec::new();
    for param in &action.params {
        let (own, after) = rest.split_at(pieces(param.width).count().min(rest.len()));
        args.push(format!("{}={:#x}", param.name, number(own.iter().copied())));
        rest = after;
    }
    format!("{}({})", action.name, args.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_match_reads_as_it_does_in_p4() {
        for (v, text) in [
            (MatchValue::Exact(10), "0xa"),
            (MatchValue::Lpm { value: 0x0a00_0000, prefix_len: 8 }, "0xa000000/8"),
            (MatchValue::Ternary { value: 0x10, mask: 0xf0 }, "0x10 &&& 0xf0"),
            (MatchValue::Ternary { value: 0x10, mask: 0xffff_ffff }, "0x10"),
            (MatchValue::Ternary { value: 0, mask: 0 }, "any"),
            (MatchValue::Range { low: 1, high: 15 }, "0x1..0xf"),
            (MatchValue::Range { low: 0, high: 0xffff_ffff }, "any"),
            (MatchValue::Optional(Some(3)), "0x3"),
            (MatchValue::Optional(None), "any"),
        ] {
            assert_eq!(value(&[v], 32), text);
        }
    }

    #[test]
    fn a_wide_field_is_one_number() {
        assert_eq!(value(&[MatchValue::Exact(0xab), MatchValue::Exact(1)], 136), format!("0xab{:032x}", 1));
        let prefix = |value, prefix_len| MatchValue::Lpm { value, prefix_len };
        assert_eq!(value(&[prefix(0xab, 8), prefix(1 << 127, 1)], 136), format!("0xab8{:031x}/9", 0));
    }
}
