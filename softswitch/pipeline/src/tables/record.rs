//! Records: the contents of entries as 64-bit words. Both sides of the tables refer to a record by its number.
//!
//! ```text
//!   head ─ key ──────────── arguments ──── ternary tables only: priority ─ mask ─ bounds of ranges ──
//!    │ 16 bits: index of the table's action; 16 bits: prefix length of an lpm key; 32 bits: cell
//! ```
//! A record is written before the first side refers to it, and is immutable until no side does: a modified entry gets
//! another record. State that packets change (counter, meter) is in separate arrays at the index `cell`, which an entry
//! keeps for its lifetime.

use std::sync::atomic::{AtomicU64, Ordering};

use super::bits::{Bits, Key};
use super::slab::Slab;
use crate::prefetch::prefetch;

/// The action field of a record without an action.
pub(crate) const NO_ACTION: u64 = 0xffff;

/// A packed key with mask, prefix length, ranges and priority, as written by a control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FullKey {
    pub value: Bits,
    /// Mask of the bits that must be equal; used by ternary tables only.
    pub mask: Bits,
    /// Number of the value's upper bits that must be equal; used by lpm tables only.
    pub prefix: u32,
    pub priority: i32,
    /// Bounds of each range field, in order.
    pub ranges: Vec<(u128, u128)>,
}

/// The records of a table.
pub(crate) struct Records {
    slab: Slab<AtomicU64>,
    key_words: usize,
    arg_words: usize,
    ternary: bool,
    ranges: usize,
}

fn load(w: &AtomicU64) -> u64 {
    w.load(Ordering::Relaxed)
}

impl Records {
    pub(crate) fn new(key_words: usize, arg_words: usize, ternary: bool, ranges: usize) -> Self {
        let rest = if ternary { 1 + key_words + 4 * ranges } else { 0 };
        Self { slab: Slab::new(1 + key_words + arg_words + rest), key_words, arg_words, ternary, ranges }
    }

    #[inline]
    pub(crate) fn key_words(&self) -> usize {
        self.key_words
    }

    /// Prefetches a record.
    #[inline]
    pub(crate) fn prefetch(&self, r: u32) {
        let record = self.slab.get(r);
        if let (Some(first), Some(last)) = (record.first(), record.last()) {
            prefetch(first);
            prefetch(last);
        }
    }

    #[inline]
    fn word(&self, r: &[AtomicU64], at: usize) -> u64 {
        r.get(at).map_or(0, load)
    }

    #[inline]
    fn key(&self, r: u32) -> &[AtomicU64] {
        self.slab.get(r).get(1..=self.key_words).unwrap_or(&[])
    }

    /// Whether the record has this key.
    #[inline]
    pub(crate) fn has_key<K: Key>(&self, r: u32, k: &K) -> bool {
        self.key(r).iter().enumerate().all(|(i, w)| load(w) == k.word(i))
    }

    /// The record, if it has this key.
    #[inline]
    pub(crate) fn with_key<K: Key>(&self, r: u32, k: &K) -> Option<&[AtomicU64]> {
        let record = self.slab.get(r);
        let key = record.get(1..=self.key_words)?;
        key.iter().enumerate().all(|(i, w)| load(w) == k.word(i)).then_some(record)
    }

    #[inline]
    pub(crate) fn record(&self, r: u32) -> &[AtomicU64] {
        self.slab.get(r)
    }

    /// Length in bits of the common prefix of the record's key and `k`.
    #[inline]
    pub(crate) fn common_prefix_len<K: Key>(&self, r: u32, k: &K) -> u32 {
        let mut n = 0;
        for (i, w) in self.key(r).iter().enumerate().rev() {
            let same = (load(w) ^ k.word(i)).leading_zeros();
            n += same;
            if same < 64 {
                break;
            }
        }
        n
    }

    pub(crate) fn packed<K: Key>(&self, r: u32) -> K {
        let mut k = Bits::ZERO;
        k.iter_mut().zip(self.key(r)).for_each(|(a, w)| *a = load(w));
        K::from_bits(&k)
    }

    /// The words of a ternary record from its priority on: priority, mask, bounds.
    #[inline]
    fn ternary_words(&self, r: u32) -> &[AtomicU64] {
        self.slab.get(r).get(1 + self.key_words + self.arg_words..).unwrap_or(&[])
    }

