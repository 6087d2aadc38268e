//! Finds behaviour that P4 leaves unspecified, where two switches may differ: results that depend on time or random
//! numbers, or on fields of invalid headers (where BMv2 has values of an earlier packet).
//!
//! The comparison of two switches calls [`exclude_unspecified`] for each *case*, which is entries and frames. The case
//! runs several times on dmux's own switch (the *embedded switch*), with different times, seeds and contents of invalid
//! headers. What differs between these runs is unspecified:
//!
//! - A frame whose path through the program differs is removed from the case.
//! - If only bytes of the output or members of a digest differ, they are marked, and the comparison ignores them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use dmux_softswitch::pipeline::Clock;
use serde_json::{Value, json};

use super::frame_path::{FrameResults, TracedProgram};
use super::json::{list, text};
use super::{ConstantPool, Entries};
use crate::program::Program;
use crate::seeded_rng::SeededRng;
use crate::target::Frame;

/// Number of runs. A random bit is equal in all of them with probability 2^(1 − `RUNS`).
const RUNS: u64 = 12;
/// Maximum number of passes, because excluding frames may reveal further unspecified ones.
const PASSES: usize = 4;
/// Pauses between frames, by run, so that a program's timeouts expire in some runs only.
const PAUSES_US: [u64; 4] = [1, 700, 60_000, 3_000_000];
/// Time between ingress and egress, by run.
const WAITS_US: [u64; 3] = [17, 0x1234, 0x34_5678];
/// Length of a timestamp, bytes.
const STAMP_BYTES: u64 = 6;
/// The parser state that sets invalid headers to random values.
const RANDOM_HEADERS: &str = "rubbish";

/// Unspecified behaviour of a case.
#[derive(Debug, Default)]
pub struct Unspecified {
    /// Output of each frame, as masks: 0xff for an unspecified byte.
    pub masks: Vec<Vec<Frame>>,
    /// Unspecified digest members: digest name and member number.
    pub members: BTreeSet<(String, usize)>,
}

/// A clock that is set by hand.
#[derive(Debug, Default)]
pub(super) struct ManualClock(AtomicU64);

impl ManualClock {
    pub(super) fn set(&self, now_us: u64) {
        self.0.store(now_us, Ordering::Relaxed);
    }
}

