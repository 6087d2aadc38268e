//! Translates the commands of packet tests, which name tables, fields and actions, to P4Runtime messages, which have
//! ids. The runner of tests calls it. As in p4c's runner, a test may give only the last part of a name.

use anyhow::{Context, Result, bail, ensure};
use dmux_p4rt::bytestring::canonical;
use dmux_p4rt::p4::config::v1::match_field::{Match, MatchType};
use dmux_p4rt::p4::config::v1::{ActionProfile, MatchField, P4Info, Preamble, Table};
use dmux_p4rt::p4::v1::field_match::{Exact, FieldMatchType, Lpm, Optional, Range, Ternary};
use dmux_p4rt::p4::v1::table_action::Type;
use dmux_p4rt::p4::v1::{Action, FieldMatch, TableAction, TableEntry, action};

use super::number;
use super::parse::{Call, EntryAction, Key, Value};

/// Finds an object by its name, or by a unique last part of it. `kind` is for messages, and `preamble` gives an
/// object's name.
pub fn find<'a, T>(kind: &str, name: &str, all: &'a [T], preamble: impl Fn(&T) -> Option<&Preamble>) -> Result<&'a T> {
    let named = || all.iter().filter_map(|object| Some((&preamble(object)?.name, object)));
    if let Some((_, object)) = named().find(|(full_name, _)| *full_name == name) {
        return Ok(object);
    }

    // Whole components of a name come before any other ending.
    for ending in [format!(".{name}"), name.to_owned()] {
        let found: Vec<_> = named().filter(|(full_name, _)| full_name.ends_with(&ending)).collect();
        match found[..] {
            [] => {}
            [(_, object)] => return Ok(object),
            _ => bail!("the P4Info has several {kind}s whose name ends in {name}"),
        }
    }
    bail!("the P4Info has no {kind} {name}")
}

/// The id of an object.
pub fn id(preamble: Option<&Preamble>) -> u32 {
    preamble.map_or(0, |p| p.id)
}

/// The table of this name.
pub fn table<'a>(info: &'a P4Info, name: &str) -> Result<&'a Table> {
    find("table", name, &info.tables, |t| t.preamble.as_ref())
}

/// The action profile of this name.
pub fn profile<'a>(info: &'a P4Info, name: &str) -> Result<&'a ActionProfile> {
    find("action profile", name, &info.action_profiles, |p| p.preamble.as_ref())
}

