//! Writes entries in the runtime JSON of p4lang/tutorials, for `sample_entries`.
//!
//! The format is what `utils/p4runtime_lib/simple_controller.py` of that repository reads. The text is put together
//! here, and not by `serde_json`, so that fields keep the P4Info's order and an entry has a few lines.

use std::net::{Ipv4Addr, Ipv6Addr};

use dmux_controller_core::plan::{Entry, StaticEntity};
use dmux_p4rt::P4Info;
use dmux_p4rt::p4::v1::field_match::FieldMatchType;
use dmux_p4rt::p4::v1::{FieldMatch, TableEntry, table_action};
use dmux_p4rt::p4info::Table;
use dmux_wire::MacAddr;

/// The whole file, for a directory beside the program. The format has no place for digests, which are left out.
pub fn file<'a>(entries: &[Entry], static_entities: impl Iterator<Item = &'a StaticEntity>) -> String {
    let info = P4Info::from_text(include_str!("../../../../bmv2-configs/gateway-core.p4info.txtpb")).unwrap();
    let entries: Vec<String> = entries.iter().map(|entry| table_entry(&info, &entry.encode())).collect();
    let entries = entries.join(",\n");
    let groups: Vec<String> = static_entities.filter_map(multicast_group).collect();
    let groups = groups.join(",\n");

    format!(
        r#"{{
  "target": "bmv2",
  "p4info": "../gateway-core.p4info.txtpb",
  "bmv2_json": "../gateway-core.json",
  "table_entries": [
{entries}
  ],
  "multicast_group_entries": [
{groups}
  ]
}}
"#
    )
}

fn table_entry(info: &P4Info, entry: &TableEntry) -> String {
    let table = info.table(entry.table_id).unwrap();
    let Some(table_action::Type::Action(call)) = entry.action.as_ref().and_then(|action| action.r#type.as_ref()) else {
        panic!("the format has only direct actions, unlike an entry of {}", table.name);
    };
    let action = info.action(call.action_id).unwrap();

    let fields: Vec<String> = entry.r#match.iter().map(|field| match_field(table, field)).collect();
    let mut parameters = Vec::new();
    for argument in &call.params {
        let parameter = action.param(argument.param_id).unwrap();
        parameters.push(member(&parameter.name, &value(&argument.value, &parameter.annotations)));
    }

    let mut members = vec![member("table", &quoted(&table.name)), member("match", &object(&fields))];
    if table.has_priority() {
        members.push(member("priority", &entry.priority.to_string()));
    }
    members.push(member("action_name", &quoted(&action.name)));
    members.push(member("action_params", &object(&parameters)));
    format!("    {{\n      {}\n    }}", members.join(",\n      "))
}

fn match_field(table: &Table, matched: &FieldMatch) -> String {
    let field = table.field(matched.field_id).unwrap();
    let text = |bytes: &[u8]| value(bytes, &field.annotations);
    let pattern = match matched.field_match_type.as_ref().unwrap() {
        FieldMatchType::Exact(exact) => text(&exact.value),
        FieldMatchType::Lpm(lpm) => format!("[{}, {}]", text(&lpm.value), lpm.prefix_len),
        FieldMatchType::Ternary(ternary) => format!("[{}, {}]", text(&ternary.value), text(&ternary.mask)),
        FieldMatchType::Range(range) => format!("[{}, {}]", text(&range.low), text(&range.high)),
        other => panic!("the format cannot hold {other:?}, in {}", table.name),
    };
    member(&field.name, &pattern)
}

fn multicast_group(entity: &StaticEntity) -> Option<String> {
    let StaticEntity::Group(group, ports) = entity else { return None };
    let replicas: Vec<String> =
        ports.iter().map(|port| format!(r#"{{"egress_port": {port}, "instance": 1}}"#)).collect();
    Some(format!(r#"    {{"multicast_group_id": {group}, "replicas": [{}]}}"#, replicas.join(", ")))
}

/// An address in its usual notation if the P4Info gives it a `@format`, and otherwise a number.
fn value(bytes: &[u8], annotations: &[String]) -> String {
    let number = bytes.iter().fold(0, |high: u128, &byte| (high << 8) | u128::from(byte));
    let format = annotations.iter().find(|annotation| annotation.starts_with("@format"));
    match format.map(String::as_str) {
        Some("@format(IPV4_ADDRESS)") => quoted(&Ipv4Addr::from(u32::try_from(number).unwrap()).to_string()),
        Some("@format(IPV6_ADDRESS)") => quoted(&Ipv6Addr::from(number).to_string()),
        Some("@format(MAC_ADDRESS)") => quoted(&MacAddr(*number.to_be_bytes().last_chunk().unwrap()).to_string()),
        _ => number.to_string(),
    }
}

/// Names of the P4Info and addresses have no characters that JSON escapes.
fn quoted(text: &str) -> String {
    format!("\"{text}\"")
}

fn member(name: &str, json: &str) -> String {
    format!("{}: {json}", quoted(name))
}

fn object(members: &[String]) -> String {
    format!("{{{}}}", members.join(", "))
}
