//! Messages on a Unix socket of type `SOCK_SEQPACKET`: one JSON object each, and at most one descriptor (`SCM_RIGHTS`).

use std::io;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum length of a message, which leaves room for the longest filter.
pub const MAX_MESSAGE: usize = 64 * 1024;

/// A control message with descriptors. Its alignment leaves room for two, and the kernel uses all room that there is.
#[repr(C)]
struct Rights {
    header: libc::cmsghdr,
    descriptors: [RawFd; 2],
}

/// Sends a message.
pub fn send(socket: BorrowedFd<'_>, message: &impl Serialize, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let mut text = serde_json::to_vec(message)?;
    if text.len() > MAX_MESSAGE {
        return Err(too_long());
    }
    let mut part = libc::iovec { iov_base: text.as_mut_ptr().cast(), iov_len: text.len() };
    // SAFETY: both structures consist of integers and pointers, for which zero is valid.
    let (mut header, mut rights): (libc::msghdr, Rights) = unsafe { mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (&raw mut part, 1);
    if let Some(descriptor) = descriptor {
        (rights.header.cmsg_level, rights.header.cmsg_type) = (libc::SOL_SOCKET, libc::SCM_RIGHTS);
        rights.header.cmsg_len = (size_of::<libc::cmsghdr>() + size_of::<RawFd>()) as _;
        rights.descriptors[0] = descriptor.as_raw_fd();
        (header.msg_control, header.msg_controllen) = ((&raw mut rights).cast(), size_of::<Rights>() as _);
    }
    // SAFETY: the header points to live buffers of the given lengths.
    uninterrupted(|| unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const header, libc::MSG_NOSIGNAL) }).map(drop)
}

/// Receives a message. Fails with [`io::ErrorKind::UnexpectedEof`] at the end of the connection, and with
/// [`io::ErrorKind::InvalidData`] for an invalid message.
pub fn receive<T: DeserializeOwned>(socket: BorrowedFd<'_>) -> io::Result<(T, Option<OwnedFd>)> {
    let mut text = Vec::<u8>::with_capacity(MAX_MESSAGE);
    let mut part = libc::iovec { iov_base: text.as_mut_ptr().cast(), iov_len: MAX_MESSAGE };
    // SAFETY: both structures consist of integers and pointers, for which zero is valid.
    let (mut header, mut rights): (libc::msghdr, Rights) = unsafe { mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (&raw mut part, 1);
    (header.msg_control, header.msg_controllen) = ((&raw mut rights).cast(), size_of::<Rights>() as _);
    // SAFETY: the header points to live buffers of the given lengths.
    let length =
        uninterrupted(|| unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, libc::MSG_CMSG_CLOEXEC) })?;
    // SAFETY: the kernel has written this many bytes, and never more than the buffer holds.
    unsafe { text.set_len(length) };

    let has_rights = (rights.header.cmsg_level, rights.header.cmsg_type) == (libc::SOL_SOCKET, libc::SCM_RIGHTS);
    let bytes: usize = if has_rights { rights.header.cmsg_len as _ } else { 0 };
    let count = bytes.saturating_sub(size_of::<libc::cmsghdr>()) / size_of::<RawFd>();
    // SAFETY: the kernel has opened these descriptors for this process, and nothing else owns them.
    let owned = rights.descriptors.iter().take(count).map(|&raw| unsafe { OwnedFd::from_raw_fd(raw) });
    // All but the last one are closed.
    let descriptor = owned.fold(None, |_, last| Some(last));
    if header.msg_flags & libc::MSG_CTRUNC != 0 && descriptor.is_none() {
        return Err(io::Error::from_raw_os_error(libc::EMFILE));
    }
    if header.msg_flags & libc::MSG_TRUNC != 0 {
        return Err(too_long());
    }
    if text.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let message = serde_json::from_slice(&text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok((message, descriptor))
}

fn too_long() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a message has at most {MAX_MESSAGE} bytes"))
}

/// Repeats a system call that a signal has interrupted.
fn uninterrupted(mut call: impl FnMut() -> isize) -> io::Result<usize> {
    loop {
        match usize::try_from(call()).map_err(|_| io::Error::last_os_error()) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;

    use socket2::{Domain, Socket, Type};

    use super::*;

    fn pair() -> (Socket, Socket) {
        Socket::pair(Domain::UNIX, Type::SEQPACKET, None).unwrap()
    }

    #[test]
    fn a_descriptor_arrives_with_its_message() {
        let ((here, there), (mut reader, writer)) = (pair(), io::pipe().unwrap());
        send(here.as_fd(), &"without", None).unwrap();
        send(here.as_fd(), &"with", Some(writer.as_fd())).unwrap();
        assert!(matches!(receive::<String>(there.as_fd()).unwrap(), (text, None) if text == "without"));
        let (text, descriptor) = receive::<String>(there.as_fd()).unwrap();
        std::fs::File::from(descriptor.unwrap()).write_all(text.as_bytes()).unwrap();
        let mut read = [0; 4];
        reader.read_exact(&mut read).unwrap();
        assert_eq!(&read, b"with");
    }

    #[test]
    fn invalid_messages_are_told_from_the_end() {
        let (here, there) = pair();
        for invalid in [&b"\"unfinished"[..], b"7", &[b' '; MAX_MESSAGE + 1]] {
            here.send(invalid).unwrap();
            assert_eq!(receive::<String>(there.as_fd()).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        assert!(send(here.as_fd(), &"x".repeat(MAX_MESSAGE), None).is_err());
        here.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(receive::<String>(there.as_fd()).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
