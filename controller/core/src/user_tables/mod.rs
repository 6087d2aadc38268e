//! Translates the entries of users' tables for one P4 program, and compares them with a switch. Pure.
//!
//! Users may add tables and meters to the switch's P4 program, and have dmux fill them. The cluster stores the entries
//! by name, because the gateways' programs may differ.
//!
//! ```text
//!   a command or a file ─▶ UserEntry ─▶ Program::check ─▶ the replicated state (model/user_entries.rs)
//!                                                            │ in each controller, for its own program
//!   updates ◀─ Wanted::updates ◀─┬─ Untranslated ◀───────────┘
//!                                └─ Contents ◀─ reads of the switch
//! ```
//!
//! The operator API calls `program`, and the controller's `switch/user_tables.rs` calls `wanted`.

mod contents;
mod error;
mod program;
#[cfg(test)]
mod tests;
mod text;
mod value;
mod wanted;

pub use contents::{Contents, Counters, Target};
pub use error::EntryError;
pub use program::{CheckedEntry, CheckedKey, Program, USER_MULTICAST_GROUPS, is_short_for};
pub use text::BadReplica;
pub use wanted::{PlannedUpdate, Presence, Untranslated, Wanted};
