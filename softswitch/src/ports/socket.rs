//! Raw sockets on interfaces (AF_PACKET).

use std::ffi::CString;
use std::io;
use std::mem;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use super::PortError;

/// The value of a socket option that has no pointer for the kernel to follow.
pub(super) trait PlainOption {}

impl PlainOption for libc::c_int {}
impl PlainOption for u32 {}
impl PlainOption for libc::tpacket_req {}
impl PlainOption for libc::packet_mreq {}

pub(super) fn set_option(
    socket: &OwnedFd,
    level: libc::c_int,
    option: libc::c_int,
    value: &impl PlainOption,
) -> io::Result<()> {
    // SAFETY: the value has no pointer.
    unsafe { set_raw_option(socket, level, option, value) }
}

/// Sets a socket option of any type.
///
/// # Safety
/// Each pointer in `value` is to live memory of the length that the option defines.
pub(super) unsafe fn set_raw_option<T>(
    socket: &OwnedFd,
    level: libc::c_int,
    option: libc::c_int,
    value: &T,
) -> io::Result<()> {
    // SAFETY: `value` is live and its size is given, and the caller guarantees the memory that it points to.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            std::ptr::from_ref(value).cast(),
            mem::size_of::<T>() as libc::socklen_t,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Clears the asynchronous error of a socket.
pub(super) fn clear_error(socket: RawFd) {
    let mut error: libc::c_int = 0;
    let mut length = mem::size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: both point at live integers of the lengths given. Reading the error clears it.
    unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_ERROR, (&raw mut error).cast(), &raw mut length) };
}

/// The index of the interface in this network namespace.
pub(super) fn interface_index(interface: &str) -> Result<libc::c_int, PortError> {
    let none = || PortError::NoInterface { interface: interface.to_owned() };
    let name = CString::new(interface).map_err(|_| none())?;
    // SAFETY: `name` is a live, terminated string.
    let index = unsafe { libc::if_nametoindex(name.as_ptr()) };
    match libc::c_int::try_from(index) {
        Ok(index) if index > 0 => Ok(index),
        _ => Err(none()),
    }
}

/// The index of the interface that a raw socket is bound to. It is -1 for ever after the interface has been deleted or
/// has left the network namespace, even if another one gets its index.
pub(super) fn bound_index(socket: &OwnedFd) -> io::Result<libc::c_int> {
    // SAFETY: a plain C structure for which all-zero bytes are valid.
    let mut address: libc::sockaddr_ll = unsafe { mem::zeroed() };
    let mut length = mem::size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: both point at live values, and at most `length` bytes are written.
    let result = unsafe { libc::getsockname(socket.as_raw_fd(), (&raw mut address).cast(), &raw mut length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(address.sll_ifindex) }
}

/// An unbound socket. Its options must be set before the first frame arrives.
pub(super) struct Unbound {
    pub(super) socket: OwnedFd,
    interface: String,
    index: libc::c_int,
    protocol: u16,
}

impl Unbound {
    /// Opens a raw socket for an interface. `protocol` 0 receives nothing.
    pub(super) fn open(interface: &str, index: libc::c_int, protocol: u16) -> Result<Self, PortError> {
        // SAFETY: no pointers; a non-negative result is a descriptor that nothing else owns.
        let fd = unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK, 0) };
        if fd < 0 {
            let source = io::Error::last_os_error();
            return Err(match source.raw_os_error() {
                Some(libc::EPERM | libc::EACCES) => PortError::NotPermitted { interface: interface.to_owned() },
                _ => PortError::io(format!("interface {interface}: a raw socket cannot be opened"), source),
            });
        }
        // SAFETY: just opened, and nothing else owns it.
        let socket = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(Self { socket, interface: interface.to_owned(), index, protocol })
    }

    pub(super) fn set(
        &self,
        level: libc::c_int,
        option: libc::c_int,
        value: &impl PlainOption,
        name: &str,
    ) -> Result<(), PortError> {
        set_option(&self.socket, level, option, value).map_err(|source| {
            let what = format!("interface {}: the socket option {name} cannot be set", self.interface);
            PortError::io(what, source)
        })
    }

    /// Sets a buffer size beyond the system's limit, which needs CAP_NET_ADMIN, or else the largest size within the
    /// limit.
    pub(super) fn set_buffer(
        &self,
        [forced, limited]: [libc::c_int; 2],
        bytes: libc::c_int,
        name: &str,
    ) -> Result<(), PortError> {
        match set_option(&self.socket, libc::SOL_SOCKET, forced, &bytes) {
            Ok(()) => Ok(()),
            Err(_) => self.set(libc::SOL_SOCKET, limited, &bytes, name),
        }
    }

    pub(super) fn bind(self) -> Result<OwnedFd, PortError> {
        // SAFETY: a plain C structure for which all-zero bytes are valid.
        let mut address: libc::sockaddr_ll = unsafe { mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = self.protocol.to_be();
        address.sll_ifindex = self.index;
        // SAFETY: `address` is live and its size is given.
        let result = unsafe {
            libc::bind(
                self.socket.as_raw_fd(),
                (&raw const address).cast(),
                mem::size_of::<libc::sockaddr_ll>() as libc::socklen_t,
            )
        };
        if result < 0 {
            let what = format!("interface {}: the raw socket cannot be bound to it", self.interface);
            return Err(PortError::io(what, io::Error::last_os_error()));
        }
        Ok(self.socket)
    }
}
