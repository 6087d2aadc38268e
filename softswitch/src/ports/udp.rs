//! UDP ports: one frame per datagram.
//!
//! They connect switches and hosts of a lab without privileges. The socket is connected, so it receives only datagrams
//! from the remote address. A datagram carries a frame of 1 to 65,507 bytes (over IPv6: 65,527). Longer frames count as
//! send failures.

use std::io;
use std::mem::{self, MaybeUninit};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use socket2::{Domain, Protocol, Socket, Type};

use crate::pipeline::PREFETCH_DISTANCE;

use super::{Deliver, MAX_FRAME, PortError, Receive, Transmit, TxReport};

/// Datagrams received or sent by one system call.
const BATCH: usize = 32;

/// Requested size of socket buffers. The system may grant less.
const SOCKET_BUFFER: usize = 4 << 20;

/// Opens both halves on one socket, and returns the local address.
pub(crate) fn open(local: SocketAddr, remote: SocketAddr) -> Result<(UdpReceive, UdpTransmit, SocketAddr), PortError> {
    let fail = |what: &str| {
        let what = format!("the UDP port {local}>{remote} cannot be opened ({what})");
        move |source| PortError::io(what, source)
    };
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM, Some(Protocol::UDP)).map_err(fail("socket"))?;
    // Errors are ignored, because larger buffers only reduce losses under load.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER);
    socket.set_nonblocking(true).map_err(fail("non-blocking"))?;
    socket.bind(&local.into()).map_err(fail("is the local address this machine's, and is its port free?"))?;
    socket.connect(&remote.into()).map_err(fail("is the remote address reachable from the local one?"))?;
    let socket = Arc::new(UdpSocket::from(socket));
    let local = socket.local_addr().map_err(fail("local address"))?;
    let receive = UdpReceive { socket: Arc::clone(&socket), buffers: vec![0; BATCH * MAX_FRAME] };
    let transmit = UdpTransmit { socket, buffer: Vec::new(), ends: Vec::new(), sent: TxReport::default() };
    Ok((receive, transmit, local))
}

pub(crate) struct UdpReceive {
    socket: Arc<UdpSocket>,
    buffers: Vec<u8>,
}

impl Receive for UdpReceive {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        let mut total = 0;
        while total < budget {
            let want = BATCH.min(budget - total);
            // SAFETY: both are plain C structures for which all-zero bytes are valid.
            let mut iovecs: [libc::iovec; BATCH] = unsafe { mem::zeroed() };
            // SAFETY: as above.
            let mut messages: [libc::mmsghdr; BATCH] = unsafe { mem::zeroed() };
            for ((message, iovec), buffer) in
                messages.iter_mut().zip(&mut iovecs).zip(self.buffers.as_chunks_mut::<MAX_FRAME>().0).take(want)
            {
                iovec.iov_base = buffer.as_mut_ptr().cast();
                iovec.iov_len = MAX_FRAME;
                message.msg_hdr.msg_iov = iovec;
                message.msg_hdr.msg_iovlen = 1;
            }
            // SAFETY: `want` headers, each with one vector over its own live buffer of MAX_FRAME bytes.
            let got = unsafe {
                libc::recvmmsg(
                    self.socket.as_raw_fd(),
                    messages.as_mut_ptr(),
                    want as libc::c_uint,
                    libc::MSG_DONTWAIT,
                    std::ptr::null_mut(),
                )
            };
            // An error means that there is no datagram, or that the remote port is not open yet. There are no frames in
            // either case.
            let Ok(got @ 1..) = usize::try_from(got) else { break };
            deliver.arrived();
            let filled = messages.iter().zip(self.buffers.as_chunks::<MAX_FRAME>().0).take(got);
            let frames = filled.map(|(message, buffer)| &buffer[..(message.msg_len as usize).min(MAX_FRAME)]);
            let frames = frames.filter(|frame| !frame.is_empty());
            let mut coming = frames.clone();
            coming.by_ref().take(PREFETCH_DISTANCE).for_each(|frame| deliver.prefetch(frame));
            for frame in frames {
                coming.by_ref().take(1).for_each(|frame| deliver.prefetch(frame));
                deliver.deliver(frame);
            }
            total += got;
            if got < want {
                break;
            }
        }
        total
    }

    fn readiness(&self) -> Option<RawFd> {
        Some(self.socket.as_raw_fd())
    }

    fn clear_error(&mut self) {
        // The error means that the remote port is not open yet. Reading it clears it.
        let _ = self.socket.take_error();
    }
}

