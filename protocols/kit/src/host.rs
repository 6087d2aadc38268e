//! The host's side of a protocol: a program that exchanges UDP datagrams with `dmux client --socket ADDRESS --events`.
//! That daemon, the *client*, tunnels the program's packets to the protocol's nearest router.
//!
//! The program sends bare packets. Each datagram of the client begins with a byte that says whether a packet follows,
//! or an [`Event`] in JSON.
//!
//! ```no_run
//! use dmux_kit::host::{Event, Host, Message};
//!
//! let mut host = Host::connect("127.0.0.1:6001".parse().unwrap())?;
//! loop {
//!     match host.receive(None)? {
//!         Some(Message::Event(Event::Connected | Event::PathChanged)) => host.send(b"subscribe")?,
//!         Some(Message::Packet(packet)) => println!("{}", packet.escape_ascii()),
//!         _ => {}
//!     }
//! }
//! # Ok::<(), std::io::Error>(())
//! ```

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::{MAX_DATAGRAM, is_timeout};

/// First bytes of the client's datagrams.
const PACKET: u8 = 0;
const EVENT: u8 = 1;
/// Interval of the empty datagrams from which a restarted client learns the program's address.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// A change of the path to the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Event {
    /// A router answers, for the first time or after an outage. It may not know this host.
    Connected,
    /// The host has another return path, or another router. Packets to the previous path are lost.
    PathChanged,
    /// No router answers.
    NoRouter,
    /// `dmux client` does not run. [`Host`] reports this itself.
    NoClient,
}

/// A datagram from the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    Packet(Vec<u8>),
    Event(Event),
}

impl Message {
    /// `None` for other datagrams, such as events of later releases.
    pub fn parse(datagram: &[u8]) -> Option<Self> {
        match datagram {
            [PACKET, packet @ ..] => Some(Self::Packet(packet.to_vec())),
            [EVENT, json @ ..] => serde_json::from_slice(json).ok().map(Self::Event),
            _ => None,
        }
    }
}

/// The client's datagram with a packet.
#[doc(hidden)]
pub fn packet_datagram(packet: &[u8]) -> Vec<u8> {
    [&[PACKET], packet].concat()
}

/// The client's datagram with an event.
#[doc(hidden)]
pub fn event_datagram(event: Event) -> Vec<u8> {
    [vec![EVENT], serde_json::to_vec(&event).unwrap_or_default()].concat()
}

/// A program's connection to its client.
#[derive(Debug)]
pub struct Host {
    socket: UdpSocket,
    buffer: Vec<u8>,
    next_announcement: Instant,
    /// [`Event::NoClient`] was returned, and nothing has arrived since.
    is_client_missing: bool,
}

impl Host {
    /// Connects to the address of `dmux client --socket`. The client may start later.
    pub fn connect(client: SocketAddr) -> io::Result<Self> {
        let socket = match client {
            SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
            SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
        };
        socket.connect(client)?;
        Ok(Self { socket, buffer: vec![0; MAX_DATAGRAM], next_announcement: Instant::now(), is_client_missing: false })
    }

    /// Sends a packet to the nearest router. It is lost if the client does not run.
    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        match self.socket.send(packet) {
            Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits for a packet or an event. Returns `None` after the timeout.
    pub fn receive(&mut self, timeout: Option<Duration>) -> io::Result<Option<Message>> {
        let end = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            let now = Instant::now();
            if now >= self.next_announcement {
                self.next_announcement = now + ANNOUNCE_INTERVAL;
                self.send(&[])?;
            }

            let until = end.map_or(self.next_announcement, |end| end.min(self.next_announcement));
            let message = self.receive_datagram(until.saturating_duration_since(now))?;
            if message.is_some() || end.is_some_and(|end| Instant::now() >= end) {
                return Ok(message);
            }
        }
    }

    /// Waits for one datagram. `None` after the timeout, and for a datagram that is no message.
    fn receive_datagram(&mut self, timeout: Duration) -> io::Result<Option<Message>> {
        // Sockets refuse a timeout of zero.
        self.socket.set_read_timeout(Some(timeout.max(Duration::from_micros(1))))?;
        match self.socket.recv(&mut self.buffer) {
            Ok(length) => {
                self.is_client_missing = false;
                Ok(Message::parse(&self.buffer[..length]))
            }
            // An earlier datagram has found the client's port closed.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                if self.is_client_missing {
                    return Ok(None);
                }
                self.is_client_missing = true;
                Ok(Some(Message::Event(Event::NoClient)))
            }
            Err(error) if is_timeout(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Option<Duration> = Some(Duration::from_secs(20));

    #[test]
    fn packets_and_events_arrive_and_unknown_datagrams_do_not() {
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut host = Host::connect(client.local_addr().unwrap()).unwrap();
        assert_eq!(host.receive(Some(Duration::ZERO)).unwrap(), None);
        let (length, program) = client.recv_from(&mut [0; 10]).unwrap();
        assert_eq!(length, 0, "the announcement");
        let event = event_datagram(Event::PathChanged);
        assert_eq!(event, b"\x01{\"event\":\"path_changed\"}");
        for datagram in [&b""[..], b"\x02x", b"\x01{\"event\":\"later\"}", &event, &packet_datagram(b"news")] {
            client.send_to(datagram, program).unwrap();
        }
        assert_eq!(host.receive(PATIENCE).unwrap(), Some(Message::Event(Event::PathChanged)));
        assert_eq!(host.receive(PATIENCE).unwrap(), Some(Message::Packet(b"news".to_vec())));
    }

    #[test]
    fn a_missing_client_is_reported_once() {
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        // A socket that is connected elsewhere refuses the program's datagrams, and keeps the port taken.
        client.connect(client.local_addr().unwrap()).unwrap();
        let mut host = Host::connect(client.local_addr().unwrap()).unwrap();
        assert_eq!(host.receive(PATIENCE).unwrap(), Some(Message::Event(Event::NoClient)));
        host.send(b"lost").unwrap();
        assert_eq!(host.receive(Some(Duration::from_millis(10))).unwrap(), None);
    }
}
