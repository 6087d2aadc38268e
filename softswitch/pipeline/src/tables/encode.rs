//! The conversion between a control plane's match values and the packed keys of a table, and the validation of keys and
//! actions. Writes and reads of entries call it.
//!
//! A key has one match value for each [piece](pieces) of each field: a field of more than 128 bits has several. A
//! [`KeyPart`] describes one piece, with its position in the packed key.
//!
//! The *packed key* is all fields joined into one number, which is what a table searches. Range fields are not in it,
//! but in a list of bounds. A [`FullKey`] has both, with the mask, the prefix length and the priority:
//!
//! ```text
//!   [Exact(0x2), Lpm(0x0a00_0000 / 8)]  ─ encode ─▶  value 0x2 ‖ 0x0a00_0000, prefix: all of the exact field + 8 bits
//! ```

use super::bits::{Bits, Key, put_wide, read_wide};
use super::record::FullKey;
use crate::entry::{ActionCall, MatchValue};
use crate::error::TableError;
use crate::info::{KeyField, MatchKind, TableInfo};
use crate::numbers::{ones, pieces};
use crate::ops::KeyPart;
use crate::program::Program;

/// Validates and packs a key of the table `info`.
pub(super) fn encode(
    info: &TableInfo,
    parts: &[KeyPart],
    key: &[MatchValue],
    priority: i32,
) -> Result<FullKey, TableError> {
    if key.len() != parts.len() {
        return Err(bad_key(info, format!("{} match fields where the key has {}", key.len(), parts.len())));
    }
    if info.key.is_empty() {
        return Err(bad_key(info, "it has no key, so it can have no entries; set its default action".to_owned()));
    }
    check_priority(info, priority)?;

    let mut full = FullKey { value: Bits::ZERO, mask: Bits::ZERO, prefix_len: 0, priority, ranges: Vec::new() };
    let mut previous_field = None;
    let mut earlier = EarlierPieces::None;
    for (value, part) in key.iter().zip(parts) {
        if previous_field != Some(part.field) {
            earlier = EarlierPieces::None;
        }
        let piece = Piece { table: info, field: &info.key[usize::from(part.field)], part, earlier };
        earlier = piece.encode(*value, &mut full)?;
        previous_field = Some(part.field);
    }
    Ok(full)
}

fn bad_key(info: &TableInfo, what: String) -> TableError {
    TableError::BadKey { table: info.name.clone(), what }
}

fn check_priority(info: &TableInfo, priority: i32) -> Result<(), TableError> {
    let has_priority = priority > 0;
    if has_priority == info.needs_priority {
        return Ok(());
    }

    let what = if info.needs_priority {
        format!("its entries need a priority of at least 1, not {priority}")
    } else {
        format!("its entries have no priority, but {priority} was given")
    };
    Err(TableError::BadPriority { table: info.name.clone(), what })
}

/// What the earlier pieces of a wide field mean for its next piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EarlierPieces {
    /// There are none: the piece is the first of its field.
    None,
    /// They are whole values, with or without masks.
    Unconstrained,
    /// The prefix has ended.
    PrefixEnded,
    /// All pieces of an optional field have a value, or none has.
    Optional { has_value: bool },
    /// The bounds of the range differ, so those of later pieces may be in any order.
    BoundsDiffer,
}

/// A piece of a key field that is being encoded.
struct Piece<'a> {
    table: &'a TableInfo,
    field: &'a KeyField,
    part: &'a KeyPart,
    earlier: EarlierPieces,
}

