//! A forwarder without a program: it only copies packets out of the kernel and back, with their offloads. No switch on
//! AF_PACKET can do less.

use std::mem;
use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::Result;
use rustix::event::{PollFd, PollFlags, poll};

use crate::generator::{open_socket, set};

const BATCH: usize = 32;
/// Room for a packet of 64 KiB with its headers.
const BUFFER_BYTES: usize = 66 << 10;
/// The size of the switch's receive buffer.
const SOCKET_BUFFER: libc::c_int = 16 << 20;

/// Connects two interfaces until this process ends.
pub fn start(one: &str, other: &str) -> Result<()> {
    let sockets = [open(one)?, open(other)?];
    std::thread::spawn(move || {
        let mut buffers = vec![0; BATCH * BUFFER_BYTES];
        let mut polls = sockets.each_ref().map(|socket| PollFd::new(socket, PollFlags::IN));
        let [one, other] = &sockets;
        loop {
            if copy(one, other, &mut buffers) + copy(other, one, &mut buffers) == 0 {
                // After a signal the loop waits again.
                let _ = poll(&mut polls, None);
            }
        }
    });
    Ok(())
}

fn open(interface: &str) -> Result<OwnedFd> {
    let socket = open_socket(interface, libc::ETH_P_ALL as u16)?;
    set(&socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1, "PACKET_VNET_HDR")?;
    for [forced, limited] in [[libc::SO_RCVBUFFORCE, libc::SO_RCVBUF], [libc::SO_SNDBUFFORCE, libc::SO_SNDBUF]] {
        let resize = |option| set(&socket, libc::SOL_SOCKET, option, &SOCKET_BUFFER, "of its buffer");
        resize(forced).or_else(|_| resize(limited))?;
    }
    Ok(socket)
}

/// Forwards a batch of packets. Returns their number.
fn copy(from: &OwnedFd, to: &OwnedFd, buffers: &mut [u8]) -> usize {
    // SAFETY: both are plain C structures for which all-zero bytes are valid.
    let mut iovecs: [libc::iovec; BATCH] = unsafe { mem::zeroed() };
    // SAFETY: as above.
    let mut messages: [libc::mmsghdr; BATCH] = unsafe { mem::zeroed() };
    for ((message, iovec), buffer) in
        messages.iter_mut().zip(&mut iovecs).zip(buffers.as_chunks_mut::<BUFFER_BYTES>().0)
    {
        *iovec = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        message.msg_hdr.msg_iov = iovec;
        message.msg_hdr.msg_iovlen = 1;
    }
    // SAFETY: each header has one vector over a live buffer of its own, or none.
    let received = unsafe {
        libc::recvmmsg(from.as_raw_fd(), messages.as_mut_ptr(), BATCH as u32, libc::MSG_DONTWAIT, std::ptr::null_mut())
    };
    let Ok(count) = usize::try_from(received) else { return 0 };
    for (message, iovec) in messages[..count].iter_mut().zip(&mut iovecs) {
        iovec.iov_len = message.msg_len as usize;
        message.msg_hdr.msg_iov = iovec;
    }
    // SAFETY: as above, and no received length exceeds its buffer.
    unsafe { libc::sendmmsg(to.as_raw_fd(), messages.as_mut_ptr(), count as u32, 0) };
    count
}
