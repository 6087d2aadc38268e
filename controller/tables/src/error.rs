//! Errors of decoding a switch's messages.

use dmux_p4rt::bytestring::ByteStringError;
use thiserror::Error;

/// A message from a switch that does not match the gateway program.
///
/// A switch with this program, and without other clients that write to it, causes none of these errors. So an error
/// means a foreign entry, another program, or a faulty switch.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The program has no table with this id.
    #[error("the program has no table {table_id:#010x}")]
    UnknownTable { table_id: u32 },
    /// The entry belongs to another table.
    #[error("an entry of table {found:#010x} is none of {table}")]
    WrongTable {
        /// The expected table.
        table: &'static str,
        /// The entry's table.
        found: u32,
    },
    /// A default entry, which has no key.
    #[error("the default entry of {table} is not an entry with a key")]
    DefaultEntry { table: &'static str },
    /// The key, action or header has no such field.
    #[error("{of} has no field {id}, or has it twice")]
    UnexpectedField {
        /// The table, action or header.
        of: String,
        /// The field's id.
        id: u32,
    },
    /// A mandatory field is missing.
    #[error("{of} lacks its field {field}")]
    MissingField {
        /// The table, action or header.
        of: String,
        /// The field's name.
        field: &'static str,
    },
    /// A field has another match kind.
    #[error("field {field} of {table} does not match by {wanted}")]
    WrongKind {
        table: &'static str,
        /// The field's name.
        field: &'static str,
        /// The match kind in the program.
        wanted: &'static str,
    },
    /// The prefix length is negative or exceeds the field.
    #[error("field {field} of {table} has a prefix of {len} bits")]
    BadPrefix {
        table: &'static str,
        /// The field's name.
        field: &'static str,
        /// The received length.
        len: i32,
    },
    /// The byte string is not a number of the field's width.
    #[error("field {field} of {of}: {source}")]
    BadBytes {
        /// The table, action or header.
        of: String,
        /// The field's name.
        field: &'static str,
        /// The underlying error.
        source: ByteStringError,
    },
    /// The field's type has no such value.
    #[error("field {field} of {of} cannot be {value}")]
    BadValue {
        /// The table, action or header.
        of: String,
        /// The field's name.
        field: &'static str,
        /// The received value.
        value: u128,
    },
    /// Priorities must be above 0 in tables that have them, and 0 elsewhere.
    #[error("an entry of {table} cannot have the priority {priority}")]
    BadPriority {
        table: &'static str,
        /// The received priority.
        priority: i32,
    },
    /// The entry has no action, or one of an action profile.
    #[error("an entry of {table} has no action, or one of an action profile")]
    NoAction { table: &'static str },
    /// Entries of this table cannot have this action.
    #[error("entries of {table} cannot have the action {action_id:#010x}")]
    ForeignAction {
        table: &'static str,
        /// The action's id.
        action_id: u32,
    },
    /// The structure of a digest message differs.
    #[error("a message of the digest {digest} is not a struct with {members} members")]
    BadDigest {
        digest: &'static str,
        /// Number of members in the program.
        members: usize,
    },
}
