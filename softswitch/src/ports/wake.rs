//! Waking a worker that waits for its ports.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::{EventfdFlags, eventfd};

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
        let event = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
        Ok(Self { event, asleep: AtomicBool::new(false) })
    }

    /// Wakes the worker because there is work. The work must be visible before the call.
    pub fn wake(&self) {
        // Sequentially consistent on both sides: either the worker sees the work after it has set `asleep`, or this
        // call sees `asleep`.
        if self.asleep.swap(false, Ordering::SeqCst) {
            // A full counter also wakes.
            let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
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
        // Fails if there is no event.
        let _ = rustix::io::read(&self.event, &mut [0; 8]);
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
