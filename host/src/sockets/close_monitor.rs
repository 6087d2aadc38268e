//! The kernel's reports of closed UDP sockets (sock_diag(7)). With them the endpoint keeps no descriptor of a program's
//! socket, so `close` and the end of a process work as for any other.

use std::io::{self, Read};
use std::os::fd::AsRawFd;

use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::system::{check, polled, set_option};
use crate::netlink;

/// The multicast group `SKNLGRP_INET_UDP_DESTROY`, as a bit.
const UDP_DESTROY: u32 = 1 << 1;
/// Offset of the socket's cookie in a report: `struct nlmsghdr`, and most of `struct inet_diag_msg`.
const COOKIE: usize = 16 + 44;
/// Maximum bytes of unread reports: enough for all sockets of a protocol at once.
const BUFFER: i32 = 64 << 20;

/// A report.
#[derive(Debug, Clone, Copy)]
pub(super) enum Closed {
    /// The socket with this cookie was closed, and its packets have left the queues.
    Socket(u64),
    /// Reports were lost.
    Unknown,
}

/// Receives the reports of one network namespace.
#[derive(Debug)]
pub(super) struct CloseMonitor(AsyncFd<Socket>);

impl CloseMonitor {
    /// Subscribes in this thread's network namespace.
    pub(super) fn open() -> io::Result<Self> {
        let socket = netlink::open(libc::NETLINK_SOCK_DIAG)?;
        set_option(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, BUFFER)?;
        // SAFETY: the structure consists of integers.
        let mut address: libc::sockaddr_nl = unsafe { std::mem::zeroed() };
        (address.nl_family, address.nl_groups) = (libc::AF_NETLINK as u16, UDP_DESTROY);
        let length = size_of::<libc::sockaddr_nl>() as libc::socklen_t;
        // SAFETY: the address is live, and its size is given.
        check(unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) })?;
        polled(socket).map(Self)
    }

    /// The next report. Cancel safe.
    pub(super) async fn next(&self) -> Closed {
        let mut report = [0; COOKIE + 8];
        match self.0.async_io(Interest::READABLE, |mut socket| socket.read(&mut report)).await {
            Ok(length) if length == report.len() => {
                let (halves, _) = report[COOKIE..].as_chunks();
                let half = |n: usize| u64::from(u32::from_ne_bytes(halves[n]));
                Closed::Socket(half(1) << 32 | half(0))
            }
            _ => Closed::Unknown,
        }
    }
}
