//! Memory that this process and eBPF programs access at the same time.

use std::io;
use std::ops::Deref;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};

use super::uapi::*;
use super::{MapCreate, create};

const ACCESS: ProtFlags = ProtFlags::READ.union(ProtFlags::WRITE);

/// Words at a fixed address, all 0 at first. Until they are shared, untouched pages take no memory.
#[derive(Debug)]
pub struct Words {
    address: usize,
    len: usize,
    map: OnceLock<OwnedFd>,
}

fn bytes(words: usize) -> usize {
    words.max(1).saturating_mul(8)
}

impl Words {
    /// Ends the process if there is no memory, as other allocations do.
    pub fn new(len: usize) -> Self {
        // SAFETY: the kernel chooses an unused address.
        let Ok(start) = (unsafe { mmap_anonymous(ptr::null_mut(), bytes(len), ACCESS, MapFlags::PRIVATE) }) else {
            std::alloc::handle_alloc_error(std::alloc::Layout::new::<u64>());
        };
        Self { address: start.expose_provenance(), len, map: OnceLock::new() }
    }

    /// An array map of these words, with `stride` of them in each value. The first call moves them there, and may lose
    /// concurrent writes.
    pub fn share(&self, stride: usize) -> io::Result<RawFd> {
        if let Some(map) = self.map.get() {
            return Ok(map.as_raw_fd());
        }

        let max_entries = u32::try_from(self.len.div_ceil(stride)).map_err(io::Error::other)?;
        let value_size = u32::try_from(bytes(stride)).map_err(io::Error::other)?;
        let attributes =
            MapCreate { map_type: BPF_MAP_TYPE_ARRAY, key_size: 4, value_size, max_entries, map_flags: BPF_F_MMAPABLE };
        // SAFETY: the attributes contain no pointer.
        let map = unsafe { create(BPF_MAP_CREATE, &attributes) }?;

        // SAFETY: the kernel chooses an unused address.
        let start = unsafe { mmap(ptr::null_mut(), bytes(self.len), ACCESS, MapFlags::SHARED, &map, 0) }?;
        let copy = Self { address: start.expose_provenance(), len: self.len, map: OnceLock::new() };
        copy.iter().zip(self.iter()).for_each(|(to, from)| to.store(from.load(Relaxed), Relaxed));
        // SAFETY: the pages are this value's, and are replaced in one step by others with the same words.
        unsafe {
            mmap(self.as_ptr().cast_mut().cast(), bytes(self.len), ACCESS, MapFlags::SHARED | MapFlags::FIXED, &map, 0)
        }?;
        Ok(self.map.get_or_init(|| map).as_raw_fd())
    }
}

impl Deref for Words {
    type Target = [AtomicU64];

    #[inline]
    fn deref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned, has this many words, and lasts as long as `self`.
        unsafe { std::slice::from_raw_parts(ptr::with_exposed_provenance(self.address), self.len) }
    }
}

impl Drop for Words {
    fn drop(&mut self) {
        // SAFETY: the mapping is this value's, and no longer borrowed.
        let _ = unsafe { munmap(ptr::with_exposed_provenance_mut(self.address), bytes(self.len)) };
    }
}
