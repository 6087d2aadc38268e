//! The common interface of all tables.

use std::fmt::{Debug, Display};
use std::hash::Hash;

use dmux_p4rt::p4::v1::table_action::Type;
use dmux_p4rt::p4::v1::{Action, FieldMatch, TableAction, TableEntry};

use crate::codec::{ActionReader, KeyReader};
use crate::{DecodeError, Priority};

/// A table of the program, the common interface of all tables.
///
/// The generated code implements the table-specific part. The provided methods encode and decode whole entries.
pub trait Table {
    /// The key that identifies an entry, including its priority.
    type Key: Copy + Ord + Hash + Debug + Display;
    /// The action of an entry.
    type Action: Copy + Ord + Hash + Debug + Display;

    /// The table's id in the P4Info.
    const TABLE_ID: u32;
    /// The table's name in the P4 source.
    const NAME: &'static str;
    /// Maximum number of entries.
    const SIZE: u64;
    /// The table's stage. Tables that it refers to have lower stages ([`crate::write_order`]).
    const STAGE: u8;
    /// Ids of the key's fields.
    const FIELDS: &'static [u32];

    /// Encodes the key's fields, except those that match any value.
    fn encode_match(key: &Self::Key) -> Vec<FieldMatch>;

    /// The entry's priority, if the table has priorities.
    fn priority(_key: &Self::Key) -> Option<Priority> {
        None
    }

    /// Encodes an action with its parameters.
    fn encode_action(action: &Self::Action) -> Action;

    /// Decodes an entry's key.
    fn decode_key(read: &KeyReader<'_>) -> Result<Self::Key, DecodeError>;

    /// Decodes an entry's action.
    fn decode_action(read: &ActionReader<'_>) -> Result<Self::Action, DecodeError>;

    /// Encodes a key without an action, for a deletion.
    fn encode_key(key: &Self::Key) -> TableEntry {
        TableEntry {
            table_id: Self::TABLE_ID,
            r#match: Self::encode_match(key),
            priority: Self::priority(key).map_or(0, Priority::get),
            ..Default::default()
        }
    }

    /// Encodes an entry in canonical form.
    fn encode(key: &Self::Key, action: &Self::Action) -> TableEntry {
        TableEntry {
            action: Some(TableAction { r#type: Some(Type::Action(Self::encode_action(action))) }),
            ..Self::encode_key(key)
        }
    }

    /// Decodes an entry. Ignores its counters, meters and times. Accepts numbers in non-canonical form.
    fn decode(entry: &TableEntry) -> Result<(Self::Key, Self::Action), DecodeError> {
        let table = Self::NAME;
        if entry.table_id != Self::TABLE_ID {
            let found = entry.table_id;
            return Err(DecodeError::WrongTable { table, found });
        }
        if entry.is_default_action {
            return Err(DecodeError::DefaultEntry { table });
        }
        let read = KeyReader::new(table, entry, Self::FIELDS)?;
        let key = Self::decode_key(&read)?;
        if Self::priority(&key).is_none() && entry.priority != 0 {
            let priority = entry.priority;
            return Err(DecodeError::BadPriority { table, priority });
        }
        let action = match entry.action.as_ref().and_then(|a| a.r#type.as_ref()) {
            Some(Type::Action(action)) => Self::decode_action(&ActionReader::new(table, action))?,
            _ => return Err(DecodeError::NoAction { table }),
        };
        Ok((key, action))
    }
}
