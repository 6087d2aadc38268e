//! Fuzzer of the packet path: no frame may cause a panic, and a program must give the same results with and without the
//! optimizer, machine code and the flow cache.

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

/// Frames of a round. Half of them repeat an earlier one, so that they find its record in the flow cache.
const FRAMES: usize = 48;
/// Frames between two writes to the tables.
const FRAMES_PER_WRITE: usize = 16;
/// Maximum length of a random frame.
const MAX_BYTES: usize = 300;
/// Width of v1model's port numbers.
const PORT_BITS: u32 = 9;

/// A fuzzed program.
#[derive(Debug)]
pub struct Subject {
    name: String,
    json: Vec<u8>,
    pool: ConstantPool,
    frames: Frames,
    /// Compiled by the first round that needs it.
    compiled: OnceLock<Result<Compiled, LoadError>>,
}

#[derive(Debug)]
struct Compiled {
    plain: Arc<Program>,
    machine_code: Arc<Program>,
}

impl Subject {
    /// Loads a program's JSON. `None` for a program with random numbers, because two of its runs may differ.
    pub fn new(name: &str, json: &[u8], tree: Value) -> Option<Self> {
        let random = String::from_utf8_lossy(json).contains("modify_field_rng_uniform");
        let frames = Frames::new(tree.clone());
        (!random).then(|| Self {
            name: name.to_owned(),
            json: json.to_vec(),
            pool: ConstantPool::new(&tree),
            frames,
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

/// One round: entries and frames, through all forms of a program.
///
/// # Errors
/// The difference or the panic, and the frame.
pub fn round(subjects: &[Subject], dice: &mut SeededRng) -> Result<(), (String, Vec<u8>)> {
    let Some(subject) = dice.pick(subjects) else { return Ok(()) };
    let fail = |what: String| (format!("{}: {what}", subject.name), Vec::new());
    let refused = |e: &LoadError| fail(format!("it does not load: {e}"));
    let Compiled { plain, machine_code } = subject.compiled().map_err(refused)?;
    // Not shared by rounds, because their packets together would give it machine code.
    let interpreted = Program::compile_tiered(&subject.json, Target::default()).map_err(|e| refused(&e))?;
    let forms = [
        ("without the optimizer", plain, FlowCaching::Off),
        ("without machine code", &interpreted, FlowCaching::On),
        ("without the flow cache", machine_code, FlowCaching::Off),
        ("with records", machine_code, FlowCaching::On),
        ("with hot paths", machine_code, FlowCaching::Forced),
    ];
    let mut forms = forms.map(|(name, program, caching)| {
        let dp = Dataplane::new(Arc::clone(program), Arc::new(FrozenClock));
        (name, Worker::new(&dp).with_flow_cache(caching), dp)
    });
    let mut earlier: Vec<(u16, Vec<u8>)> = Vec::new();
    for n in 0..FRAMES {
        if n % FRAMES_PER_WRITE == 0 {
            fill(&forms.each_ref().map(|(_, _, dp)| dp), &subject.pool, 3, dice).map_err(fail)?;
        }
        let (port, frame) = match dice.pick(&earlier).cloned().filter(|_| dice.one_in(2)) {
            Some((port, frame)) => (port, damaged(frame, dice)),
            None => frame(subject, dice),
        };
        let failed = |what: String| (format!("{}, port {port}: {what}", subject.name), frame.clone());
        let mut results = Vec::new();
        for (name, worker, dp) in &mut forms {
            let mut sent = String::new();
            let run =
                || worker.process(dp, port, &frame, 1_000_000, &mut |p, f: &[u8]| sent += &format!("{p}:{} ", hex(f)));
            without_panic("a frame", run).map_err(failed)?;
            results.push((*name, sent, worker.stats()));
        }
        if results.iter().any(|(_, sent, stats)| (sent, stats) != (&results[0].1, &results[0].2)) {
            return Err(failed(format!("the results differ: {results:#?}")));
        }
        earlier.push((port, frame));
    }
    Ok(())
}

/// A frame that the parser accepts, or random bytes.
fn frame(subject: &Subject, dice: &mut SeededRng) -> (u16, Vec<u8>) {
    if dice.one_in(8) {
        let length = dice.below(MAX_BYTES);
        return (dice.pick(&PORTS).copied().unwrap_or(0), dice.bytes(length));
    }
    let (port, frame) = subject.frames.frame(dice);
    (port, damaged(frame, dice))
}

/// The frame, sometimes with a few other bytes.
fn damaged(mut frame: Vec<u8>, dice: &mut SeededRng) -> Vec<u8> {
    if dice.one_in(4) && !frame.is_empty() {
        for _ in 0..1 + dice.below(3) {
            let at = dice.below(frame.len());
            frame[at] = dice.next_u64() as u8;
        }
    }
    frame
}

/// Generates entries for every table and writes them to each data plane. All must give the same answers.
///
/// # Errors
/// Answers that differ.
pub(super) fn fill(
    dps: &[&Dataplane],
    pool: &ConstantPool,
    per_table: usize,
    dice: &mut SeededRng,
) -> Result<(), String> {
    let Some(first) = dps.first() else { return Ok(()) };
    let program = Arc::clone(first.program());
    for table in 0..program.tables().len() {
        for _ in 0..per_table {
            let Some(spec) = entry(&program, table, pool, dice) else { break };
            let answers: Vec<_> = dps.iter().map(|dp| dp.insert(TableIx(table), &spec)).collect();
            if answers.iter().any(|a| *a != answers[0]) {
                return Err(format!("{spec:?} is answered in different ways: {answers:?}"));
            }
        }
    }
    Ok(())
}

fn entry(program: &Program, table: usize, pool: &ConstantPool, dice: &mut SeededRng) -> Option<EntrySpec> {
    let info = &program.tables()[table];
    let mut key = Vec::new();
    for field in &info.key {
        let mut left = dice.below(field.width as usize + 1) as u32;
        let anything = dice.one_in(3);
        // Fields of more than 128 bits are generated in parts.
        for width in pieces(field.width) {
            let all = ones(width);
            let value = pool.value(width, dice);
            key.push(match field.kind {
                MatchKind::Exact => MatchValue::Exact(value),
                MatchKind::Lpm => {
                    let prefix_len = left.min(width);
                    left -= prefix_len;
                    let mask = if prefix_len == 0 { 0 } else { all << (width - prefix_len) & all };
                    MatchValue::Lpm { value: value & mask, prefix_len }
                }
                MatchKind::Ternary => {
                    let mask = if dice.one_in(2) { all } else { pool.value(width, dice) };
                    MatchValue::Ternary { value: value & mask, mask }
                }
                MatchKind::Range => {
                    let other = pool.value(width, dice);
                    MatchValue::Range { low: value.min(other), high: value.max(other) }
                }
                MatchKind::Optional => MatchValue::Optional((!anything).then_some(value)),
            });
        }
    }
    let action = *dice.pick(&info.actions)?;
    let params = &program.actions().get(action.0)?.params;
    let args = params.iter().flat_map(|p| pieces(p.width)).map(|width| match width {
        PORT_BITS if !dice.one_in(8) => dice.pick(&PORTS).copied().unwrap_or(0).into(),
        width => pool.value(width, dice),
    });
    let args = args.collect();
    // Unique, because the order of equal priorities is unspecified.
    let priority = if info.needs_priority { 1 + dice.below(1 << 20) as i32 } else { 0 };
    Some(EntrySpec { key, priority, action: ActionCall { action, args } })
}
