//! Lets the tasks of the service wait for sockets that tokio has no type for: packet, netlink and `SOCK_SEQPACKET`
//! sockets.

use std::io;

use socket2::Socket;
use tokio::io::unix::AsyncFd;

/// Makes a socket non-blocking, and registers it with this thread's tokio runtime.
pub(super) fn polled(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    socket.set_nonblocking(true)?;
    // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
    unsafe { AsyncFd::register(socket) }.map_err(|error| io::Error::other(error.to_string()))
}
