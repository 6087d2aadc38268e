//! Raw ICMP sockets.

use std::io;
use std::net::{IpAddr, UdpSocket};

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

/// A raw socket that is connected to an address. The type `UdpSocket` has the calls of all datagram sockets.
pub fn icmp_socket(to: impl Into<IpAddr>) -> io::Result<UdpSocket> {
    let to = to.into();
    let (family, protocol) = match to {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
    };
    let socket = UdpSocket::from(socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol))?);
    socket.connect((to, 0))?;
    Ok(socket)
}
