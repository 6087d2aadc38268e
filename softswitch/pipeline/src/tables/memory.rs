//! Allocation of the large arrays of tables and of the flow cache. The kernel zeroes them page by page on first access.
//! They use huge pages: otherwise, a lookup in a table of a million entries costs a page-table walk in addition to a
//! cache miss.

use std::sync::atomic::AtomicU64;

use super::state::{Counter, Meter};

/// Minimum size of arrays that use huge pages.
const LARGE_BYTES: usize = 4 << 20;
/// The alignment that `madvise` requires.
const PAGE_BYTES: usize = 4096;

/// Types for which all bytes 0 is a valid value.
///
/// # Safety
/// The all-zero bit pattern must be a valid value, and the type must not need a drop.
pub(crate) unsafe trait Zeroable: Sized {}

// SAFETY: an integer.
unsafe impl Zeroable for u64 {}
// SAFETY: an atomic has the representation of its integer.
unsafe impl Zeroable for AtomicU64 {}
// SAFETY: two atomics.
unsafe impl Zeroable for Counter {}

/// An element type of a [`Slab`](super::slab::Slab), the growable array of tables. Most are allocated as zeros; a meter
/// has a lock, so it is constructed.
pub(crate) trait SlabElement: Sized {
    /// An array of `len` elements in their initial state.
    fn new_array(len: usize) -> Box<[Self]>;
}

impl<T: Zeroable> SlabElement for T {
    fn new_array(len: usize) -> Box<[Self]> {
        zeroed(len)
    }
}

impl SlabElement for Meter {
    fn new_array(len: usize) -> Box<[Self]> {
        (0..len).map(|_| Self::default()).collect()
    }
}

/// An array of `len` zeros, which takes memory only where it is written.
pub(crate) fn zeroed<T: Zeroable>(len: usize) -> Box<[T]> {
    // SAFETY: `Zeroable` guarantees that all bytes 0 is a valid value.
    let elements = unsafe { Box::<[T]>::new_zeroed_slice(len).assume_init() };

    let bytes = size_of_val(&*elements);
    if bytes >= LARGE_BYTES {
        let address = elements.as_ptr() as usize;
        let start = address.next_multiple_of(PAGE_BYTES);
        let end = (address + bytes) / PAGE_BYTES * PAGE_BYTES;
        // SAFETY: `madvise` gets whole pages within the allocation and does not change their contents. It is a hint, so
        // an error is ignored.
        unsafe {
            libc::madvise(start as *mut libc::c_void, end - start, libc::MADV_HUGEPAGE);
        }
    }
    elements
}
