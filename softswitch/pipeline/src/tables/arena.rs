//! An allocator for short arrays (1 to 64 elements) in one long array, so that a reference takes four bytes.
//!
//! The [trie](super::trie) keeps the children and the entries of its nodes here. The arena does not know the length of
//! an array, so the caller passes it with the array's position.

/// The capacity of each size class. A growing array seldom moves, and a sixth of the memory is unused on average.
const CAPACITIES: [usize; 12] = [1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64];

/// The smallest size class with room for `len` elements.
fn size_class(len: usize) -> usize {
    CAPACITIES.iter().position(|capacity| *capacity >= len).unwrap_or(CAPACITIES.len() - 1)
}

/// Short arrays, each known by the position of its first element.
pub(super) struct Arena<T> {
    elements: Vec<T>,
    /// Positions of free arrays, by size class.
    free: Box<[Vec<u32>; CAPACITIES.len()]>,
}

impl<T> Default for Arena<T> {
    fn default() -> Self {
        Self { elements: Vec::new(), free: Default::default() }
    }
}

impl<T: Copy + Default> Arena<T> {
    /// The element at an array's position plus an index.
    #[inline(always)]
    pub(super) fn get(&self, at: u32) -> &T {
        &self.elements[at as usize]
    }

    /// As [`get`](Self::get), for a change.
    pub(super) fn get_mut(&mut self, at: u32) -> &mut T {
        &mut self.elements[at as usize]
    }

    /// The array of `len` elements at `at`.
    pub(super) fn slice(&self, at: u32, len: u32) -> &[T] {
        &self.elements[at as usize..(at + len) as usize]
    }

    /// The position of an unused array of a size class.
    fn allocate(&mut self, class: usize) -> u32 {
        if let Some(at) = self.free[class].pop() {
            return at;
        }
        let end = self.elements.len();
        self.elements.resize(end + CAPACITIES[class], T::default());
        end as u32
    }

    /// Allocates an array of one element, and returns its position.
    pub(super) fn new_array(&mut self, value: T) -> u32 {
        let at = self.allocate(0);
        self.elements[at as usize] = value;
        at
    }

    /// Inserts a value before element `index` into the array of `len` elements at `at`. Returns the array's new
    /// position.
    pub(super) fn insert(&mut self, at: u32, len: u32, index: u32, value: T) -> u32 {
        let start = at as usize;
        let gap = start + index as usize;
        let end = start + len as usize;

        let old_class = size_class(len as usize);
        let new_class = size_class(len as usize + 1);
        if old_class == new_class {
            self.elements.copy_within(gap..end, gap + 1);
            self.elements[gap] = value;
            return at;
        }

        let new_at = self.allocate(new_class);
        let new_gap = new_at as usize + index as usize;
        self.elements.copy_within(start..gap, new_at as usize);
        self.elements[new_gap] = value;
        self.elements.copy_within(gap..end, new_gap + 1);
        self.free[old_class].push(at);
        new_at
    }

    /// Removes element `index` from the array of `len` elements at `at`. Returns the array's new position, or 0 if the
    /// array is empty and has been freed.
    pub(super) fn remove(&mut self, at: u32, len: u32, index: u32) -> u32 {
        if len == 1 {
            self.free[0].push(at);
            return 0;
        }

        let start = at as usize;
        let gap = start + index as usize;
        let end = start + len as usize;
        self.elements.copy_within(gap + 1..end, gap);

        let old_class = size_class(len as usize);
        let new_class = size_class(len as usize - 1);
        if old_class == new_class {
            return at;
        }
        let new_at = self.allocate(new_class);
        self.elements.copy_within(start..end - 1, new_at as usize);
        self.free[old_class].push(at);
        new_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn arrays_keep_their_elements(steps in proptest::collection::vec((0usize..5, any::<bool>(), any::<u32>()), 0..300)) {
            let (mut arena, mut at) = (Arena::<u32>::default(), [0u32; 5]);
            let mut plain: [Vec<u32>; 5] = Default::default();
            for (which, add, seed) in steps {
                let len = plain[which].len() as u32;
                let v = &mut plain[which];
                if add && v.is_empty() {
                    at[which] = arena.new_array(seed);
                    v.push(seed);
                } else if add && v.len() < 64 {
                    let i = seed % (len + 1);
                    at[which] = arena.insert(at[which], len, i, seed);
                    v.insert(i as usize, seed);
                } else if !v.is_empty() {
                    let i = seed % len;
                    at[which] = arena.remove(at[which], len, i);
                    v.remove(i as usize);
                }
                for (v, at) in plain.iter().zip(at) {
                    prop_assert_eq!(v.as_slice(), if v.is_empty() { &[] } else { arena.slice(at, v.len() as u32) });
                }
            }
        }
    }
}
