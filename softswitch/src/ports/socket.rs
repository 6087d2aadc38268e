//! Raw sockets on interfaces (AF_PACKET).

use std::io;
use std::os::fd::OwnedFd;

use dmux_kernel::link::index_of;
use dmux_kernel::socket::{PlainOption, bind_to_interface, bound_interface, set_option};
use socket2::{Domain, Socket, Type};

use super::PortError;

/// The index of the interface in this network namespace.
pub(super) fn interface_index(interface: &str) -> Result<libc::c_int, PortError> {
    index_of(interface).ok_or_else(|| PortError::NoInterface { interface: interface.to_owned() })
}

/// The index of the interface that a raw socket is bound to. It is -1 for ever after the interface has been deleted or
/// has left the network namespace, even if another one gets its index.
pub(super) fn bound_index(socket: &OwnedFd) -> io::Result<libc::c_int> {
    Ok(bound_interface(socket)?.sll_ifindex)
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
        match Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None) {
            Ok(socket) => Ok(Self { socket: socket.into(), interface: interface.to_owned(), index, protocol }),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Err(PortError::NotPermitted { interface: interface.to_owned() })
            }
            Err(error) => Err(PortError::io(format!("interface {interface}: a raw socket cannot be opened"), error)),
        }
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
        if let Err(error) = bind_to_interface(&self.socket, self.index, self.protocol) {
            let what = format!("interface {}: the raw socket cannot be bound to it", self.interface);
            return Err(PortError::io(what, error));
        }
        Ok(self.socket)
    }
}
