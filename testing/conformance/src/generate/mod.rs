//! Generates entries and frames from a program, so that they reach much of its code.
//!
//! All values come from one [`ConstantPool`]: the program's constants and a few small numbers. Keys of entries and
//! fields of frames use the same pool, so that frames hit entries.

mod bit_string;
mod entries;
mod explore;
mod frame_path;
mod frames;
mod unspecified;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use crate::seeded_rng::SeededRng;

pub use entries::Entries;
pub use explore::{coverage, explore};
pub use frames::Frames;
pub use unspecified::{Unspecified, exclude_unspecified};

/// Egress ports of generated entries and ingress ports of generated frames.
pub const PORTS: [u16; 8] = [0, 1, 2, 3, 4, 5, 6, 7];

/// Maximum number of constants from a program: enough for all programs in this repository.
const MAX_CONSTANTS: usize = 96;

/// A few common values, so that fields, arguments and keys are often equal.
const COMMON_VALUES: [u128; 3] = [1, 2, 3];

/// Coverage of a program.
#[derive(Debug, Clone, Default)]
pub struct Coverage {
    /// Parser states, and whether a frame reached them.
    pub states: BTreeMap<String, bool>,
    /// Tables with a key, and whether an entry was hit.
    pub tables: BTreeMap<String, bool>,
    /// Tables with each of their actions, and whether it ran, by a hit or as the default.
    pub actions: BTreeMap<(String, String), bool>,
}

impl Coverage {
    /// Adds the coverage of another run.
    pub fn join(&mut self, other: &Self) {
        for (state, seen) in &other.states {
            *self.states.entry(state.clone()).or_default() |= seen;
        }
        for (table, hit) in &other.tables {
            *self.tables.entry(table.clone()).or_default() |= hit;
        }
        for (action, ran) in &other.actions {
            *self.actions.entry(action.clone()).or_default() |= ran;
        }
    }

    /// Everything that was not reached.
    pub fn missing(&self) -> Vec<String> {
        let tables = self.tables.iter().filter(|t| !t.1).map(|(table, _)| format!("{table} is never hit"));
        let actions = self.actions.iter().filter(|a| !a.1).map(|((table, action), _)| format!("{table}: {action}"));
        let states = self.states.iter().filter(|s| !s.1).map(|(state, _)| format!("parser state {state}"));
        states.chain(tables).chain(actions).collect()
    }
}

impl std::fmt::Display for Coverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let done = |all: &mut dyn Iterator<Item = &bool>| all.filter(|done| **done).count();
        let tables = done(&mut self.tables.values());
        let actions = done(&mut self.actions.values());
        let states = done(&mut self.states.values());
        write!(f, "{states} of {} parser states, {tables} of {} tables hit, ", self.states.len(), self.tables.len())?;
        write!(f, "{actions} of {} actions run", self.actions.len())
    }
}

/// Comparison operators in conditions.
const COMPARISONS: [&str; 6] = ["==", "!=", "<", "<=", ">", ">="];

/// Constants that a program's decisions depend on.
#[derive(Debug, Clone)]
pub struct ConstantPool {
    constants: Vec<u128>,
    /// Constants that conditions compare each field with.
    compared: HashMap<(String, String), Vec<u128>>,
}

impl ConstantPool {
    /// The constants of a BMv2 JSON.
    pub fn new(program: &Value) -> Self {
        let mut found = BTreeSet::from([0, 1, 2, 3, 5, 7, 0xff, u128::MAX]);
        let mut compared = HashMap::new();
        collect(program, &mut found, &mut compared);
        Self { constants: found.into_iter().take(MAX_CONSTANTS).collect(), compared }
    }

    /// Whether a condition compares the field with a constant.
    fn decides(&self, field: &(String, String)) -> bool {
        self.compared.contains_key(field)
    }

    /// A value for a field of `width` bits: usually one that a condition compares it with.
    pub fn field(&self, field: &(String, String), width: u32, dice: &mut SeededRng) -> u128 {
        match self.compared.get(field) {
            Some(values) if !dice.one_in(4) => dice.pick(values).copied().unwrap_or(0) & ones(width),
            _ => self.value(width, dice),
        }
    }

    /// A value of at most `width` bits.
    pub fn value(&self, width: u32, dice: &mut SeededRng) -> u128 {
        let all = ones(width);
        match dice.below(8) {
            0 => u128::from(dice.next_u64()) << 64 & all | u128::from(dice.next_u64()) & all,
            1 => all,
            2 => all >> 1,
            3..=5 => dice.pick(&COMMON_VALUES).copied().unwrap_or(0) & all,
            _ => dice.pick(&self.constants).copied().unwrap_or(0) & all,
        }
    }
}

fn collect(node: &Value, found: &mut BTreeSet<u128>, compared: &mut HashMap<(String, String), Vec<u128>>) {
    let constant = |v: Option<&Value>| v?.get("value")?.as_str().and_then(hexstr);
    match node {
        Value::Object(map) if map.get("op").and_then(Value::as_str).is_some_and(|op| COMPARISONS.contains(&op)) => {
            let names = map.get("left").and_then(|l| l.get("value")).and_then(Value::as_array);
            if let (Some([header, field]), Some(n)) = (names.map(Vec::as_slice), constant(map.get("right")))
                && let (Some(header), Some(field)) = (header.as_str(), field.as_str())
            {
                compared.entry((header.to_owned(), field.to_owned())).or_default().push(n);
            }
            map.values().for_each(|v| collect(v, found, compared));
        }
        Value::Object(map) => {
            if map.get("type").and_then(Value::as_str) == Some("hexstr")
                && let Some(n) = map.get("value").and_then(Value::as_str).and_then(hexstr)
            {
                found.insert(n);
            }
            map.values().for_each(|v| collect(v, found, compared));
        }
        Value::Array(all) => all.iter().for_each(|v| collect(v, found, compared)),
        _ => {}
    }
}

/// Parses `0x1f`; `None` if it is negative or longer than 128 bits.
pub(crate) fn hexstr(text: &str) -> Option<u128> {
    u128::from_str_radix(text.strip_prefix("0x")?, 16).ok()
}

/// A number with the lowest `width` bits set.
pub(crate) fn ones(width: u32) -> u128 {
    if width >= 128 { u128::MAX } else { (1 << width) - 1 }
}
