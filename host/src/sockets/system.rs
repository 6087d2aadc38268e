//! Socket options, and other calls that several modules use.

use std::ffi::c_int;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use socket2::Socket;
use tokio::io::unix::AsyncFd;

/// Reads an option whose value is an array. Returns the number of elements.
///
/// # Safety
/// Any bytes are a valid `T`, as for integers and structures of them.
pub(super) unsafe fn get_option<T>(
    socket: BorrowedFd<'_>,
    level: c_int,
    name: c_int,
    values: &mut [T],
) -> io::Result<usize> {
    let mut length = size_of_val(values) as libc::socklen_t;
    // SAFETY: the values are live, their size is given, and any bytes are valid for them.
    let result =
        unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, values.as_mut_ptr().cast(), &raw mut length) };
    check(result).map(|()| length as usize / size_of::<T>())
}

pub(super) fn set_option(socket: &Socket, level: c_int, name: c_int, value: c_int) -> io::Result<()> {
    let length = size_of::<c_int>() as libc::socklen_t;
    // SAFETY: the value is live, and its size is given.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), length) })
}

/// Registers a socket with this thread's tokio runtime.
pub(super) fn polled(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    socket.set_nonblocking(true)?;
    // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
    unsafe { AsyncFd::register(socket) }.map_err(|error| io::Error::other(error.to_string()))
}

/// The error of a system call that returns a negative number on failure.
pub(super) fn check(result: c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
