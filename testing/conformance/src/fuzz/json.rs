//! The fuzzer of the loader of dmux's software switch, which reads programs in BMv2's JSON format. Each round takes the
//! JSON of a real program, and changes a few of its nodes. The switch must either refuse such a *mutant* or run it, and
//! must decide the same with and without its optimizer. A mutant must not cause a panic or excessive memory use.

use std::sync::Arc;

use dmux_softswitch::pipeline::{Clock, Dataplane, Program, Worker};
use serde_json::{Map, Value, json};

use super::without_panic;
use crate::fuzz::packets::fill;
use crate::generate::{ConstantPool, Frames};
use crate::seeded_rng::SeededRng;

/// Number of frames for each mutant that loads.
const FRAMES: usize = 8;
/// Number of entries for each of its tables.
const ENTRIES: usize = 3;
/// Numbers at the limits of widths and sizes.
const EXTREME_NUMBERS: [i64; 14] = [0, 1, -1, 7, 8, 64, 65, 128, 129, 1 << 16, 1 << 31, 1 << 32, i64::MAX, i64::MIN];

/// A clock that stands still.
pub(super) struct FrozenClock;

impl Clock for FrozenClock {
    fn now_us(&self) -> u64 {
        1_000_000
    }
}

/// One round: mutates one of the programs, loads it, installs entries, and sends frames.
///
/// # Errors
/// The failure, and the mutant.
pub fn round(programs: &[Value], rng: &mut SeededRng) -> Result<(), (String, Vec<u8>)> {
    let Some(mut tree) = rng.pick(programs).cloned() else { return Ok(()) };
    for _ in 0..1 + rng.below(4) {
        mutate(&mut tree, rng);
    }
    let json = tree.to_string().into_bytes();
    survive(&json, &tree, rng).map_err(|what| (what, json))
}

/// Loads a JSON and, if it is valid, sends frames through the program.
///
/// # Errors
/// The message of a panic.
pub fn survive(json: &[u8], tree: &Value, rng: &mut SeededRng) -> Result<(), String> {
    let optimized = without_panic("loading", || Program::compile(json))?;
    let plain = without_panic("loading plainly", || Program::compile_plainly(json))?;
    if optimized.is_ok() != plain.is_ok() {
        return Err(format!(
            "the program loads only with or without the optimizer: {:?} {:?}",
            optimized.err(),
            plain.err()
        ));
    }
    let (Ok(program), Ok(_)) = (optimized, plain) else { return Ok(()) };

    let dataplane = without_panic("making tables", || Dataplane::new(program, Arc::new(FrozenClock)))?;
    let pool = ConstantPool::new(tree);
    let mut rng_of_entries = rng.clone();
    without_panic("writing entries", || fill(&[&dataplane], &pool, ENTRIES, &mut rng_of_entries))??;

    let frames = Frames::new(tree.clone());
    let mut worker = Worker::new(&dataplane);
    for _ in 0..FRAMES {
        let (port, frame) = frames.frame(rng);
        without_panic("a frame", || worker.process(&dataplane, port, &frame, 1_000_000, &mut |_, _: &[u8]| {}))?;
    }
    Ok(())
}

/// Mutates one random node of a tree. Some mutations insert a copy of another random node, the donor.
fn mutate(tree: &mut Value, rng: &mut SeededRng) {
    let nodes = count(tree);
    let donor = nth(tree, &mut rng.below(nodes)).cloned().unwrap_or(Value::Null);
    let Some(node) = nth_mut(tree, &mut rng.below(nodes)) else { return };
    match node {
        Value::Array(elements) if !elements.is_empty() => mutate_array(elements, donor, rng),
        Value::Object(map) if !map.is_empty() => mutate_object(map, donor, rng),
        Value::Number(number) => *node = json!(other_number(number.as_i64().unwrap_or(0), rng)),
        Value::String(text) => *node = other_string(text, donor, rng),
        Value::Bool(value) => *value = !*value,
        _ => *node = donor,
    }
}

fn mutate_array(elements: &mut Vec<Value>, donor: Value, rng: &mut SeededRng) {
    let mutation = rng.below(5);
    let at = rng.below(elements.len());
    match mutation {
        0 => drop(elements.remove(at)),
        1 => elements.insert(rng.below(elements.len() + 1), elements[at].clone()),
        2 => {
            let other = rng.below(elements.len());
            elements.swap(at, other);
        }
        3 => elements[at] = donor,
        _ => elements.truncate(at),
    }
}

fn mutate_object(map: &mut Map<String, Value>, donor: Value, rng: &mut SeededRng) {
    let keys: Vec<String> = map.keys().cloned().collect();
    let key = keys[rng.below(keys.len())].clone();
    let other = &keys[rng.below(keys.len())];
    match rng.below(3) {
        0 => map.remove(&key),
        1 => map.insert(key, donor),
        _ => map.insert(key, map[other].clone()),
    };
}

fn other_number(number: i64, rng: &mut SeededRng) -> i64 {
    let near = [number.wrapping_add(1), number.wrapping_sub(1), number.wrapping_neg(), number.wrapping_mul(2)];
    let choices: &[i64] = if rng.one_in(2) { &near } else { &EXTREME_NUMBERS };
    choices[rng.below(choices.len())]
}

/// Strings in a program are names, or numbers in hexadecimal.
fn other_string(text: &str, donor: Value, rng: &mut SeededRng) -> Value {
    match rng.below(6) {
        0 => donor,
        1 => json!(""),
        2 => json!(format!("0x{}", "f".repeat(1 + rng.below(80)))),
        3 => json!("-0x01"),
        4 => json!(text.chars().skip(1).collect::<String>()),
        _ => json!(format!("{text}{text}")),
    }
}

/// The number of nodes in a tree.
fn count(node: &Value) -> usize {
    1 + match node {
        Value::Array(all) => all.iter().map(count).sum(),
        Value::Object(map) => map.values().map(count).sum(),
        _ => 0,
    }
}

/// The node with the number `at` in pre-order. `at` counts down as nodes are passed.
fn nth<'a>(node: &'a Value, at: &mut usize) -> Option<&'a Value> {
    if *at == 0 {
        return Some(node);
    }
    *at -= 1;
    match node {
        Value::Array(all) => all.iter().find_map(|v| nth(v, at)),
        Value::Object(map) => map.values().find_map(|v| nth(v, at)),
        _ => None,
    }
}

fn nth_mut<'a>(node: &'a mut Value, at: &mut usize) -> Option<&'a mut Value> {
    if *at == 0 {
        return Some(node);
    }
    *at -= 1;
    match node {
        Value::Array(all) => all.iter_mut().find_map(|v| nth_mut(v, at)),
        Value::Object(map) => map.values_mut().find_map(|v| nth_mut(v, at)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_can_be_reached_and_a_mutation_changes_something() {
        let tree = json!({"a": [1, "x", {"b": true}], "c": null});
        assert_eq!(count(&tree), 7);
        let all: Vec<Value> = (0..7).filter_map(|n| nth(&tree, &mut { n }).cloned()).collect();
        assert_eq!(all.len(), 7);
        assert!(nth(&tree, &mut 7).is_none());
        let rng = SeededRng::new(5);
        let changed = (0..100).filter(|n| {
            let mut mutant = tree.clone();
            mutate(&mut mutant, &mut rng.derive(*n));
            mutant != tree
        });
        assert!(changed.count() > 60);
    }
}
