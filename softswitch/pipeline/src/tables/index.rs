//! The index of a table: from a key to the number of an entry, with a search structure that depends on the match kinds.
//! The tables exist in two copies, the *sides*: packets read one while a control plane writes the other. Each side has
//! its own index. An index holds no keys, but compares with those in the entries' [`Records`], which both sides share.
//!
//! ```text
//!   Index: by the length of the packed key ─▶ Matcher: by the match kinds ─▶ Map, Trie or TupleSpace
//! ```
//! A packet's fields are in its *slots*, an array of 64-bit words. A lookup joins the key's fields into one number, the
//! *packed key*. Range fields are left out of it, and compared one by one.

use std::sync::atomic::AtomicU64;

use super::bits::{Bits, Key};
use super::map::Map;
use super::record::{FullKey, Records};
use super::trie::Trie;
use super::tuple_space::TupleSpace;
use crate::ops::KeyPart;

/// The search structure of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// All fields are exact.
    Exact,
    /// One field is lpm, and the others are exact.
    Lpm,
    /// The entries have priorities.
    Ternary,
}

/// The number of an entry, and its record.
pub(crate) type Entry<'r> = (u32, &'r [AtomicU64]);

/// The entry numbers of one table by key, for packed keys of up to 64, 128, 256 or 512 bits.
pub(crate) enum Index {
    K64(Matcher<u64>),
    K128(Matcher<u128>),
    K256(Matcher<[u64; 4]>),
    K512(Matcher<Bits>),
}

/// The search structure for keys of one type.
pub(crate) enum Matcher<K: Key> {
    Exact(Map),
    Lpm(Trie),
    Ternary(TupleSpace<K>),
}

/// Evaluates an expression with the matcher of an index, whatever the type of its keys.
macro_rules! with_matcher {
    ($self:expr, $matcher:ident => $body:expr) => {
        match $self {
            Index::K64($matcher) => $body,
            Index::K128($matcher) => $body,
            Index::K256($matcher) => $body,
            Index::K512($matcher) => $body,
        }
    };
}

impl Index {
    /// An empty index for keys of `words` words and these range fields.
    pub(crate) fn new(search: Search, words: usize, ranges: &[KeyPart]) -> Self {
        let widths = range_widths(ranges);
        match words {
            0..=1 => Self::K64(Matcher::new(search, widths)),
            2 => Self::K128(Matcher::new(search, widths)),
            3..=4 => Self::K256(Matcher::new(search, widths)),
            _ => Self::K512(Matcher::new(search, widths)),
        }
    }

    /// The entry that matches a packet's slots. `parts` are the packed fields, and `ranges` the others.
    #[inline]
    pub(crate) fn lookup<'r>(
        &self,
        records: &'r Records,
        parts: &[KeyPart],
        ranges: &[KeyPart],
        slots: &[u64],
    ) -> Option<Entry<'r>> {
        with_matcher!(self, matcher => matcher.lookup(records, pack(parts, slots), ranges, slots))
    }

    /// The entry that matches a packed key of at most two words, in a table without range fields.
    #[inline]
    pub(crate) fn lookup_packed<'r>(&self, records: &'r Records, key: [u64; 2]) -> Option<Entry<'r>> {
        match self {
            Self::K64(matcher) => matcher.lookup(records, key[0], &[], &[]),
            Self::K128(matcher) => matcher.lookup(records, u128::from(key[0]) | u128::from(key[1]) << 64, &[], &[]),
            Self::K256(_) | Self::K512(_) => None,
        }
    }

    /// The hash map of entries, if the table uses one that exceeds the processor's cache.
    fn large_map(&self) -> Option<&Map> {
        match self {
            Self::K64(Matcher::Exact(map)) | Self::K128(Matcher::Exact(map)) if map.is_large() => Some(map),
            _ => None,
        }
    }

    /// Whether lookups miss the processor's cache, so that prefetching pays.
    pub(crate) fn exceeds_cache(&self) -> bool {
        self.large_map().is_some()
    }

    /// Prefetches the hash map bin of a key of at most two words, and returns the key's hash.
    #[inline]
    pub(crate) fn prefetch_bin(&self, key: [u64; 2]) -> Option<u64> {
        let map = self.large_map()?;
        let hash = match self {
            Self::K64(_) => key[0].mix(map.seed),
            _ => (u128::from(key[0]) | u128::from(key[1]) << 64).mix(map.seed),
        };
        map.prefetch(hash);
        Some(hash)
    }

    /// The first entry with this hash. The key is not compared.
    #[inline]
    pub(crate) fn first_with_hash(&self, hash: u64) -> Option<u32> {
        self.large_map()?.first_with_hash(hash)
    }

    /// The entry with exactly this key, value, mask and priority included.
    pub(crate) fn find(&self, records: &Records, key: &FullKey) -> Option<u32> {
        with_matcher!(self, matcher => matcher.find(records, key))
    }

    /// Adds an entry. Its record is written, and its key is not in the index yet.
    pub(crate) fn insert(&mut self, records: &Records, entry: u32) {
        with_matcher!(self, matcher => matcher.insert(records, entry));
    }

    /// Removes an entry, which must be in the index.
    pub(crate) fn remove(&mut self, records: &Records, entry: u32) {
        with_matcher!(self, matcher => matcher.remove(records, entry));
    }

    /// Replaces an entry with another one of the same key.
    pub(crate) fn replace(&mut self, records: &Records, old: u32, new: u32) {
        with_matcher!(self, matcher => matcher.replace(records, old, new));
    }

    /// Calls `visit` with all entries, in no particular order.
    pub(crate) fn for_each(&self, visit: &mut dyn FnMut(u32)) {
        with_matcher!(self, matcher => matcher.for_each(visit));
    }
}

