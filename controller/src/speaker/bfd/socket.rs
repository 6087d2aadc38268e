//! UDP sockets of BFD (RFC 5881 §4, §5), for the thread in `bfd.rs`.
//!
//! One socket receives the packets of all neighbours, with their TTL: only a packet with 255 has come from the link
//! itself. Each session sends from a socket of its own, because it needs its own source port.

use std::io;
use std::mem;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use dmux_kernel::socket::set_option;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use socket2::SockRef;

use crate::announce::bfd::{PORT, TTL};
use crate::random::random_u64;

/// Lowest source port. All others up to 65535 are allowed, too.
const FIRST_SOURCE_PORT: u16 = 49_152;
/// Attempts to find a free source port.
const PORT_ATTEMPTS: u32 = 64;
/// Traffic class of routing protocols (CS6, RFC 4594 §3.1).
const TOS: u32 = 0xc0;
/// Priority of the thread, if the process may raise it (`LimitNICE` in a systemd unit).
const NICE: libc::c_int = -10;

/// The socket for packets of all neighbours.
pub(super) fn receiver() -> io::Result<UdpSocket> {
    receiver_at(PORT)
}

/// The same at any port, for tests.
pub(super) fn receiver_at(port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    socket.set_nonblocking(true)?;
    set_option(&socket, libc::IPPROTO_IP, libc::IP_RECVTTL, &1)?;
    Ok(socket)
}

/// The socket for packets to one neighbour.
pub(super) fn transmitter(source: Ipv4Addr) -> io::Result<UdpSocket> {
    let mut attempts = 0;
    let socket = loop {
        let port = FIRST_SOURCE_PORT + random_u64() as u16 % (u16::MAX - FIRST_SOURCE_PORT + 1);
        match UdpSocket::bind((source, port)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && attempts < PORT_ATTEMPTS => attempts += 1,
            result => break result?,
        }
    };
    socket.set_nonblocking(true)?;
    socket.set_ttl(TTL.into())?;
    SockRef::from(&socket).set_tos_v4(TOS)?;
    Ok(socket)
}

/// Waits for a packet. Read timeouts of sockets are too coarse: their unit is the kernel's tick of up to 10 ms.
pub(super) fn wait(socket: &UdpSocket, timeout: Duration) -> io::Result<()> {
    let timeout = timeout.try_into().map_err(io::Error::other)?;
    match poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The control message of `IP_RECVTTL`, as the kernel writes it.
#[repr(C)]
struct TtlMessage {
    header: libc::cmsghdr,
    ttl: libc::c_int,
}

/// Receives a packet: its length, source address and TTL.
pub(super) fn receive(socket: &UdpSocket, payload: &mut [u8]) -> io::Result<(usize, Ipv4Addr, u8)> {
    // SAFETY: plain C structures for which all-zero bytes are valid.
    let (mut from, mut control, mut message): (libc::sockaddr_in, TtlMessage, libc::msghdr) =
        unsafe { (mem::zeroed(), mem::zeroed(), mem::zeroed()) };
    let mut buffer = libc::iovec { iov_base: payload.as_mut_ptr().cast(), iov_len: payload.len() };
    message.msg_name = (&raw mut from).cast();
    message.msg_namelen = mem::size_of_val(&from) as libc::socklen_t;
    message.msg_iov = &raw mut buffer;
    message.msg_iovlen = 1;
    message.msg_control = (&raw mut control).cast();
    message.msg_controllen = mem::size_of_val(&control) as _;
    // SAFETY: the message points to live buffers and has their lengths. The kernel writes integers and bytes only.
    let length = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, 0) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;

    let has_ttl = control.header.cmsg_level == libc::IPPROTO_IP && control.header.cmsg_type == libc::IP_TTL;
    let ttl = if has_ttl { u8::try_from(control.ttl).unwrap_or(0) } else { 0 };
    Ok((length, Ipv4Addr::from(from.sin_addr.s_addr.to_ne_bytes()), ttl))
}

/// Raises the priority of this thread, so that its packets are punctual on a busy machine.
pub(super) fn raise_priority() -> io::Result<()> {
    // On Linux each thread has its own priority.
    Ok(rustix::process::setpriority_process(None, NICE)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_have_the_ttl_and_source_port_of_single_hop_bfd() {
        let receiver = receiver_at(0).unwrap();
        assert_eq!(receive(&receiver, &mut [0; 8]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        let transmitter = transmitter(Ipv4Addr::LOCALHOST).unwrap();
        assert!(transmitter.local_addr().unwrap().port() >= 49_152);

        transmitter.send_to(b"BFD", (Ipv4Addr::LOCALHOST, receiver.local_addr().unwrap().port())).unwrap();
        wait(&receiver, Duration::from_secs(10)).unwrap();
        let mut payload = [0; 8];
        assert_eq!(receive(&receiver, &mut payload).unwrap(), (3, Ipv4Addr::LOCALHOST, 255));
        assert_eq!(&payload[..3], b"BFD");
    }
}
