//! Tells the task that serves a protocol which of its sockets were closed, from the kernel's reports (sock_diag(7)).
//!
//! With these reports the endpoint need not keep a descriptor of an application's socket, so `close` and the exit of a
//! process work as for any other socket. A report names a socket by its *cookie*, the kernel's unique number for it.

use std::io::{self, Read};

use dmux_kernel::netlink;
use dmux_kernel::socket::set_option;
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::system::polled;

/// The multicast group of the reports (linux/sock_diag.h).
const SKNLGRP_INET_UDP_DESTROY: u32 = 2;
/// Offset of `id.idiag_cookie` in `struct inet_diag_msg`.
const IDIAG_COOKIE: usize = 44;
/// Offset of the socket's cookie in a report.
const COOKIE: usize = size_of::<libc::nlmsghdr>() + IDIAG_COOKIE;
/// Maximum bytes of unread reports: enough for all sockets of a protocol at once.
const BUFFER: i32 = 64 << 20;

/// A report.
#[derive(Debug, Clone, Copy)]
pub(super) enum Closed {
    /// The socket with this cookie was closed, and its packets have left the queues.
    Socket(u64),
    /// Reports were lost, so any socket may have been closed.
    Unknown,
}

/// Receives the reports of one network namespace.
#[derive(Debug)]
pub(super) struct CloseMonitor(AsyncFd<Socket>);

impl CloseMonitor {
    /// Subscribes in this thread's network namespace.
    pub(super) fn open() -> io::Result<Self> {
        let socket = netlink::subscribe(libc::NETLINK_SOCK_DIAG, 1 << (SKNLGRP_INET_UDP_DESTROY - 1))?;
        set_option(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &BUFFER)?;
        polled(socket).map(Self)
    }

    /// The next report. Cancel safe.
    pub(super) async fn next(&self) -> Closed {
        // The rest of a report is not needed, and the kernel discards it.
        let mut report = [0; COOKIE + size_of::<u64>()];
        let received = self.0.async_io(Interest::READABLE, |mut socket| socket.read(&mut report)).await;
        if received.ok() != Some(report.len()) {
            return Closed::Unknown;
        }

        // The cookie is an array of two 32-bit numbers, with the lower half first.
        let (halves, _) = report[COOKIE..].as_chunks();
        let low = u64::from(u32::from_ne_bytes(halves[0]));
        let high = u64::from(u32::from_ne_bytes(halves[1]));
        Closed::Socket(high << 32 | low)
    }
}
