//! Validation, packing and unpacking of keys and actions from a control plane.

use super::bits::{Bits, Key, put_wide, take};
use super::record::FullKey;
use crate::entry::{ActionCall, MatchValue};
use crate::error::TableError;
use crate::info::{ActionIx, MatchKind, TableInfo};
use crate::numbers::{ones, pieces};
use crate::ops::KeyPart;
use crate::program::Program;

/// Validates and packs a key; `parts` has the positions of its fields.
pub(super) fn encode(
    program: &Program,
    t: usize,
    parts: &[KeyPart],
    key: &[MatchValue],
    priority: i32,
) -> Result<FullKey, TableError> {
    let info = &program.tables[t];
    let bad = |what: String| TableError::BadKey { table: info.name.clone(), what };
    if key.len() != parts.len() {
        return Err(bad(format!("{} match fields where the key has {}", key.len(), parts.len())));
    }
    if info.key.is_empty() {
        return Err(bad("it has no key, so it can have no entries; set its default action".to_owned()));
    }
    if info.needs_priority != (priority > 0) {
        let what = if info.needs_priority {
            format!("its entries need a priority of at least 1, not {priority}")
        } else {
            format!("its entries have no priority, but {priority} was given")
        };
        return Err(TableError::BadPriority { table: info.name.clone(), what });
    }
    let mut full = FullKey { value: Bits::ZERO, mask: Bits::ZERO, prefix: 0, priority, ranges: Vec::new() };
    // The previous piece, and its constraint on the next piece of the same field.
    let mut before: Option<(u16, Bound)> = None;
    for (v, part) in key.iter().zip(parts) {
        let (f, width) = (&info.key[usize::from(part.field)], part.width);
        let all = ones(width);
        let bound = before.take().filter(|(field, _)| *field == part.field).map(|(_, bound)| bound);
        let fits = |what: &str, n: u128| {
            if n & !all == 0 {
                Ok(n)
            } else {
                Err(bad(format!("the {what} {n:#x} of {} does not fit {width} bits", f.name)))
            }
        };
        let mut prefix = width;
        let mut next = Bound::None;
        let (value, mask) = match (*v, f.kind) {
            (MatchValue::Exact(n), MatchKind::Exact) => (fits("value", n)?, all),
            (MatchValue::Lpm { value, prefix_len }, MatchKind::Lpm) => {
                if prefix_len > width {
                    return Err(bad(format!("a prefix of {prefix_len} bits for {}, which has {width}", f.name)));
                }
                if prefix_len > 0 && bound == Some(Bound::PrefixEnded) {
                    return Err(bad(format!("the prefix of {} ends in an earlier piece", f.name)));
                }
                if prefix_len < width {
                    next = Bound::PrefixEnded;
                }
                let mask = all & !ones_or_none(width - prefix_len);
                if fits("value", value)? & !mask != 0 {
                    return Err(bad(format!("bits of {} are set after its prefix of {prefix_len} bits", f.name)));
                }
                prefix = prefix_len;
                (value, mask)
            }
            (MatchValue::Ternary { value, mask }, MatchKind::Ternary) => {
                if fits("value", value)? & !fits("mask", mask)? != 0 {
                    return Err(bad(format!("bits of {} are set outside its mask", f.name)));
                }
                (value, mask)
            }
            // p4c compiles an optional field to a ternary one.
            (MatchValue::Optional(o), MatchKind::Optional | MatchKind::Ternary) => {
                next = Bound::Given(o.is_some());
                if bound.is_some_and(|b| b != next) {
                    return Err(bad(format!("only some pieces of {} have a value", f.name)));
                }
                match o {
                    Some(n) => (fits("value", n)?, all),
                    None => (0, 0),
                }
            }
            (MatchValue::Range { low, high }, MatchKind::Range) => {
                let (low, high) = (fits("lower bound", low)?, fits("upper bound", high)?);
                // Ranges are compared by the first piece in which the bounds differ.
                let differ = bound == Some(Bound::RangeDiffers);
                if low > high && !differ {
                    return Err(bad(format!("the range of {} ends before it starts", f.name)));
                }
                if low != high || differ {
                    next = Bound::RangeDiffers;
                }
                full.ranges.push((low, high));
                before = Some((part.field, next));
                continue;
            }
            (v, kind) => return Err(bad(format!("{} is matched as {kind:?}, not as {v:?}", f.name))),
        };
        before = Some((part.field, next));
        // The program's own mask, if any, applies to entries and packets.
        put_wide(&mut full.value, part.pos, value & part.mask);
        put_wide(&mut full.mask, part.pos, mask & part.mask);
        full.prefix += prefix;
    }
    Ok(full)
}

