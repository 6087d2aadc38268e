//! Sockets in the async runtime.

use std::io;

use socket2::Socket;
use tokio::io::unix::AsyncFd;

/// Registers a socket with this thread's tokio runtime.
pub(super) fn polled(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    socket.set_nonblocking(true)?;
    // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
    unsafe { AsyncFd::register(socket) }.map_err(|error| io::Error::other(error.to_string()))
}
