//! A growable array that never moves, so that packets read entries while a control plane adds more. It holds the
//! records, counters and meters of a table's entries.
//!
//! ```text
//!   chunk 0: records 0..64     chunk 1: records 64..192     chunk 2: records 192..448     …
//! ```

use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use parking_lot::Mutex;

use super::memory::Cell;

/// Records of the first chunk. Each further chunk has twice the size of the previous one.
const FIRST_CHUNK_RECORDS: usize = 64;
/// Number of chunks, enough for 2^32 records.
const CHUNKS: usize = 27;

/// An array of records of `stride` cells each. Reads need no lock, because a chunk is allocated once and never moves.
/// Pages that were never written take no memory.
pub(crate) struct Slab<T> {
    stride: usize,
    /// Pointers to the chunks; null if not allocated.
    chunks: [AtomicPtr<T>; CHUNKS],
    /// Held while a chunk is allocated.
    growing: Mutex<()>,
}

impl<T: Cell> Slab<T> {
    /// An empty slab with records of `stride` cells.
    pub(crate) fn new(stride: usize) -> Self {
        Self { stride, chunks: [const { AtomicPtr::new(null_mut()) }; CHUNKS], growing: Mutex::new(()) }
    }

    /// The chunk of a record, and the record's index in that chunk.
    #[inline]
    fn locate(record: u32) -> (usize, usize) {
        // With this offset, each chunk begins at a power of two.
        let shifted = record as usize + FIRST_CHUNK_RECORDS;
        let chunk = (shifted.ilog2() - FIRST_CHUNK_RECORDS.ilog2()) as usize;
        (chunk, shifted - (FIRST_CHUNK_RECORDS << chunk))
    }

    /// Number of cells of a chunk.
    fn chunk_cells(&self, chunk: usize) -> usize {
        (FIRST_CHUNK_RECORDS << chunk) * self.stride
    }

    /// Allocates the chunk of the record, if it is not yet allocated.
    pub(crate) fn reserve(&self, record: u32) {
        let (chunk, _) = Self::locate(record);
        let pointer = &self.chunks[chunk];
        if !pointer.load(Ordering::Acquire).is_null() {
            return;
        }

        // Another thread may have allocated the chunk while this one waited for the lock.
        let _growing = self.growing.lock();
        if !pointer.load(Ordering::Acquire).is_null() {
            return;
        }

        let cells = Box::into_raw(T::new_array(self.chunk_cells(chunk)));
        // `get` and `drop` rely on this length.
        assert_eq!(cells.len(), self.chunk_cells(chunk));
        // Release: a thread that reads the pointer also sees the chunk's contents.
        pointer.store(cells.cast(), Ordering::Release);
    }

    /// The cells of a record; empty if it was never reserved.
    #[inline]
    pub(crate) fn get(&self, record: u32) -> &[T] {
        let (chunk, at) = Self::locate(record);
        let first = self.chunks[chunk].load(Ordering::Acquire);
        if first.is_null() {
            return &[];
        }
        // SAFETY: the chunk has `FIRST_CHUNK_RECORDS << chunk` records of `stride` cells, `at` is below that
        // number by construction, and chunks live as long as the slab.
        unsafe { std::slice::from_raw_parts(first.add(at * self.stride), self.stride) }
    }
}

impl<T> Drop for Slab<T> {
    fn drop(&mut self) {
        for (chunk, first) in self.chunks.iter_mut().enumerate() {
            let first = *first.get_mut();
            if !first.is_null() {
                let cells = std::ptr::slice_from_raw_parts_mut(first, (FIRST_CHUNK_RECORDS << chunk) * self.stride);
                // SAFETY: `reserve` created it from a box of this length, and no reference to it remains.
                drop(unsafe { Box::from_raw(cells) });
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
