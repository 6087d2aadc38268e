//! The receive ring of an AF_PACKET port: memory into which the kernel writes frames, and from which a worker reads
//! them.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};

use dmux_wire::offload::OFFLOAD_LEN;

use crate::pipeline::internal::{CACHE_LINE, prefetch_address};

use super::offload::{Tag, removed_tag};

/// Length of a slot: an Ethernet frame of 1500 bytes with tags and encapsulation, after the kernel's headers. Longer
/// frames are received through the socket's queue.
const SLOT_BYTES: usize = 2048;
/// Number of slots. 16 MiB bridge a scheduling delay of 16 ms at half a million frames per second.
pub(super) const SLOTS: usize = 8192;
/// The same on a TAP interface, whose frames come from one process at the pace of its system calls.
pub(super) const TAP_SLOTS: usize = 1024;
/// The ring is allocated in blocks of this size.
const BLOCK_BYTES: usize = 1 << 16;
/// Cache lines at the start of a slot, with the kernel's header and the headers of the frame.
const SLOT_LINES: usize = 3;

/// The argument of PACKET_RX_RING.
pub(super) fn request(slots: usize) -> libc::tpacket_req {
    libc::tpacket_req {
        tp_block_size: BLOCK_BYTES as libc::c_uint,
        tp_block_nr: (slots * SLOT_BYTES / BLOCK_BYTES) as libc::c_uint,
        tp_frame_size: SLOT_BYTES as libc::c_uint,
        tp_frame_nr: slots as libc::c_uint,
    }
}

/// The mapped ring. The status of a slot shows whether it belongs to the kernel or to the worker.
pub(super) struct Ring {
    base: *mut u8,
    /// A power of two.
    slots: usize,
}

// SAFETY: the ring owns the mapping, which is not tied to the thread that made it.
unsafe impl Send for Ring {}

/// The location of a received frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameLocation {
    Slot,
    /// In the socket's queue, because it is longer than a slot.
    Queue,
    /// Dropped, because it is longer than a slot and the queue was full.
    Nowhere,
}

/// A slot that belongs to the worker.
pub(super) struct Slot<'a> {
    /// The virtio header and the frame after it.
    pub(super) bytes: &'a mut [u8],
    pub(super) location: FrameLocation,
    pub(super) tag: Option<Tag>,
}

impl Slot<'_> {
    /// The frame, or the start of a longer one.
    pub(super) fn frame(&self) -> &[u8] {
        self.bytes.get(OFFLOAD_LEN..).unwrap_or(&[])
    }
}

impl Ring {
    pub(super) fn map(socket: &OwnedFd, slots: usize) -> io::Result<Self> {
        debug_assert!(slots.is_power_of_two());
        // SAFETY: creates a shared mapping of the ring that was just set up on this socket.
        let base = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                slots * SLOT_BYTES,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                socket.as_raw_fd(),
                0,
            )
        };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { base: base.cast(), slots })
    }

    pub(super) fn slots(&self) -> usize {
        self.slots
    }

    /// The index of the slot that comes `distance` slots after this one.
    pub(super) fn after(&self, index: usize, distance: usize) -> usize {
        (index + distance) & (self.slots - 1)
    }

    fn header(&self, index: usize) -> *mut libc::tpacket2_hdr {
        assert!(index < self.slots);
        // SAFETY: within the mapping, because the index is that of a slot. Slots have a larger alignment than the header.
        unsafe { self.base.add(index * SLOT_BYTES).cast() }
    }

    fn status(&self, index: usize) -> &AtomicU32 {
        // SAFETY: a live, aligned word that both sides access atomically, for as long as the mapping lives.
        unsafe { AtomicU32::from_ptr(&raw mut (*self.header(index)).tp_status) }
    }

    /// Prefetches a slot's header and the start of its frame.
    pub(super) fn prefetch(&self, index: usize) {
        for line in 0..SLOT_LINES {
            // No reference, because the kernel may be writing the slot.
            prefetch_address(self.header(index).cast::<u8>().wrapping_add(line * CACHE_LINE));
        }
    }

    /// The slot, if the kernel has filled it.
    pub(super) fn filled_slot(&mut self, index: usize) -> Option<Slot<'_>> {
        // Acquire: all writes of the kernel before it set the status are visible.
        let status = self.status(index).load(Ordering::Acquire);
        if status & libc::TP_STATUS_USER == 0 {
            return None;
        }
        let header = self.header(index);
        // SAFETY: the slot belongs to the worker, and the kernel does not write it until it is released.
        let (length, captured, mac, tci, tpid) = unsafe {
            let h = &*header;
            (h.tp_len as usize, h.tp_snaplen as usize, usize::from(h.tp_mac), h.tp_vlan_tci, h.tp_vlan_tpid)
        };
        // The kernel keeps these within the slot. The bound keeps accesses within the mapping even if it does not.
        let start = mac.clamp(OFFLOAD_LEN, SLOT_BYTES) - OFFLOAD_LEN;
        let end = (mac + captured).clamp(start, SLOT_BYTES);
        // SAFETY: within the slot, which belongs to the worker. The borrow of the ring prevents its release meanwhile.
        let bytes = unsafe { std::slice::from_raw_parts_mut(header.cast::<u8>().add(start), end - start) };
        let tag = removed_tag(status, tpid, tci);
        let location = match status & libc::TP_STATUS_COPY {
            0 if captured == length => FrameLocation::Slot,
            0 => FrameLocation::Nowhere,
            _ => FrameLocation::Queue,
        };
        Some(Slot { bytes, location, tag })
    }

    /// Returns a slot to the kernel.
    pub(super) fn release(&mut self, index: usize) {
        // Release: the worker's accesses to the slot happen before the kernel's next ones.
        self.status(index).store(libc::TP_STATUS_KERNEL, Ordering::Release);
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: unmaps exactly what `map` mapped. No slot is borrowed any more.
        unsafe { libc::munmap(self.base.cast(), self.slots * SLOT_BYTES) };
    }
}
