//! Generates table entries and frames for a P4 program, from its BMv2 JSON and its P4Info, so that they reach much of
//! its code. A *case* is the entries and frames of one seed.
//!
//! All values come from one [`ConstantPool`]: the program's constants and a few small numbers. Keys of entries and
//! fields of frames use the same pool, so that frames hit entries.
//!
//! The differential harness calls [`explore()`] for its entries and frames, and then [`exclude_unspecified`]. The
//! fuzzers use [`Frames`] and the pool directly. The order of all random draws determines which case a seed means.

mod bit_string;
mod entries;
mod explore;
mod frame_path;
mod frames;
mod json;
mod unspecified;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use crate::seeded_rng::SeededRng;
use json::{FieldName, field_name, list, text};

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
        let states = unreached(&self.states).map(|state| format!("parser state {state}"));
        let tables = unreached(&self.tables).map(|table| format!("{table} is never hit"));
        let actions = unreached(&self.actions).map(|(table, action)| format!("{table}: {action}"));
        states.chain(tables).chain(actions).collect()
    }
}

fn unreached<Key>(items: &BTreeMap<Key, bool>) -> impl Iterator<Item = &Key> {
    items.iter().filter(|(_, is_reached)| !**is_reached).map(|(item, _)| item)
}

fn count_reached<Key>(items: &BTreeMap<Key, bool>) -> usize {
    items.values().filter(|is_reached| **is_reached).count()
}

impl std::fmt::Display for Coverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let states = count_reached(&self.states);
        let tables = count_reached(&self.tables);
        let actions = count_reached(&self.actions);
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
    compared: HashMap<FieldName, Vec<u128>>,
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
    fn is_compared(&self, field: &FieldName) -> bool {
        self.compared.contains_key(field)
    }

    /// A value for a field of `width` bits: usually one that a condition compares it with.
    pub fn field(&self, field: &FieldName, width: u32, rng: &mut SeededRng) -> u128 {
        match self.compared.get(field) {
            Some(values) if !rng.one_in(4) => rng.pick(values).copied().unwrap_or(0) & ones(width),
            _ => self.value(width, rng),
        }
    }

    /// A value of at most `width` bits.
    pub fn value(&self, width: u32, rng: &mut SeededRng) -> u128 {
        let all = ones(width);
        match rng.below(8) {
            0 => {
                let high = u128::from(rng.next_u64());
                let low = u128::from(rng.next_u64());
                (high << 64 | low) & all
            }
            1 => all,
            2 => all >> 1,
            3..=5 => rng.pick(&COMMON_VALUES).copied().unwrap_or(0) & all,
            _ => rng.pick(&self.constants).copied().unwrap_or(0) & all,
        }
    }
}

/// Visits a node and all below it. Adds each constant to `found`, and each comparison of a field with one to
/// `compared`.
fn collect(node: &Value, found: &mut BTreeSet<u128>, compared: &mut HashMap<FieldName, Vec<u128>>) {
    if COMPARISONS.contains(&text(node, "op")) {
        if let Some(field) = field_name(list(&node["left"], "value"))
            && let Some(constant) = hexstr(text(&node["right"], "value"))
        {
            compared.entry(field).or_default().push(constant);
        }
    } else if text(node, "type") == "hexstr" {
        found.extend(hexstr(text(node, "value")));
    }

    match node {
        Value::Object(map) => map.values().for_each(|child| collect(child, found, compared)),
        Value::Array(elements) => elements.iter().for_each(|child| collect(child, found, compared)),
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