#[derive(Clone)]
pub(crate) struct UdpTransmit {
    socket: Arc<UdpSocket>,
    /// Frames of the batch, concatenated.
    buffer: Vec<u8>,
    ends: Vec<usize>,
    sent: TxReport,
}

impl Transmit for UdpTransmit {
    fn transmit(&mut self, frame: &[u8]) {
        self.buffer.extend_from_slice(frame);
        self.ends.push(self.buffer.len());
        if self.ends.len() == BATCH {
            self.send_batch();
        }
    }

    fn flush(&mut self) -> u64 {
        self.flush_counted().failures
    }

    fn flush_counted(&mut self) -> TxReport {
        self.send_batch();
        mem::take(&mut self.sent)
    }
}

impl UdpTransmit {
    fn send_batch(&mut self) {
        let frame = |n: usize| &self.buffer[n.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[n]];
        send_all(self.socket.as_raw_fd(), (0..self.ends.len()).map(frame), |n, was_sent| {
            self.sent.note(frame(n), was_sent);
        });
        self.buffer.clear();
        self.ends.clear();
    }
}

/// Maximum datagrams of one [`send_all`] call.
pub(super) const SEND_BATCH: usize = 64;

/// Sends at most [`SEND_BATCH`] datagrams in order. `outcome` gets the index of each, and whether it was sent. A
/// datagram that the socket rejects is skipped, and `outcome` gets it before the next one is sent.
pub(super) fn send_all<'a>(
    socket: RawFd,
    datagrams: impl Iterator<Item = &'a [u8]>,
    mut outcome: impl FnMut(usize, bool),
) {
    // Uninitialised, because most batches have one datagram.
    let mut iovecs = [MaybeUninit::<libc::iovec>::uninit(); SEND_BATCH];
    let mut messages = [MaybeUninit::<libc::mmsghdr>::uninit(); SEND_BATCH];
    let mut count = 0;
    for ((datagram, message), iovec) in datagrams.zip(&mut messages).zip(&mut iovecs) {
        let iovec = iovec.write(libc::iovec { iov_base: datagram.as_ptr().cast_mut().cast(), iov_len: datagram.len() });
        // SAFETY: a plain C structure for which all-zero bytes are valid.
        let message = message.write(unsafe { mem::zeroed() });
        message.msg_hdr.msg_iov = iovec;
        message.msg_hdr.msg_iovlen = 1;
        count += 1;
    }
    let mut done = 0;
    let mut retried = false;
    while done < count {
        // SAFETY: the headers before `count` are initialised and point at live datagrams, which the call only reads.
        let sent = unsafe {
            libc::sendmmsg(
                socket,
                messages[done..].as_mut_ptr().cast(),
                (count - done) as libc::c_uint,
                libc::MSG_DONTWAIT,
            )
        };
        if let Ok(sent @ 1..) = usize::try_from(sent) {
            (done..done + sent).for_each(|n| outcome(n, true));
            done += sent;
            retried = false;
            continue;
        }
        match io::Error::last_os_error().raw_os_error() {
            Some(libc::EINTR) => {}
            // An error caused by an earlier datagram (the remote port was closed). It is reported once, so retry this
            // one.
            Some(libc::ECONNREFUSED | libc::ENETDOWN) if !retried => retried = true,
            // No buffer space, too long, or interface down: drop this datagram and continue with the next.
            _ => {
                outcome(done, false);
                done += 1;
                retried = false;
            }
        }
    }
}
