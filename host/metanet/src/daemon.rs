//! The control daemon of a protocol.

use std::convert::Infallible;
use std::os::fd::AsFd;

use crate::channel;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::messages::{Call, CallKind, Grant, Refusal, Registration, Reply, Request, SocketId, User};

/// Decisions about the sockets of a protocol. No method is called for a packet. Each has two seconds for its answer.
pub trait Protocol {
    /// Admits a new socket.
    fn open(&mut self, socket: SocketId, user: User) -> Result<Grant, Refusal> {
        let _ = (socket, user);
        Ok(Grant::default())
    }

    /// Parses a local address, or chooses one if the text is empty. The endpoint refuses an address that another socket
    /// has; then this socket stays unbound, and may be bound again.
    fn bind(&mut self, socket: SocketId, address: &str) -> Result<Grant, Refusal>;

    /// Parses a remote address. The socket is bound.
    fn connect(&mut self, socket: SocketId, address: &str) -> Result<Grant, Refusal>;

    /// Releases the state of a closed socket.
    fn close(&mut self, socket: SocketId) {
        let _ = socket;
    }
}

/// A registered protocol. All its sockets end when this is dropped, or its process ends.
#[derive(Debug)]
pub struct ControlDaemon {
    connection: socket2::Socket,
}

impl ControlDaemon {
    /// Registers a protocol. Programs can open sockets from now on, which [`serve`](Self::serve) answers.
    pub fn register(endpoint: &Endpoint, registration: Registration) -> Result<Self, Error> {
        let connection = endpoint.request(&Request::Register(registration), None)?.connection;
        connection.set_read_timeout(None).map_err(Error::Connection)?;
        Ok(Self { connection })
    }

    /// Answers calls until the endpoint stops.
    pub fn serve(self, protocol: &mut impl Protocol) -> Result<Infallible, Error> {
        loop {
            let (Call { id, socket, kind }, _) =
                channel::receive(self.connection.as_fd()).map_err(Error::Connection)?;
            let answer = match kind {
                CallKind::Open { user } => protocol.open(socket, user),
                CallKind::Bind { address } => protocol.bind(socket, &address),
                CallKind::Connect { address } => protocol.connect(socket, &address),
                CallKind::Close => {
                    protocol.close(socket);
                    continue;
                }
            };
            let reply = Reply { id, answer: answer.into() };
            channel::send(self.connection.as_fd(), &reply, None).map_err(Error::Connection)?;
        }
    }
}
