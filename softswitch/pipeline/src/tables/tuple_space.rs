//! The index of a table with priorities (ternary, optional or range fields): tuple space search (Srinivasan, Suri,
//! Varghese 1999), which has a hash table for each distinct mask.
//!
//! ```text
//!   key ─┬─ & mask of group 0 ─▶ hash table ─▶ entry  ─┐
//!        ├─ & mask of group 1 ─▶ hash table ─▶ bucket ─┼─▶ ranges contain the packet's values? ─▶ the highest rank
//!        └─ …                                         ─┘
//! ```
//! A group is the entries with one mask. Entries that differ only by priority or ranges share a [`Bucket`]. An entry's
//! [rank](Records::rank) is its priority, made unique. The groups are roughly sorted by their highest rank, and a group
//! that cannot exceed the best match so far is skipped. With many masks, a [`Filter`] excludes groups in advance.
//!
//! An entry is known here by its number. Its value, mask, priority and ranges are in the table's [`Records`]. A key has
//! all fields except the ranges, joined into one number. An *item* is what a group's hash table has for one value: an
//! entry, or a bucket.
//!
//! A deletion leaves the groups' highest ranks and the filter too generous, which costs only time. Both are computed
//! anew by a *rebuild*, after a number of changes.

use std::cmp::Reverse;
use std::collections::HashMap;

use foldhash::fast::RandomState;

use super::bits::Key;
use super::chains::{Bucket, Match};
use super::filter::{Filter, GROUPS_PER_WORD};
use super::map::Map;
use super::record::{FullKey, Records};
use crate::numbers::RangeComparison;

/// Minimum number of groups for which a filter makes lookups faster.
const MIN_FILTERED_GROUPS: usize = 24;
/// Changes that never cause a rebuild, however small the table is.
const MIN_CHANGES: usize = 24;
/// An item of a group's map is an entry's number, or this plus the index of a bucket.
const FIRST_BUCKET: u32 = 1 << 31;
/// The rank is below that of all entries, because priorities are above 0.
const NO_MATCH: Match = Match { rank: 0, entry: 0 };

/// The index of the bucket that an item stands for; `None` if the item is an entry.
#[inline(always)]
fn bucket_index(item: u32) -> Option<usize> {
    item.checked_sub(FIRST_BUCKET).map(|index| index as usize)
}

/// Entries with the same mask.
struct Group<K> {
    mask: K,
    /// The items (entries and buckets) by masked value.
    map: Map,
    /// Upper bound of the entries' ranks (the entry with this rank may have been deleted).
    max_rank: u64,
    /// Number of entries.
    len: usize,
}

/// The entries of a table with priorities, in a hash table for each mask.
pub(crate) struct TupleSpace<K> {
    /// One group for each mask.
    groups: Vec<Group<K>>,
    /// Indices of the groups that have entries.
    by_mask: HashMap<K, u32, RandomState>,
    /// Indices of the groups that have none, for reuse.
    free_groups: Vec<u32>,
    buckets: Vec<Bucket>,
    free_buckets: Vec<u32>,
    filter: Option<Filter>,
    /// The highest `max_rank` among the groups of each word of the filter.
    max_ranks: Vec<u64>,
    /// Number of entries.
    len: usize,
    /// Changes since the last rebuild.
    changes: usize,
    /// The seed of the hashes in all groups' maps.
    seed: u64,
    /// Width of each range field, in order. A field of more than 128 bits has several pieces, the later ones with 0.
    range_widths: Vec<u32>,
    /// Whether a range field has several pieces.
    has_wide_range: bool,
}

impl<K: Key> TupleSpace<K> {
    /// An empty index for a table with these range fields; see [`Self::range_widths`].
    pub(crate) fn new(range_widths: Vec<u32>) -> Self {
        Self {
            groups: Vec::new(),
            by_mask: HashMap::default(),
            free_groups: Vec::new(),
            buckets: Vec::new(),
            free_buckets: Vec::new(),
            filter: None,
            max_ranks: Vec::new(),
            len: 0,
            changes: 0,
            seed: Map::default().seed,
            has_wide_range: range_widths.contains(&0),
            range_widths,
        }
    }

    /// The matching entry of the highest rank. `range_value` returns the packet's value of a range field.
    #[inline]
    pub(crate) fn lookup(&self, key: &K, records: &Records, range_value: &impl Fn(usize) -> u128) -> Option<u32> {
        let mut best = NO_MATCH;
        match &self.filter {
            None => {
                for group in &self.groups {
                    self.search_group(group, key, records, range_value, &mut best);
                }
            }
            Some(filter) => {
                for word in 0..filter.words() {
                    if self.max_ranks.get(word).is_none_or(|max_rank| *max_rank <= best.rank) {
                        continue;
                    }

                    let mut candidates = filter.candidates(key, word);
                    while candidates != 0 {
                        // Takes the lowest bit that is set.
                        let index = word * GROUPS_PER_WORD + candidates.trailing_zeros() as usize;
                        candidates &= candidates - 1;
                        if let Some(group) = self.groups.get(index) {
                            self.search_group(group, key, records, range_value, &mut best);
                        }
                    }
                }
            }
        }
        (best.rank != NO_MATCH.rank).then_some(best.entry)
    }

