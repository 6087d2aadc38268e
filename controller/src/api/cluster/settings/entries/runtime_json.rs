//! Reads the runtime JSON of p4lang/tutorials, such as `s1-runtime.json`, so that `dmux apply` takes those files as
//! they are. Its entries become the same `UserEntry` values as those in TOML. Pure.

use std::collections::BTreeMap;

use dmux_api::v1;
use dmux_p4rt::p4info::{MatchKind, Table};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::super::error::{Fault, SettingsError};
use super::super::place::Place;
use crate::internal::user_tables::{ActionCall, EntryKey, NamedValues, Program, Replica, UserEntry};

/// Whether a file is JSON. No file in TOML begins with a brace.
pub(in super::super) fn is_runtime_json(file: &v1::SettingsFile) -> bool {
    file.text.trim_start().starts_with('{')
}

/// The whole file. Each entry stays a slice of its text until it is read, because the slice gives the line for an
/// error.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuntimeFile<'a> {
    /// This field and the next two name the P4 program. They are ignored, because a controller takes the program from
    /// its own configuration.
    #[serde(rename = "target")]
    _target: Option<IgnoredAny>,
    #[serde(rename = "p4info")]
    _p4info: Option<IgnoredAny>,
    #[serde(rename = "bmv2_json")]
    _program: Option<IgnoredAny>,
    #[serde(default, borrow)]
    table_entries: Vec<&'a RawValue>,
    #[serde(default, borrow)]
    multicast_group_entries: Vec<&'a RawValue>,
    #[serde(default, borrow)]
    clone_session_entries: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TableEntry<'a> {
    table: String,
    #[serde(default, borrow, rename = "match")]
    matches: Option<BTreeMap<String, &'a RawValue>>,
    priority: Option<u32>,
    #[serde(default)]
    default_action: bool,
    action_name: String,
    #[serde(default, borrow)]
    action_params: BTreeMap<String, &'a RawValue>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupEntry {
    multicast_group_id: u32,
    replicas: Vec<ReplicaEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplicaEntry {
    egress_port: u32,
    instance: u32,
}

/// Passes each entry to `add`, up to the first error.
pub(super) fn read<'a>(
    file: &'a v1::SettingsFile,
    program: Program<'_>,
    mut add: impl FnMut(Place<'a>, UserEntry) -> Result<(), SettingsError>,
) -> Result<(), SettingsError> {
    // serde_json returns slices of the file's text, so a part's address gives its offset.
    let place_of = |part: &str| Place::new(file, part.as_ptr().addr() - file.text.as_ptr().addr());
    let runtime: RuntimeFile<'_> = parse(&file.text, place_of(&file.text))?;
    if let Some(session) = runtime.clone_session_entries.first() {
        return Err(place_of(session.get()).error(Fault::CloneSession));
    }

    for text in runtime.table_entries {
        let place = place_of(text.get());
        let entry = table_entry(parse(text.get(), place)?, program).map_err(|why| place.error(why))?;
        add(place, entry)?;
    }
    for text in runtime.multicast_group_entries {
        let place = place_of(text.get());
        let GroupEntry { multicast_group_id: group, replicas } = parse(text.get(), place)?;
        let replicas =
            replicas.iter().map(|copy| Replica { port: copy.egress_port, instance: copy.instance }).collect();
        add(place, UserEntry { key: EntryKey::MulticastGroup { group }, action: None, rates: None, replicas })?;
    }
    Ok(())
}

/// Parses a part of the file that begins at `start`. serde_json counts its lines from there.
fn parse<'a, T: Deserialize<'a>>(text: &'a str, start: Place<'_>) -> Result<T, SettingsError> {
    serde_json::from_str(text).map_err(|error| {
        let before: usize = text.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
        let message = error.to_string();
        let cause = message.rsplit_once(" at line ").map_or(message.as_str(), |(cause, _)| cause);
        start.plus(before).error(Fault::other(cause))
    })
}

fn table_entry(written: TableEntry<'_>, program: Program<'_>) -> Result<UserEntry, Fault> {
    let table = program.table(&written.table).map_err(Fault::other)?;
    let mut matches = NamedValues::new();
    for (name, value) in written.matches.unwrap_or_default() {
        matches.push((name.clone(), pattern(table, &name, value)?));
    }

    let priority = written.priority.unwrap_or(0);
    let key = if written.default_action {
        if !matches.is_empty() || priority != 0 {
            return Err(Fault::DefaultWithKeyInJson);
        }
        EntryKey::DefaultAction { table: written.table }
    } else {
        EntryKey::Table { table: written.table, matches, priority }
    };

    let params = written.action_params.into_iter().map(|(name, value)| (name, scalar(value))).collect();
    let action = ActionCall { name: written.action_name, params };
    Ok(UserEntry { key, action: Some(action), rates: None, replicas: Vec::new() })
}

/// A field's value in dmux's spelling. What a pair means depends on the field's match kind.
fn pattern(table: &Table, name: &str, value: &RawValue) -> Result<String, Fault> {
    let kind = Program::field(table, name).map_err(Fault::other)?.kind;
    let parts: Vec<&RawValue> = serde_json::from_str(value.get()).unwrap_or_else(|_| vec![value]);
    let (first, separator, second) = match (parts.as_slice(), kind) {
        ([only], _) => return Ok(scalar(only)),
        ([value, length], MatchKind::Lpm) => (value, "/", length),
        ([value, mask], MatchKind::Ternary) => (value, "&&&", mask),
        ([low, high], MatchKind::Range) => (low, "..", high),
        _ => return Err(Fault::MatchValues(name.to_owned())),
    };
    Ok(format!("{}{separator}{}", scalar(first), scalar(second)))
}

/// The content of a string, or else the text itself, so that numbers above 64 bits stay exact.
fn scalar(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned())
}
