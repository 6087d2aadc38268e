//! Socket options and calls that `tunnels` and `public_ports` share. Their sockets carry other hosts' packets, so they
//! need large buffers, and lose a packet rather than fail.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;

use dmux_kernel::socket::set_option;
use tokio::net::UdpSocket;

/// Room for any packet with the tunnel's headers.
pub(super) const BUFFER: usize = (1 << 16) + 64;
/// Requested size of a socket's buffers, in bytes.
const SOCKET_BUFFER: i32 = 2 << 20;

/// A UDP socket with the options of [`tune`].
pub(super) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)
        .map_err(|error| io::Error::new(error.kind(), format!("UDP port {}: {error}", address.port())))?;
    tune(&socket)?;
    UdpSocket::from_std(socket)
}

/// Enlarges the buffers, makes the socket non-blocking, and clears IPv4's "don't fragment" flag: an ICMP error about
/// the size would reach this machine, and not the host whose data the packet carries.
pub(super) fn tune(socket: &impl AsFd) -> io::Result<()> {
    enlarge_buffers(socket);
    // Raw sockets of IPv6 do not have the option.
    match set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_DONT) {
        Err(error) if error.raw_os_error() == Some(libc::ENOPROTOOPT) => {}
        result => result?,
    }
    socket2::SockRef::from(socket).set_nonblocking(true)
}

/// Larger buffers only reduce loss under load, so a refusal is not an error.
pub(super) fn enlarge_buffers(socket: &impl AsFd) {
    // The plain options are capped by a sysctl. The forced ones are not, but require CAP_NET_ADMIN.
    for option in [libc::SO_RCVBUF, libc::SO_RCVBUFFORCE, libc::SO_SNDBUF, libc::SO_SNDBUFFORCE] {
        let _ = set_option(socket, libc::SOL_SOCKET, option, &SOCKET_BUFFER);
    }
}

/// Sends a datagram, or loses it as a network would.
pub(super) fn send(socket: &impl AsFd, to: SocketAddr, bytes: &[u8]) {
    if let Err(error) = socket2::SockRef::from(socket).send_to(bytes, &to.into()) {
        tracing::debug!(%error, %to, "a packet could not be sent");
    }
}
