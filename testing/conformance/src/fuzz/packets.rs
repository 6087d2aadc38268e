//! The fuzzer of the packet path of dmux's software switch. No frame may cause a panic, and none of the switch's ways
//! to be faster may change a result:
//!
//! - the *optimizer* simplifies the program;
//! - *machine code* replaces the interpreter;
//! - the *flow cache* keeps a *record* of a packet's result for later packets of its flow, and compiles *hot paths*,
//!   which many packets take.
//!
//! Each round loads one program in several *variants*, which differ in these. It writes the same random entries to all,
//! sends the same frames, and compares the results.

use std::sync::{Arc, OnceLock};

use dmux_softswitch::pipeline::{
    ActionCall, Dataplane, EntrySpec, FlowCaching, LoadError, MatchKind, MatchValue, Program, TableIx, Target, Worker,
    pieces,
};
use serde_json::Value;

use super::json::FrozenClock;
use super::without_panic;
use crate::generate::{ConstantPool, Frames, PORTS, ones};
use crate::seeded_rng::SeededRng;
use crate::stf::expect::hex;
use crate::target::Frame;

/// Frames of a round. Half of them repeat an earlier one, so that they find its record in the flow cache.
const FRAMES: usize = 48;
/// Frames between two writes to the tables.
const FRAMES_PER_WRITE: usize = 16;
/// Entries for each table in one such write.
const ENTRIES_PER_WRITE: usize = 3;
/// Maximum length of a random frame.
const MAX_BYTES: usize = 300;
/// Width of v1model's port numbers.
const PORT_BITS: u32 = 9;

/// A fuzzed program.
#[derive(Debug)]
pub struct Subject {
    name: String,
    json: Vec<u8>,
    /// The program's constants, from which entries take their values.
    pool: ConstantPool,
    frames: Frames,
    /// Compiled by the first round that needs it.
    compiled: OnceLock<Result<Compiled, LoadError>>,
}

#[derive(Debug)]
struct Compiled {
    /// Without the optimizer.
    plain: Arc<Program>,
    /// With the optimizer, and with machine code.
    machine_code: Arc<Program>,
}

impl Subject {
    /// Loads a program's JSON. `None` for a program with random numbers, because two of its runs may differ.
    pub fn new(name: &str, json: &[u8], tree: Value) -> Option<Self> {
        if String::from_utf8_lossy(json).contains("modify_field_rng_uniform") {
            return None;
        }
        Some(Self {
            name: name.to_owned(),
            json: json.to_vec(),
            pool: ConstantPool::new(&tree),
            frames: Frames::new(tree),
            compiled: OnceLock::new(),
        })
    }

    fn compiled(&self) -> Result<&Compiled, &LoadError> {
        let compile = || {
            Ok(Compiled { plain: Program::compile_plainly(&self.json)?, machine_code: Program::compile(&self.json)? })
        };
        self.compiled.get_or_init(compile).as_ref()
    }
}

/// One way to run a program, with its own tables.
struct Variant {
    name: &'static str,
    worker: Worker,
    dataplane: Dataplane,
}

/// All variants of a program, with empty tables. The error is that of the loader.
fn variants(subject: &Subject) -> Result<[Variant; 5], String> {
    let Compiled { plain, machine_code } = subject.compiled().map_err(LoadError::to_string)?;
    // Such a program starts in the interpreter, and gets machine code after many packets. So rounds must not share it.
    let interpreted = Program::compile_tiered(&subject.json, Target::default()).map_err(|error| error.to_string())?;

    let settings = [
        ("without the optimizer", plain, FlowCaching::Off),
        ("without machine code", &interpreted, FlowCaching::On),
        ("without the flow cache", machine_code, FlowCaching::Off),
        ("with records", machine_code, FlowCaching::On),
        ("with hot paths", machine_code, FlowCaching::Forced),
    ];
    Ok(settings.map(|(name, program, caching)| {
        let dataplane = Dataplane::new(Arc::clone(program), Arc::new(FrozenClock));
        Variant { name, worker: Worker::new(&dataplane).with_flow_cache(caching), dataplane }
    }))
}

/// One round: entries and frames, through all forms of a program.
///
/// # Errors
/// The difference or the panic, and the frame.
pub fn round(subjects: &[Subject], rng: &mut SeededRng) -> Result<(), (String, Vec<u8>)> {
    let Some(subject) = rng.pick(subjects) else { return Ok(()) };
    let without_frame = |what: String| (format!("{}: {what}", subject.name), Vec::new());
    let mut variants = variants(subject).map_err(|error| without_frame(format!("it does not load: {error}")))?;

    let mut earlier: Vec<Frame> = Vec::new();
    for n in 0..FRAMES {
        if n % FRAMES_PER_WRITE == 0 {
            let dataplanes = variants.each_ref().map(|variant| &variant.dataplane);
            fill(&dataplanes, &subject.pool, ENTRIES_PER_WRITE, rng).map_err(without_frame)?;
        }

        let (port, frame) = match rng.pick(&earlier) {
            Some((port, frame)) if rng.one_in(2) => (*port, damaged(frame.clone(), rng)),
            _ => new_frame(subject, rng),
        };
        if let Err(what) = process_in_all(&mut variants, port, &frame) {
            return Err((format!("{}, port {port}: {what}", subject.name), frame));
        }
        earlier.push((port, frame));
    }
    Ok(())
}

