//! The errors of this crate. [`LoadError`] is the compiler's, for a program in BMv2 JSON (the output of p4c).
//! [`TableError`] is that of a control plane's reads and writes while the program runs.

use thiserror::Error;

/// Reason for the rejection of a BMv2 JSON. A program with an unsupported feature is never loaded in part.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum LoadError {
    /// The bytes are not JSON, or an object lacks a field that the format requires.
    #[error("not a BMv2 JSON: {0}; compile the program with p4c-bm2-ss (or p4c -b bmv2)")]
    Json(String),
    /// The program uses something that this switch does not implement.
    #[error("{context}: {feature} is not supported by the embedded switch")]
    Unsupported {
        /// The feature, for example "action profiles".
        feature: String,
        /// The object of the JSON that uses it, for example "table ingress.t".
        context: String,
    },
    /// The JSON refers to something that it does not define.
    #[error("{context}: there is no {kind} {name}")]
    Unknown {
        /// The kind of the missing object ("header", "action", …).
        kind: &'static str,
        /// Its name or number.
        name: String,
        /// The object of the JSON that refers to it.
        context: String,
    },
    /// An object is present but invalid.
    #[error("{context}: {what}")]
    Invalid {
        /// The reason.
        what: String,
        /// The object of the JSON.
        context: String,
    },
}

impl LoadError {
    pub(crate) fn unsupported(feature: impl Into<String>, context: impl Into<String>) -> Self {
        Self::Unsupported { feature: feature.into(), context: context.into() }
    }
    pub(crate) fn unknown(kind: &'static str, name: impl ToString, context: impl Into<String>) -> Self {
        Self::Unknown { kind, name: name.to_string(), context: context.into() }
    }
    pub(crate) fn invalid(what: impl Into<String>, context: impl Into<String>) -> Self {
        Self::Invalid { what: what.into(), context: context.into() }
    }
}

/// Reason for the refusal of a read or write of a table, counter, meter or register. The state is unchanged.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum TableError {
    /// No table, counter, meter or register has that index.
    #[error("there is no {kind} number {index}")]
    NoSuchObject {
        /// "table", "counter", "meter" or "register".
        kind: &'static str,
        /// The requested index.
        index: usize,
    },
    /// An entry with the same key and priority exists.
    #[error("table {table}: an entry with this key{} already exists; MODIFY it instead", fmt_priority(*.priority))]
    Exists {
        table: String,
        /// The priority, for tables that have one.
        priority: i32,
    },
    /// No entry has that key and priority.
    #[error("table {table}: no entry with this key{}", fmt_priority(*.priority))]
    NotFound {
        table: String,
        /// The priority, for tables that have one.
        priority: i32,
    },
    /// The table has reached the size that the program gives it.
    #[error("table {table} is full: it holds {capacity} entries")]
    Full {
        table: String,
        /// The maximum number of entries.
        capacity: usize,
    },
    /// The key does not match the table's key fields.
    #[error("table {table}: {what}")]
    BadKey {
        table: String,
        /// The reason.
        what: String,
    },
    /// The priority is missing where the table requires one, or set where it has none.
    #[error("table {table}: {what}")]
    BadPriority {
        table: String,
        /// The reason.
        what: String,
    },
    /// The action is not one of the table's, is not allowed in this place, or has invalid arguments.
    #[error("table {table}: {what}")]
    BadAction {
        table: String,
        /// The reason.
        what: String,
    },
    /// The table or its default action is constant.
    #[error("table {table}: {what} is constant and cannot be changed")]
    Constant {
        table: String,
        /// The constant object: "the table" or "its default action".
        what: &'static str,
    },
    /// A member or group of an action profile is invalid.
    #[error("action profile {profile}: {what}")]
    BadProfile {
        profile: String,
        /// The reason.
        what: String,
    },
    /// An action profile has no room for a member or a group.
    #[error("action profile {profile} is full: {what}")]
    ProfileFull {
        profile: String,
        /// The limit that is exceeded.
        what: String,
    },
    /// A member or group with that id exists.
    #[error("action profile {profile}: {what} {id} already exists; MODIFY it instead")]
    MemberExists {
        profile: String,
        /// "member" or "group".
        what: &'static str,
        id: u32,
    },
    /// No member or group has that id.
    #[error("action profile {profile}: there is no {what} {id}")]
    NoSuchMember {
        profile: String,
        /// "member" or "group".
        what: &'static str,
        id: u32,
    },
    /// A member or group cannot be removed while a group or an entry refers to it.
    #[error("action profile {profile}: {what} {id} is used by {by}: delete or change that first")]
    InUse {
        profile: String,
        /// "member" or "group".
        what: &'static str,
        id: u32,
        /// "a group" or "an entry".
        by: &'static str,
    },
    /// An idle timeout was set in a table that does not support them.
    #[error("table {table} does not support idle timeouts (the program does not set support_timeout)")]
    NoIdleTimeout { table: String },
    /// A direct counter or meter was read or written in a table that has none.
    #[error("table {table} has no direct {what}")]
    NoDirect {
        table: String,
        /// "counter" or "meter".
        what: &'static str,
    },
    /// An index beyond the size of a counter, meter or register array.
    #[error("{name} has {size} cells; index {index} is out of range")]
    BadIndex {
        name: String,
        /// The number of cells.
        size: usize,
        /// The requested index.
        index: usize,
    },
    /// The parameters are invalid for this hash.
    #[error("calculation {name}: {what}")]
    BadHash {
        name: String,
        /// The reason.
        what: &'static str,
    },
    /// A meter configuration is invalid.
    #[error("{name}: {what}")]
    BadMeter {
        name: String,
        /// The reason.
        what: String,
    },
}

fn fmt_priority(priority: i32) -> String {
    if priority == 0 { String::new() } else { format!(" and priority {priority}") }
}
