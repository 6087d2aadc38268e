//! The sockets of two applications at the ends of a metalink. Their packets pass the queues of the router and the endpoint.
//!
//! ```text
//!   server ─▶ dmux router --socket ─▶ gateway ═ metalink ═▶ dmux endpoint --carry ─▶ host
//! ```

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use dmux_kit::router::{Message, ReturnPath};
use dmux_lab::wait::until;
use dmux_lab_hosts::loopback::free_address;

use super::relay::{LONGEST_FRAME, bind};

/// Time for which a socket waits for a packet.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(30);
const HELLO: &[u8] = b"hello";

/// Both sockets. They must exist before the router starts, because it registers only while its application runs.
pub struct Channel {
    pub server: UdpSocket,
    pub host: UdpSocket,
}

impl Channel {
    pub fn new() -> anyhow::Result<Self> {
        let server = bind(free_address()?)?;
        let host = bind(free_address()?)?;
        host.connect(free_address()?)?;
        for socket in [&server, &host] {
            socket.set_read_timeout(Some(READ_TIMEOUT))?;
        }
        Ok(Self { server, host })
    }

    /// The link of the endpoint's `--carry`.
    pub fn endpoint_link(&self) -> io::Result<String> {
        Ok(format!("udp:{}>{}", self.host.peer_addr()?, self.host.local_addr()?))
    }

    /// Exchanges a packet, from which the server learns the path to the host, and the router the metalink's rate.
    pub fn open(&self) -> anyhow::Result<ReturnPath> {
        let (path, router) = until(PATIENCE, "a packet of the host reaches the server", || self.greet_server().ok())?;
        self.server.connect(router)?;
        until(PATIENCE, "a packet of the server reaches the host", || self.greet_host(path).ok())?;
        Ok(path)
    }

    /// Returns the path to the host, and the address of the router.
    fn greet_server(&self) -> io::Result<(ReturnPath, SocketAddr)> {
        self.host.send(HELLO)?;
        let mut buffer = [0; LONGEST_FRAME];
        loop {
            let (length, router) = self.server.recv_from(&mut buffer)?;
            if let Some(Message::Packet { path, packet }) = Message::parse(&buffer[..length])
                && packet.starts_with(HELLO)
            {
                return Ok((path, router));
            }
        }
    }

    fn greet_host(&self, path: ReturnPath) -> io::Result<()> {
        self.server.send(&path.datagram(HELLO))?;
        let mut buffer = [0; LONGEST_FRAME];
        loop {
            let length = self.host.recv(&mut buffer)?;
            if buffer[..length].starts_with(HELLO) {
                return Ok(());
            }
        }
    }
}
