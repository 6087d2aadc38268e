//! The JSON that describes tables: the compiler's `bfrt.json`, and the driver's schema of its fixed tables.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::DriverError;

#[derive(Debug, Clone, Deserialize)]
pub struct Schema {
    pub tables: Vec<Table>,
    /// The program's digests.
    #[serde(default)]
    pub learn_filters: Vec<LearnFilter>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Table {
    pub name: String,
    pub id: u32,
    #[serde(default)]
    pub table_type: String,
    #[serde(default)]
    pub size: u64,
    #[serde(default)]
    pub key: Vec<Field>,
    #[serde(default, rename = "action_specs")]
    pub actions: Vec<Action>,
    /// The data that entries have with any action.
    #[serde(default)]
    data: Vec<Member>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Action {
    pub name: String,
    pub id: u32,
    #[serde(default)]
    data: Vec<Member>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct LearnFilter {
    pub name: String,
    pub id: u32,
    pub fields: Vec<Field>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Field {
    pub name: String,
    pub id: u32,
    #[serde(rename = "type")]
    kind: FieldType,
}

#[derive(Debug, Clone, Deserialize)]
struct FieldType {
    #[serde(rename = "type")]
    name: String,
    width: Option<u32>,
}

/// An element of a list of data. Schemas write a field in two ways.
#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
enum Member {
    Wrapped {
        singleton: Field,
    },
    Plain(Field),
    /// A container or a choice, which no table of the adapter has.
    Other(IgnoredAny),
}

impl Schema {
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(json)
    }

    pub fn table(&self, name: &str) -> Result<&Table, DriverError> {
        let table = self.tables.iter().find(|table| table.name == name);
        table.ok_or_else(|| DriverError::Lacks(format!("the table {name}")))
    }
}

impl Table {
    pub fn key_field(&self, name: &str) -> Option<&Field> {
        self.key.iter().find(|field| field.name == name)
    }

    pub fn action(&self, name: &str) -> Option<&Action> {
        self.actions.iter().find(|action| action.name == name)
    }

    /// The fields that entries have with any action.
    pub fn data(&self) -> impl Iterator<Item = &Field> {
        fields(&self.data)
    }

    pub fn data_field(&self, name: &str) -> Option<&Field> {
        self.data().find(|field| field.name == name)
    }
}

impl Action {
    pub fn params(&self) -> impl Iterator<Item = &Field> {
        fields(&self.data)
    }

    pub fn param(&self, name: &str) -> Option<&Field> {
        self.params().find(|field| field.name == name)
    }
}

impl Field {
    /// The width of a number; 0 for other types.
    pub fn bits(&self) -> u32 {
        match self.kind.name.as_str() {
            "bytes" => self.kind.width.unwrap_or(0),
            "uint8" => 8,
            "uint16" => 16,
            "uint32" => 32,
            "uint64" => 64,
            _ => 0,
        }
    }
}

fn fields(members: &[Member]) -> impl Iterator<Item = &Field> {
    members.iter().filter_map(|member| match member {
        Member::Wrapped { singleton: field } | Member::Plain(field) => Some(field),
        Member::Other(_) => None,
    })
}
