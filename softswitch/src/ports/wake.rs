//! Waking a worker that waits for its ports.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};

/// Wakes one worker from `poll`. Costs one atomic operation if the worker is awake.
#[derive(Debug)]
pub struct Waker {
    event: OwnedFd,
    asleep: AtomicBool,
}

impl Waker {
    /// Creates a waker with an eventfd.
    ///
    /// # Errors
    /// The process has no file descriptors left.
    pub fn new() -> io::Result<Self> {
        // SAFETY: eventfd takes no pointers; a non-negative result is a descriptor that nothing else owns.
        let event = unsafe {
            let fd = libc::eventfd(0, libc::EFD_NONBLOCK | libc::EFD_CLOEXEC);
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            OwnedFd::from_raw_fd(fd)
        };
        Ok(Self { event, asleep: AtomicBool::new(false) })
    }

    /// Wakes the worker because there is work. The work must be visible before the call.
    pub fn wake(&self) {
        // Sequentially consistent on both sides: either the worker sees the work after it has set `asleep`, or this
        // call sees `asleep`.
        if self.asleep.swap(false, Ordering::SeqCst) {
            let one = 1u64.to_ne_bytes();
            // SAFETY: writes 8 bytes from a live array. A full counter also wakes, so the result is not needed.
            unsafe { libc::write(self.event.as_raw_fd(), one.as_ptr().cast(), one.len()) };
        }
    }

    /// Announces that the worker is about to wait. It must check for work once more after this call.
    pub fn fall_asleep(&self) {
        self.asleep.store(true, Ordering::SeqCst);
        std::sync::atomic::fence(Ordering::SeqCst);
    }

    /// Ends the wait and clears the event.
    pub fn woke_up(&self) {
        self.asleep.store(false, Ordering::SeqCst);
        let mut counter = [0u8; 8];
        // SAFETY: reads at most 8 bytes into a live array; the descriptor does not block.
        unsafe { libc::read(self.event.as_raw_fd(), counter.as_mut_ptr().cast(), counter.len()) };
    }

    /// Ends a wait without a system call. An event that is left ends the next wait at once.
    pub(crate) fn woke_up_without_event(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// The descriptor that becomes readable on a wake.
    pub fn readiness(&self) -> RawFd {
        self.event.as_raw_fd()
    }
}
