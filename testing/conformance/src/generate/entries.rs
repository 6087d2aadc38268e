//! Generates P4Runtime entities from a program's P4Info: table entries, and the groups and members that they may refer
//! to. The search for test inputs in `explore` calls it. An entry is either [random](random_entry), or is [made for a
//! key](entry_for) that a frame has looked up.
//!
//! Values come from two sources, so that entries and frames often agree: the [`ConstantPool`] has the program's
//! constants, and [`Values`] has those that a frame or earlier entries contain.
//!
//! A field of 9 bits is taken for a port, and usually gets one that exists, so that frames leave the switch.

use std::collections::{BTreeMap, BTreeSet};

use dmux_p4rt::p4::config::v1::action_ref::Scope;
use dmux_p4rt::p4::config::v1::match_field::{Match, MatchType};
use dmux_p4rt::p4::config::v1::{self as info, P4Info};
use dmux_p4rt::p4::v1::entity::Entity;
use dmux_p4rt::p4::v1::field_match::{Exact, FieldMatchType, Lpm, Optional, Range, Ternary};
use dmux_p4rt::p4::v1::table_action::Type;
use dmux_p4rt::p4::v1::{
    Action, ActionProfileGroup, ActionProfileMember, FieldMatch, Replica, TableAction, TableEntry, action,
    action_profile_group,
};
use num_bigint::BigUint;

use super::{ConstantPool, PORTS};
use crate::seeded_rng::SeededRng;
use crate::stf::replication::{clone_session, multicast, replica};

/// Members and groups per action profile.
const MEMBERS: u32 = 6;
const GROUPS: u32 = 3;
/// Multicast groups and clone sessions, numbered from 1.
const REPLICATIONS: u32 = 8;
/// Width of v1model's port numbers.
const PORT_BITS: i32 = 9;

/// Entities to write before the frames, in this order: later ones refer to earlier ones.
#[derive(Debug, Default)]
pub struct Entries {
    /// Groups of the replication engine, members and groups of action profiles.
    pub first: Vec<Entity>,
    /// Table entries; the keys in each table are unique.
    pub tables: Vec<TableEntry>,
}

impl Entries {
    /// All entities in order.
    pub fn all(&self) -> impl Iterator<Item = Entity> + '_ {
        self.first.iter().cloned().chain(self.tables.iter().cloned().map(Entity::TableEntry))
    }
}

/// Values that occur in entries or in a frame, by their widths in bits.
#[derive(Debug, Default)]
pub(super) struct Values(BTreeMap<u32, Vec<u128>>);

impl Values {
    /// Adds a value. The frame generator uses fields of at most 128 bits.
    pub(super) fn add(&mut self, width: u32, bytes: &[u8]) {
        if width > 128 {
            return;
        }
        let value = bytes.iter().fold(0, |n, byte| n << 8 | u128::from(*byte));
        let known = self.0.entry(width).or_default();
        if !known.contains(&value) {
            known.push(value);
        }
    }

    /// A random value of a width, if there is any.
    pub(super) fn pick(&self, width: u32, rng: &mut SeededRng) -> Option<u128> {
        self.0.get(&width).and_then(|known| rng.pick(known).copied())
    }

