//! Steps: the form in which the flow cache (`exec/flow_cache.rs`) records a table lookup or a hash. A flow's record is
//! the sequence of its last packet's steps, and a word 0.
//!
//! ```text
//!   head ─────────────────────────────────────────── key ── entry's state ── result
//!    │ 48 bits: stamp; 15 bits: action; 1 bit: hit    │      │ if it has any   │ arguments, or the hash
//! ```
//! A stamp identifies a hash, or the contents of a table: each write gives its table a stamp that no table of this
//! process has had. So a step with the current stamp and the packet's key has the result that the lookup would have.

use super::calc::{Calc, Input};
use super::info::TableInfo;
use super::numbers::ones;
use super::ops::{KeyPart, TableRuntime};
use super::program::Program;
use super::tables::Packing;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum words of a step. Tables and hashes with longer ones are not cached.
pub(crate) const MAX_STEP_WORDS: usize = 32;
/// Maximum words of a record: six cache lines. Steps beyond it are not cached.
pub(crate) const MAX_RECORD_WORDS: usize = 48;
/// Words of a cache line.
pub(crate) const LINE_WORDS: usize = crate::prefetch::CACHE_LINE / 8;
/// The difference between consecutive stamps. Action and hit are below it.
pub(crate) const STAMP_UNIT: u64 = 1 << 16;
/// The action of a step without one.
pub(crate) const NO_STEP_ACTION: u64 = STAMP_UNIT / 2 - 1;

/// The stamp of a calculation. It is constant, because a worker has records of one program only.
pub(crate) fn hash_stamp(calc: u16) -> u64 {
    (u64::from(calc) + 1) * STAMP_UNIT
}

/// An unused stamp for a table. At 300,000 writes per second, 48 bits last 29 years.
pub(crate) fn new_stamp() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new((u16::MAX as u64 + 2) * STAMP_UNIT);
    NEXT.fetch_add(STAMP_UNIT, Ordering::Relaxed)
}

/// The state that a hit of an entry updates, and its word in a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryState {
    /// None; the step has no such word.
    None,
    /// A direct counter only: its address, or 0 after a miss.
    Counter,
    /// A direct meter or an idle timeout, too: the entry's cell.
    Cell,
}

/// The layout of a step.
#[derive(Debug, Clone)]
pub(crate) struct Step {
    /// All values that the result depends on, with their positions in the key.
    pub key: Vec<KeyPart>,
    pub key_words: usize,
    /// Whether the key is the table's packed key, of one or two words.
    pub is_packed: bool,
    pub state: EntryState,
    pub result_words: usize,
}

impl Step {
    /// Index of the word for the entry's state.
    pub(crate) fn state_at(&self) -> usize {
        1 + self.key_words
    }

    /// Index of the result's first word.
    pub(crate) fn result_at(&self) -> usize {
        self.state_at() + usize::from(self.state != EntryState::None)
    }

    pub(crate) fn words(&self) -> usize {
        self.result_at() + self.result_words
    }

    /// The step of a table. Indirect tables have none, because they select a member for each packet.
    fn of_table(info: &TableInfo, rt: &TableRuntime) -> Option<Self> {
        if rt.via.is_some() || rt.actions.len() as u64 >= NO_STEP_ACTION {
            return None;
        }
        let Packing { words, packed, ranges, .. } = Packing::of(info, &rt.key);
        let is_packed = (1..=2).contains(&words) && ranges.is_empty();
        let (key, key_words) = append(packed, words * 64, ranges);
        let state = match (info.direct_meter.is_some() || info.support_timeout, info.direct_counter) {
            (true, _) => EntryState::Cell,
            (false, true) => EntryState::Counter,
            (false, false) => EntryState::None,
        };
        let result_words = rt.actions.iter().map(|a| usize::from(a.param_words)).max().unwrap_or(0);
        Some(Self { key, key_words, is_packed, state, result_words })
    }

    /// The step of a hash that depends on fields only.
    fn of_hash(calc: &Calc) -> Option<Self> {
        if calc.payload || calc.algo.has_state() {
            return None;
        }
        let part = |slot, width, valid| KeyPart { slot, width, valid, pos: 0, mask: ones(width), field: 0 };
        let mut parts: Vec<KeyPart> = Vec::new();
        for input in &calc.inputs {
            match input {
                Input::Const { .. } => {}
                Input::Varbit(..) => return None,
                Input::Field(f) => {
                    // Validity is a part of the key, because fields of an invalid header are left out of the hash.
                    if let Some(valid) = f.valid.filter(|valid| !parts.iter().any(|p| p.slot == *valid)) {
                        parts.push(part(valid, 1, None));
                    }
                    parts.extend(f.slots().zip(0..).map(|(s, n)| part(s, (f.width - 64 * n).min(64), f.valid)));
                }
            }
            if parts.len() > 64 * MAX_STEP_WORDS {
                return None;
            }
        }
        let (key, key_words) = append(Vec::new(), 0, parts);
        Some(Self { key, key_words, is_packed: false, state: EntryState::None, result_words: 1 })
    }
}

/// Appends parts to a key of `bits` bits. Returns the key and its length in words.
fn append(mut key: Vec<KeyPart>, mut bits: u32, parts: Vec<KeyPart>) -> (Vec<KeyPart>, usize) {
    for part in parts {
        key.push(KeyPart { pos: bits, ..part });
        bits += part.width;
    }
    (key, bits.div_ceil(64) as usize)
}

/// The steps of a program. It has none unless it is optimised.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    tables: Vec<Option<Step>>,
    /// By the index of the calculation.
    hashes: Vec<Option<Step>>,
    /// Words of a record: whole cache lines; 0 if there are no steps.
    pub record_words: usize,
}

impl Steps {
    pub(crate) fn of(p: &Program) -> Self {
        let fitting = |step: Option<Step>| step.filter(|step| step.words() <= MAX_STEP_WORDS);
        let tables: Vec<_> = p.tables.iter().zip(&p.table_rt).map(|(t, rt)| fitting(Step::of_table(t, rt))).collect();
        let mut hashes = vec![None; p.calcs.len()];
        for calc in p.hashes.iter().map(|h| usize::from(h.calc)) {
            hashes[calc] = fitting(Step::of_hash(&p.calcs[calc]));
        }
        // p4c's tables for plain statements are compiled to their action, and never looked up.
        let mut applied = vec![false; tables.len()];
        for op in &p.code {
            if let super::ops::Op::Apply { t, .. } = op {
                applied[usize::from(*t)] = true;
            }
        }
        let used = tables.iter().zip(applied).filter_map(|(step, applied)| applied.then_some(step));
        let words: usize = used.chain(&hashes).flatten().map(Step::words).sum();
        let record_words = if words == 0 { 0 } else { (words + 1).next_multiple_of(LINE_WORDS).min(MAX_RECORD_WORDS) };
        Self { tables, hashes, record_words }
    }

    #[inline]
    pub(crate) fn table(&self, t: usize) -> Option<&Step> {
        self.tables.get(t)?.as_ref()
    }

    #[inline]
    pub(crate) fn hash(&self, calc: u16) -> Option<&Step> {
        self.hashes.get(usize::from(calc))?.as_ref()
    }
}
