//! What an error of the kernel means for the datagrams that a socket has tried to send.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use dmux_netdev::kernel::any_for;
use dmux_wire::ipv4::IPV4_LEN;
use dmux_wire::ipv6::IPV6_LEN;
use dmux_wire::udp::UDP_LEN;
use rustix::net::sockopt;

/// Length of the IPv4 and UDP headers.
pub(super) const HEADERS: usize = IPV4_LEN + UDP_LEN;

/// Reason why the kernel has refused datagrams.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// They exceed the path MTU, which is this if it is known.
    TooLong(Option<usize>),
    /// The interface cannot segment a batch: several datagrams that were sent as one buffer (`UDP_SEGMENT`).
    Batch,
    /// There is no route, or a firewall forbids it.
    Undeliverable,
    /// The socket has failed.
    Socket,
}

impl Refusal {
    /// For `sent` bytes in datagrams of `length` bytes.
    pub(super) fn of(
        error: &io::Error,
        sent: usize,
        length: usize,
        path_mtu: impl FnOnce() -> io::Result<usize>,
    ) -> Self {
        let is_batch = sent > length;
        match error.raw_os_error() {
            Some(libc::EMSGSIZE) => Self::TooLong(path_mtu().ok()),
            // Kernels before 2025 also return EINVAL for batches of datagrams that exceed the path MTU. With a
            // blackhole route, they return it for all datagrams, and the path MTU is unknown.
            Some(libc::EINVAL) => match path_mtu() {
                Ok(mtu) if length + HEADERS > mtu => Self::TooLong(Some(mtu)),
                Ok(_) if is_batch => Self::Batch,
                _ => Self::Undeliverable,
            },
            Some(libc::EIO) if is_batch => Self::Batch,
            _ if is_undeliverable(error) => Self::Undeliverable,
            _ => Self::Socket,
        }
    }
}

/// Whether an error concerns one datagram or destination, not the socket.
pub(super) fn is_undeliverable(error: &io::Error) -> bool {
    use io::ErrorKind as K;
    matches!(
        error.kind(),
        K::ConnectionRefused
            | K::HostUnreachable
            | K::NetworkDown
            | K::NetworkUnreachable
            | K::PermissionDenied
            | K::WouldBlock
    ) || error.raw_os_error() == Some(libc::EMSGSIZE)
}

/// The kernel's path MTU to an address. Routers on the path report it by ICMP, and the kernel caches it for ten
/// minutes. For IPv6 it is the MTU of an IPv4 path that has room for the same payload.
pub(super) fn path_mtu(to: SocketAddr) -> io::Result<usize> {
    let probe = UdpSocket::bind(any_for(to))?;
    probe.connect(to)?;
    match to {
        SocketAddr::V4(_) => Ok(sockopt::ip_mtu(probe)? as usize),
        SocketAddr::V6(_) => Ok(sockopt::ipv6_mtu(probe)? as usize - (IPV6_LEN - IPV4_LEN)),
    }
}