    /// Replaces `best` if the group has a match of a higher rank.
    #[inline(always)]
    fn search_group(
        &self,
        group: &Group<K>,
        key: &K,
        records: &Records,
        range_value: &impl Fn(usize) -> u128,
        best: &mut Match,
    ) {
        if group.max_rank <= best.rank {
            return;
        }
        let value = key.and(&group.mask);
        let found = group.map.get(value.mix(self.seed), |item| self.has_value(item, &value, records));
        let Some(item) = found else { return };

        let matches = |entry: u32| self.ranges_contain(entry, records, range_value);
        if let Some(bucket) = bucket_index(item) {
            if let Some(found) = self.buckets[bucket].lookup(best.rank, range_value, matches) {
                *best = found;
            }
        } else {
            let rank = records.rank(item);
            if rank > best.rank && matches(item) {
                *best = Match { rank, entry: item };
            }
        }
    }

    /// Whether all ranges of an entry contain the packet's values.
    #[inline]
    fn ranges_contain(&self, entry: u32, records: &Records, range_value: &impl Fn(usize) -> u128) -> bool {
        if self.has_wide_range {
            return self.wide_ranges_contain(entry, records, range_value);
        }
        (0..self.range_widths.len()).all(|field| {
            let (low, high) = records.range(entry, field);
            (low..=high).contains(&range_value(field))
        })
    }

    /// As [`ranges_contain`](Self::ranges_contain), if a field has several pieces.
    #[inline(never)]
    fn wide_ranges_contain(&self, entry: u32, records: &Records, range_value: &impl Fn(usize) -> u128) -> bool {
        let mut comparison = RangeComparison::default();
        for (piece, width) in self.range_widths.iter().enumerate() {
            let begins_field = *width != 0;
            if begins_field {
                comparison = RangeComparison::default();
            }
            let (low, high) = records.range(entry, piece);
            if !comparison.accepts_piece(range_value(piece), low, high) {
                return false;
            }
        }
        true
    }

    /// Whether an entry or a bucket has this masked value.
    #[inline]
    fn has_value(&self, item: u32, value: &K, records: &Records) -> bool {
        match bucket_index(item) {
            None => records.has_key(item, value),
            Some(bucket) => self.buckets[bucket].any_entry().is_some_and(|entry| records.has_key(entry, value)),
        }
    }

    fn group_index(&self, mask: &K) -> Option<usize> {
        self.by_mask.get(mask).map(|index| *index as usize)
    }

    /// The entry or bucket with a masked value in the group with this index.
    fn find_item(&self, index: usize, value: &K, records: &Records) -> Option<u32> {
        self.groups[index].map.get(value.mix(self.seed), |item| self.has_value(item, value, records))
    }

    /// The entry with exactly this value, mask, priority and ranges.
    pub(crate) fn find(&self, key: &FullKey, records: &Records) -> Option<u32> {
        let index = self.group_index(&K::from_bits(&key.mask))?;
        let item = self.find_item(index, &K::from_bits(&key.value), records)?;
        let is_wanted = |entry: u32| records.has_same_priority_and_ranges(entry, key);
        match bucket_index(item) {
            Some(bucket) => self.buckets[bucket].find(&key.ranges, is_wanted),
            None => is_wanted(item).then_some(item),
        }
    }

    /// Adds an entry. Its key must not exist yet.
    pub(crate) fn insert(&mut self, entry: u32, records: &Records) {
        let mask = records.mask::<K>(entry);
        let value = records.packed::<K>(entry);
        let hash = value.mix(self.seed);
        let index = self.group_index(&mask).unwrap_or_else(|| self.add_group(mask));

        match self.find_item(index, &value, records) {
            None => self.groups[index].map.insert(hash, entry),
            Some(item) => match bucket_index(item) {
                Some(bucket) => self.buckets[bucket].insert(entry, records, &self.range_widths),
                None => {
                    let bucket = self.add_bucket([item, entry], records);
                    self.groups[index].map.replace(hash, item, bucket);
                }
            },
        }

        let rank = records.rank(entry);
        let group = &mut self.groups[index];
        group.len += 1;
        group.max_rank = group.max_rank.max(rank);
        let word = index / GROUPS_PER_WORD;
        self.max_ranks[word] = self.max_ranks[word].max(rank);
        if let Some(filter) = &mut self.filter {
            filter.add(index, &mask, &value);
        }

        self.len += 1;
        self.count_change(records);
    }

    /// Makes a bucket of two entries, and returns its item.
    fn add_bucket(&mut self, entries: [u32; 2], records: &Records) -> u32 {
        let mut bucket = Bucket::new();
        for entry in entries {
            bucket.insert(entry, records, &self.range_widths);
        }
        FIRST_BUCKET + store(&mut self.buckets, &mut self.free_buckets, bucket) as u32
    }

