//! TAP ports: connected to this machine's own network stack by an interface that the port creates if it does not exist.
//!
//! The kernel passes coalesced packets with partial checksums and virtio headers, as on a packet socket. So a TCP
//! stream needs one system call for some forty frames (`super::offload`). Frames to the kernel are written one by
//! one.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read, Write};
use std::mem;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;

use dmux_wire::offload::{MAX_GSO_SIZE, OFFLOAD_LEN};

use super::interface::{Interface, interface_request};
use super::offload::deliver_wire_frames;
use super::{Deliver, PortError, Receive, RxErrors, Transmit, TxReport};

const CONTROL: &str = "/dev/net/tun";

/// Offloads that the kernel may leave to the switch. UDP segmentation needs Linux 6.2.
const OFFLOADS: libc::c_uint = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
const OFFLOADS_WITH_UDP: libc::c_uint = OFFLOADS | libc::TUN_F_USO4 | libc::TUN_F_USO6;

/// Opens both halves on a TAP interface, which is created if it does not exist, and sets it up.
pub(crate) fn open(name: &str) -> Result<(TapReceive, TapTransmit), PortError> {
    let refused = |what: &str, source: io::Error| match source.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => PortError::TapNotPermitted { interface: name.to_owned() },
        _ => PortError::io(format!("the TAP interface {name}: {what}"), source),
    };
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open(CONTROL)
        .map_err(|e| refused(&format!("{CONTROL} cannot be opened (is the tun module loaded?)"), e))?;
    let mut request = interface_request(name);
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    // SAFETY: the request is live. The call reads its terminated name and its flags.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        let what = "it cannot be opened (is it another kind of interface, or open in another process?)";
        return Err(refused(what, io::Error::last_os_error()));
    }
    set_offloads(&file).map_err(|e| refused("its offloads cannot be set", e))?;
    Interface::new(name).and_then(|tap| tap.set_up()).map_err(|e| refused("it cannot be set up", e))?;
    let file = Arc::new(file);
    let buffer = vec![0; OFFLOAD_LEN + MAX_GSO_SIZE];
    let receive = TapReceive { file: Arc::clone(&file), buffer, losses: RxErrors::default() };
    Ok((receive, TapTransmit { file, sent: TxReport::default() }))
}

/// Sets the offloads, because an existing interface keeps those of its last user.
fn set_offloads(file: &File) -> io::Result<()> {
    let header = OFFLOAD_LEN as libc::c_int;
    // SAFETY: the call reads a live integer.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETVNETHDRSZ, &raw const header) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call takes a number, no pointer.
    let set = |offloads| unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(offloads)) };
    if set(OFFLOADS_WITH_UDP) < 0 && set(OFFLOADS) < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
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

/// Whether the interface of an open file still exists, under any name and in any network namespace.
pub(super) fn is_attached(file: &File) -> bool {
    let mut request = interface_request("");
    // SAFETY: the request is live. The call writes its name and its flags.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNGETIFF, &raw mut request) };
    // Other errors prove nothing, and closing the file would delete the interface.
    result >= 0 || io::Error::last_os_error().raw_os_error() != Some(libc::EBADFD)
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