impl Piece<'_> {
    /// Validates the piece's match value and adds it to `key`. Returns what that means for the field's next piece.
    fn encode(&self, value: MatchValue, key: &mut FullKey) -> Result<EarlierPieces, TableError> {
        match (value, self.field.kind) {
            (MatchValue::Exact(value), MatchKind::Exact) => self.encode_ternary(value, ones(self.part.width), key),
            (MatchValue::Lpm { value, prefix_len }, MatchKind::Lpm) => self.encode_prefix(value, prefix_len, key),
            (MatchValue::Ternary { value, mask }, MatchKind::Ternary) => self.encode_ternary(value, mask, key),
            // p4c compiles an optional field to a ternary one.
            (MatchValue::Optional(value), MatchKind::Optional | MatchKind::Ternary) => self.encode_optional(value, key),
            (MatchValue::Range { low, high }, MatchKind::Range) => self.encode_range(low, high, key),
            (value, kind) => Err(self.error(format!("{} is matched as {kind:?}, not as {value:?}", self.field.name))),
        }
    }

    fn encode_prefix(&self, value: u128, prefix_len: u32, key: &mut FullKey) -> Result<EarlierPieces, TableError> {
        let name = &self.field.name;
        let width = self.part.width;
        if prefix_len > width {
            return Err(self.error(format!("a prefix of {prefix_len} bits for {name}, which has {width}")));
        }
        if prefix_len > 0 && self.earlier == EarlierPieces::PrefixEnded {
            return Err(self.error(format!("the prefix of {name} ends in an earlier piece")));
        }

        self.check_width("value", value)?;
        let mask = ones(width) & !ones(width - prefix_len);
        if value & !mask != 0 {
            return Err(self.error(format!("bits of {name} are set after its prefix of {prefix_len} bits")));
        }

        self.pack(value, mask, prefix_len, key);
        Ok(if prefix_len < width { EarlierPieces::PrefixEnded } else { EarlierPieces::Unconstrained })
    }

    fn encode_ternary(&self, value: u128, mask: u128, key: &mut FullKey) -> Result<EarlierPieces, TableError> {
        self.check_width("value", value)?;
        self.check_width("mask", mask)?;
        if value & !mask != 0 {
            return Err(self.error(format!("bits of {} are set outside its mask", self.field.name)));
        }

        self.pack(value, mask, self.part.width, key);
        Ok(EarlierPieces::Unconstrained)
    }

    fn encode_optional(&self, value: Option<u128>, key: &mut FullKey) -> Result<EarlierPieces, TableError> {
        let presence = EarlierPieces::Optional { has_value: value.is_some() };
        if self.earlier != EarlierPieces::None && self.earlier != presence {
            return Err(self.error(format!("only some pieces of {} have a value", self.field.name)));
        }

        let mask = if value.is_some() { ones(self.part.width) } else { 0 };
        self.encode_ternary(value.unwrap_or(0), mask, key)?;
        Ok(presence)
    }

    fn encode_range(&self, low: u128, high: u128, key: &mut FullKey) -> Result<EarlierPieces, TableError> {
        self.check_width("lower bound", low)?;
        self.check_width("upper bound", high)?;

        // The bounds are ordered by the first piece in which they differ.
        let is_ordered_already = self.earlier == EarlierPieces::BoundsDiffer;
        if low > high && !is_ordered_already {
            return Err(self.error(format!("the range of {} ends before it starts", self.field.name)));
        }

        key.ranges.push((low, high));
        Ok(if low != high || is_ordered_already { EarlierPieces::BoundsDiffer } else { EarlierPieces::Unconstrained })
    }

    fn pack(&self, value: u128, mask: u128, prefix_len: u32, key: &mut FullKey) {
        // The program's own mask, if any, applies to entries and packets.
        put_wide(&mut key.value, self.part.pos, value & self.part.mask);
        put_wide(&mut key.mask, self.part.pos, mask & self.part.mask);
        key.prefix_len += prefix_len;
    }

    /// Refuses a number that is too wide for the piece. `what` names it in the error.
    fn check_width(&self, what: &str, number: u128) -> Result<(), TableError> {
        let width = self.part.width;
        if number & !ones(width) != 0 {
            return Err(self.error(format!("the {what} {number:#x} of {} does not fit {width} bits", self.field.name)));
        }
        Ok(())
    }

    fn error(&self, what: String) -> TableError {
        bad_key(self.table, what)
    }
}

