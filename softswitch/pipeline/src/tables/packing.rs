//! The layout of a table's *packed key*: all key fields except ranges, concatenated into one number, so that a lookup
//! hashes or compares a few words. Everything that builds such a key follows this layout: a control plane's writes, a
//! packet's lookups, and the caching and prefetching of lookups. A [`KeyPart`] is a key field, or 128 bits of a wider
//! one, and its `pos` is the position of its lowest bit.
//!
//! ```text
//!   exact and ternary tables:   │ unused │ first field │ …          │ last field │     the last field ends at bit 0
//!   lpm tables:                 │ exact fields         │ lpm field  │ padding    │     the first one begins at the top
//! ```
//! So a prefix of the lpm field is a prefix of the whole key.

use super::index::Search;
use crate::info::{MatchKind, TableInfo};
use crate::ops::KeyPart;

/// The layout of a table's packed key.
pub(crate) struct Packing {
    /// The search structure that the match kinds need.
    pub search: Search,
    /// Length in 64-bit words.
    pub words: u32,
    /// All key fields, in order, with their positions (if they are packed).
    pub fields: Vec<KeyPart>,
    /// Range fields, in order. They are not packed.
    pub ranges: Vec<KeyPart>,
    /// Packed fields: all except ranges.
    pub packed: Vec<KeyPart>,
}

impl Packing {
    /// The layout for this table with the key fields `key`.
    pub(crate) fn of(info: &TableInfo, key: &[KeyPart]) -> Self {
        let search = search_for(info);
        let kind_of = |part: &KeyPart| info.key[usize::from(part.field)].kind;
        let is_range = |part: &KeyPart| kind_of(part) == MatchKind::Range;

        // The indices of the packed fields, from the highest position to the lowest.
        let mut order: Vec<usize> = (0..key.len()).filter(|index| !is_range(&key[*index])).collect();
        let bits: u32 = order.iter().map(|index| key[*index].width).sum();
        let mut words = bits.div_ceil(64);
        let mut pos = bits;
        if search == Search::Lpm {
            // The sort is stable, so it only moves the lpm field to the end.
            order.sort_by_key(|index| kind_of(&key[*index]) == MatchKind::Lpm);
            // The trie reads the bits that follow a prefix, so even the longest one needs a bit of padding after it.
            words = (bits + 1).div_ceil(64);
            pos = words * 64;
        }

        let mut fields = key.to_vec();
        for index in order {
            pos -= fields[index].width;
            fields[index].pos = pos;
        }

        let (ranges, packed) = fields.iter().copied().partition(is_range);
        Self { search, words, fields, ranges, packed }
    }
}

fn search_for(info: &TableInfo) -> Search {
    if info.needs_priority {
        Search::Ternary
    } else if info.key.iter().any(|field| field.kind == MatchKind::Lpm) {
        Search::Lpm
    } else {
        Search::Exact
    }
}