    /// The mask of a ternary record.
    pub(crate) fn mask<K: Key>(&self, r: u32) -> K {
        let mut k = Bits::ZERO;
        k.iter_mut().zip(self.ternary_words(r).iter().skip(1).take(self.key_words)).for_each(|(a, w)| *a = load(w));
        K::from_bits(&k)
    }

    /// The precedence of a ternary record among several matches: by priority, then the lowest cell, as in BMv2
    /// (P4Runtime leaves equal priorities undefined).
    #[inline]
    pub(crate) fn rank(&self, r: u32) -> u64 {
        let priority = self.word(self.ternary_words(r), 0);
        priority << 32 | u64::from(!self.cell(r))
    }

    /// The bounds of a range field.
    #[inline]
    pub(crate) fn range(&self, r: u32, field: usize) -> (u128, u128) {
        let wide = |w: &[AtomicU64]| u128::from(self.word(w, 0)) | u128::from(self.word(w, 1)) << 64;
        match self.ternary_words(r).get(1 + self.key_words + 4 * field..) {
            Some(w) => (wide(w), wide(w.get(2..).unwrap_or(&[]))),
            None => (0, u128::MAX),
        }
    }

    #[inline]
    fn head(&self, r: u32) -> u64 {
        self.word(self.slab.get(r), 0)
    }

    /// The index of the entry's counter and meter.
    #[inline]
    pub(crate) fn cell(&self, r: u32) -> u32 {
        (self.head(r) >> 32) as u32
    }

    /// The length of an lpm record's prefix.
    pub(crate) fn prefix(&self, r: u32) -> u32 {
        self.head(r) as u32 >> 16
    }

    /// The index of the table's action, the arguments, and the cell.
    #[inline]
    pub(crate) fn action(&self, r: u32) -> (u64, &[AtomicU64], u32) {
        self.action_of(self.slab.get(r))
    }

    /// As [`action`](Self::action), for a record's words.
    #[inline]
    pub(crate) fn action_of<'r>(&self, record: &'r [AtomicU64]) -> (u64, &'r [AtomicU64], u32) {
        let from = 1 + self.key_words;
        let head = self.word(record, 0);
        (head & NO_ACTION, record.get(from..from + self.arg_words).unwrap_or(&[]), (head >> 32) as u32)
    }

    pub(crate) fn full_key(&self, r: u32) -> FullKey {
        let rest = self.ternary_words(r);
        FullKey {
            value: self.packed(r),
            mask: if self.ternary { self.mask(r) } else { Bits::ZERO },
            prefix: self.prefix(r),
            priority: if self.ternary { self.word(rest, 0) as i32 } else { 0 },
            ranges: (0..self.ranges).map(|f| self.range(r, f)).collect(),
        }
    }

    /// Whether a ternary record with equal value and mask also has the same priority and ranges.
    pub(crate) fn has_same_priority_and_ranges(&self, r: u32, k: &FullKey) -> bool {
        self.word(self.ternary_words(r), 0) as i32 == k.priority
            && k.ranges.iter().enumerate().all(|(f, bounds)| self.range(r, f) == *bounds)
    }

    /// Writes a record that no side refers to yet.
    pub(crate) fn write(&self, r: u32, action: u64, cell: u32, key: Option<&FullKey>, args: impl Iterator<Item = u64>) {
        self.slab.reserve(r);
        let record = self.slab.get(r);
        let put = |at: usize, v: u64| {
            if let Some(w) = record.get(at) {
                w.store(v, Ordering::Relaxed);
            }
        };
        let prefix = key.map_or(0, |k| k.prefix);
        put(0, action & NO_ACTION | u64::from(prefix & 0xffff) << 16 | u64::from(cell) << 32);
        let args_at = 1 + self.key_words;
        args.take(self.arg_words).enumerate().for_each(|(i, v)| put(args_at + i, v));
        let Some(key) = key else { return };
        key.value.iter().take(self.key_words).enumerate().for_each(|(i, v)| put(1 + i, *v));
        if self.ternary {
            let at = args_at + self.arg_words;
            put(at, key.priority as u64);
            key.mask.iter().take(self.key_words).enumerate().for_each(|(i, v)| put(at + 1 + i, *v));
            let at = at + 1 + self.key_words;
            for (f, (low, high)) in key.ranges.iter().enumerate() {
                for (i, v) in [*low, *high].into_iter().enumerate() {
                    put(at + 4 * f + 2 * i, v as u64);
                    put(at + 4 * f + 2 * i + 1, (v >> 64) as u64);
                }
            }
        }
    }
}
