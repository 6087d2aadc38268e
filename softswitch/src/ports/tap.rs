//! TAP ports: connected to this machine's own network stack by an interface that the port creates if it does not exist.
//!
//! The kernel passes coalesced packets with partial checksums and virtio headers, as on a packet socket. So a TCP
//! stream needs one system call for some forty frames (`super::offload`). Frames to the kernel are written one by
//! one.

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::mem;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use dmux_kernel::tap::{self, TapError};
use dmux_wire::offload::{MAX_GSO_SIZE, OFFLOAD_LEN};

use super::interface::Interface;
use super::offload::deliver_wire_frames;
use super::{Deliver, PortError, Receive, RxErrors, Transmit, TxReport};

/// Opens both halves on a TAP interface, which is created if it does not exist, and sets it up.
pub(crate) fn open(name: &str) -> Result<(TapReceive, TapTransmit), PortError> {
    let refused = |what: &str, source: io::Error| match source.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => PortError::TapNotPermitted { interface: name.to_owned() },
        _ => PortError::io(format!("the TAP interface {name}: {what}"), source),
    };
    let file = tap::open(name).map_err(|TapError { what, cause }| refused(what, cause))?;
    Interface::new(name).and_then(|tap| tap.set_up()).map_err(|e| refused("it cannot be set up", e))?;
    let file = Arc::new(file);
    let buffer = vec![0; OFFLOAD_LEN + MAX_GSO_SIZE];
    let receive = TapReceive { file: Arc::clone(&file), buffer, losses: RxErrors::default() };
    Ok((receive, TapTransmit { file, sent: TxReport::default() }))
}

/// The receiving half, for frames that the machine sends on the interface.
pub(crate) struct TapReceive {
    file: Arc<File>,
    buffer: Vec<u8>,
    losses: RxErrors,
}

impl TapReceive {
    pub(super) fn file(&self) -> Arc<File> {
        Arc::clone(&self.file)
    }
}

impl Receive for TapReceive {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        let mut count = 0;
        for _ in 0..budget {
            if count >= budget {
                break;
            }
            match (&*self.file).read(&mut self.buffer) {
                Ok(length @ 1..) => {
                    deliver.arrived();
                    count += deliver_wire_frames(&mut self.buffer[..length], None, deliver, &mut self.losses);
                }
                // No frame is available, or the interface is down.
                _ => break,
            }
        }
        count
    }

    fn readiness(&self) -> Option<RawFd> {
        Some(self.file.as_raw_fd())
    }

    fn take_losses(&mut self) -> RxErrors {
        mem::take(&mut self.losses)
    }
}

/// The transmitting half, for frames that the machine receives on the interface.
#[derive(Clone)]
pub(crate) struct TapTransmit {
    file: Arc<File>,
    sent: TxReport,
}

impl Transmit for TapTransmit {
    fn transmit(&mut self, frame: &[u8]) {
        // All zero: no offloads are left to the kernel.
        let header = [0; OFFLOAD_LEN];
        // A write fails if the interface is down, if there is no memory, or if the frame is shorter than an Ethernet
        // header. The frame is dropped then.
        let written = (&*self.file).write_vectored(&[IoSlice::new(&header), IoSlice::new(frame)]);
        self.sent.note(frame, written.is_ok());
    }

    fn flush(&mut self) -> u64 {
        self.flush_counted().failures
    }

    fn flush_counted(&mut self) -> TxReport {
        mem::take(&mut self.sent)
    }
}
