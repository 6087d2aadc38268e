//! Helpers for the UDP sockets of routers and hosts. Their loops never wait for a socket to take a datagram: they call
//! `try_send`, and treat a failure as a loss.

use std::io;
use std::net::SocketAddrV4;

use tokio::net::UdpSocket;

/// Requested size of receive buffers; the system may grant less.
const RECEIVE_BUFFER: usize = 4 << 20;
/// Length of a buffer that takes any datagram.
pub const MAX_DATAGRAM: usize = 65_535;
/// Maximum number of datagrams that are read from one socket before the others get their turn.
pub const MAX_BATCH: usize = 32;

/// Binds a socket with a large receive buffer. It waits until tokio has seen the socket writable, because `try_send`
/// fails before that.
pub async fn bind(address: SocketAddrV4) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address).await?;
    // A refusal is no error, because the room only reduces loss under load.
    let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER);
    socket.writable().await?;
    Ok(socket)
}

/// Logs a datagram that was not sent. Its loss is like any other in the network.
pub fn log_loss(result: io::Result<usize>) {
    if let Err(error) = result {
        tracing::debug!(%error, "a packet was not sent");
    }
}