/// Unpacks a key of the table `info` into match values.
pub(super) fn decode(info: &TableInfo, parts: &[KeyPart], full: &FullKey) -> Vec<MatchValue> {
    // The prefix of a packed key covers the exact fields, and then the lpm field's pieces in their order.
    let exact_fields = info.key.iter().filter(|field| field.kind == MatchKind::Exact);
    let exact_bits: u32 = exact_fields.map(|field| field.width).sum();
    let mut prefix_left = full.prefix_len.saturating_sub(exact_bits);

    let mut ranges = full.ranges.iter();
    let mut values = Vec::with_capacity(parts.len());
    for part in parts {
        let value = read_wide(&full.value, part.pos, part.width);
        let mask = read_wide(&full.mask, part.pos, part.width);
        values.push(match info.key[usize::from(part.field)].kind {
            MatchKind::Exact => MatchValue::Exact(value),
            // A table with priorities stores a prefix as a mask.
            MatchKind::Lpm if info.needs_priority => MatchValue::Lpm { value, prefix_len: mask.count_ones() },
            MatchKind::Lpm => {
                let prefix_len = prefix_left.min(part.width);
                prefix_left -= prefix_len;
                MatchValue::Lpm { value, prefix_len }
            }
            MatchKind::Ternary => MatchValue::Ternary { value, mask },
            MatchKind::Optional => MatchValue::Optional((mask != 0).then_some(value)),
            MatchKind::Range => {
                let (low, high) = ranges.next().copied().unwrap_or((0, ones(part.width)));
                MatchValue::Range { low, high }
            }
        });
    }
    values
}

/// Validates an action for the table `info`. Returns its index among the table's actions.
pub(super) fn check_action(program: &Program, info: &TableInfo, call: &ActionCall) -> Result<usize, TableError> {
    let bad_action = |what: String| TableError::BadAction { table: info.name.clone(), what };
    if info.profile.is_some() {
        return Err(bad_action("it is an indirect table: its entries name members or groups, not actions".to_owned()));
    }
    let Some(index) = info.actions.iter().position(|action| *action == call.action) else {
        let name = program.actions.get(call.action.0).map_or("of that number", |action| action.name.as_str());
        return Err(bad_action(format!("it has no action {name}")));
    };

    check_args(program, call).map_err(|error| bad_action(error.to_string()))?;
    Ok(index)
}

/// The reason why the arguments of a call do not suit its action.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArgumentError<'a> {
    #[error("{action} takes {expected} arguments, not {given}")]
    WrongCount { action: &'a str, expected: usize, given: usize },
    #[error("{value:#x} does not fit the {width} bits of {parameter} of {action}")]
    TooWide { action: &'a str, parameter: &'a str, value: u128, width: u32 },
}

/// Validates the arguments of a call. Its action must exist.
pub(super) fn check_args<'a>(program: &'a Program, call: &ActionCall) -> Result<(), ArgumentError<'a>> {
    let action = &program.actions[call.action.0];
    let expected = action.params.iter().map(|param| pieces(param.width).count()).sum();
    if call.args.len() != expected {
        return Err(ArgumentError::WrongCount { action: &action.name, expected, given: call.args.len() });
    }

    let mut args = call.args.iter();
    for param in &action.params {
        for (width, &value) in pieces(param.width).zip(&mut args) {
            if value & !ones(width) != 0 {
                return Err(ArgumentError::TooWide { action: &action.name, parameter: &param.name, value, width });
            }
        }
    }
    Ok(())
}

/// The arguments of a call as 64-bit words, the form in which a table stores them and a packet reads them.
pub(super) fn argument_words<'a>(program: &'a Program, call: &'a ActionCall) -> impl Iterator<Item = u64> + 'a {
    let mut args = &call.args[..];
    program.actions[call.action.0].params.iter().flat_map(move |param| {
        let (own, rest) = args.split_at(pieces(param.width).count().min(args.len()));
        args = rest;
        // Pieces are ordered high to low, words low to high.
        let words = own.iter().rev().flat_map(|piece| [*piece as u64, (*piece >> 64) as u64]);
        words.take(param.width.div_ceil(64).max(1) as usize)
    })
}
