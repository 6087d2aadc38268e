//! The program's description for the harness, without what the harness gets wrong: it confuses keys and parameters of
//! the same name, loses the leading zeros of constant ternary entries, and does not write their pointers to cells.

use std::fmt::Write as _;

use serde_json::Value;

use super::memory::CONTEXT;

/// The ends of tables' names, and their keys that are named like a parameter.
const CONFUSED: [(&str, &str); 4] =
    [("group_bucket", "dst"), ("group_bucket", "dst_port"), ("admit", "meta.path"), ("verdict", "meta.punt_reason")];

/// The name of a key for the harness.
pub fn key_name(table: &str, key: &str) -> String {
    let is_confused = CONFUSED.iter().any(|(end, confused)| table.ends_with(end) && key == *confused);
    if is_confused { format!("{key}_key") } else { key.to_owned() }
}

/// A ternary value in the harness's notation.
pub fn ternary(value: u128, mask: u128, bits: u32) -> String {
    let digit = |bit: u32| if mask >> bit & 1 == 0 { '*' } else { char::from(b'0' + u8::from(value >> bit & 1 == 1)) };
    format!("0b{}", (0..bits).rev().map(digit).collect::<String>())
}

/// The text of `context.json`, and the commands that add the entries which it lacks.
pub fn for_harness() -> (String, Vec<String>) {
    let mut context = CONTEXT.clone();
    let mut commands = Vec::new();
    for table in context["tables"].as_array_mut().unwrap() {
        if table["match_attributes"]["match_type"] == "ternary" {
            let entries = std::mem::replace(&mut table["static_entries"], Value::Array(Vec::new()));
            commands.extend(list(&entries).iter().map(|entry| addition(table, entry, list(&entries).len())));
        }

        let name = text(&table["name"]).to_owned();
        for (_, key) in CONFUSED.iter().filter(|(end, _)| name.ends_with(end)) {
            for (part, field) in [("match_key_fields", "name"), ("match_attributes", "field_name")] {
                let [old, new] = [key, key_name(&name, key).as_str()].map(|key| format!(r#""{field}":"{key}""#));
                table[part] = serde_json::from_str(&table[part].to_string().replace(&old, &new)).unwrap();
            }
        }
    }
    (context.to_string(), commands)
}

fn addition(table: &Value, entry: &Value, entries: usize) -> String {
    let name = text(&table["name"]);
    // Priority 0 wins, as does the highest address.
    let mut command = format!("add {name} {}", entries as u64 - entry["priority"].as_u64().unwrap());
    for (field, key) in list(&table["match_key_fields"]).iter().zip(list(&entry["match_key_fields_values"])) {
        let mask = key.get("mask").map_or(u128::MAX, number);
        let value = ternary(number(&key["value"]), mask, field["bit_width"].as_u64().unwrap() as u32);
        write!(command, " {}:{value}", key_name(name, text(&key["field_name"]))).unwrap();
    }

    let action = list(&table["actions"]).iter().find(|action| action["handle"] == entry["action_handle"]).unwrap();
    let mut arguments = Vec::new();
    for argument in list(&entry["action_parameters_values"]) {
        let (parameter, value) = (&argument["parameter_name"], number(&argument["value"]));
        arguments.push(format!("{}:{value:#x}", text(parameter)));
        for cells in list(&action["indirect_resources"]).iter().filter(|cells| cells["parameter_name"] == *parameter) {
            // A pointer has the index, and a bit that enables it.
            let is_meter = text(&cells["resource_name"]).ends_with("meter");
            let (kind, pointer) =
                if is_meter { ("meter", value << 7 | 1 << 23) } else { ("counter", value << 3 | 1 << 19) };
            arguments.push(format!("{kind}_addr:{pointer:#x}, {kind}_pfe:{pointer:#x}"));
        }
    }
    format!("{command} {}({})", text(&action["name"]), arguments.join(", "))
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

pub fn number(value: &Value) -> u128 {
    u128::from_str_radix(text(value).trim_start_matches("0x"), 16).unwrap()
}
