//! Records: the contents of a table's entries, as 64-bit words. A table has two search indexes, its [*sides*](super),
//! so that packets read one while a control plane writes the other. Both refer to an entry by the number of its record,
//! which exists once. The *packed key* is all key fields except ranges, joined into one number.
//!
//! ```text
//!   head ─ packed key ─ arguments ─ in tables with priorities: priority ─ mask ─ bounds of each range field
//!    │
//!    └ from the highest bits: cell (32), prefix length of an lpm key (16), index among the table's actions (16)
//! ```
//! A record is written before the first side refers to it, and is immutable until no side does: a modified entry gets
//! another record. State that packets change (counter, meter) is in separate arrays at the index `cell`, which an entry
//! keeps for its lifetime.
//!
//! The words are atomics only so that they can be written through a shared reference. The locks of the sides order the
//! accesses, so all are relaxed. A table with priorities is called *ternary* here.

use std::sync::atomic::{AtomicU64, Ordering};

use super::bits::{Bits, Key};
use super::slab::Slab;
use crate::prefetch::prefetch;

/// The action field of a record without an action.
pub(crate) const NO_ACTION: u64 = ACTION_MASK;

// The fields of the head.
const ACTION_MASK: u64 = 0xffff;
const PREFIX_LEN_MASK: u32 = 0xffff;
const PREFIX_LEN_SHIFT: u32 = 16;
const CELL_SHIFT: u32 = 32;

/// The first word of the key.
const KEY_AT: usize = 1;
/// The first word of the mask, counted from the priority.
const MASK_AT: usize = 1;
/// Words of a range field: two bounds of two words each, the low word first.
const RANGE_WORDS: usize = 4;

/// A packed key with mask, prefix length, ranges and priority, as written by a control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FullKey {
    pub value: Bits,
    /// Mask of the bits that must be equal; used by ternary tables only.
    pub mask: Bits,
    /// Number of the value's upper bits that must be equal; used by lpm tables only.
    pub prefix_len: u32,
    pub priority: i32,
    /// The lower and the upper bound of each range field, in order.
    pub ranges: Vec<(u128, u128)>,
}

/// What a hit needs of a record.
pub(crate) struct RecordAction<'a> {
    /// Index among the table's actions, or [`NO_ACTION`].
    pub action: u64,
    pub args: &'a [AtomicU64],
    /// Index of the entry's counter and meter.
    pub cell: u32,
}

/// The records of a table. A parameter `entry` is the number of one.
pub(crate) struct Records {
    slab: Slab<AtomicU64>,
    key_words: usize,
    arg_words: usize,
    /// Whether records have a priority, a mask and bounds.
    is_ternary: bool,
    range_fields: usize,
}

fn load(word: &AtomicU64) -> u64 {
    word.load(Ordering::Relaxed)
}

/// A word; 0 beyond the end.
#[inline]
fn word_at(words: &[AtomicU64], at: usize) -> u64 {
    words.get(at).map_or(0, load)
}

/// The value of two words, the low one first.
#[inline]
fn two_words_at(words: &[AtomicU64], at: usize) -> u128 {
    u128::from(word_at(words, at)) | u128::from(word_at(words, at + 1)) << 64
}

#[inline]
fn is_key<K: Key>(words: &[AtomicU64], key: &K) -> bool {
    words.iter().enumerate().all(|(at, word)| load(word) == key.word(at))
}

fn load_key<'a, K: Key>(words: impl IntoIterator<Item = &'a AtomicU64>) -> K {
    let mut bits = Bits::ZERO;
    for (to, from) in bits.iter_mut().zip(words) {
        *to = load(from);
    }
    K::from_bits(&bits)
}

/// Writes values from the word `at` on, as far as the record reaches.
fn store_words(record: &[AtomicU64], at: usize, values: impl IntoIterator<Item = u64>) {
    for (word, value) in record.iter().skip(at).zip(values) {
        word.store(value, Ordering::Relaxed);
    }
}

impl Records {
    /// No records yet. `arg_words` is the length of the longest arguments among the table's actions.
    pub(crate) fn new(key_words: usize, arg_words: usize, is_ternary: bool, range_fields: usize) -> Self {
        let ternary_words = if is_ternary { MASK_AT + key_words + RANGE_WORDS * range_fields } else { 0 };
        let slab = Slab::new(KEY_AT + key_words + arg_words + ternary_words);
        Self { slab, key_words, arg_words, is_ternary, range_fields }
    }

    /// Words of the packed key.
    #[inline]
    pub(crate) fn key_words(&self) -> usize {
        self.key_words
    }

    /// Prefetches the first and the last cache line of a record.
    #[inline]
    pub(crate) fn prefetch(&self, entry: u32) {
        let record = self.slab.get(entry);
        if let (Some(first), Some(last)) = (record.first(), record.last()) {
            prefetch(first);
            prefetch(last);
        }
    }

    /// All words of a record.
    #[inline]
    pub(crate) fn record(&self, entry: u32) -> &[AtomicU64] {
        self.slab.get(entry)
    }

    #[inline]
    fn key(&self, entry: u32) -> &[AtomicU64] {
        self.slab.get(entry).get(KEY_AT..=self.key_words).unwrap_or(&[])
    }

    /// Whether the record has this key.
    #[inline]
    pub(crate) fn has_key<K: Key>(&self, entry: u32, key: &K) -> bool {
        is_key(self.key(entry), key)
    }

    /// The record, if it has this key.
    #[inline]
    pub(crate) fn with_key<K: Key>(&self, entry: u32, key: &K) -> Option<&[AtomicU64]> {
        let record = self.slab.get(entry);
        let own_key = record.get(KEY_AT..=self.key_words)?;
        is_key(own_key, key).then_some(record)
    }

