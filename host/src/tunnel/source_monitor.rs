//! Changes of the IPv4 address from which this host reaches the service address: it has moved to another network, or a
//! VPN has started.

use std::io::{self, Read};
use std::mem;
use std::net::Ipv4Addr;

use dmux_kernel::netlink;
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::kernel::source_to;

/// Notifications about addresses and routes. An address may be usable only after its route exists.
const GROUPS: libc::c_int = libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV4_ROUTE;
/// The contents are not used, so longer notifications may be truncated.
const BUFFER: usize = 16;

/// Watches the source address for packets to the service address.
#[derive(Debug)]
pub(super) struct SourceMonitor {
    socket: AsyncFd<Socket>,
    service: Ipv4Addr,
    /// `None` without a route.
    source: Option<Ipv4Addr>,
}

impl SourceMonitor {
    /// Must be called within a tokio runtime.
    pub(super) fn open(service: Ipv4Addr) -> io::Result<Self> {
        let socket = netlink::subscribe(libc::NETLINK_ROUTE, GROUPS.cast_unsigned())?;
        socket.set_nonblocking(true)?;
        // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self { socket, service, source: source_to(service) })
    }

    /// Waits until this host has another source address. Cancel safe.
    pub(super) async fn changed(&mut self) {
        let mut buffer = [0; BUFFER];
        loop {
            let read = self.socket.async_io(Interest::READABLE, |mut socket| socket.read(&mut buffer)).await;
            // ENOBUFS: there were more notifications than the socket's buffer holds.
            if read.is_err_and(|error| error.raw_os_error() != Some(libc::ENOBUFS)) {
                std::future::pending::<()>().await;
            }
            let source = source_to(self.service);
            let before = mem::replace(&mut self.source, source);
            if source.is_some() && source != before {
                return;
            }
        }
    }
}
