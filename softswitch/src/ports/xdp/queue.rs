//! The AF_XDP socket of one queue of an interface, with its four rings and its buffers (UMEM).

use std::io;
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use xdp::nic::NicIndex;
use xdp::slab::{HeapSlab, Slab};
use xdp::socket::{SocketError, XdpSocket, XdpSocketBuilder};
use xdp::umem::{FrameSize, UmemCfgBuilder};
use xdp::{RingConfigBuilder, Umem, WakableRings};

/// Buffers for sent frames.
const SEND_BUFFERS: u32 = 1024;
/// Maximum wait for a queue that is in use, because the kernel releases that of a closed socket with a delay.
const RELEASE_WAIT: Duration = Duration::from_secs(1);
const RELEASE_POLL: Duration = Duration::from_millis(20);

/// The settings of a queue's socket.
#[derive(Clone, Copy)]
pub(super) struct QueueSettings {
    pub(super) index: u32,
    pub(super) buffer: FrameSize,
    /// Buffers for received frames: a power of two.
    pub(super) receive_buffers: u32,
    pub(super) zero_copy: bool,
}

/// Buffers of a [`Queue`] that a half of the port holds. They point into the queue's mapping.
pub(super) struct Buffers(pub(super) HeapSlab);

// SAFETY: buffers are disjoint parts of a mapping that is not tied to a thread.
unsafe impl Send for Buffers {}

pub(super) struct Queue {
    /// Before the buffers, so that the socket is closed first.
    socket: XdpSocket,
    /// Bound with `need_wakeup`, so that a driver without buffers sleeps and does not spin.
    rings: WakableRings,
    zero_copy: bool,
    umem: Umem,
    /// Buffers that the fill ring lacks.
    unfilled: usize,
    /// Frames that the kernel has dropped, as of the last reading.
    dropped: u64,
    /// A failed call may have left frames in the transmit ring.
    has_unsent: bool,
}

// SAFETY: the rings and buffers are mappings that the queue owns, and that are not tied to a thread.
unsafe impl Send for Queue {}

