//! The members of parser value sets. A value set is P4's way to let a control plane write cases of a parser's `select`,
//! such as the UDP ports of a tunnel protocol. The control plane replaces all members of a set at once, and the
//! `select` asks whether any member matches its key.
//!
//! Members and keys have one value for each of the [`pieces`] of each field: a field of more than 128 bits has several.

use std::sync::Arc;

use parking_lot::RwLock;

use super::Dataplane;
use crate::entry::MatchValue;
use crate::error::TableError;
use crate::info::ValueSetInfo;
use crate::numbers::{RangeComparison, ones, pieces};

/// The members of a value set. Each has one value for each field.
type Members = Arc<[Vec<MatchValue>]>;

/// A parser value set.
#[derive(Debug)]
pub(crate) struct ValueSet(RwLock<Members>);

impl Default for ValueSet {
    fn default() -> Self {
        Self(RwLock::new(Members::from([])))
    }
}

impl ValueSet {
    fn members(&self) -> Members {
        Arc::clone(&self.0.read())
    }

    /// Removes all members.
    pub(crate) fn clear(&self) {
        *self.0.write() = Members::from([]);
    }

    /// Whether a member matches this key, which has the [`pieces`] of fields of those widths.
    pub(crate) fn contains(&self, widths: &[u32], key: &[u128]) -> bool {
        let members = self.0.read();
        members.iter().any(|member| member.len() == key.len() && matches(member, widths, key))
    }
}

/// Whether a member matches a key with fields of these widths.
fn matches(member: &[MatchValue], widths: &[u32], key: &[u128]) -> bool {
    let mut pairs = member.iter().zip(key);
    for width in widths {
        let mut range = RangeComparison::default();
        for (expected, &piece) in pairs.by_ref().take(pieces(*width).count()) {
            let is_match = match *expected {
                MatchValue::Exact(value) => piece == value,
                MatchValue::Ternary { value, mask } => piece & mask == value,
                MatchValue::Range { low, high } => range.accepts_piece(piece, low, high),
                MatchValue::Optional(value) => value.is_none_or(|value| piece == value),
                // Prefixes are stored as masks.
                MatchValue::Lpm { .. } => false,
            };
            if !is_match {
                return false;
            }
        }
    }
    true
}

/// Refuses a member unless it has a valid value for each piece of each field.
fn check_member(info: &ValueSetInfo, member: &[MatchValue]) -> Result<(), TableError> {
    let bad_key = |what: String| TableError::BadKey { table: info.name.clone(), what };
    let expected: usize = info.widths.iter().map(|width| pieces(*width).count()).sum();
    if member.len() != expected {
        return Err(bad_key(format!("{} values where a member has {expected}", member.len())));
    }

    let mut values = member.iter();
    for field_width in &info.widths {
        // The bounds of a range are ordered by the first piece in which they differ.
        let mut bounds_differ = false;
        for (width, piece) in pieces(*field_width).zip(&mut values) {
            let max = ones(width);
            let is_valid = match *piece {
                MatchValue::Exact(value) | MatchValue::Optional(Some(value)) => value <= max,
                MatchValue::Ternary { value, mask } => mask <= max && value & !mask == 0,
                MatchValue::Range { low, high } => {
                    let is_ordered = low <= high || bounds_differ;
                    bounds_differ |= low != high;
                    is_ordered && low <= max && high <= max
                }
                MatchValue::Optional(None) => true,
                MatchValue::Lpm { .. } => false,
            };
            if !is_valid {
                return Err(bad_key(format!("{piece:?} is not a value of {width} bits")));
            }
        }
    }
    Ok(())
}

impl Dataplane {
    /// The members of the value set with this index in [`Program::value_sets`](crate::Program::value_sets).
    ///
    /// # Errors
    /// There is no such value set.
    pub fn value_set(&self, set: usize) -> Result<Vec<Vec<MatchValue>>, TableError> {
        let found = self.value_sets.get(set).ok_or(TableError::NoSuchObject { kind: "value set", index: set })?;
        Ok(found.members().to_vec())
    }

    /// Replaces all members of a value set. Each has one value for each of
    /// [`ValueSetInfo::widths`](crate::ValueSetInfo::widths) ([`pieces`]). A prefix is given as a value and a
    /// mask.
    ///
    /// # Errors
    /// There is no such value set, there are too many members, or a member is invalid. The set is unchanged then.
    pub fn set_value_set(&self, set: usize, members: Vec<Vec<MatchValue>>) -> Result<(), TableError> {
        let found = self.value_sets.get(set).ok_or(TableError::NoSuchObject { kind: "value set", index: set })?;
        let info = &self.program.value_sets[set];
        if members.len() > info.max_size {
            return Err(TableError::Full { table: info.name.clone(), capacity: info.max_size });
        }
        for member in &members {
            check_member(info, member)?;
        }

        *found.0.write() = members.into();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fields of 200 bits (in pieces of 72 and 128) and of 8 bits.
    #[test]
    fn a_member_in_pieces_is_compared_as_a_whole() {
        let widths = [200, 8];
        let is = |member: [MatchValue; 3], key: [u128; 3]| matches(&member, &widths, &key);
        let exact = [MatchValue::Exact(1), MatchValue::Exact(2), MatchValue::Exact(3)];
        assert!(is(exact, [1, 2, 3]));
        assert!(!is(exact, [0, 2, 3]) && !is(exact, [1, 0, 3]) && !is(exact, [1, 2, 0]));
        let range = |low, high| MatchValue::Range { low, high };
        let ranges = [range(1, 3), range(7, 5), range(2, 4)];
        for (key, inside) in [
            ([1, 7, 2], true),
            ([1, 6, 2], false),
            ([2, 0, 3], true),
            ([2, u128::MAX, 3], true),
            ([3, 5, 4], true),
            ([3, 6, 4], false),
            // The pieces of the next field are compared separately.
            ([2, 0, 1], false),
            ([2, 0, 5], false),
        ] {
            assert_eq!(is(ranges, key), inside, "{key:?}");
        }
    }
}
