//! Many datagrams in one system call (sendmmsg(2), recvmmsg(2)).

use std::io;
use std::os::fd::RawFd;

use dmux_metanet::MAX_PACKET;

/// Datagrams in a system call.
pub const BATCH: usize = 32;

/// Buffers for a batch.
pub struct Batch(pub Vec<[u8; MAX_PACKET]>);

impl Batch {
    pub fn new() -> Self {
        Self(vec![[7; MAX_PACKET]; BATCH])
    }

    /// Sends the first `length` bytes of each buffer.
    pub fn send(&mut self, socket: RawFd, length: usize) -> io::Result<()> {
        // SAFETY: each message points to a live buffer of its length.
        self.call(length, |messages| unsafe { libc::sendmmsg(socket, messages.as_mut_ptr(), BATCH as u32, 0) })
            .map(drop)
    }

    /// Waits for at least one datagram. Returns the received ones.
    pub fn receive(&mut self, socket: RawFd) -> io::Result<impl Iterator<Item = &[u8]>> {
        // SAFETY: each message points to a live buffer of its length.
        let lengths = self.call(MAX_PACKET, |messages| unsafe {
            libc::recvmmsg(socket, messages.as_mut_ptr(), BATCH as u32, libc::MSG_WAITFORONE, std::ptr::null_mut())
        })?;
        Ok(self.0.iter().zip(lengths).map(|(buffer, length)| &buffer[..length]))
    }

    /// Makes a system call with all buffers. Returns the lengths of the messages that it has handled.
    fn call(
        &mut self,
        length: usize,
        call: impl FnOnce(&mut [libc::mmsghdr]) -> libc::c_int,
    ) -> io::Result<Vec<usize>> {
        let part = |buffer: &mut [u8; MAX_PACKET]| libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: buffer[..length].len(),
        };
        let mut parts: Vec<_> = self.0.iter_mut().map(part).collect();
        // SAFETY: the structure consists of integers and pointers, for which zero is valid.
        let mut messages: [libc::mmsghdr; BATCH] = unsafe { std::mem::zeroed() };
        for (message, part) in messages.iter_mut().zip(&mut parts) {
            (message.msg_hdr.msg_iov, message.msg_hdr.msg_iovlen) = (part, 1);
        }
        let count = usize::try_from(call(&mut messages)).map_err(|_| io::Error::last_os_error())?;
        Ok(messages[..count].iter().map(|message| message.msg_len as usize).collect())
    }
}
