//! Errors of the library.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

use crate::MAX_PACKET;
use crate::messages::{Refusal, RefusalCode};

/// An error of a call. `send` and `recv` return it inside an [`io::Error`], because `AsyncFd` needs that type.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// The endpoint's Unix socket does not accept connections.
    #[error(
        "no endpoint listens at {} ({reason}): start `dmux endpoint --sockets`, or set DMUX_ENDPOINT to its socket",
        path.display()
    )]
    NoEndpoint { path: PathBuf, reason: io::Error },
    /// The connection to the endpoint failed or ended.
    #[error("the connection to `dmux endpoint` has failed ({0}): check that it runs, and try again")]
    Connection(io::Error),
    /// The endpoint or the control daemon has refused the call.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The kernel's filter has dropped the packet.
    #[error(
        "the packet was not sent: bind the socket first, and send valid headers of its protocol with the socket's own \
         address as the source"
    )]
    Rejected,
    /// The packet exceeds [`MAX_PACKET`].
    #[error("the packet has {0} bytes: send at most {MAX_PACKET}")]
    TooLong(usize),
    /// The control daemon or the endpoint has stopped.
    #[error("the socket has ended with its control daemon or `dmux endpoint`: open a new one when both run again")]
    Ended,
}

impl Error {
    /// The number that a socket of the kernel would report.
    pub fn errno(&self) -> i32 {
        match self {
            Self::NoEndpoint { .. } => libc::ENETDOWN,
            Self::Connection(error) if error.raw_os_error() == Some(libc::EMFILE) => libc::EMFILE,
            Self::Connection(_) => libc::EIO,
            Self::Refused(refusal) => match refusal.code {
                RefusalCode::Invalid => libc::EINVAL,
                RefusalCode::InUse => libc::EADDRINUSE,
                RefusalCode::Denied => libc::EACCES,
                RefusalCode::UnknownProtocol => libc::EPROTONOSUPPORT,
                RefusalCode::Limit => libc::ENOBUFS,
                RefusalCode::Timeout => libc::ETIMEDOUT,
                RefusalCode::Ended => libc::ECONNABORTED,
                RefusalCode::Failed => libc::EIO,
            },
            Self::Rejected => libc::EPERM,
            Self::TooLong(_) => libc::EMSGSIZE,
            Self::Ended => libc::ECONNABORTED,
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(Self::from_raw_os_error(error.errno()).kind(), error)
    }
}
