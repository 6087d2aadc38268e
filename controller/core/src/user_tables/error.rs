//! The reasons why the switch's P4 program cannot take an entry that a user has written for one of its tables, meters
//! or multicast groups. `program` finds them. Each text is for that user, and says how to correct the entry.

use thiserror::Error;

use super::program::USER_MULTICAST_GROUPS;
use super::value::ValueError;

/// Maximum number of names that a message lists.
const MAX_LISTED: usize = 12;

/// The reason why a program cannot take an entry. Lists of names are those that the program has in that place.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum EntryError {
    #[error("the program has no {kind} {name:?}; {}", list_users_names(kind, known))]
    NotInProgram { kind: &'static str, name: String, known: Vec<String> },
    #[error(
        "{kind} {name} belongs to dmux, which fills it from its own settings; add a {kind} of your own to the program"
    )]
    OwnedByDmux { kind: &'static str, name: String },
    #[error(
        "multicast group {0} is not for users; take an id from {first} to {last}",
        first = USER_MULTICAST_GROUPS.start(),
        last = USER_MULTICAST_GROUPS.end()
    )]
    ReservedGroup(u32),
    #[error("{owner} has no {kind} {name:?}; {}", list_names(known))]
    UnknownName { owner: String, kind: &'static str, name: String, known: Vec<String> },
    #[error("{kind} {name} is given twice; remove one")]
    Repeated { kind: &'static str, name: String },
    #[error("{owner} needs a value for its {kind} {name}")]
    MissingValue { owner: String, kind: &'static str, name: String },
    #[error("{name} = {text:?}: {source}")]
    Value { name: String, text: String, source: ValueError },
    #[error("table {0} needs a priority from 1 to {max}: among entries that match, the highest wins", max = i32::MAX)]
    NeedsPriority(String),
    #[error("table {0} has no ternary, range or optional field, so its entries have no priority; omit it")]
    HasNoPriority(String),
    #[error("the entry needs an action; {}", list_names(known))]
    NeedsAction { known: Vec<String> },
    #[error("the program does not allow action {action} {place} of table {table}; take another action")]
    ActionNotAllowed { table: String, action: String, place: &'static str },
    #[error("the program declares the {what} of table {table} as `const`; remove that word, and compile again")]
    Constant { table: String, what: &'static str },
    #[error("table {0} has no key, so it takes only a default action")]
    Keyless(String),
    #[error("table {0} has an action profile, which dmux does not fill; give the table its actions directly")]
    ActionProfile(String),
    #[error("{what} takes no {part}; omit that")]
    Superfluous { what: &'static str, part: &'static str },
    #[error("table {0} has no direct meter, so its entries have no rates; omit them")]
    NoDirectMeter(String),
    #[error("meter {meter} has {cells} cells, numbered from 0; take a lower index")]
    NoSuchCell { meter: String, cells: u64 },
    #[error("the cell needs `cir` and `cburst`")]
    NeedsRates,
    #[error("a meter's `pir` must be at least its `cir`, its bursts at least 1, and all numbers below 2^63")]
    BadRates,
    #[error("the group needs at least one port")]
    NeedsPorts,
    #[error("port {port} with instance {instance} is impossible: ports end at 511, and instances at 65535")]
    BadReplica { port: u32, instance: u32 },
    #[error("in this program, another entry has the same key; remove one")]
    SameKey,
}

/// The end of a message: the names that the user could have meant.
fn list_names(known: &[String]) -> String {
    match known.len() {
        0 => "it has none".to_owned(),
        1..=MAX_LISTED => format!("it has {}", known.join(", ")),
        _ => format!("it has {} and others", known[..MAX_LISTED].join(", ")),
    }
}

/// The same for tables or meters, with the likely reasons why the user's own is missing.
fn list_users_names(kind: &str, known: &[String]) -> String {
    let removed = format!("the compiler removes a {kind} that the program never uses");
    if known.is_empty() {
        return format!("it has no {kind}s but dmux's, so name your compiled program in `switch.pipeline`; {removed}");
    }
    format!("besides dmux's, {}; {removed}", list_names(known))
}
