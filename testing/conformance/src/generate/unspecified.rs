//! Finds behaviour that P4 leaves unspecified, where two switches may differ: results that depend on time or random
//! numbers, or on fields of invalid headers (where BMv2 has values of an earlier packet).
//!
//! The case runs several times on the embedded switch, with different times, seeds and contents of invalid headers.
//! Results that differ between the runs are unspecified.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use dmux_softswitch::pipeline::Clock;
use serde_json::{Value, json};

use super::frame_path::{FrameResults, TracedProgram};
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
    dice: &SeededRng,
) -> Result<Unspecified> {
    let tree = program.tree()?;
    let pool = ConstantPool::new(&tree);
    let mut programs = Vec::new();
    for run in 0..RUNS {
        // The first run keeps the embedded switch's own value, which is 0.
        let rubbish = (run > 0).then_some(&pool);
        let json = with_random_headers(tree.clone(), rubbish, &mut dice.derive(run))?;
        programs.push(Program { json: json.to_string().into_bytes(), ..program.clone() });
    }
    for _ in 1..PASSES {
        let (open, stays) = compare(&programs, entries, frames)?;
        if stays.iter().all(|stays| *stays) {
            return Ok(open);
        }
        let mut stays = stays.into_iter();
        frames.retain(|_| stays.next().unwrap_or(false));
    }
    Ok(compare(&programs, entries, frames)?.0)
}

/// The unspecified behaviour, and for each frame, whether its path is the same in all runs.
fn compare(programs: &[Program], entries: &Entries, frames: &[Frame]) -> Result<(Unspecified, Vec<bool>)> {
    let mut first: Vec<FrameResults> = Vec::new();
    let (mut open, mut stays) = (Unspecified::default(), vec![true; frames.len()]);
    for (run, program) in (0..).zip(programs) {
        // Seeds start at 1.
        let mut watched = TracedProgram::new(program, run + 1)?;
        for entity in entries.all() {
            watched.insert(entity);
        }
        watched.want_digests();
        let [pause, wait] = [&PAUSES_US[..], &WAITS_US].map(|all| all[run as usize % all.len()]);
        let mut now_us = begin(run);
        for (n, (port, frame)) in frames.iter().enumerate() {
            now_us += pause;
            let told = watched.results(*port, frame, now_us, now_us + wait);
            ensure!(!watched.has_looped(), "this frame at port {port} loops without end: {frame:02x?}");
            match first.get(n) {
                None => {
                    open.masks.push(told.frames.iter().map(|(port, frame)| (*port, vec![0; frame.len()])).collect());
                    first.push(told);
                }
                Some(other) if told.alike(other) => {
                    for ((_, mask), (a, b)) in open.masks[n].iter_mut().zip(told.frames.iter().zip(&other.frames)) {
                        let bytes = mask.iter_mut().zip(a.1.iter().zip(&b.1));
                        bytes.filter(|(_, (a, b))| a != b).for_each(|(mask, _)| *mask = 0xff);
                    }
                    for ((name, a), (_, b)) in told.digests.iter().zip(&other.digests) {
                        let differ = a.iter().zip(b).enumerate().filter(|(_, (a, b))| a != b);
                        open.members.extend(differ.map(|(member, _)| (name.clone(), member)));
                    }
                }
                Some(_) => stays[n] = false,
            }
        }
    }
    Ok((open, stays))
}

/// Start time of a run. Every byte of a timestamp differs between any two runs.
fn begin(run: u64) -> u64 {
    (0..STAMP_BYTES).map(|byte| ((run * (2 * byte + 37) + byte + 1) & 0x7f) << (8 * byte)).sum()
}

/// Adds an initial parser state that sets every field of every header to a value of the pool, or 0. The headers stay
/// invalid, and a later extraction or `setValid` overwrites the values.
fn with_random_headers(mut tree: Value, pool: Option<&ConstantPool>, dice: &mut SeededRng) -> Result<Value> {
    let types: BTreeMap<&str, &Vec<Value>> = tree["header_types"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|t| Some((t["name"].as_str()?, t["fields"].as_array()?)))
        .collect();
    let mut sets = Vec::new();
    for header in tree["headers"].as_array().into_iter().flatten().filter(|h| h["metadata"] != true) {
        let fields = header["header_type"].as_str().and_then(|t| types.get(t)).into_iter().copied().flatten();
        for (name, width) in fields.filter_map(|f| Some((f[0].as_str()?, u32::try_from(f[1].as_u64()?).ok()?))) {
            let header = header["name"].as_str().unwrap_or_default();
            let value = pool.map_or(0, |pool| pool.field(&(header.to_owned(), name.to_owned()), width, dice));
            sets.push(json!({"op": "set", "parameters": [
                {"type": "field", "value": [header, name]}, {"type": "hexstr", "value": format!("{value:#x}")}]}));
        }
    }
    let mut parsers = tree["parsers"].as_array_mut().into_iter().flatten();
    let parser = parsers.find(|p| p["name"] == "parser").context("a program without a parser")?;
    let first = std::mem::replace(&mut parser["init_state"], json!(RANDOM_HEADERS));
    let states = parser["parse_states"].as_array_mut().context("a parser without states")?;
    let on = json!({"type": "default", "value": null, "mask": null, "next_state": first});
    let state = json!({"name": RANDOM_HEADERS, "parser_ops": sets, "transition_key": [], "transitions": [on]});
    states.push(state);
    Ok(tree)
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
        for (a, b) in (0..RUNS).flat_map(|a| (0..a).map(move |b| (begin(a), begin(b)))) {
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
