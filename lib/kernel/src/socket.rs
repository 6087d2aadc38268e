//! Socket options and packet sockets, as far as rustix and socket2 lack them.

use std::ffi::c_int;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use socket2::{Domain, SockAddr, SockAddrStorage, SockRef, Socket, Type};

/// The value of a socket option.
///
/// # Safety
/// It consists of integers, without padding or pointers.
pub unsafe trait PlainOption {}

// SAFETY: integers, and structures of them without gaps.
unsafe impl PlainOption for c_int {}
unsafe impl PlainOption for u32 {}
unsafe impl PlainOption for u64 {}
unsafe impl PlainOption for libc::packet_mreq {}
unsafe impl PlainOption for libc::tpacket_req {}
unsafe impl PlainOption for libc::tpacket_stats {}
unsafe impl PlainOption for libc::ucred {}

/// A non-blocking socket at a port of all addresses of both families, or of IPv4 if the kernel has no IPv6.
///
/// It reports IPv4 peers by mapped addresses, which `to_canonical` turns back.
pub fn bind_both_families(kind: Type, port: u16) -> io::Result<Socket> {
    let (socket, address) = match Socket::new(Domain::IPV6, kind, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            (socket, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
        }
        Err(_) => (Socket::new(Domain::IPV4, kind, None)?, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
    };

    // A listener must not wait for the connections of its predecessor. UDP would share its port by this option.
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

pub fn set_option(socket: impl AsFd, level: c_int, option: c_int, value: &impl PlainOption) -> io::Result<()> {
    // SAFETY: the value has no pointer.
    unsafe { set_raw_option(socket, level, option, value) }
}

/// Sets a socket option of any type.
///
/// # Safety
/// Each pointer in `value` is to live memory of the length that the option defines.
pub unsafe fn set_raw_option<T>(socket: impl AsFd, level: c_int, option: c_int, value: &T) -> io::Result<()> {
    let descriptor = socket.as_fd().as_raw_fd();
    let length = size_of::<T>() as libc::socklen_t;
    // SAFETY: `value` is live and its size is given, and the caller guarantees the memory that it points to.
    let result = unsafe { libc::setsockopt(descriptor, level, option, std::ptr::from_ref(value).cast(), length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Reads an option whose value is an array. Returns the number of elements.
pub fn get_option<T: PlainOption>(
    socket: impl AsFd,
    level: c_int,
    option: c_int,
    values: &mut [T],
) -> io::Result<usize> {
    let descriptor = socket.as_fd().as_raw_fd();
    let mut length = size_of_val(values) as libc::socklen_t;
    // SAFETY: the values are live, their size is given, and any bytes are valid for them.
    let result = unsafe { libc::getsockopt(descriptor, level, option, values.as_mut_ptr().cast(), &raw mut length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(length as usize / size_of::<T>()) }
}

/// Binds a packet socket to an interface and an EtherType. With 0 it receives nothing.
pub fn bind_to_interface(socket: impl AsFd, index: c_int, ether_type: u16) -> io::Result<()> {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is a socket address of this platform.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as libc::sa_family_t;
    address.sll_protocol = ether_type.to_be();
    address.sll_ifindex = index;

    // SAFETY: the storage holds an address of this family and length.
    let address = unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) };
    SockRef::from(&socket).bind(&address)
}

/// The interface that a packet socket is bound to.
pub fn bound_interface(socket: impl AsFd) -> io::Result<libc::sockaddr_ll> {
    let mut storage = SockRef::from(&socket).local_addr()?.as_storage();
    // SAFETY: `sockaddr_ll` is a socket address of this platform.
    Ok(*unsafe { storage.view_as() })
}

/// The number of frames that the kernel has dropped for a packet socket since the last call.
pub fn take_drops(socket: impl AsFd) -> io::Result<u64> {
    let mut statistics = [libc::tpacket_stats { tp_packets: 0, tp_drops: 0 }];
    get_option(socket, libc::SOL_PACKET, libc::PACKET_STATISTICS, &mut statistics)?;
    Ok(statistics[0].tp_drops.into())
}
