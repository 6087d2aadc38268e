//! The positions of a table's key fields in the packed key.

use super::index::Search;
use crate::info::{MatchKind, TableInfo};
use crate::ops::KeyPart;

/// The layout of a table's packed key.
pub(crate) struct Packing {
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
        let search = if info.needs_priority {
            Search::Ternary
        } else if info.key.iter().any(|k| k.kind == MatchKind::Lpm) {
            Search::Lpm
        } else {
            Search::Exact
        };
        let mut fields = key.to_vec();
        let kinds: Vec<MatchKind> = key.iter().map(|p| info.key[usize::from(p.field)].kind).collect();
        let is_range = |f: usize| kinds[f] == MatchKind::Range;
        // Keys of lpm tables are packed from the top of the words with the lpm field last, so that a prefix of the
        // field is a prefix of the whole key.
        let mut order: Vec<usize> = (0..fields.len()).filter(|f| !is_range(*f)).collect();
        let bits: u32 = order.iter().map(|f| fields[*f].width).sum();
        let mut words = bits.div_ceil(64);
        let mut pos = bits;
        if search == Search::Lpm {
            order.sort_by_key(|f| kinds[*f] == MatchKind::Lpm);
            // Padding after the longest prefix for the last step of the trie.
            words = (bits + 1).div_ceil(64);
            pos = words * 64;
        }
        for f in order {
            pos -= fields[f].width;
            fields[f].pos = pos;
        }
        let (ranges, packed) = fields.iter().enumerate().partition::<Vec<_>, _>(|(f, _)| is_range(*f));
        let parts = |v: Vec<(usize, &KeyPart)>| v.into_iter().map(|(_, p)| *p).collect();
        Self { search, words, ranges: parts(ranges), packed: parts(packed), fields }
    }
}