/// Runs a frame in each variant. Fails unless all send the same frames, and have the same statistics.
fn process_in_all(variants: &mut [Variant], port: u16, frame: &[u8]) -> Result<(), String> {
    let mut results = Vec::new();
    for Variant { name, worker, dataplane } in variants {
        let mut sent = String::new();
        let mut send = |port, frame: &[u8]| sent += &format!("{port}:{} ", hex(frame));
        without_panic("a frame", || worker.process(dataplane, port, frame, 1_000_000, &mut send))?;
        results.push((*name, sent, worker.stats()));
    }

    let (_, first_sent, first_stats) = &results[0];
    if results.iter().any(|(_, sent, stats)| sent != first_sent || stats != first_stats) {
        return Err(format!("the results differ: {results:#?}"));
    }
    Ok(())
}

/// A frame that the parser accepts, or random bytes.
fn new_frame(subject: &Subject, rng: &mut SeededRng) -> Frame {
    if rng.one_in(8) {
        let length = rng.below(MAX_BYTES);
        return (rng.pick(&PORTS).copied().unwrap_or(0), rng.bytes(length));
    }
    let (port, frame) = subject.frames.frame(rng);
    (port, damaged(frame, rng))
}

/// The frame, sometimes with a few other bytes.
fn damaged(mut frame: Vec<u8>, rng: &mut SeededRng) -> Vec<u8> {
    if rng.one_in(4) && !frame.is_empty() {
        for _ in 0..1 + rng.below(3) {
            let at = rng.below(frame.len());
            frame[at] = rng.next_u64() as u8;
        }
    }
    frame
}

/// Generates entries for every table and writes them to each data plane. All must give the same answers.
///
/// # Errors
/// Answers that differ.
pub(super) fn fill(
    dataplanes: &[&Dataplane],
    pool: &ConstantPool,
    per_table: usize,
    rng: &mut SeededRng,
) -> Result<(), String> {
    let Some(first) = dataplanes.first() else { return Ok(()) };
    let program = Arc::clone(first.program());
    for table in 0..program.tables().len() {
        for _ in 0..per_table {
            let Some(spec) = entry(&program, table, pool, rng) else { break };
            let answers: Vec<_> = dataplanes.iter().map(|dataplane| dataplane.insert(TableIx(table), &spec)).collect();
            if answers.iter().any(|a| *a != answers[0]) {
                return Err(format!("{spec:?} is answered in different ways: {answers:?}"));
            }
        }
    }
    Ok(())
}

/// A random entry for a table; `None` if the table has no action.
fn entry(program: &Program, table: usize, pool: &ConstantPool, rng: &mut SeededRng) -> Option<EntrySpec> {
    let info = &program.tables()[table];
    let mut key = Vec::new();
    for field in &info.key {
        key.extend(field_match(field.kind, field.width, pool, rng));
    }

    let action = *rng.pick(&info.actions)?;
    let mut args = Vec::new();
    for width in program.actions().get(action.0)?.params.iter().flat_map(|param| pieces(param.width)) {
        // An argument of this width is probably a port, and most frames should leave at one that exists.
        if width == PORT_BITS && !rng.one_in(8) {
            args.push(rng.pick(&PORTS).copied().unwrap_or(0).into());
        } else {
            args.push(pool.value(width, rng));
        }
    }

    // Unique, because the order of equal priorities is unspecified.
    let priority = if info.needs_priority { 1 + rng.below(1 << 20) as i32 } else { 0 };
    Some(EntrySpec { key, priority, action: ActionCall { action, args } })
}

/// A random match of one key field, with one value for each piece of at most 128 bits.
fn field_match(kind: MatchKind, field_width: u32, pool: &ConstantPool, rng: &mut SeededRng) -> Vec<MatchValue> {
    let mut prefix_left = rng.below(field_width as usize + 1) as u32;
    let is_wildcard = rng.one_in(3);

    let mut values = Vec::new();
    for width in pieces(field_width) {
        let all = ones(width);
        let value = pool.value(width, rng);
        values.push(match kind {
            MatchKind::Exact => MatchValue::Exact(value),
            MatchKind::Lpm => {
                let prefix_len = prefix_left.min(width);
                prefix_left -= prefix_len;
                let mask = if prefix_len == 0 { 0 } else { all << (width - prefix_len) & all };
                MatchValue::Lpm { value: value & mask, prefix_len }
            }
            MatchKind::Ternary => {
                let mask = if rng.one_in(2) { all } else { pool.value(width, rng) };
                MatchValue::Ternary { value: value & mask, mask }
            }
            MatchKind::Range => {
                let other = pool.value(width, rng);
                MatchValue::Range { low: value.min(other), high: value.max(other) }
            }
            MatchKind::Optional if is_wildcard => MatchValue::Optional(None),
            MatchKind::Optional => MatchValue::Optional(Some(value)),
        });
    }
    values
}
