//! A hash map from key to entry number: the index of an exact table, and a part of that of a ternary one.
//!
//! It uses open addressing with linear probing, in an array of *bins* of eight bytes:
//!
//! ```text
//!   bin:  │ tag: the upper 32 bits of the key's hash │ the entry's number, or 0 if the bin is free │
//! ```
//! The map holds no keys. A key is in the entry's *record*, with its action, which a hit reads anyway. So the caller
//! computes the hashes, and compares keys in a callback. The tags avoid most reads of other entries' records.
//!
//! The search for a tag begins at its *home* bin, which follows from the tag alone. So the map can grow by any factor
//! without reading the keys.

use std::hash::BuildHasher;

use foldhash::fast::RandomState;

use super::memory::zeroed;
use crate::prefetch::prefetch;

/// Minimum bins of a non-empty map.
const MIN_BINS: usize = 8;
/// Maximum entries with bins and records that fit the processor's cache.
const MAX_CACHED_ENTRIES: usize = 32_768;
/// A free bin. No entry has this number.
const FREE: u32 = 0;

/// Entry numbers by hash. At most three quarters of the bins are used, and half of them after the map has grown.
pub(crate) struct Map {
    bins: Box<[u64]>,
    /// Number of bins with an entry.
    used: usize,
    /// The seed for the callers' hashes. It differs for each map, so that no set of keys collides in all tables.
    pub(crate) seed: u64,
}

impl Default for Map {
    fn default() -> Self {
        Self { bins: Box::default(), used: 0, seed: RandomState::default().hash_one(0) }
    }
}

/// The tag of a hash, or of a bin.
#[inline]
fn tag(hash: u64) -> u32 {
    (hash >> 32) as u32
}

/// The entry of a bin.
#[inline]
fn entry(bin: u64) -> u32 {
    bin as u32
}

fn new_bin(hash: u64, entry: u32) -> u64 {
    u64::from(tag(hash)) << 32 | u64::from(entry)
}

impl Map {
    /// The bin at which the search for a tag begins.
    #[inline]
    fn home(&self, tag: u32) -> usize {
        ((u64::from(tag) * self.bins.len() as u64) >> 32) as usize
    }

    /// The next bin of a search, which wraps around.
    #[inline]
    fn after(&self, at: usize) -> usize {
        if at + 1 == self.bins.len() { 0 } else { at + 1 }
    }

    /// The bin of the entry with this hash for which `is_wanted` returns true. There is always a free bin, which ends
    /// the search.
    #[inline]
    fn find_bin(&self, hash: u64, mut is_wanted: impl FnMut(u32) -> bool) -> Option<usize> {
        if self.used == 0 {
            return None;
        }

        let mut at = self.home(tag(hash));
        loop {
            let bin = self.bins[at];
            if entry(bin) == FREE {
                return None;
            }
            if tag(bin) == tag(hash) && is_wanted(entry(bin)) {
                return Some(at);
            }
            at = self.after(at);
        }
    }

    /// The entry with this hash for which `is_wanted` returns true.
    #[inline]
    pub(crate) fn get(&self, hash: u64, is_wanted: impl FnMut(u32) -> bool) -> Option<u32> {
        self.find_bin(hash, is_wanted).map(|at| entry(self.bins[at]))
    }

    /// The result of `is_wanted` for the first entry with this hash for which it returns `Some`.
    #[inline]
    pub(crate) fn get_with<R>(&self, hash: u64, mut is_wanted: impl FnMut(u32) -> Option<R>) -> Option<R> {
        let mut found = None;
        self.find_bin(hash, |entry| {
            found = is_wanted(entry);
            found.is_some()
        });
        found
    }

    /// The first entry with this hash. The key is not compared.
    #[inline]
    pub(crate) fn first_with_hash(&self, hash: u64) -> Option<u32> {
        self.get(hash, |_| true)
    }

    /// Whether the map exceeds the processor's cache.
    #[inline]
    pub(crate) fn is_large(&self) -> bool {
        self.used > MAX_CACHED_ENTRIES
    }

