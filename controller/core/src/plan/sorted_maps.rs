//! Comparison and compaction of large sorted maps, for the planner and the reconciler.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The keys that are in one map only, or whose values differ. Linear in the size of both maps.
pub(super) fn differing<'a, K: Ord, V: PartialEq>(
    one: &'a BTreeMap<K, V>,
    other: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    differing_sorted(one.iter(), other.iter())
}

/// Rebuilds a map with full B-tree nodes, to save memory. Insertions in key order leave the nodes half empty.
pub(super) fn compact<K: Ord, V>(mut map: BTreeMap<K, V>) -> BTreeMap<K, V> {
    // Unlike `collect`, a merge needs no buffer for all elements.
    let mut full: BTreeMap<_, _> = map.pop_first().into_iter().collect();
    full.append(&mut map);
    full
}

/// As [`differing`], for pairs of key and value that are sorted by key.
pub(super) fn differing_sorted<K: Ord, V: PartialEq>(
    one: impl Iterator<Item = (K, V)>,
    other: impl Iterator<Item = (K, V)>,
) -> impl Iterator<Item = K> {
    let mut one = one.peekable();
    let mut other = other.peekable();
    std::iter::from_fn(move || {
        loop {
            let order = match (one.peek(), other.peek()) {
                (Some((key, _)), Some((other_key, _))) => key.cmp(other_key),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return None,
            };

            // The smaller key is in its own sequence only.
            match order {
                Ordering::Less => return one.next().map(|(key, _)| key),
                Ordering::Greater => return other.next().map(|(key, _)| key),
                Ordering::Equal => {
                    let (key, value) = one.next()?;
                    let (_, other_value) = other.next()?;
                    if value != other_value {
                        return Some(key);
                    }
                }
            }
        }
    })
}