/// The entry of an `add` command.
pub fn entry(info: &P4Info, name: &str, priority: Option<i32>, keys: &[Key], does: &EntryAction) -> Result<TableEntry> {
    let table = table(info, name)?;
    let mut fields = Vec::new();
    let mut is_used = vec![false; keys.len()];
    for field in &table.match_fields {
        let mut given = None;
        if let Some(position) = keys.iter().position(|(key, _)| is_named(field, key, &table.match_fields)) {
            is_used[position] = true;
            given = Some(&keys[position].1);
        }
        if let Some(value) = field_match(field, given).with_context(|| format!("key field {}", field.name))? {
            fields.push(FieldMatch { field_id: field.id, field_match_type: Some(value) });
        }
    }
    if let Some(stray) = is_used.iter().position(|is_used| !is_used) {
        bail!("table {name} has no key field {}", keys[stray].0);
    }

    let action = match does {
        EntryAction::Action(call) => Type::Action(action(info, &table_actions(table), call)?),
        EntryAction::Member(id) => Type::ActionProfileMemberId(*id),
        EntryAction::Group(id) => Type::ActionProfileGroupId(*id),
    };

    let mut kinds = table.match_fields.iter().map(kind);
    let needs_priority = kinds.any(|kind| matches!(kind, MatchType::Ternary | MatchType::Range | MatchType::Optional));
    Ok(TableEntry {
        table_id: id(table.preamble.as_ref()),
        r#match: fields,
        // P4Runtime's priorities begin at 1, those of the tests at 0.
        priority: if needs_priority { priority.unwrap_or(0).saturating_add(1) } else { 0 },
        action: Some(TableAction { r#type: Some(action) }),
        ..Default::default()
    })
}

/// The default entry of a `setdefault` command.
pub fn default_entry(info: &P4Info, name: &str, call: &Call) -> Result<TableEntry> {
    let table = table(info, name)?;
    let action = action(info, &table_actions(table), call)?;
    Ok(TableEntry {
        table_id: id(table.preamble.as_ref()),
        action: Some(TableAction { r#type: Some(Type::Action(action)) }),
        is_default_action: true,
        ..Default::default()
    })
}

fn table_actions(table: &Table) -> Vec<u32> {
    table.action_refs.iter().map(|a| a.id).collect()
}

/// The actions that the tables of an action profile support.
pub fn profile_actions(info: &P4Info, profile: &ActionProfile) -> Vec<u32> {
    let tables = info.tables.iter().filter(|t| profile.table_ids.contains(&id(t.preamble.as_ref())));
    tables.flat_map(|t| t.action_refs.iter().map(|a| a.id)).collect()
}

/// A call of one of the actions in `among`.
pub fn action(info: &P4Info, among: &[u32], call: &Call) -> Result<Action> {
    let actions: Vec<_> = info.actions.iter().filter(|a| among.contains(&id(a.preamble.as_ref()))).collect();
    let action = find("action", &call.name, &actions, |a| a.preamble.as_ref())?;
    if let Some((stray, _)) = call.args.iter().find(|(name, _)| action.params.iter().all(|p| p.name != *name)) {
        bail!("action {} has no parameter {stray}", call.name);
    }

    let mut params = Vec::new();
    for param in &action.params {
        let given = call.args.iter().find(|(name, _)| *name == param.name);
        let (_, text) = given.with_context(|| format!("action {} needs the argument {}", call.name, param.name))?;
        params.push(action::Param { param_id: param.id, value: number::exact(text)? });
    }
    Ok(Action { action_id: id(action.preamble.as_ref()), params })
}

fn kind(field: &MatchField) -> MatchType {
    match &field.r#match {
        Some(Match::MatchType(kind)) => MatchType::try_from(*kind).unwrap_or(MatchType::Unspecified),
        _ => MatchType::Unspecified,
    }
}

/// Whether the `key` of a test refers to this field, among `all` fields of its table. The rules are p4c's:
///
/// - `h$1.f` means `h[1].f`, and `valid` means `$valid$`, the validity of a header.
/// - The last part of a name is enough, unless some field has the key as its complete name.
fn is_named(field: &MatchField, key: &str, all: &[MatchField]) -> bool {
    let key = unescape(key);
    let forms = [key.clone(), format!("{key}$"), format!("{key}.$valid$"), valid(&key)];
    if let Some(whole) = all.iter().find(|f| forms.contains(&f.name)) {
        return whole.id == field.id;
    }

    // The last match counts, as in p4c's runner.
    all.iter().rev().find(|any| is_last_part(&key, &any.name)).is_some_and(|last| last.id == field.id)
}

fn is_last_part(key: &str, name: &str) -> bool {
    name.ends_with(&format!(".{key}"))
        || name.ends_with(&format!(".{key}$"))
        || (key == "valid" && name.ends_with("$valid$"))
}

/// Converts `h.valid` to `h.$valid$`. The result is empty for other keys.
fn valid(key: &str) -> String {
    key.strip_suffix(".valid").map_or_else(String::new, |header| format!("{header}.$valid$"))
}

/// Converts `extra$0.h` to `extra[0].h`.
fn unescape(key: &str) -> String {
    let Some((before, after)) = key.rsplit_once('$') else { return key.to_owned() };
    let digits = after.chars().take_while(char::is_ascii_digit).count();
    if digits == 0 { key.to_owned() } else { format!("{before}[{}]{}", &after[..digits], &after[digits..]) }
}

/// The match of a field; `None` for any value, which P4Runtime expresses by leaving the field out.
///
/// A hexadecimal, octal or binary number may have `*` for digits. Its other digits give the mask or the prefix length,
/// so `0x0a**` is a prefix of 8 bits. A decimal number is compared with the whole field.
fn field_match(field: &MatchField, given: Option<&Value>) -> Result<Option<FieldMatchType>> {
    let width = field.bitwidth.unsigned_abs();
    let given = given.filter(|value| !matches!(value, Value::Number(text) if text == "*"));
    Ok(match (kind(field), given) {
        (MatchType::Lpm | MatchType::Ternary | MatchType::Range | MatchType::Optional, None) => None,

        // An exact field cannot be left out, so 0 stands in for it.
        (MatchType::Exact, None) => Some(FieldMatchType::Exact(Exact { value: vec![0] })),
        (MatchType::Exact, Some(Value::Number(text))) => {
            Some(FieldMatchType::Exact(Exact { value: number::exact(text)? }))
        }

        (MatchType::Lpm, Some(Value::Prefix(text, prefix))) => lpm(&number::exact(text)?, *prefix, width),
        (MatchType::Lpm, Some(Value::Number(text))) => {
            let masked = number::masked(text)?;
            lpm(&masked.value, if masked.decimal { width } else { masked.significant_bits.min(width) }, width)
        }

        (MatchType::Ternary, Some(Value::Number(text))) => {
            let masked = number::masked(text)?;
            ternary(&masked.value, if masked.decimal { number::ones(width) } else { masked.mask })
        }
        (MatchType::Ternary, Some(Value::Mask(value, mask))) => ternary(&number::exact(value)?, number::exact(mask)?),
        (MatchType::Ternary, Some(Value::Prefix(value, prefix))) => {
            ternary(&number::exact(value)?, number::prefix_mask(*prefix, width))
        }

        (MatchType::Range, Some(Value::Range(low, high))) => {
            let low = number::exact(low)?;
            let high = number::exact(high)?;
            let has_all_values = low == [0] && high == number::ones(width);
            if has_all_values { None } else { Some(FieldMatchType::Range(Range { low, high })) }
        }
        (MatchType::Range, Some(Value::Number(text))) => {
            let value = number::exact(text)?;
            Some(FieldMatchType::Range(Range { low: value.clone(), high: value }))
        }

        (MatchType::Optional, Some(Value::Number(text))) => {
            Some(FieldMatchType::Optional(Optional { value: number::exact(text)? }))
        }
        (MatchType::Unspecified, _) => bail!("a match kind that P4Runtime does not define"),
        (kind, Some(value)) => bail!("{value:?} is not a value for a match of kind {kind:?}"),
    })
}

fn lpm(value: &[u8], prefix: u32, width: u32) -> Option<FieldMatchType> {
    // Tests contain non-zero bits after the prefix, which P4Runtime does not allow (1.4 §9.1.1).
    let value = number::and(value, &number::prefix_mask(prefix, width));
    if prefix == 0 { None } else { Some(FieldMatchType::Lpm(Lpm { value, prefix_len: prefix.cast_signed() })) }
}

fn ternary(value: &[u8], mask: Vec<u8>) -> Option<FieldMatchType> {
    let mask = canonical(&mask).to_vec();
    let value = number::and(value, &mask);
    if mask == [0] { None } else { Some(FieldMatchType::Ternary(Ternary { value, mask })) }
}

/// One member of a value set.
pub fn value_set_member(fields: &[MatchField], value: &Value) -> Result<Vec<FieldMatch>> {
    ensure!(fields.len() == 1, "value sets of several fields cannot be written here");
    let matched = field_match(&fields[0], Some(value))?;
    Ok(matched.map(|m| FieldMatch { field_id: fields[0].id, field_match_type: Some(m) }).into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(id: u32, name: &str, bits: i32, kind: MatchType) -> MatchField {
        MatchField {
            id,
            name: name.to_owned(),
            bitwidth: bits,
            r#match: Some(Match::MatchType(kind as i32)),
            ..Default::default()
        }
    }

    #[test]
    fn keys_are_named_as_p4c_names_them() {
        let all = [
            field(1, "hdr.a.f", 8, MatchType::Exact),
            field(2, "extra[0].h", 16, MatchType::Ternary),
            field(3, "hdr.b.$valid$", 1, MatchType::Exact),
            field(4, "f", 8, MatchType::Exact),
        ];
        let meant = |key: &str| all.iter().find(|f| is_named(f, key, &all)).map(|f| f.id);
        assert_eq!(meant("hdr.a.f"), Some(1));
        assert_eq!(meant("a.f"), Some(1));
        assert_eq!(meant("f"), Some(4), "a whole name comes before the end of one");
        assert_eq!(meant("extra$0.h"), Some(2));
        for key in ["hdr.b.valid", "hdr.b.$valid", "b.$valid", "hdr.b", "valid"] {
            assert_eq!(meant(key), Some(3), "{key}");
        }
        assert_eq!(meant("g"), None);
    }

    #[test]
    fn values_become_canonical_matches() {
        let number = |text: &str| Value::Number(text.to_owned());
        let lpm = field(1, "a", 32, MatchType::Lpm);
        let prefix = Value::Prefix("0x0a0102ff".to_owned(), 24);
        let want = FieldMatchType::Lpm(Lpm { value: vec![0x0a, 1, 2, 0], prefix_len: 24 });
        assert_eq!(field_match(&lpm, Some(&prefix)).unwrap(), Some(want.clone()));
        assert_eq!(field_match(&lpm, Some(&number("0x0a0102**"))).unwrap(), Some(want));
        assert_eq!(field_match(&lpm, None).unwrap(), None);
        let ternary = field(1, "a", 16, MatchType::Ternary);
        let want = |value: &[u8], mask: &[u8]| {
            Some(FieldMatchType::Ternary(Ternary { value: value.to_vec(), mask: mask.to_vec() }))
        };
        assert_eq!(field_match(&ternary, Some(&number("0x12**"))).unwrap(), want(&[0x12, 0], &[0xff, 0]));
        assert_eq!(field_match(&ternary, Some(&number("5"))).unwrap(), want(&[5], &[0xff, 0xff]));
        assert_eq!(field_match(&ternary, Some(&number("*"))).unwrap(), None);
        let range = field(1, "a", 8, MatchType::Range);
        let bounds = |low: &str, high: &str| Value::Range(low.to_owned(), high.to_owned());
        assert_eq!(field_match(&range, Some(&bounds("0", "255"))).unwrap(), None);
        assert!(field_match(&range, Some(&bounds("1", "255"))).unwrap().is_some());
        assert!(field_match(&range, Some(&prefix)).is_err());
    }
}