    /// Prefetches the first bin of a search.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        if let Some(bin) = self.bins.get(self.home(tag(hash))) {
            prefetch(bin);
        }
    }

    /// Adds an entry (not 0).
    pub(crate) fn insert(&mut self, hash: u64, entry: u32) {
        let exceeds_three_quarters = (self.used + 1) * 4 > self.bins.len() * 3;
        if exceeds_three_quarters {
            self.grow();
        }
        self.used += 1;
        self.put(new_bin(hash, entry));
    }

    /// Writes a bin to the first free position from its home on.
    fn put(&mut self, bin: u64) {
        let mut at = self.home(tag(bin));
        while entry(self.bins[at]) != FREE {
            at = self.after(at);
        }
        self.bins[at] = bin;
    }

    fn grow(&mut self) {
        let size = (self.bins.len() * 3 / 2).max(MIN_BINS);
        let old = std::mem::replace(&mut self.bins, zeroed(size));
        for bin in old.into_iter().filter(|bin| entry(*bin) != FREE) {
            self.put(bin);
        }
    }

    /// Replaces an entry with another one of the same key.
    pub(crate) fn replace(&mut self, hash: u64, old: u32, new: u32) {
        if let Some(at) = self.find_bin(hash, |other| other == old) {
            self.bins[at] = new_bin(hash, new);
        }
    }

    /// Removes an entry, if the map has it.
    pub(crate) fn remove(&mut self, hash: u64, removed: u32) {
        let Some(mut hole) = self.find_bin(hash, |other| other == removed) else { return };
        self.used -= 1;

        // A search would end at the hole. So each later bin moves into it, unless that is before the bin's home.
        let mut at = hole;
        loop {
            at = self.after(at);
            let bin = self.bins[at];
            if entry(bin) == FREE {
                break;
            }
            if self.distance(self.home(tag(bin)), at) >= self.distance(hole, at) {
                self.bins[hole] = bin;
                hole = at;
            }
        }
        self.bins[hole] = 0;
    }

    /// The steps that a search takes from one bin to another.
    fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from { to - from } else { to + self.bins.len() - from }
    }

    /// All entries, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> {
        self.bins.iter().map(|bin| entry(*bin)).filter(|entry| *entry != FREE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        /// Few distinct hashes, so that most entries are displaced and some keys collide.
        #[test]
        fn it_behaves_like_a_hash_map(steps in proptest::collection::vec((1u32..60, 0u8..4), 0..400)) {
            let (mut table, mut map) = (Map::default(), BTreeMap::new());
            let hash = |k: u32| u64::from(k % 23).wrapping_mul(0x0f00_1234_5678_9abc);
            // Keys are numbers below 60; the entry of key k is k or k + 100.
            let is = |k: u32| move |e: u32| e % 100 == k;
            for (k, what) in steps {
                match (what, map.get(&k).copied()) {
                    (0 | 1, None) => {
                        table.insert(hash(k), k);
                        map.insert(k, k);
                    }
                    (2, Some(e)) => {
                        let new = if e >= 100 { k } else { k + 100 };
                        table.replace(hash(k), e, new);
                        map.insert(k, new);
                    }
                    (3, Some(e)) => {
                        table.remove(hash(k), e);
                        map.remove(&k);
                    }
                    _ => {}
                }
                prop_assert_eq!(table.used, map.len());
                for k in 1..60 {
                    prop_assert_eq!(table.get(hash(k), is(k)), map.get(&k).copied());
                }
            }
            let mut all: Vec<u32> = table.iter().collect();
            all.sort_unstable();
            let mut expected: Vec<u32> = map.into_values().collect();
            expected.sort_unstable();
            prop_assert_eq!(all, expected);
        }
    }

    #[test]
    fn many_entries_are_all_found() {
        let mut table = Map::default();
        let hash = |k: u32| dmux_wire::splitmix::mix(k.into());
        (1..50_000).for_each(|k| table.insert(hash(k), k));
        (1..50_000).filter(|k| k % 3 == 0).for_each(|k| table.remove(hash(k), k));
        for k in 1..50_000 {
            assert_eq!(table.get(hash(k), |e| e == k), (k % 3 != 0).then_some(k));
        }
    }
}
