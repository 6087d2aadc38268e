//! The layout of what the flow cache (`exec/flow_cache.rs`) keeps for each flow. The compiler computes it for each
//! program, and machine code reads the cache by it.
//!
//! Packets of one flow mostly look up the same keys. So the cache keeps a *record* for each flow, from which a packet
//! can reuse the table lookups and hashes of the one before. A record has one *step* for each of these, in the order in
//! which the last packet did them, and then a word 0. A step consists of 64-bit words:
//!
//! ```text
//!   │ head │ key … │ entry's state │ result … │
//!      │               │               └─ the action's arguments, or the hash
//!      │               └─ only if a hit updates a counter, a meter or an idle timer: where to find these
//!      └─ 48 bits: stamp; 15 bits: action; 1 bit: hit
//! ```
//!
//! A *stamp* identifies a hash, or the contents of a table: each write gives its table a stamp that no table of this
//! process has had. So a step with the current stamp and the packet's key has the result that the lookup would have,
//! and a write need not touch any cache.
//!
//! A step's key is all that its result depends on: a table's key fields, or a hash's inputs. It is packed from *slots*,
//! the 64-bit words that hold the packet's fields.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::calc::{Calc, Input};
use crate::info::TableInfo;
use crate::layout::{Field, Slot};
use crate::numbers::ones;
use crate::ops::{KeyPart, Op, TableRuntime};
use crate::program::Program;
use crate::tables::Packing;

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
    // The stamps of tables begin above those of all hashes.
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
    /// A direct meter or an idle timeout, too: the entry's cell, its index in the table's arrays of these.
    Cell,
}

/// The layout of a step.
#[derive(Debug, Clone)]
pub(crate) struct Step {
    /// All values that the result depends on, with their positions in the key.
    pub key: Vec<KeyPart>,
    pub key_words: usize,
    /// Whether the table can be searched with this key as it is, which spares packing it again after a miss in the
    /// cache. That needs a key of one or two words, without range fields.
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

    /// The length of the whole step.
    pub(crate) fn words(&self) -> usize {
        self.result_at() + self.result_words
    }

    /// The step of a table. Indirect tables have none, because they select a member for each packet.
    fn of_table(info: &TableInfo, table: &TableRuntime) -> Option<Self> {
        if table.indirect.is_some() || table.actions.len() as u64 >= NO_STEP_ACTION {
            return None;
        }

        // The table's packed key lacks the range fields, but the result depends on them, too.
        let Packing { words, packed, ranges, .. } = Packing::of(info, &table.key);
        let is_packed = (1..=2).contains(&words) && ranges.is_empty();
        let (key, key_words) = append(packed, words * 64, ranges);

        let state = if info.direct_meter.is_some() || info.support_timeout {
            EntryState::Cell
        } else if info.direct_counter {
            EntryState::Counter
        } else {
            EntryState::None
        };
        let result_words = table.actions.iter().map(|action| usize::from(action.param_words)).max().unwrap_or(0);
        Some(Self { key, key_words, is_packed, state, result_words })
    }

    /// The step of a hash that depends on fields only.
    fn of_hash(calc: &Calc) -> Option<Self> {
        if calc.payload || calc.algo.has_state() {
            return None;
        }

        let mut parts = Vec::new();
        for input in &calc.inputs {
            match input {
                Input::Const { .. } => {}
                Input::Varbit(..) => return None,
                Input::Field(field) => add_hashed_field(&mut parts, field),
            }
            // Each part has at least one bit, so the step would be too long.
            if parts.len() > 64 * MAX_STEP_WORDS {
                return None;
            }
        }

        let (key, key_words) = append(Vec::new(), 0, parts);
        Some(Self { key, key_words, is_packed: false, state: EntryState::None, result_words: 1 })
    }

    fn is_short_enough(&self) -> bool {
        self.words() <= MAX_STEP_WORDS
    }
}

/// Adds an input of a hash to the key of its step, with one part for each slot.
fn add_hashed_field(parts: &mut Vec<KeyPart>, field: &Field) {
    // Validity is a part of the key, because fields of an invalid header are left out of the hash.
    if let Some(validity) = field.valid
        && !parts.iter().any(|part| part.slot == validity)
    {
        parts.push(unplaced_part(validity, 1, None));
    }

    let mut remaining_bits = field.width;
    for slot in field.slots() {
        let width = remaining_bits.min(64);
        parts.push(unplaced_part(slot, width, field.valid));
        remaining_bits -= width;
    }
}

/// A part of a hash's key, which gets its position from [`append`].
fn unplaced_part(slot: Slot, width: u32, valid: Option<Slot>) -> KeyPart {
    KeyPart { slot, width, valid, pos: 0, mask: ones(width), field: 0 }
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
    /// By the index of the table.
    tables: Vec<Option<Step>>,
    /// By the index of the calculation.
    hashes: Vec<Option<Step>>,
    /// Words of a record: whole cache lines; 0 if there are no steps.
    pub record_words: usize,
}

impl Steps {
    /// Lays out the steps of a program's tables and hashes.
    pub(crate) fn of(program: &Program) -> Self {
        let mut tables = Vec::new();
        for (info, table) in program.tables.iter().zip(&program.table_runtimes) {
            tables.push(Step::of_table(info, table).filter(Step::is_short_enough));
        }

        let mut hashes = vec![None; program.calcs.len()];
        for hash in &program.hashes {
            let calc = usize::from(hash.calc);
            hashes[calc] = Step::of_hash(&program.calcs[calc]).filter(Step::is_short_enough);
        }

        let record_words = record_words(program, &tables, &hashes);
        Self { tables, hashes, record_words }
    }

    /// The step of a table; `None` if its lookups are not cached.
    #[inline]
    pub(crate) fn table(&self, table: usize) -> Option<&Step> {
        self.tables.get(table)?.as_ref()
    }

    /// The step of a calculation; `None` if its hashes are not cached.
    #[inline]
    pub(crate) fn hash(&self, calc: u16) -> Option<&Step> {
        self.hashes.get(usize::from(calc))?.as_ref()
    }
}

/// The length of a record with room for each step once, up to [`MAX_RECORD_WORDS`].
fn record_words(program: &Program, tables: &[Option<Step>], hashes: &[Option<Step>]) -> usize {
    // p4c's tables for plain statements are compiled to their action, and never looked up.
    let mut is_looked_up = vec![false; tables.len()];
    for op in &program.code {
        if let Op::Apply { t: table, .. } = op {
            is_looked_up[usize::from(*table)] = true;
        }
    }

    let mut words: usize = hashes.iter().flatten().map(Step::words).sum();
    for (step, is_looked_up) in tables.iter().zip(is_looked_up) {
        if is_looked_up && let Some(step) = step {
            words += step.words();
        }
    }

    if words == 0 {
        return 0;
    }
    let with_final_zero = words + 1;
    with_final_zero.next_multiple_of(LINE_WORDS).min(MAX_RECORD_WORDS)
}