impl Queue {
    pub(super) fn open(settings: QueueSettings, queue: u32) -> io::Result<Self> {
        let deadline = Instant::now() + RELEASE_WAIT;
        loop {
            match Self::bind(settings, queue) {
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                    std::thread::sleep(RELEASE_POLL);
                }
                result => return result,
            }
        }
    }

    fn bind(settings: QueueSettings, queue: u32) -> io::Result<Self> {
        let QueueSettings { index, buffer: frame_size, receive_buffers, zero_copy } = settings;
        let mut socket = XdpSocketBuilder::new().map_err(cause)?;
        let buffers = UmemCfgBuilder { frame_size, frame_count: receive_buffers + SEND_BUFFERS, ..Default::default() };
        let umem = Umem::map(buffers.build().map_err(io::Error::other)?)?;
        let sizes = RingConfigBuilder {
            rx_count: receive_buffers,
            fill_count: receive_buffers,
            tx_count: SEND_BUFFERS,
            completion_count: SEND_BUFFERS,
        };
        let (rings, mut flags) =
            socket.build_wakable_rings(&umem, sizes.build().map_err(io::Error::other)?).map_err(cause)?;
        if zero_copy {
            flags.force_zerocopy();
        } else {
            flags.force_copy();
        }
        let socket = socket.bind(NicIndex::new(index), queue, flags).map_err(cause)?;
        let mut queue =
            Self { socket, rings, zero_copy, umem, unfilled: receive_buffers as usize, dropped: 0, has_unsent: false };
        queue.fill();
        Ok(queue)
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.socket.raw_fd()
    }

    /// Takes received frames until `frames` is full.
    ///
    /// # Safety
    /// The queue outlives all uses of the buffers.
    pub(super) unsafe fn receive(&mut self, frames: &mut Buffers) {
        if let Some(ring) = &mut self.rings.rx_ring {
            // SAFETY: guaranteed by the caller.
            self.unfilled += unsafe { ring.recv(&self.umem, &mut frames.0) };
        }
    }

    /// Returns the buffers of processed frames to the kernel.
    ///
    /// # Safety
    /// The buffers are from this queue.
    pub(super) unsafe fn release(&mut self, frames: &mut Buffers) {
        while let Some(frame) = frames.0.pop_back() {
            self.umem.free_packet(frame);
        }
        self.fill();
    }

    fn fill(&mut self) {
        // SAFETY: the queue owns both the ring and the buffers.
        let filled = unsafe { self.rings.fill_ring.enqueue(&mut self.umem, self.unfilled, false) }.unwrap_or(0);
        self.unfilled -= filled;
        // Not by `enqueue`, which loses the count if this call fails.
        if self.zero_copy && filled > 0 {
            // SAFETY: no pointers.
            unsafe { libc::recv(self.descriptor(), std::ptr::null_mut(), 0, libc::MSG_DONTWAIT) };
        }
    }

    /// Takes empty buffers for sending until `empty` is full or there are no more.
    ///
    /// # Safety
    /// The queue outlives all uses of the buffers.
    pub(super) unsafe fn allocate(&mut self, empty: &mut Buffers) {
        self.rings.completion_ring.dequeue(&mut self.umem, SEND_BUFFERS as usize);
        // Buffers that the fill ring lacks stay for it.
        while empty.0.available() > 0 && self.umem.allocatable() > self.unfilled {
            // SAFETY: guaranteed by the caller.
            let Some(buffer) = (unsafe { self.umem.alloc() }) else { break };
            empty.0.push_front(buffer);
        }
    }

    /// Sends frames. Returns the number that were dropped.
    ///
    /// # Safety
    /// The buffers are from this queue.
    pub(super) unsafe fn send(&mut self, frames: &mut Buffers) -> usize {
        let count = frames.0.len();
        // SAFETY: guaranteed by the caller.
        let queued =
            self.rings.tx_ring.as_mut().and_then(|ring| unsafe { ring.send(&mut frames.0, false) }.ok()).unwrap_or(0);
        // SAFETY: as above.
        unsafe { self.release(frames) };
        (count - queued + self.start_sending(count)).min(count)
    }

    /// Sends the frames that a failed call has left in the ring.
    pub(super) fn resume_sending(&mut self) {
        if self.has_unsent {
            self.start_sending(SEND_BUFFERS as usize);
        }
    }

    /// Makes the kernel send up to `count` frames of the ring. Returns the number that the driver has dropped.
    fn start_sending(&mut self, count: usize) -> usize {
        let mut dropped = 0;
        self.has_unsent = true;
        // In copy mode, a call sends at most 32 frames, and ends after a frame that the driver has dropped.
        for _ in 0..=count {
            // SAFETY: no pointers.
            if unsafe { libc::send(self.descriptor(), std::ptr::null(), 0, libc::MSG_DONTWAIT) } >= 0 {
                self.has_unsent = false;
                break;
            }
            match io::Error::last_os_error().raw_os_error() {
                Some(libc::EAGAIN | libc::EINTR) => {}
                Some(libc::EBUSY) => dropped += 1,
                _ => break,
            }
        }
        dropped
    }

    /// Received frames that the kernel has dropped since the last call.
    pub(super) fn take_drops(&mut self) -> u64 {
        let all = self.socket.statistics().map_or(self.dropped, |counts| counts.rx_dropped + counts.rx_ring_full);
        all.saturating_sub(std::mem::replace(&mut self.dropped, all))
    }
}

/// The error of the system call.
fn cause(error: SocketError) -> io::Error {
    match error {
        SocketError::SocketCreation(inner)
        | SocketError::Bind(inner)
        | SocketError::SetSockOpt { inner, .. }
        | SocketError::GetSockOpt { inner, .. }
        | SocketError::RingMap { inner, .. } => inner,
    }
}
