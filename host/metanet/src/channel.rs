//! Messages on a Unix socket of type `SOCK_SEQPACKET`: one JSON object each, and at most one descriptor (`SCM_RIGHTS`).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::cmsg_space;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum length of a message, which leaves room for the longest filter.
pub const MAX_MESSAGE: usize = 64 * 1024;

/// Sends a message.
pub fn send(socket: BorrowedFd<'_>, message: &impl Serialize, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let text = serde_json::to_vec(message)?;
    if text.len() > MAX_MESSAGE {
        return Err(too_long());
    }

    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if descriptor.is_some() {
        control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
    }
    retry_on_intr(|| sendmsg(socket, &[IoSlice::new(&text)], &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// Receives a message. Fails with [`io::ErrorKind::UnexpectedEof`] at the end of the connection, and with
/// [`io::ErrorKind::InvalidData`] for an invalid message.
pub fn receive<T: DeserializeOwned>(socket: BorrowedFd<'_>) -> io::Result<(T, Option<OwnedFd>)> {
    let mut text = vec![0; MAX_MESSAGE];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        retry_on_intr(|| recvmsg(socket, &mut [IoSliceMut::new(&mut text)], &mut control, RecvFlags::CMSG_CLOEXEC))?;
    text.truncate(received.bytes);

    // All but the first one are closed.
    let descriptor = match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(mut descriptors)) => descriptors.next(),
        _ => None,
    };
    if received.flags.contains(ReturnFlags::CTRUNC) && descriptor.is_none() {
        return Err(io::Error::from_raw_os_error(libc::EMFILE));
    }
    if received.flags.contains(ReturnFlags::TRUNC) {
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
