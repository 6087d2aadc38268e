//! The clients of the sabotaged networks. Each makes one attempt from the caller's namespace, which succeeds with the
//! first byte of an answer.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Sends a request on a new connection.
pub fn ask_by_tcp(to: SocketAddr, request: &[u8]) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, ANSWER_WITHIN)?;
    stream.set_read_timeout(Some(ANSWER_WITHIN))?;
    stream.write_all(request)?;
    stream.read_exact(&mut [0])
}

/// Sends a datagram from a new port.
pub fn ask_by_udp(to: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.set_read_timeout(Some(ANSWER_WITHIN))?;
    socket.connect(to)?;
    socket.send(b"?")?;
    socket.recv(&mut [0]).map(drop)
}
