//! For the descriptions of commands in the audit log and in dry runs: the fields in which two versions of an object
//! differ, as text. Pure.
//!
//! Both versions are turned into JSON, so that any stored type works. Their fields get the names and spellings of a
//! settings file, and are then compared one by one:
//!
//! ```text
//!   name web → www, margin 10ms → 20ms, allow +02:00:00:00:00:02 -02:00:00:00:00:01
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_wire::Rate;
use dmux_wire::units::exact_time;
use serde::Serialize;
use serde_json::{Map, Value};

/// Fields that hold a rate, in bit/s.
const RATES: [&str; 3] = ["capacity", "endpoint_maximum", "admit_up_to"];
/// Fields that change each time, or that identify the object.
const SKIPPED: [&str; 6] = ["address", "id", "key", "prefix", "request", "version"];

/// The changed fields of an object, or all fields of one that did not exist `before`.
pub(super) fn changed_fields<T: Serialize>(before: Option<&T>, after: &T) -> String {
    let to_json = |object: &T| as_in_settings(serde_json::to_value(object).unwrap_or_default());
    let mut changes = Vec::new();
    compare("", before.map(to_json).as_ref(), &to_json(after), &mut changes);

    if before.is_none() {
        format!("new: {}", changes.join(", "))
    } else if changes.is_empty() {
        "as it was".into()
    } else {
        changes.join(", ")
    }
}

/// Gives the fields of a stored object the keys and values of a settings file.
fn as_in_settings(object: Value) -> Value {
    let Value::Object(fields) = object else { return object };

    let mut renamed = Map::new();
    for (key, value) in fields {
        match as_in_settings(value) {
            // A stored anycast group nests its policy, but a file has those fields beside the group's own.
            Value::Object(policy) if key == "policy" => renamed.extend(policy),
            value => {
                let (key, value) = field_as_in_settings(&key, value);
                renamed.insert(key.to_owned(), value);
            }
        }
    }
    renamed.into()
}

/// One field under its key in a file. A stored `NAME_ms` becomes `NAME` with a unit, and three fields have other names
/// or values there.
fn field_as_in_settings(key: &str, value: Value) -> (&str, Value) {
    if let Some(without_unit) = key.strip_suffix("_ms") {
        let time = value.as_u64().map(|ms| exact_time(Duration::from_millis(ms)));
        return (without_unit, time.into());
    }
    match key {
        "by" => ("policy", value),
        // Null unless the admission is automatic.
        "admission" => ("admit_up_to", value["Automatic"]["up_to"].clone()),
        "out_of_profile" if value == "Drop" => (key, "drop".into()),
        "out_of_profile" => (key, "report-only".into()),
        _ => (key, value),
    }
}

/// Adds a text to `changes` for each part of a field that differs. `name` is the field's path, with dots.
fn compare(name: &str, before: Option<&Value>, after: &Value, changes: &mut Vec<String>) {
    if before == Some(after) || SKIPPED.contains(&name) {
        return;
    }
    match (before, after) {
        (None, Value::Object(new)) => compare_objects(name, None, new, changes),
        (Some(Value::Object(old)), Value::Object(new)) => compare_objects(name, Some(old), new, changes),
        (None, Value::Array(new)) => changes.extend(compare_lists(name, &[], new)),
        (Some(Value::Array(old)), Value::Array(new)) => changes.extend(compare_lists(name, old, new)),
        (None, after) => changes.push(format!("{name} {}", text(name, after))),
        (Some(before), after) => changes.push(format!("{name} {} → {}", text(name, before), text(name, after))),
    }
}

/// A field that only one side has counts as null on the other.
fn compare_objects(name: &str, old: Option<&Map<String, Value>>, new: &Map<String, Value>, changes: &mut Vec<String>) {
    let fields: BTreeSet<_> = new.keys().chain(old.into_iter().flat_map(Map::keys)).collect();
    for field in fields {
        let path = if name.is_empty() { field.clone() } else { format!("{name}.{field}") };
        let before = old.map(|old| old.get(field).unwrap_or(&Value::Null));
        compare(&path, before, new.get(field).unwrap_or(&Value::Null), changes);
    }
}

/// The items that are added and removed. `None` if there are none.
fn compare_lists(name: &str, old: &[Value], new: &[Value]) -> Option<String> {
    let added = new.iter().filter(|item| !old.contains(item)).map(|item| format!("+{}", text(name, item)));
    let removed = old.iter().filter(|item| !new.contains(item)).map(|item| format!("-{}", text(name, item)));
    let all: Vec<_> = added.chain(removed).collect();
    if all.is_empty() { None } else { Some(format!("{name} {}", all.join(" "))) }
}

/// A value as people read it. The name of its field tells whether a number is a rate.
fn text(name: &str, value: &Value) -> String {
    let field = name.rsplit('.').next().unwrap_or_default();
    match value {
        Value::Null => "none".into(),
        Value::Bool(true) => "yes".into(),
        Value::Bool(false) => "no".into(),
        Value::String(text) => text.clone(),
        Value::Number(number) => match number.as_u64() {
            Some(rate) if RATES.contains(&field) => Rate(rate).to_string(),
            _ => number.to_string(),
        },
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| format!("{name} {}", text(name, value))).collect::<Vec<_>>().join(" ")
        }
        Value::Array(items) => items.iter().map(|item| text(name, item)).collect::<Vec<_>>().join(" "),
    }
}