/// The constraint of one piece of a wide field on the next piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bound {
    None,
    /// The prefix ends in this piece or an earlier one.
    PrefixEnded,
    /// Whether the optional field has a value.
    Given(bool),
    /// The bounds of the range differ in this piece or an earlier one.
    RangeDiffers,
}

fn ones_or_none(width: u32) -> u128 {
    if width == 0 { 0 } else { ones(width) }
}

/// Unpacks a key into match values.
pub(super) fn decode(program: &Program, t: usize, parts: &[KeyPart], full: &FullKey) -> Vec<MatchValue> {
    let mut ranges = full.ranges.iter();
    let (key, ternary) = (&program.tables[t].key, program.tables[t].needs_priority);
    let exact: u32 = key.iter().filter(|f| f.kind == MatchKind::Exact).map(|f| f.width).sum();
    // Bits of the prefix in the remaining pieces.
    let mut prefix = full.prefix.saturating_sub(exact);
    parts
        .iter()
        .map(|part| {
            let value = take(&full.value, part.pos, part.width);
            let mask = take(&full.mask, part.pos, part.width);
            match key[usize::from(part.field)].kind {
                MatchKind::Exact => MatchValue::Exact(value),
                MatchKind::Lpm if ternary => MatchValue::Lpm { value, prefix_len: mask.count_ones() },
                MatchKind::Lpm => {
                    let prefix_len = prefix.min(part.width);
                    prefix -= prefix_len;
                    MatchValue::Lpm { value, prefix_len }
                }
                MatchKind::Ternary => MatchValue::Ternary { value, mask },
                MatchKind::Optional => MatchValue::Optional((mask != 0).then_some(value)),
                MatchKind::Range => {
                    let (low, high) = ranges.next().copied().unwrap_or((0, ones(part.width)));
                    MatchValue::Range { low, high }
                }
            }
        })
        .collect()
}

/// Validates an action for the table. Returns its index among the table's actions.
pub(super) fn check_action(program: &Program, info: &TableInfo, call: &ActionCall) -> Result<usize, TableError> {
    let bad = |what: String| TableError::BadAction { table: info.name.clone(), what };
    if info.profile.is_some() {
        return Err(bad("it is an indirect table: its entries name members or groups, not actions".to_owned()));
    }
    let Some(local) = info.actions.iter().position(|a| *a == call.action) else {
        let name = program.actions.get(call.action.0).map_or("of that number", |a| a.name.as_str());
        return Err(bad(format!("it has no action {name}")));
    };
    check_args(program, call.action, &call.args).map_err(bad)?;
    Ok(local)
}

/// Validates the arguments of an action.
pub(super) fn check_args(program: &Program, ActionIx(ix): ActionIx, args: &[u128]) -> Result<(), String> {
    let action = &program.actions[ix];
    let values = action.params.iter().map(|p| pieces(p.width).count()).sum::<usize>();
    if args.len() != values {
        return Err(format!("{} takes {values} arguments, not {}", action.name, args.len()));
    }
    let widths = action.params.iter().flat_map(|p| pieces(p.width).map(move |w| (p, w)));
    for (v, (p, width)) in args.iter().zip(widths) {
        if v & !ones(width) != 0 {
            return Err(format!("{v:#x} does not fit the {width} bits of {} of {}", p.name, action.name));
        }
    }
    Ok(())
}