    /// Number of upper bits in which the record's key and `key` agree.
    #[inline]
    pub(crate) fn common_prefix_len<K: Key>(&self, entry: u32, key: &K) -> u32 {
        let mut length = 0;
        for (at, word) in self.key(entry).iter().enumerate().rev() {
            let same_bits = (load(word) ^ key.word(at)).leading_zeros();
            length += same_bits;
            if same_bits < 64 {
                break;
            }
        }
        length
    }

    /// The packed key of a record.
    pub(crate) fn packed<K: Key>(&self, entry: u32) -> K {
        load_key(self.key(entry))
    }

    /// The words of a ternary record from its priority on: priority, mask, bounds.
    #[inline]
    fn ternary_words(&self, entry: u32) -> &[AtomicU64] {
        self.slab.get(entry).get(KEY_AT + self.key_words + self.arg_words..).unwrap_or(&[])
    }

    #[inline]
    fn priority(&self, entry: u32) -> u64 {
        word_at(self.ternary_words(entry), 0)
    }

    /// The mask of a ternary record.
    pub(crate) fn mask<K: Key>(&self, entry: u32) -> K {
        load_key(self.ternary_words(entry).iter().skip(MASK_AT).take(self.key_words))
    }

    /// The precedence of a ternary record among several matches, of which the highest wins: by priority, then the
    /// lowest cell, as in BMv2 (P4Runtime leaves equal priorities undefined).
    #[inline]
    pub(crate) fn rank(&self, entry: u32) -> u64 {
        self.priority(entry) << 32 | u64::from(!self.cell(entry))
    }

    /// The lower and the upper bound of a range field, by its index among the range fields.
    #[inline]
    pub(crate) fn range(&self, entry: u32, field: usize) -> (u128, u128) {
        match self.ternary_words(entry).get(MASK_AT + self.key_words + RANGE_WORDS * field..) {
            Some(bounds) => (two_words_at(bounds, 0), two_words_at(bounds, 2)),
            None => (0, u128::MAX),
        }
    }

    #[inline]
    fn head(&self, entry: u32) -> u64 {
        word_at(self.slab.get(entry), 0)
    }

    /// The index of the entry's counter and meter.
    #[inline]
    pub(crate) fn cell(&self, entry: u32) -> u32 {
        (self.head(entry) >> CELL_SHIFT) as u32
    }

    /// The length of an lpm record's prefix.
    pub(crate) fn prefix_len(&self, entry: u32) -> u32 {
        self.head(entry) as u32 >> PREFIX_LEN_SHIFT
    }

    /// The action of a record, with its arguments and the cell.
    #[inline]
    pub(crate) fn action(&self, entry: u32) -> RecordAction<'_> {
        self.action_of(self.slab.get(entry))
    }

    /// As [`action`](Self::action), for a record's words.
    #[inline]
    pub(crate) fn action_of<'r>(&self, record: &'r [AtomicU64]) -> RecordAction<'r> {
        let head = word_at(record, 0);
        let args_at = KEY_AT + self.key_words;
        RecordAction {
            action: head & ACTION_MASK,
            args: record.get(args_at..args_at + self.arg_words).unwrap_or(&[]),
            cell: (head >> CELL_SHIFT) as u32,
        }
    }

    /// The whole key of a record.
    pub(crate) fn full_key(&self, entry: u32) -> FullKey {
        FullKey {
            value: self.packed(entry),
            mask: if self.is_ternary { self.mask(entry) } else { Bits::ZERO },
            prefix_len: self.prefix_len(entry),
            priority: if self.is_ternary { self.priority(entry) as i32 } else { 0 },
            ranges: (0..self.range_fields).map(|field| self.range(entry, field)).collect(),
        }
    }

    /// Whether a ternary record with equal value and mask also has the same priority and ranges.
    pub(crate) fn has_same_priority_and_ranges(&self, entry: u32, key: &FullKey) -> bool {
        self.priority(entry) as i32 == key.priority
            && key.ranges.iter().enumerate().all(|(field, bounds)| self.range(entry, field) == *bounds)
    }

    /// Writes a record that no side refers to yet. That of a default action has no key.
    pub(crate) fn write(
        &self,
        entry: u32,
        action: u64,
        cell: u32,
        key: Option<&FullKey>,
        args: impl Iterator<Item = u64>,
    ) {
        self.slab.reserve(entry);
        let record = self.slab.get(entry);

        let prefix_len = key.map_or(0, |key| key.prefix_len) & PREFIX_LEN_MASK;
        let head = action & ACTION_MASK | u64::from(prefix_len) << PREFIX_LEN_SHIFT | u64::from(cell) << CELL_SHIFT;
        store_words(record, 0, [head]);
        store_words(record, KEY_AT + self.key_words, args.take(self.arg_words));

        let Some(key) = key else { return };
        store_words(record, KEY_AT, key.value.iter().copied().take(self.key_words));
        if self.is_ternary {
            self.write_ternary_words(entry, key);
        }
    }

    fn write_ternary_words(&self, entry: u32, key: &FullKey) {
        let words = self.ternary_words(entry);
        store_words(words, 0, [key.priority as u64]);
        store_words(words, MASK_AT, key.mask.iter().copied().take(self.key_words));
        for (field, &(low, high)) in key.ranges.iter().enumerate() {
            let bounds = [low as u64, (low >> 64) as u64, high as u64, (high >> 64) as u64];
            store_words(words, MASK_AT + self.key_words + RANGE_WORDS * field, bounds);
        }
    }
}