impl Clock for ManualClock {
    fn now_us(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Removes the frames whose path is unspecified. Returns the unspecified parts of the other frames' results.
///
/// # Errors
/// The embedded switch refuses the program, or a frame loops.
pub fn exclude_unspecified(
    program: &Program,
    entries: &Entries,
    frames: &mut Vec<Frame>,
    rng: &SeededRng,
) -> Result<Unspecified> {
    let tree = program.tree()?;
    let pool = ConstantPool::new(&tree);
    let mut programs = Vec::new();
    for run in 0..RUNS {
        // The first run keeps the embedded switch's own value, which is 0.
        let values = if run == 0 { None } else { Some(&pool) };
        let json = with_random_headers(tree.clone(), values, &mut rng.derive(run))?;
        programs.push(Program { json: json.to_string().into_bytes(), ..program.clone() });
    }

    for _ in 1..PASSES {
        let Comparison { unspecified, has_same_path } = compare(&programs, entries, frames)?;
        if !has_same_path.contains(&false) {
            return Ok(unspecified);
        }
        let mut has_same_path = has_same_path.into_iter();
        frames.retain(|_| has_same_path.next().unwrap_or(false));
    }
    Ok(compare(&programs, entries, frames)?.unspecified)
}

/// The differences between the runs of a case.
struct Comparison {
    unspecified: Unspecified,
    /// For each frame, whether its path is the same in all runs.
    has_same_path: Vec<bool>,
}

/// Runs the case with each of the programs, and compares each run with the first.
fn compare(programs: &[Program], entries: &Entries, frames: &[Frame]) -> Result<Comparison> {
    let first = run_case(&programs[0], 0, entries, frames)?;
    let mut unspecified = Unspecified::default();
    for results in &first {
        unspecified.masks.push(results.frames.iter().map(|(port, frame)| (*port, vec![0; frame.len()])).collect());
    }

    let mut has_same_path = vec![true; frames.len()];
    for (run, program) in (0..).zip(programs).skip(1) {
        for (n, results) in run_case(program, run, entries, frames)?.iter().enumerate() {
            if results.differs_in_bytes_only(&first[n]) {
                unspecified.add_differences(n, results, &first[n]);
            } else {
                has_same_path[n] = false;
            }
        }
    }
    Ok(Comparison { unspecified, has_same_path })
}

/// The results of each frame, with the seed and the times of this run.
fn run_case(program: &Program, run: u64, entries: &Entries, frames: &[Frame]) -> Result<Vec<FrameResults>> {
    // Seeds start at 1.
    let mut traced = TracedProgram::new(program, run + 1)?;
    for entity in entries.all() {
        traced.insert(entity);
    }
    traced.want_digests();

    let pause_us = PAUSES_US[run as usize % PAUSES_US.len()];
    let wait_us = WAITS_US[run as usize % WAITS_US.len()];
    let mut now_us = start_time_us(run);
    let mut results = Vec::new();
    for (port, frame) in frames {
        now_us += pause_us;
        results.push(traced.results(*port, frame, now_us, now_us + wait_us));
        ensure!(!traced.has_looped(), "this frame at port {port} loops without end: {frame:02x?}");
    }
    Ok(results)
}

impl Unspecified {
    /// Marks the bytes and the members of digests in which two results of the `n`th frame differ.
    fn add_differences(&mut self, n: usize, a: &FrameResults, b: &FrameResults) {
        for ((_, mask), ((_, frame_a), (_, frame_b))) in self.masks[n].iter_mut().zip(a.frames.iter().zip(&b.frames)) {
            for position in different_positions(frame_a, frame_b) {
                mask[position] = 0xff;
            }
        }
        for ((name, members_a), (_, members_b)) in a.digests.iter().zip(&b.digests) {
            self.members.extend(different_positions(members_a, members_b).map(|position| (name.clone(), position)));
        }
    }
}

fn different_positions<T: PartialEq>(a: &[T], b: &[T]) -> impl Iterator<Item = usize> {
    (0..a.len().min(b.len())).filter(|position| a[*position] != b[*position])
}

/// Start time of a run. Every byte of a timestamp differs between any two runs.
fn start_time_us(run: u64) -> u64 {
    (0..STAMP_BYTES).map(|byte| ((run * (2 * byte + 37) + byte + 1) & 0x7f) << (8 * byte)).sum()
}

/// Adds an initial parser state that sets every field of every header to a value of the pool, or 0. The headers stay
/// invalid, and a later extraction or `setValid` overwrites the values.
fn with_random_headers(mut tree: Value, pool: Option<&ConstantPool>, rng: &mut SeededRng) -> Result<Value> {
    let assignments = header_assignments(&tree, pool, rng);

    let mut parsers = tree["parsers"].as_array_mut().into_iter().flatten();
    let parser = parsers.find(|p| p["name"] == "parser").context("a program without a parser")?;
    let first = std::mem::replace(&mut parser["init_state"], json!(RANDOM_HEADERS));
    let states = parser["parse_states"].as_array_mut().context("a parser without states")?;
    let transition = json!({"type": "default", "value": null, "mask": null, "next_state": first});
    let state =
        json!({"name": RANDOM_HEADERS, "parser_ops": assignments, "transition_key": [], "transitions": [transition]});
    states.push(state);
    Ok(tree)
}

/// The parser operations that set each field of each header, but not of metadata.
fn header_assignments(tree: &Value, pool: Option<&ConstantPool>, rng: &mut SeededRng) -> Vec<Value> {
    let types: BTreeMap<&str, &[Value]> = list(tree, "header_types")
        .iter()
        .map(|header_type| (text(header_type, "name"), list(header_type, "fields")))
        .collect();

    let mut assignments = Vec::new();
    for header in list(tree, "headers").iter().filter(|header| header["metadata"] != true) {
        let Some(&fields) = types.get(text(header, "header_type")) else { continue };
        let header = text(header, "name");
        for field in fields {
            // A field of variable length has no number as its width.
            let Some(name) = field[0].as_str() else { continue };
            let Some(width) = field[1].as_u64().and_then(|width| u32::try_from(width).ok()) else { continue };
            let value = pool.map_or(0, |pool| pool.field(&(header.to_owned(), name.to_owned()), width, rng));
            assignments.push(json!({"op": "set", "parameters": [
                {"type": "field", "value": [header, name]}, {"type": "hexstr", "value": format!("{value:#x}")}]}));
        }
    }
    assignments
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Result of `settle` for frames of a test program.
    fn settled(name: &str, frames: &[&[u8]]) -> (Vec<Frame>, Unspecified) {
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../softswitch/tests/programs").join(name);
        let program = Program::load(&program).unwrap();
        let mut frames: Vec<Frame> = frames.iter().map(|f| (1, f.to_vec())).collect();
        let open = exclude_unspecified(&program, &Entries::default(), &mut frames, &SeededRng::new(1)).unwrap();
        (frames, open)
    }

    #[test]
    fn no_byte_of_a_time_stamp_is_the_same_in_two_runs() {
        for (a, b) in (0..RUNS).flat_map(|a| (0..a).map(move |b| (start_time_us(a), start_time_us(b)))) {
            assert!((0..STAMP_BYTES).all(|byte| (a ^ b) >> (8 * byte) & 0xff != 0), "{a:#x} {b:#x}");
        }
    }

    #[test]
    fn results_of_time_randomness_and_invalid_headers_are_unspecified() {
        let (frames, open) =
            settled("left_open", &[&[1, 0, 0, 0], &[2, 0, 0, 0], &[3, 0, 0, 0], &[4, 0, 0, 0], &[5, 0, 0, 0]]);
        let left: Vec<u8> = frames.iter().map(|(_, frame)| frame[0]).collect();
        assert_eq!(left, [1, 2, 3, 5], "frame 4 has a random egress port");
        let masks: Vec<&[u8]> = open.masks.iter().map(|all| &*all[0].1).collect();
        assert_eq!(masks, [[0, 0, 0, 0], [0, 0, 0, 0xff], [0, 0xff, 0, 0], [0, 0, 0xff, 0]]);
        assert_eq!(open.members, BTreeSet::from([("seen_t".to_owned(), 1)]));
    }

    #[test]
    fn a_frame_that_counts_by_an_invalid_header_is_unspecified() {
        assert_eq!(settled("counters", &[&[1, 2], &[1], &[1, 0]]).0, [(1, vec![1, 2]), (1, vec![1, 0])]);
    }
}