    /// Adds an empty group, and returns its index.
    fn add_group(&mut self, mask: K) -> usize {
        let group = Group { mask, map: Map::default(), max_rank: 0, len: 0 };
        let index = store(&mut self.groups, &mut self.free_groups, group);
        self.by_mask.insert(mask, index as u32);
        self.max_ranks.resize(self.groups.len().div_ceil(GROUPS_PER_WORD), 0);

        match &mut self.filter {
            Some(filter) if filter.has_room_for(index) => filter.add_group(index, &mask),
            Some(_) => {
                // This count makes the current change rebuild the filter.
                self.filter = None;
                self.changes = MIN_CHANGES.max(self.len);
            }
            None => {}
        }
        index
    }

    /// Removes an entry, which must exist.
    pub(crate) fn remove(&mut self, entry: u32, records: &Records) {
        let mask = records.mask::<K>(entry);
        let value = records.packed::<K>(entry);
        let hash = value.mix(self.seed);
        let Some(index) = self.group_index(&mask) else { return };

        if let Some(item) = self.find_item(index, &value, records)
            && let Some(bucket_index) = bucket_index(item)
        {
            let bucket = &mut self.buckets[bucket_index];
            bucket.remove(entry, records);
            // A single entry takes the place of its bucket.
            if bucket.len() == 1
                && let Some(last) = bucket.any_entry()
            {
                *bucket = Bucket::new();
                self.free_buckets.push(bucket_index as u32);
                self.groups[index].map.replace(hash, item, last);
            }
        } else {
            self.groups[index].map.remove(hash, entry);
        }

        let group = &mut self.groups[index];
        group.len -= 1;
        if group.len == 0 {
            group.map = Map::default();
            group.max_rank = 0;
            self.free_groups.push(index as u32);
            self.by_mask.remove(&mask);
        }

        self.len -= 1;
        self.count_change(records);
    }

    /// Replaces an entry with another one of the same key.
    pub(crate) fn replace(&mut self, old: u32, new: u32, records: &Records) {
        let value = records.packed::<K>(old);
        let Some(index) = self.group_index(&records.mask::<K>(old)) else { return };
        match self.find_item(index, &value, records).and_then(bucket_index) {
            Some(bucket) => self.buckets[bucket].replace(old, new, records),
            None => self.groups[index].map.replace(value.mix(self.seed), old, new),
        }
    }

    /// Counts a change. A rebuild follows after half as many changes as entries, so its amortised cost is constant.
    fn count_change(&mut self, records: &Records) {
        self.changes += 1;
        if self.changes > MIN_CHANGES.max(self.len / 2) {
            self.changes = 0;
            self.rebuild(records);
        }
    }

    /// Drops the empty groups, sorts the others by their true highest rank, and makes a new filter.
    fn rebuild(&mut self, records: &Records) {
        let mut groups: Vec<_> = std::mem::take(&mut self.groups).into_iter().filter(|group| group.len > 0).collect();
        for group in &mut groups {
            let mut max_rank = 0;
            self.for_each_in(group, &mut |entry| max_rank = max_rank.max(records.rank(entry)));
            group.max_rank = max_rank;
        }
        groups.sort_by_key(|group| Reverse(group.max_rank));

        self.free_groups.clear();
        self.by_mask = groups.iter().enumerate().map(|(index, group)| (group.mask, index as u32)).collect();
        self.max_ranks = groups.chunks(GROUPS_PER_WORD).map(|sorted| sorted[0].max_rank).collect();
        self.filter = if groups.len() >= MIN_FILTERED_GROUPS { Some(self.new_filter(&groups, records)) } else { None };
        self.groups = groups;
    }

    /// A filter for these groups, with room for half as many again.
    fn new_filter(&self, groups: &[Group<K>], records: &Records) -> Filter {
        let mut filter = Filter::new(8 * records.key_words(), groups.len() * 3 / 2);
        for (index, group) in groups.iter().enumerate() {
            filter.add_group(index, &group.mask);
            self.for_each_in(group, &mut |entry| filter.add(index, &group.mask, &records.packed::<K>(entry)));
        }
        filter
    }

    fn for_each_in(&self, group: &Group<K>, visit: &mut dyn FnMut(u32)) {
        for item in group.map.iter() {
            match bucket_index(item) {
                Some(bucket) => self.buckets[bucket].for_each(visit),
                None => visit(item),
            }
        }
    }

    /// Calls `visit` with each entry.
    pub(crate) fn for_each(&self, visit: &mut dyn FnMut(u32)) {
        for group in &self.groups {
            self.for_each_in(group, visit);
        }
    }
}

/// Puts a value at a free index of `all`, or else at its end. Returns the index.
fn store<T>(all: &mut Vec<T>, free: &mut Vec<u32>, value: T) -> usize {
    if let Some(index) = free.pop() {
        all[index as usize] = value;
        return index as usize;
    }
    all.push(value);
    all.len() - 1
}
