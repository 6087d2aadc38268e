//! For `dmux export`: writes the entries of users' own P4 tables as TOML. The text is made by hand, because `toml`'s
//! serialiser would give each `match` a section of its own. Pure.
//!
//! ```toml
//! [[entries]]
//! table = "acl"
//! match = { port = 80 }
//! action = "drop"
//! gateways = ["berlin"]
//! ```
//!
//! The cluster stores one copy of an entry for each gateway that it names, or a single one if it holds for all.

use crate::api::names::GatewayNames;
use crate::internal::model::Model;
use crate::internal::user_tables::{EntryKey, MeterRates, NamedValues, UserEntry, user_entries};

/// All entries of the cluster. An entry that is the same for several named gateways is written once.
pub(in super::super) fn export(model: &Model) -> String {
    let names = GatewayNames::of(model);
    let all: Vec<_> = user_entries(model).all().iter().collect();

    let mut blocks = Vec::new();
    // The copies of an entry for several gateways are adjacent, because ids are ordered by their gateway last.
    for same in all.chunk_by(|(id, entry), (_, next)| id.gateway.is_some() && entry == next) {
        let (_, entry) = same[0];
        let mut lines = lines(entry);
        let gateways: Vec<String> = same.iter().filter_map(|(id, _)| id.gateway).map(|id| names.name(id)).collect();
        if !gateways.is_empty() {
            lines.push(format!("gateways = {}", toml::Value::from(gateways)));
        }
        blocks.push(lines.join("\n") + "\n");
    }
    blocks.join("\n")
}

/// The lines of an entry's block, without its gateways.
fn lines(entry: &UserEntry) -> Vec<String> {
    let quoted = |text: &str| toml::Value::from(text);
    let mut lines = Vec::new();
    match &entry.key {
        EntryKey::Table { table, matches, priority } => {
            lines.push(format!("[[entries]]\ntable = {}", quoted(table)));
            if !matches.is_empty() {
                lines.push(format!("match = {}", inline(matches)));
            }
            if *priority > 0 {
                lines.push(format!("priority = {priority}"));
            }
        }
        EntryKey::DefaultAction { table } => {
            lines.push(format!("[[entries]]\ntable = {}\ndefault = true", quoted(table)))
        }
        EntryKey::MeterCell { meter, index } => {
            lines.push(format!("[[meters]]\nmeter = {}\nindex = {index}", quoted(meter)));
        }
        EntryKey::MulticastGroup { group } => {
            let ports: Vec<toml::Value> = entry.replicas.iter().map(|port| value(&port.to_string())).collect();
            lines.push(format!("[[multicast_groups]]\nid = {group}\nports = {}", toml::Value::from(ports)));
        }
    }

    if let Some(action) = &entry.action {
        lines.push(format!("action = {}", quoted(&action.name)));
        if !action.params.is_empty() {
            lines.push(format!("params = {}", inline(&action.params)));
        }
    }
    if let Some(MeterRates { cir, cburst, pir, pburst }) = entry.rates {
        let is_single_rate = (pir, pburst) == (cir, cburst);
        let peak = if is_single_rate { String::new() } else { format!(", pir = {pir}, pburst = {pburst}") };
        lines.push(format!("rates = {{ cir = {cir}, cburst = {cburst}{peak} }}"));
    }
    lines
}

fn inline(values: &NamedValues) -> toml::Value {
    toml::Value::Table(values.iter().map(|(name, text)| (name.clone(), value(text))).collect())
}

/// A number without quotes, if it is then read as the same text.
fn value(text: &str) -> toml::Value {
    match text.parse::<i64>() {
        Ok(number) if number.to_string() == text => number.into(),
        _ => text.into(),
    }
}
