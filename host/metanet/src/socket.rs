//! A socket of a metanet's protocol.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use socket2::SockRef;

use crate::MAX_PACKET;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::messages::{Address, Request};

/// A socket that sends and receives whole packets of one protocol.
///
/// Its descriptor is an ordinary one: it can be polled, duplicated, inherited and passed on, and the socket is closed
/// with its last copy. [`bind`](Self::bind) and [`connect`](Self::connect) wait for the control daemon, also on a
/// non-blocking socket.
#[derive(Debug)]
pub struct Socket {
    descriptor: OwnedFd,
    endpoint: Endpoint,
    /// The end was received. The kernel would answer further non-blocking calls with "try again".
    has_ended: AtomicBool,
}

impl Socket {
    /// Opens a socket. `protocol` is its name, or its number such as `253` or `253:7`.
    pub fn open(endpoint: &Endpoint, protocol: &str) -> Result<Self, Error> {
        let granted = endpoint.request(&Request::Open { protocol: protocol.to_owned() }, None)?;
        Ok(Self::from_descriptor(endpoint, granted.descriptor.ok_or_else(incomplete)?))
    }

    /// The socket of an inherited or received descriptor.
    pub fn from_descriptor(endpoint: &Endpoint, descriptor: OwnedFd) -> Self {
        Self { descriptor, endpoint: endpoint.clone(), has_ended: AtomicBool::new(false) }
    }

    /// Sets the local address, in the protocol's notation; the control daemon chooses one if it is empty. The socket
    /// then receives the packets to this address, and sends only packets from it.
    pub fn bind(&self, address: &str) -> Result<Address, Error> {
        bind(&self.endpoint, self.as_fd(), address)
    }

    /// Receives only from this address. Binds the socket if it is not bound. Returns the local and the remote address.
    pub fn connect(&self, address: &str) -> Result<(Address, Address), Error> {
        connect(&self.endpoint, self.as_fd(), address)
    }

    /// Sends a packet. Blocks while the socket's earlier packets fill its buffer in the metalink's queue.
    pub fn send(&self, packet: &[u8]) -> io::Result<usize> {
        self.send_vectored(&[IoSlice::new(packet)])
    }

    /// Sends a packet that consists of several parts.
    pub fn send_vectored(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        send(self.as_fd(), parts)
    }

    /// Receives a packet, truncated to the buffer. Ethernet may have padded a short one with zeros.
    pub fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.recv_vectored(&mut [IoSliceMut::new(buffer)])
    }

    /// Receives a packet into several buffers.
    pub fn recv_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        if self.has_ended.load(Ordering::Relaxed) {
            return Err(Error::Ended.into());
        }
        recv(self.as_fd(), buffers).inspect_err(|error| {
            self.has_ended.fetch_or(error.kind() == io::ErrorKind::ConnectionAborted, Ordering::Relaxed);
        })
    }

    /// Makes `send` and `recv` fail with [`io::ErrorKind::WouldBlock`] instead of waiting.
    pub fn set_nonblocking(&self, nonblocking: bool) -> io::Result<()> {
        SockRef::from(self).set_nonblocking(nonblocking)
    }

    /// Makes `recv` fail with [`io::ErrorKind::WouldBlock`] after this time.
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        SockRef::from(self).set_read_timeout(timeout)
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }
}

impl From<Socket> for OwnedFd {
    fn from(socket: Socket) -> Self {
        socket.descriptor
    }
}

pub(crate) fn bind(endpoint: &Endpoint, socket: BorrowedFd<'_>, address: &str) -> Result<Address, Error> {
    let granted = endpoint.request(&Request::Bind { address: address.to_owned() }, Some(socket))?;
    granted.addresses.local.ok_or_else(incomplete)
}

pub(crate) fn connect(endpoint: &Endpoint, socket: BorrowedFd<'_>, address: &str) -> Result<(Address, Address), Error> {
    let granted = endpoint.request(&Request::Connect { address: address.to_owned() }, Some(socket))?;
    granted.addresses.local.zip(granted.addresses.remote).ok_or_else(incomplete)
}

pub(crate) fn send(socket: BorrowedFd<'_>, parts: &[IoSlice<'_>]) -> io::Result<usize> {
    let length = parts.iter().map(|part| part.len()).sum();
    if length > MAX_PACKET {
        return Err(Error::TooLong(length).into());
    }
    let socket = SockRef::from(&socket);
    let sent = match parts {
        // `send` is cheaper than `sendmsg`.
        [packet] => socket.send_with_flags(packet, libc::MSG_NOSIGNAL),
        _ => socket.send_vectored_with_flags(parts, libc::MSG_NOSIGNAL),
    };
    sent.map_err(|error| match error.raw_os_error() {
        Some(libc::ENOBUFS) => Error::Rejected.into(),
        Some(libc::ECONNREFUSED | libc::ENETUNREACH | libc::EPIPE) => end(&socket),
        _ => error,
    })
}

pub(crate) fn recv(socket: BorrowedFd<'_>, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
    let socket = SockRef::from(&socket);
    let received = match buffers {
        [buffer] => (&*socket).read(buffer),
        _ => (&*socket).read_vectored(buffers),
    };
    match received {
        // The endpoint signals the end by an error, and by an empty datagram for programs that poll only for input.
        Ok(0) if buffers.iter().any(|buffer| !buffer.is_empty()) => Err(end(&socket)),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Err(end(&socket)),
        other => other,
    }
}

/// Wakes all other threads and processes that wait for the socket.
fn end(socket: &socket2::Socket) -> io::Error {
    let _ = socket.shutdown(Shutdown::Both);
    Error::Ended.into()
}

fn incomplete() -> Error {
    Error::Connection(io::Error::new(io::ErrorKind::InvalidData, "its answer is incomplete"))
}
