//! A bitmap filter that speeds up a [ternary table](super::tuple_space) with many different masks. The table's entries
//! with one mask are a *group*, known here by its index, and a lookup would have to search each group. The filter tells
//! which groups can contain an entry for a key. It may name too many, but never too few.
//!
//! The filter has a bitmap of groups for each value of each byte of the key. The intersection of the bitmaps of a key's
//! bytes is the set of groups to search, mostly a few of hundreds.
//!
//! Deleted entries are not removed from the bitmaps, which only costs searches. The table makes a new filter from time
//! to time.

use super::bits::Key;

/// Groups in one word of a bitmap.
pub(super) const GROUPS_PER_WORD: usize = 64;
/// Number of values of a byte.
const BYTE_VALUES: usize = 256;

/// The groups that may match, by each byte of a key.
pub(super) struct Filter {
    /// Words of a bitmap.
    words: usize,
    /// Bitmaps by the byte's position in the key (lowest first), then by its value.
    bitmaps: Vec<u64>,
    /// Positions of the bytes that the mask of some group covers. The others exclude no group.
    masked_bytes: Vec<u8>,
}

fn byte_at<K: Key>(key: &K, position: usize) -> u8 {
    (key.word(position / 8) >> (position % 8 * 8)) as u8
}

impl Filter {
    /// An empty filter for keys of `bytes` bytes and at most `groups` groups.
    pub(super) fn new(bytes: usize, groups: usize) -> Self {
        let words = groups.div_ceil(GROUPS_PER_WORD);
        Self { words, bitmaps: vec![0; bytes * BYTE_VALUES * words], masked_bytes: Vec::new() }
    }

    /// Whether the bitmaps have a bit for this group.
    pub(super) fn has_room_for(&self, group: usize) -> bool {
        group < self.words * GROUPS_PER_WORD
    }

    /// Words of a bitmap.
    pub(super) fn words(&self) -> usize {
        self.words
    }

    fn key_bytes(&self) -> usize {
        self.bitmaps.len() / (BYTE_VALUES * self.words)
    }

    /// The first word of the bitmap for a value of a byte.
    #[inline]
    fn bitmap_at(&self, position: usize, value: u8) -> usize {
        (position * BYTE_VALUES + usize::from(value)) * self.words
    }

    /// Makes a group a candidate for a value of a byte.
    fn allow(&mut self, position: usize, value: u8, group: usize) {
        let word = self.bitmap_at(position, value) + group / GROUPS_PER_WORD;
        self.bitmaps[word] |= 1 << (group % GROUPS_PER_WORD);
    }

    /// Adds a group. Bytes outside its mask exclude nothing.
    pub(super) fn add_group<K: Key>(&mut self, group: usize, mask: &K) {
        for position in 0..self.key_bytes() {
            if byte_at(mask, position) == 0 {
                for value in 0..=u8::MAX {
                    self.allow(position, value, group);
                }
            } else if !self.masked_bytes.contains(&(position as u8)) {
                self.masked_bytes.push(position as u8);
            }
        }
    }

    /// Adds an entry of a group.
    pub(super) fn add<K: Key>(&mut self, group: usize, mask: &K, value: &K) {
        for position in 0..self.key_bytes() {
            let wildcards = !byte_at(mask, position);
            if wildcards == u8::MAX {
                // `add_group` has allowed all values.
                continue;
            }

            // The subtraction counts through all combinations of the wildcard bits, and wraps to 0 after the last.
            let fixed = byte_at(value, position);
            let mut combination = 0u8;
            loop {
                self.allow(position, fixed | combination, group);
                combination = combination.wrapping_sub(wildcards) & wildcards;
                if combination == 0 {
                    break;
                }
            }
        }
    }

    /// The groups in one word of the bitmap that may contain an entry for the key.
    #[inline]
    pub(super) fn candidates<K: Key>(&self, key: &K, word: usize) -> u64 {
        let mut groups = u64::MAX;
        for position in &self.masked_bytes {
            let position = usize::from(*position);
            groups &= self.bitmaps[self.bitmap_at(position, byte_at(key, position)) + word];
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_a_candidate_for_what_its_entries_match() {
        let mut f = Filter::new(2, 70);
        f.add_group(0, &0xff00u64);
        f.add(0, &0xff00u64, &0x1200);
        f.add_group(69, &0x00f0u64);
        f.add(69, &0x00f0u64, &0x0050);
        assert!(f.has_room_for(127) && !f.has_room_for(128));
        let both = |k: u64| (f.candidates(&k, 0) & 1, f.candidates(&k, 1) >> 5 & 1);
        assert_eq!(both(0x1234), (1, 0));
        assert_eq!(both(0x125f), (1, 1));
        assert_eq!(both(0x1350), (0, 1));
        assert_eq!(both(0x1360), (0, 0));
    }
}
