//! A growable array that never moves, so that packets read it while a control plane adds more. A table keeps its
//! entries' contents, counters and meters in such arrays, with one *row* of equal length for each entry. The rows are
//! in *chunks* that double in size.
//!
//! ```text
//!   chunk 0: rows 0..64     chunk 1: rows 64..192     chunk 2: rows 192..448     …
//! ```

use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use parking_lot::Mutex;

use super::memory::SlabElement;

/// Rows of the first chunk. Each further chunk has twice the size of the previous one.
const FIRST_CHUNK_ROWS: usize = 64;
/// Number of chunks, enough for 2^32 rows.
const CHUNKS: usize = 27;

/// An array of rows of `row_len` elements each. Reads need no lock, because a chunk is allocated once and never moves.
/// Pages that were never written take no memory.
pub(crate) struct Slab<T> {
    row_len: usize,
    /// Pointers to the chunks; null if not allocated.
    chunks: [AtomicPtr<T>; CHUNKS],
    /// Held while a chunk is allocated.
    growing: Mutex<()>,
}

impl<T: SlabElement> Slab<T> {
    /// An empty slab with rows of `row_len` elements.
    pub(crate) fn new(row_len: usize) -> Self {
        Self { row_len, chunks: [const { AtomicPtr::new(null_mut()) }; CHUNKS], growing: Mutex::new(()) }
    }

    /// The chunk of a row, and the row's index in that chunk.
    #[inline]
    fn locate(row: u32) -> (usize, usize) {
        // With this offset, each chunk begins at a power of two.
        let shifted = row as usize + FIRST_CHUNK_ROWS;
        let chunk = (shifted.ilog2() - FIRST_CHUNK_ROWS.ilog2()) as usize;
        (chunk, shifted - (FIRST_CHUNK_ROWS << chunk))
    }

    /// Number of elements of a chunk.
    fn chunk_len(&self, chunk: usize) -> usize {
        (FIRST_CHUNK_ROWS << chunk) * self.row_len
    }

    /// Allocates the chunk of the row, if it is not yet allocated.
    pub(crate) fn reserve(&self, row: u32) {
        let (chunk, _) = Self::locate(row);
        let pointer = &self.chunks[chunk];
        if !pointer.load(Ordering::Acquire).is_null() {
            return;
        }

        // Another thread may have allocated the chunk while this one waited for the lock.
        let _growing = self.growing.lock();
        if !pointer.load(Ordering::Acquire).is_null() {
            return;
        }

        let elements = Box::into_raw(T::new_array(self.chunk_len(chunk)));
        // `get` and `drop` rely on this length.
        assert_eq!(elements.len(), self.chunk_len(chunk));
        // Release: a thread that reads the pointer also sees the chunk's contents.
        pointer.store(elements.cast(), Ordering::Release);
    }

    /// The elements of a row; empty if it was never reserved.
    #[inline]
    pub(crate) fn get(&self, row: u32) -> &[T] {
        let (chunk, at) = Self::locate(row);
        let first = self.chunks[chunk].load(Ordering::Acquire);
        if first.is_null() {
            return &[];
        }
        // SAFETY: the chunk has `FIRST_CHUNK_ROWS << chunk` rows of `row_len` elements, `at` is below that
        // number by construction, and chunks live as long as the slab.
        unsafe { std::slice::from_raw_parts(first.add(at * self.row_len), self.row_len) }
    }
}

impl<T> Drop for Slab<T> {
    fn drop(&mut self) {
        for (chunk, first) in self.chunks.iter_mut().enumerate() {
            let first = *first.get_mut();
            if !first.is_null() {
                let elements = std::ptr::slice_from_raw_parts_mut(first, (FIRST_CHUNK_ROWS << chunk) * self.row_len);
                // SAFETY: `reserve` created it from a box of this length, and no reference to it remains.
                drop(unsafe { Box::from_raw(elements) });
            }
        }
    }
}

// SAFETY: the slab owns the chunks, and gives access to them by shared references only.
unsafe impl<T: Send> Send for Slab<T> {}
// SAFETY: as above.
unsafe impl<T: Send + Sync> Sync for Slab<T> {}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    #[test]
    fn records_do_not_overlap_and_keep_their_place() {
        let slab: Slab<AtomicU64> = Slab::new(3);
        for ix in 0..5000u32 {
            slab.reserve(ix);
            let r = slab.get(ix);
            assert_eq!(r.len(), 3);
            for (i, c) in r.iter().enumerate() {
                assert_eq!(c.swap(u64::from(ix) * 3 + i as u64 + 1, Ordering::Relaxed), 0);
            }
        }
        for ix in 0..5000u32 {
            for (i, c) in slab.get(ix).iter().enumerate() {
                assert_eq!(c.load(Ordering::Relaxed), u64::from(ix) * 3 + i as u64 + 1);
            }
        }
    }

    #[test]
    fn an_unreserved_record_is_empty() {
        assert!(Slab::<u64>::new(2).get(1 << 30).is_empty());
    }
}
