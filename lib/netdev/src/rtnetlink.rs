//! Notifications of changes of the kernel's links and routes (rtnetlink(7)). Requires no privileges.

use std::ffi::c_int;
use std::io::{self, Read};

use dmux_kernel::netlink;
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Maximum number of notifications that are read at once, so that a routing daemon's flood delays no packets.
const MAX_BATCH: usize = 1024;

/// A subscription to notifications. Their contents are not parsed: some may be lost, so users query the state anyway.
#[derive(Debug)]
pub struct Notifications(AsyncFd<Socket>);

/// Notifications that were read together.
#[derive(Debug, Clone, Copy)]
pub struct Batch {
    /// Whether a route may have been removed.
    pub removes_routes: bool,
}

impl Notifications {
    /// `groups` has a bit for each multicast group, such as `RTMGRP_LINK`. Must be called within a tokio runtime.
    pub fn subscribe(groups: c_int) -> io::Result<Self> {
        let socket = netlink::subscribe(libc::NETLINK_ROUTE, groups.cast_unsigned())?;
        socket.set_nonblocking(true)?;
        // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self(socket))
    }

    /// Takes the queued notifications without waiting. Returns whether anything may have changed.
    pub fn take_queued(&self) -> bool {
        for taken in 0..MAX_BATCH {
            if let Err(error) = read(self.0.get_ref()) {
                return taken > 0 || error.kind() != io::ErrorKind::WouldBlock;
            }
        }
        true
    }

    /// Waits for a notification, and takes the queued ones with it. Pending forever if the socket fails. Cancel safe.
    pub async fn next(&self) -> Batch {
        let Ok(first) = self.0.async_io(Interest::READABLE, read).await else { return std::future::pending().await };
        let queued = std::iter::from_fn(|| read(self.0.get_ref()).ok()).take(MAX_BATCH);
        queued.fold(first, |all, next| Batch { removes_routes: all.removes_routes || next.removes_routes })
    }
}

/// Reads the header of one notification.
fn read(mut socket: &Socket) -> io::Result<Batch> {
    let mut header = [0; size_of::<libc::nlmsghdr>()];
    match socket.read(&mut header) {
        Ok(_) => Ok(Batch { removes_routes: netlink::message_type(&header) == libc::RTM_DELROUTE }),
        // There were more notifications than the socket's buffer holds.
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(Batch { removes_routes: true }),
        Err(error) => Err(error),
    }
}
