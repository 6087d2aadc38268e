//! The receive queue of an AF_PACKET socket: for packets that exceed a slot of the ring, and for all packets of a port
//! without a ring.
//!
//! A ring is faster, but in many kernels it stops for good at a packet whose segmentation the virtio header cannot
//! describe, because `tpacket_rcv` does not release the slot. The queue loses only that packet.

use std::io;
use std::mem;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use dmux_kernel::socket::take_drops;
use dmux_wire::WireError;
use dmux_wire::offload::{MAX_GSO_SIZE, OFFLOAD_LEN};

use super::offload::{Tag, deliver_wire_frames, removed_tag};
use super::{Deliver, Receive, RxErrors};

/// The error of a packet that the kernel has dropped for that reason.
const UNDESCRIBED: WireError =
    WireError::Truncated { what: "the kernel's description of a segmentation offload", need: OFFLOAD_LEN, have: 0 };

/// The only control message of the socket.
#[repr(C)]
struct Auxiliary {
    header: libc::cmsghdr,
    data: libc::tpacket_auxdata,
}

pub(super) struct SocketQueue {
    socket: OwnedFd,
    /// Empty until the first packet.
    buffer: Vec<u8>,
    pub(super) losses: RxErrors,
}

impl SocketQueue {
    /// For a socket with `PACKET_VNET_HDR` and `PACKET_AUXDATA`.
    pub(super) fn new(socket: OwnedFd) -> Self {
        Self { socket, buffer: Vec::new(), losses: RxErrors::default() }
    }

    /// Delivers the oldest packet, and returns its number of frames.
    pub(super) fn receive_one(&mut self, deliver: &mut dyn Deliver) -> io::Result<usize> {
        let (length, tag) = self.read()?;
        let Some(bytes) = self.buffer.get_mut(..length) else {
            self.losses.count_unusable(WireError::TooLong { what: "port", length: length - OFFLOAD_LEN });
            return Ok(0);
        };
        deliver.arrived();
        Ok(deliver_wire_frames(bytes, tag, deliver, &mut self.losses))
    }

    /// Fills the buffer. Returns the packet's whole length, which may exceed it.
    fn read(&mut self) -> io::Result<(usize, Option<Tag>)> {
        if self.buffer.is_empty() {
            self.buffer = vec![0; OFFLOAD_LEN + MAX_GSO_SIZE];
        }
        let mut vector = libc::iovec { iov_base: self.buffer.as_mut_ptr().cast(), iov_len: self.buffer.len() };
        // SAFETY: a plain C structure for which all-zero bytes are valid.
        let mut auxiliary: Auxiliary = unsafe { mem::zeroed() };
        // SAFETY: as above.
        let mut message: libc::msghdr = unsafe { mem::zeroed() };
        message.msg_iov = &raw mut vector;
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut auxiliary).cast();
        message.msg_controllen = size_of::<Auxiliary>() as _;

        // SAFETY: the message points at live buffers of the lengths given.
        let got =
            unsafe { libc::recvmsg(self.socket.as_raw_fd(), &raw mut message, libc::MSG_DONTWAIT | libc::MSG_TRUNC) };
        let length = usize::try_from(got).map_err(|_| io::Error::last_os_error())?;
        let libc::tpacket_auxdata { tp_status, tp_vlan_tpid, tp_vlan_tci, .. } = auxiliary.data;
        Ok((length, removed_tag(tp_status, tp_vlan_tpid, tp_vlan_tci)))
    }
}

impl Receive for SocketQueue {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        let mut count = 0;
        for _ in 0..budget {
            match self.receive_one(deliver) {
                Ok(frames) => count += frames,
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => self.losses.count_unusable(UNDESCRIBED),
                Err(_) => break,
            }
            if count >= budget {
                break;
            }
        }
        count
    }

    fn readiness(&self) -> Option<RawFd> {
        Some(self.socket.as_raw_fd())
    }

    fn clear_error(&mut self) {
        // Reading the error clears it.
        let _ = rustix::net::sockopt::socket_error(&self.socket);
    }

    fn take_losses(&mut self) -> RxErrors {
        self.losses.overruns += take_drops(&self.socket).unwrap_or(0);
        mem::take(&mut self.losses)
    }
}
