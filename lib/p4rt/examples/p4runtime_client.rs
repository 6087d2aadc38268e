//! A minimal P4Runtime client: connects to a switch, becomes primary, and prints the entries of all tables.
//!
//! Start a switch with a program that defines entries, and the client in another terminal:
//!
//! ```text
//! cargo run --bin dmux -- switch --pipeline softswitch/tests/programs/const_entries
//! cargo run -p dmux-p4rt --example p4runtime_client
//! ```

use std::error::Error;

use dmux_p4rt::client::{Session, Target};
use dmux_p4rt::p4::v1::field_match::FieldMatchType;
use dmux_p4rt::p4::v1::{FieldMatch, TableEntry, table_action};
use dmux_p4rt::p4info::Table;
use dmux_p4rt::{ElectionId, P4Info};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:9559".to_owned());
    let (session, _events) = Session::connect(Target::new(endpoint, 1), Some(ElectionId(1))).await?;
    if !session.arbitration().is_primary() {
        return Err("another controller has a higher election id".into());
    }
    let config = session.pipeline().await?.ok_or("the switch has no program")?;
    let info = P4Info::new(config.p4info.unwrap_or_default())?;
    for table in info.tables() {
        let entries = session.read_table(table.id).await?;
        println!("{}: {} entries", table.name, entries.len());
        for entry in &entries {
            println!("  {}", describe(&info, table, entry));
        }
    }
    Ok(())
}

/// Formats an entry with the names of the P4Info, for example `dst=0a000000/8 -> forward(port=01)`.
fn describe(info: &P4Info, table: &Table, entry: &TableEntry) -> String {
    let key = entry.r#match.iter().map(|field| {
        let name = table.field(field.field_id).map_or("?", |f| f.name.as_str());
        format!("{name}={}", value(field))
    });
    let key = key.collect::<Vec<_>>().join(" ");
    let Some(table_action::Type::Action(action)) = entry.action.as_ref().and_then(|action| action.r#type.as_ref())
    else {
        return format!("{key} -> action profile");
    };
    let Some(declared) = info.action(action.action_id) else { return format!("{key} -> unknown action") };
    let params = action.params.iter().map(|param| {
        let name = declared.param(param.param_id).map_or("?", |p| p.name.as_str());
        format!("{name}={}", hex(&param.value))
    });
    format!("{key} -> {}({})", declared.name, params.collect::<Vec<_>>().join(" "))
}

fn value(field: &FieldMatch) -> String {
    match &field.field_match_type {
        Some(FieldMatchType::Exact(m)) => hex(&m.value),
        Some(FieldMatchType::Lpm(m)) => format!("{}/{}", hex(&m.value), m.prefix_len),
        Some(FieldMatchType::Ternary(m)) => format!("{}&&&{}", hex(&m.value), hex(&m.mask)),
        Some(FieldMatchType::Range(m)) => format!("{}..{}", hex(&m.low), hex(&m.high)),
        Some(FieldMatchType::Optional(m)) => hex(&m.value),
        _ => "?".to_owned(),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