/// The width of each range field. A field of more than 128 bits has several pieces, and its later ones get 0.
fn range_widths(ranges: &[KeyPart]) -> Vec<u32> {
    let mut widths = Vec::with_capacity(ranges.len());
    let mut previous_field = None;
    for part in ranges {
        widths.push(if previous_field == Some(part.field) { 0 } else { part.width });
        previous_field = Some(part.field);
    }
    widths
}

/// Whether a key field reads 0 because its header is invalid, as in BMv2.
#[inline(always)]
fn is_in_invalid_header(part: &KeyPart, slots: &[u64]) -> bool {
    part.valid.is_some_and(|valid| slots[usize::from(valid)] == 0)
}

/// The packed key of a packet.
#[inline]
fn pack<K: Key>(parts: &[KeyPart], slots: &[u64]) -> K {
    let mut key = K::ZERO;
    for part in parts {
        if is_in_invalid_header(part, slots) {
            continue;
        }
        let at = usize::from(part.slot);
        key.put(part.pos, slots[at] & part.mask as u64);
        if part.width > 64 {
            key.put(part.pos + 64, slots[at + 1] & (part.mask >> 64) as u64);
        }
    }
    key
}

/// The value of one key field of a packet.
#[inline]
fn range_value(part: &KeyPart, slots: &[u64]) -> u128 {
    if is_in_invalid_header(part, slots) {
        return 0;
    }
    let at = usize::from(part.slot);
    let high = if part.width > 64 { u128::from(slots[at + 1]) << 64 } else { 0 };
    (u128::from(slots[at]) | high) & part.mask
}

impl<K: Key> Matcher<K> {
    fn new(search: Search, range_widths: Vec<u32>) -> Self {
        match search {
            Search::Exact => Self::Exact(Map::default()),
            Search::Lpm => Self::Lpm(Trie::new()),
            Search::Ternary => Self::Ternary(TupleSpace::new(range_widths)),
        }
    }

    #[inline]
    fn lookup<'r>(&self, records: &'r Records, key: K, ranges: &[KeyPart], slots: &[u64]) -> Option<Entry<'r>> {
        let entry = match self {
            Self::Exact(map) => {
                // The comparison of the key has found the record already.
                return map.get_with(key.mix(map.seed), |entry| Some((entry, records.with_key(entry, &key)?)));
            }
            Self::Lpm(trie) => trie.lookup(&key, records),
            Self::Ternary(space) => {
                space.lookup(&key, records, &|field| ranges.get(field).map_or(0, |part| range_value(part, slots)))
            }
        };
        entry.map(|entry| (entry, records.record(entry)))
    }

    fn find(&self, records: &Records, full: &FullKey) -> Option<u32> {
        let key = K::from_bits(&full.value);
        match self {
            Self::Exact(map) => map.get(key.mix(map.seed), |entry| records.has_key(entry, &key)),
            Self::Lpm(trie) => trie.find(&key, full.prefix_len, records),
            Self::Ternary(space) => space.find(full, records),
        }
    }

    fn insert(&mut self, records: &Records, entry: u32) {
        match self {
            Self::Exact(map) => map.insert(records.packed::<K>(entry).mix(map.seed), entry),
            Self::Lpm(trie) => trie.insert::<K>(entry, records),
            Self::Ternary(space) => space.insert(entry, records),
        }
    }

    fn remove(&mut self, records: &Records, entry: u32) {
        match self {
            Self::Exact(map) => map.remove(records.packed::<K>(entry).mix(map.seed), entry),
            Self::Lpm(trie) => trie.remove::<K>(entry, records),
            Self::Ternary(space) => space.remove(entry, records),
        }
    }

    fn replace(&mut self, records: &Records, old: u32, new: u32) {
        match self {
            Self::Exact(map) => map.replace(records.packed::<K>(old).mix(map.seed), old, new),
            Self::Lpm(trie) => trie.replace::<K>(old, new, records),
            Self::Ternary(space) => space.replace(old, new, records),
        }
    }

    fn for_each(&self, visit: &mut dyn FnMut(u32)) {
        match self {
            Self::Exact(map) => map.iter().for_each(visit),
            Self::Lpm(trie) => trie.for_each(visit),
            Self::Ternary(space) => space.for_each(visit),
        }
    }
}
