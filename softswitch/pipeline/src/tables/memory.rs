//! Allocation of large arrays. They are zeroed by the kernel page by page on first access, and use huge pages:
//! otherwise, a lookup in a table of a million entries costs a page-table walk in addition to a cache miss.

use std::sync::atomic::AtomicU64;

use super::state::{Counter, Meter};

/// Minimum size of arrays that use huge pages.
const LARGE_BYTES: usize = 4 << 20;

/// Types for which all bytes 0 is a valid value.
///
/// # Safety
/// The all-zero bit pattern must be a valid value, and the type must not need a drop.
pub(crate) unsafe trait Zero: Sized {}

// SAFETY: an integer.
unsafe impl Zero for u64 {}
// SAFETY: an atomic has the representation of its integer.
unsafe impl Zero for AtomicU64 {}
// SAFETY: two atomics.
unsafe impl Zero for Counter {}

/// The element type of a [`Slab`](super::slab::Slab).
pub(crate) trait Cell: Sized {
    /// An array of `n` cells in their initial state.
    fn fresh(n: usize) -> Box<[Self]>;
}

impl<T: Zero> Cell for T {
    fn fresh(n: usize) -> Box<[Self]> {
        zeroed(n)
    }
}

impl Cell for Meter {
    fn fresh(n: usize) -> Box<[Self]> {
        (0..n).map(|_| Self::default()).collect()
    }
}

pub(crate) fn zeroed<T: Zero>(n: usize) -> Box<[T]> {
    // SAFETY: `Zero` guarantees that all bytes 0 is a valid value.
    let cells = unsafe { Box::<[T]>::new_zeroed_slice(n).assume_init() };
    if size_of_val(&*cells) >= LARGE_BYTES {
        let page = 4096;
        let start = (cells.as_ptr() as usize).next_multiple_of(page);
        let end = (cells.as_ptr() as usize + size_of_val(&*cells)) / page * page;
        // SAFETY: `madvise` gets whole pages within the allocation and does not change their contents. It is a hint, so
        // an error is ignored.
        unsafe {
            libc::madvise(start as *mut libc::c_void, end - start, libc::MADV_HUGEPAGE);
        }
    }
    cells
}
