//! Memory prefetching: a hint to the processor to load a cache line that will be needed soon. Tables, the flow cache
//! and the switch's ports use it. It does nothing on other processors than x86-64.

/// Length of a cache line in bytes.
pub const CACHE_LINE: usize = 64;

/// Prefetches a value's cache line, without waiting.
#[inline(always)]
pub fn prefetch<T>(value: &T) {
    prefetch_address(std::ptr::from_ref(value).cast());
}

/// As [`prefetch`]. Any address is allowed, because a prefetch never faults.
#[inline(always)]
pub fn prefetch_address(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch affects only the cache. The instruction is part of SSE, which all x86-64 processors have.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
