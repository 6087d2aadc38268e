//! The compiler's `context.json`, which tells the driver where each field lies in the chip's memories.
//!
//! The adapter needs one fact from it: which parameters of an action the chip stores. The compiler gives no memory to a
//! parameter that its action does not use. The driver accepts a value for it, and reads it as 0.

use serde::Deserialize;

#[derive(Debug, Deserialize)]
pub struct Context {
    tables: Vec<Table>,
}

/// A match table, or the table of its actions' data.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Table {
    name: String,
    handle: u32,
    actions: Vec<Action>,
    match_attributes: MatchAttributes,
    action_data_table_refs: Vec<Reference>,
    stage_tables: Vec<StageTable>,
}

#[derive(Debug, Deserialize)]
struct Action {
    name: String,
    handle: u32,
}

#[derive(Debug, Deserialize)]
struct Reference {
    handle: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MatchAttributes {
    stage_tables: Vec<StageTable>,
}

/// The part of a table in one stage.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StageTable {
    /// Parameters that lie in the match entry itself.
    action_format: Vec<Immediates>,
    /// In a table of actions' data: the parameters that lie there.
    pack_format: Vec<Packing>,
    /// A ternary table has its immediates in a table of their own.
    ternary_indirection_stage_table: Option<Box<StageTable>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Immediates {
    action_handle: u32,
    immediate_fields: Vec<ImmediateField>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ImmediateField {
    param_name: String,
    param_shift: u32,
    dest_width: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Packing {
    action_handle: u32,
    entries: Vec<PackedEntry>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PackedEntry {
    fields: Vec<PackedField>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PackedField {
    field_name: String,
    start_bit: u32,
    field_width: u32,
}

impl Context {
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(json)
    }

    /// The mask of a parameter's bits that the chip stores. Names are those of the P4Info.
    pub fn stored_bits(&self, table: &str, action: &str, param: &str) -> u128 {
        let Some(table) = self.tables.iter().find(|other| other.name == table) else { return 0 };
        let Some(action) = table.actions.iter().find(|other| other.name == action) else { return 0 };

        let mut stored = 0;
        for stage in &table.match_attributes.stage_tables {
            let stage = stage.ternary_indirection_stage_table.as_deref().unwrap_or(stage);
            stored |= stage.immediate_bits(action.handle, param);
        }
        for reference in &table.action_data_table_refs {
            for data in self.tables.iter().filter(|other| other.handle == reference.handle) {
                for stage in &data.stage_tables {
                    stored |= stage.packed_bits(action.handle, param);
                }
            }
        }
        stored
    }
}

impl StageTable {
    fn immediate_bits(&self, action: u32, param: &str) -> u128 {
        let formats = self.action_format.iter().filter(|format| format.action_handle == action);
        let fields = formats.flat_map(|format| &format.immediate_fields).filter(|field| field.param_name == param);
        fields.fold(0, |bits, field| bits | mask(field.param_shift, field.dest_width))
    }

    fn packed_bits(&self, action: u32, param: &str) -> u128 {
        let packings = self.pack_format.iter().filter(|packing| packing.action_handle == action);
        let entries = packings.flat_map(|packing| &packing.entries);
        let fields = entries.flat_map(|entry| &entry.fields).filter(|field| field.field_name == param);
        fields.fold(0, |bits, field| bits | mask(field.start_bit, field.field_width))
    }
}

/// `width` ones from the bit `start` upwards, as far as they fit.
pub fn mask(start: u32, width: u32) -> u128 {
    let ones = u128::MAX.checked_shr(u128::BITS.saturating_sub(width)).unwrap_or(0);
    ones.checked_shl(start).unwrap_or(0)
}