    /// Adds the keys and arguments of an entry.
    pub(super) fn learn(&mut self, info: &P4Info, entry: &TableEntry) {
        let Some(table) = info.tables.iter().find(|t| id(t.preamble.as_ref()) == entry.table_id) else { return };
        for field in &table.match_fields {
            let given = entry.r#match.iter().find(|m| m.field_id == field.id).and_then(|m| m.field_match_type.as_ref());
            let bytes = match given {
                Some(FieldMatchType::Exact(m)) => &m.value,
                Some(FieldMatchType::Lpm(m)) => &m.value,
                Some(FieldMatchType::Ternary(m)) => &m.value,
                Some(FieldMatchType::Range(m)) => &m.low,
                Some(FieldMatchType::Optional(m)) => &m.value,
                _ => continue,
            };
            self.add(field.bitwidth.unsigned_abs(), bytes);
        }

        let Some(Type::Action(call)) = entry.action.as_ref().and_then(|a| a.r#type.as_ref()) else { return };
        let Some(action) = info.actions.iter().find(|a| id(a.preamble.as_ref()) == call.action_id) else { return };
        for (param, given) in action.params.iter().zip(&call.params) {
            self.add(param.bitwidth.unsigned_abs(), &given.value);
        }
    }
}

/// Entities that table entries may refer to: multicast groups and clone sessions (if the program uses them), members
/// and groups of action profiles.
pub(super) fn prerequisites(info: &P4Info, pool: &ConstantPool, replication: bool, rng: &mut SeededRng) -> Vec<Entity> {
    let mut all = Vec::new();
    if replication {
        for n in 1..=REPLICATIONS {
            all.push(multicast(n, replicas(3, rng)));
            all.push(clone_session(n, replicas(1, rng)));
        }
    }
    for profile in &info.action_profiles {
        profile_entries(info, profile, pool, rng, &mut all);
    }
    all
}

/// Replicas to at most `most` different ports.
fn replicas(most: usize, rng: &mut SeededRng) -> Vec<Replica> {
    let ports: BTreeSet<u16> = (0..most).map(|_| random_port(rng)).collect();
    ports.into_iter().zip(1..).map(|(port, rid)| replica(rid, port)).collect()
}

fn random_port(rng: &mut SeededRng) -> u16 {
    rng.pick(&PORTS).copied().unwrap_or(0)
}

/// The id of an object of the P4Info.
pub(super) fn id(preamble: Option<&info::Preamble>) -> u32 {
    preamble.map_or(0, |p| p.id)
}

/// A call of one of the actions with these ids. Its arguments are often taken from `known_values`.
fn random_call(
    info: &P4Info,
    ids: &[u32],
    known_values: &Values,
    pool: &ConstantPool,
    rng: &mut SeededRng,
) -> Option<Action> {
    let action_id = *rng.pick(ids)?;
    let action = info.actions.iter().find(|action| id(action.preamble.as_ref()) == action_id)?;

    let mut params = Vec::new();
    for param in &action.params {
        let width = param.bitwidth.unsigned_abs();
        let value = if param.bitwidth == PORT_BITS && !rng.one_in(8) {
            random_port(rng).into()
        } else if rng.one_in(2)
            && let Some(known) = known_values.pick(width, rng)
        {
            known.into()
        } else {
            wide_value(width, pool, rng)
        };
        params.push(action::Param { param_id: param.id, value: value.to_bytes_be() });
    }
    Some(Action { action_id, params })
}

/// A value of any width, concatenated from values of 128 bits.
fn wide_value(width: u32, pool: &ConstantPool, rng: &mut SeededRng) -> BigUint {
    let mut value = BigUint::from(pool.value(width.min(128), rng));
    let mut left = width.saturating_sub(128);
    while left > 0 {
        value = value << 128 | BigUint::from(pool.value(128, rng));
        left = left.saturating_sub(128);
    }
    value & all_ones(width)
}

fn all_ones(width: u32) -> BigUint {
    (BigUint::from(1u8) << width) - 1u8
}

/// The ids of the actions that a table's entries may have.
fn entry_actions(table: &info::Table) -> Vec<u32> {
    table.action_refs.iter().filter(|a| a.scope != Scope::DefaultOnly as i32).map(|a| a.id).collect()
}

/// Adds the members of an action profile to `all`, and its groups if it has a selector.
fn profile_entries(
    info: &P4Info,
    profile: &info::ActionProfile,
    pool: &ConstantPool,
    rng: &mut SeededRng,
    all: &mut Vec<Entity>,
) {
    let action_profile_id = id(profile.preamble.as_ref());
    let table = info.tables.iter().find(|t| t.implementation_id == action_profile_id);
    let Some(ids) = table.map(entry_actions) else { return };

    for member_id in 1..=MEMBERS {
        let action = random_call(info, &ids, &Values::default(), pool, rng);
        all.push(Entity::ActionProfileMember(ActionProfileMember { action_profile_id, member_id, action }));
    }

    if !profile.with_selector {
        return;
    }
    for group_id in 1..=GROUPS {
        let members: BTreeSet<u32> = (0..3).map(|_| 1 + rng.below(MEMBERS as usize) as u32).collect();
        let member = |member_id| action_profile_group::Member { member_id, weight: 1, ..Default::default() };
        all.push(Entity::ActionProfileGroup(ActionProfileGroup {
            action_profile_id,
            group_id,
            members: members.into_iter().map(member).collect(),
            max_size: 0,
        }));
    }
}

/// A random entry of a table; `None` if the table accepts none.
pub(super) fn random_entry(
    info: &P4Info,
    table: &info::Table,
    pool: &ConstantPool,
    rng: &mut SeededRng,
) -> Option<TableEntry> {
    let mut fields = Vec::new();
    for field in &table.match_fields {
        let matched = random_match(field, pool, rng).ok()?;
        fields.extend(matched.map(|matched| FieldMatch { field_id: field.id, field_match_type: Some(matched) }));
    }
    entry(info, table, fields, &Values::default(), pool, rng)
}

/// An entry that matches a key. Its arguments are often values of `known_values`.
pub(super) fn entry_for(
    info: &P4Info,
    table: &info::Table,
    key: &[BigUint],
    known_values: &Values,
    pool: &ConstantPool,
    rng: &mut SeededRng,
) -> Option<TableEntry> {
    let mut fields = Vec::new();
    for (field, value) in table.match_fields.iter().zip(key) {
        let matched = match_for(field, value, rng).ok()?;
        fields.extend(matched.map(|matched| FieldMatch { field_id: field.id, field_match_type: Some(matched) }));
    }
    entry(info, table, fields, known_values, pool, rng)
}

/// An entry with these matches, a random action and a random priority.
fn entry(
    info: &P4Info,
    table: &info::Table,
    fields: Vec<FieldMatch>,
    known_values: &Values,
    pool: &ConstantPool,
    rng: &mut SeededRng,
) -> Option<TableEntry> {
    // An entry that matches everything would hide all others.
    if fields.is_empty() {
        return None;
    }

    let action = if table.implementation_id == 0 {
        Type::Action(random_call(info, &entry_actions(table), known_values, pool, rng)?)
    } else {
        let profile =
            info.action_profiles.iter().find(|profile| id(profile.preamble.as_ref()) == table.implementation_id);
        if profile.is_some_and(|profile| profile.with_selector) && rng.one_in(2) {
            Type::ActionProfileGroupId(1 + rng.below(GROUPS as usize) as u32)
        } else {
            Type::ActionProfileMemberId(1 + rng.below(MEMBERS as usize) as u32)
        }
    };

    let mut kinds = table.match_fields.iter().map(match_kind);
    let needs_priority = kinds.any(|kind| matches!(kind, MatchType::Ternary | MatchType::Range | MatchType::Optional));
    Some(TableEntry {
        table_id: id(table.preamble.as_ref()),
        r#match: fields,
        priority: if needs_priority { 1 + rng.below(1000) as i32 } else { 0 },
        action: Some(TableAction { r#type: Some(action) }),
        ..Default::default()
    })
}

/// A field has a match kind that P4Runtime does not define.
struct UnsupportedKind;

/// A match of a field that includes the value. `None` is a wildcard, which P4Runtime writes by omitting the field.
fn match_for(
    field: &info::MatchField,
    value: &BigUint,
    rng: &mut SeededRng,
) -> Result<Option<FieldMatchType>, UnsupportedKind> {
    let width = field.bitwidth.unsigned_abs();
    let is_exact = rng.one_in(2);
    let ignored_bits = if is_exact { 0 } else { rng.below(width as usize / 2 + 1) as u32 };
    let upper_part = value >> ignored_bits << ignored_bits;

    let matched = match match_kind(field) {
        MatchType::Exact => Some(FieldMatchType::Exact(Exact { value: value.to_bytes_be() })),
        MatchType::Lpm => prefix(value, width, ignored_bits),
        MatchType::Ternary if rng.one_in(3) => None,
        MatchType::Ternary => Some(ternary(&upper_part, &(all_ones(width) >> ignored_bits << ignored_bits))),
        MatchType::Range => {
            let high = if is_exact { value.clone() } else { (value + 2u8).min(all_ones(width)) };
            range(&upper_part, &high, width)
        }
        MatchType::Optional if is_exact => Some(FieldMatchType::Optional(Optional { value: value.to_bytes_be() })),
        MatchType::Optional => None,
        MatchType::Unspecified => return Err(UnsupportedKind),
    };
    Ok(matched)
}

fn ternary(value: &BigUint, mask: &BigUint) -> FieldMatchType {
    FieldMatchType::Ternary(Ternary { value: value.to_bytes_be(), mask: mask.to_bytes_be() })
}

/// `None` (any value) if the range has all values of this width.
fn range(low: &BigUint, high: &BigUint, width: u32) -> Option<FieldMatchType> {
    if *low == BigUint::ZERO && *high == all_ones(width) {
        return None;
    }
    Some(FieldMatchType::Range(Range { low: low.to_bytes_be(), high: high.to_bytes_be() }))
}

/// A prefix of a value without its last `ignored_bits` bits. `None` (any value) if nothing is left, and for a key whose
/// width is not a multiple of 8, because BMv2 counts such a prefix from the start of a whole byte and compares fewer
/// bits.
fn prefix(value: &BigUint, width: u32, ignored_bits: u32) -> Option<FieldMatchType> {
    let prefix_len = width.checked_sub(ignored_bits).filter(|len| *len > 0 && width.is_multiple_of(8))?;
    let value = (value >> ignored_bits << ignored_bits).to_bytes_be();
    Some(FieldMatchType::Lpm(Lpm { value, prefix_len: prefix_len.cast_signed() }))
}

fn match_kind(field: &info::MatchField) -> MatchType {
    match field.r#match {
        Some(Match::MatchType(kind)) => MatchType::try_from(kind).unwrap_or(MatchType::Unspecified),
        _ => MatchType::Unspecified,
    }
}

/// A random match of a field. `None` is a wildcard.
fn random_match(
    field: &info::MatchField,
    pool: &ConstantPool,
    rng: &mut SeededRng,
) -> Result<Option<FieldMatchType>, UnsupportedKind> {
    let width = field.bitwidth.unsigned_abs();
    let takes_port = width == PORT_BITS.unsigned_abs() && !rng.one_in(4);
    let value = if takes_port { random_port(rng).into() } else { wide_value(width, pool, rng) };
    let is_wildcard = rng.one_in(3);

    let matched = match match_kind(field) {
        MatchType::Exact => Some(FieldMatchType::Exact(Exact { value: value.to_bytes_be() })),
        MatchType::Lpm => {
            let ignored_bits = if rng.one_in(2) { 0 } else { rng.below(width as usize + 1) as u32 };
            prefix(&value, width, ignored_bits)
        }
        MatchType::Ternary => {
            let mask = if rng.one_in(2) { all_ones(width) } else { wide_value(width, pool, rng) };
            if is_wildcard || mask == BigUint::ZERO { None } else { Some(ternary(&(value & &mask), &mask)) }
        }
        MatchType::Range => {
            let other = wide_value(width, pool, rng);
            let (low, high) = if value <= other { (value, other) } else { (other, value) };
            if is_wildcard { None } else { range(&low, &high, width) }
        }
        MatchType::Optional if is_wildcard => None,
        MatchType::Optional => Some(FieldMatchType::Optional(Optional { value: value.to_bytes_be() })),
        MatchType::Unspecified => return Err(UnsupportedKind),
    };
    Ok(matched)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_are_those_that_mean_the_same_to_bmv2() {
        let made = |value: u32, width, ignored_bits| match prefix(&value.into(), width, ignored_bits) {
            Some(FieldMatchType::Lpm(lpm)) => Some((lpm.value, lpm.prefix_len)),
            _ => None,
        };
        assert_eq!(made(0xabcd, 16, 4), Some((vec![0xab, 0xc0], 12)));
        assert_eq!(made(0xabcd, 16, 16), None);
        assert_eq!(made(0xff000, 20, 8), None);
    }
}
