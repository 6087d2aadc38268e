//! The listener for controllers: connections with or without TLS, up to a maximum number.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::{Connected, TcpConnectInfo};

/// Maximum open connections. Further ones are closed as soon as they are accepted.
pub const MAX_CONNECTIONS: usize = 256;

/// The server's certificate and key, and the CA for client certificates.
pub use dmux_tls::TlsIdentity as Tls;

/// A socket for controllers.
#[derive(Debug)]
pub struct Listener {
    pub socket: TcpListener,
    /// If set, it admits only users of this machine: root, the switch's own user, and the members of this group.
    pub group: Option<String>,
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        Self { socket, group: None }
    }
}

fn is_admitted(stream: &TcpStream, group: &str) -> bool {
    let (Ok(client), Ok(server)) = (stream.peer_addr(), stream.local_addr()) else { return false };
    dmux_kernel::local_user::is_admitted(client, server, group)
}

/// The connections of a listener, at most [`MAX_CONNECTIONS`] at once.
pub(crate) fn connections(Listener { socket, group }: Listener) -> impl Stream<Item = io::Result<Connection>> {
    let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    TcpListenerStream::new(socket).filter_map(move |accepted| {
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => return Some(Err(error)),
        };
        if group.as_ref().is_some_and(|group| !is_admitted(&stream, group)) {
            tracing::debug!("the connection of a user outside the group was closed");
            return None;
        }
        let Ok(permit) = Arc::clone(&room).try_acquire_owned() else {
            tracing::warn!("{MAX_CONNECTIONS} connections are open, which is the maximum: a further one was closed");
            return None;
        };
        // Disables Nagle's algorithm, because messages are small in both directions and each delay costs a round trip.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "Nagle's algorithm cannot be disabled on a connection");
        }
        Some(Ok(Connection { stream, _permit: permit }))
    })
}

/// A connection that counts towards [`MAX_CONNECTIONS`] until it is dropped.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    /// The client's IP address.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        self.stream.peer_addr().ok().map(|address| address.ip())
    }
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
