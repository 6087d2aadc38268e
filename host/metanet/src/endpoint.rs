//! Requests to `dmux endpoint`.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};

use crate::channel;
use crate::error::Error;
use crate::messages::{Addresses, Answer, Request};

/// Path of the endpoint's Unix socket, unless [`PATH_VARIABLE`] is set.
pub const DEFAULT_PATH: &str = "/run/dmux-endpoint/sockets";
/// Environment variable with the path of the endpoint's Unix socket.
pub const PATH_VARIABLE: &str = "DMUX_ENDPOINT";
/// Time for an answer. Longer than the endpoint waits for a control daemon, so that its more exact refusal arrives.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The location of a `dmux endpoint --sockets`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    path: PathBuf,
}

/// A granted request.
pub(crate) struct Granted {
    pub(crate) connection: Socket,
    pub(crate) addresses: Addresses,
    pub(crate) descriptor: Option<OwnedFd>,
}

impl Endpoint {
    /// The endpoint at [`PATH_VARIABLE`], or else at [`DEFAULT_PATH`].
    pub fn from_env() -> Self {
        Self::at(std::env::var_os(PATH_VARIABLE).filter(|path| !path.is_empty()).unwrap_or(DEFAULT_PATH.into()))
    }

    /// The endpoint with this Unix socket.
    pub fn at(path: impl AsRef<Path>) -> Self {
        Self { path: path.as_ref().to_owned() }
    }

    /// Sends a request on a connection of its own, so that threads and forked processes share no state.
    pub(crate) fn request(&self, request: &Request, descriptor: Option<BorrowedFd<'_>>) -> Result<Granted, Error> {
        let connection = self.connect().map_err(|reason| Error::NoEndpoint { path: self.path.clone(), reason })?;
        // A busy endpoint refuses and closes without reading. Its refusal can be received after either error.
        match channel::send(connection.as_fd(), request, descriptor) {
            Err(error) if !is_closed(&error) => return Err(Error::Connection(error)),
            _ => {}
        }
        let receive = || channel::receive::<Answer<Addresses>>(connection.as_fd());
        let received = receive().or_else(|error| if is_closed(&error) { receive() } else { Err(error) });
        let (answer, descriptor) = received.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::Connection(io::ErrorKind::TimedOut.into()),
            _ => Error::Connection(error),
        })?;
        Ok(Granted { addresses: Result::from(answer)?, connection, descriptor })
    }

    fn connect(&self) -> io::Result<Socket> {
        let connection = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_write_timeout(Some(TIMEOUT))?;
        connection.connect(&SockAddr::unix(&self.path)?)?;
        Ok(connection)
    }
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}
