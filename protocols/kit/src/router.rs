//! The router's side of a protocol: a program that exchanges UDP datagrams with `dmux router --socket ADDRESS`, with or
//! without `--events`. That daemon registers the router at a *gateway*, the switch of dmux that passes it the packets
//! of hosts.
//!
//! ```no_run
//! use dmux_kit::router::{Message, Router};
//!
//! let mut router = Router::bind("127.0.0.1:6000".parse().unwrap())?;
//! loop {
//!     if let Some(Message::Packet { path, packet }) = router.receive(None)? {
//!         router.send(&path, &packet)?;
//!     }
//! }
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! Each datagram begins with a [`ReturnPath`]. A path of zeros leads to no host, and marks the other kinds:
//!
//! ```text
//!  a packet, in both directions   path │ packet
//!  an event, from dmux router     zeros │ JSON
//!  a request for copies           zeros │ number of paths (1) │ paths │ packet
//!  a problem                      zeros │ 0 │ severity (1) │ text
//!  a probe, from dmux router      zeros │ 0
//! ```
//!
//! Requests for copies and problems go only to `dmux router`. A probe needs no answer: an ICMP "port unreachable" for
//! it tells `dmux router` that the program does not run.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::{MAX_DATAGRAM, is_timeout};

/// Length of a return path.
pub const PATH_LEN: usize = 22;
/// The return path in front of events, which leads nowhere.
const NO_PATH: [u8; PATH_LEN] = [0; PATH_LEN];
/// Offsets in a return path: of the flags of dmux's tunnel header (the shim), and of the origin header, which begins
/// with the host's IPv4 address (docs/reference/formats.md).
const FLAGS: usize = 7;
const ORIGIN: usize = 14;
/// The flag which says that the origin header names a metalink instead of an address.
const METALINK_FLAG: u8 = 1;
/// The severities of a problem.
const WARNING: u8 = 1;
const CRITICAL: u8 = 2;
/// What a problem has in the place where a request for copies has its number of paths.
const NO_COPIES: u8 = 0;
/// Peers in one datagram, which then has less than 8,000 bytes.
const PEERS_PER_PAGE: usize = 32;

/// The return path to a host: the bytes by which `dmux router` reaches it through a gateway. Any router of the protocol
/// can send on it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReturnPath(#[serde(with = "hex")] pub [u8; PATH_LEN]);

impl ReturnPath {
    /// The datagram that makes `dmux router` send a packet to the host.
    pub fn datagram(&self, packet: &[u8]) -> Vec<u8> {
        [&self.0, packet].concat()
    }

    /// The host's public IPv4 address, which the hosts behind one NAT share. `None` for a host on a metalink, which is
    /// a virtual link on the gateway's own LAN.
    pub fn address(&self) -> Option<Ipv4Addr> {
        if self.0[FLAGS] & METALINK_FLAG != 0 {
            return None;
        }
        self.0[ORIGIN..].first_chunk::<4>().copied().map(Ipv4Addr::from)
    }
}

/// The datagrams that make `dmux router` send a copy of a packet on each path. It sends the copies for consecutive
/// paths through one gateway with one system call; sorted paths are in this order.
pub fn copy_requests<'a>(paths: &'a [ReturnPath], packet: &'a [u8]) -> impl Iterator<Item = Vec<u8>> + 'a {
    paths.chunks(u8::MAX.into()).map(|paths| {
        let mut datagram = Vec::with_capacity((paths.len() + 1) * PATH_LEN + 1 + packet.len());
        datagram.extend_from_slice(&NO_PATH);
        datagram.push(paths.len() as u8);
        paths.iter().for_each(|path| datagram.extend_from_slice(&path.0));
        datagram.extend_from_slice(packet);
        datagram
    })
}

/// The paths and the packet in one of the [`copy_requests`].
#[doc(hidden)]
pub fn parse_copy_request(datagram: &[u8]) -> Option<(&[[u8; PATH_LEN]], &[u8])> {
    let (count, rest) = datagram.strip_prefix(&NO_PATH)?.split_first()?;
    let (paths, packet) = rest.split_at_checked(usize::from(*count) * PATH_LEN)?;
    Some((paths.as_chunks().0, packet))
}

impl fmt::Debug for ReturnPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::text(&self.0))
    }
}

/// A problem of a router's program, which the cluster's `dmux status` shows.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The cause and the remedy. The first 256 bytes are shown.
    pub text: String,
    /// Whether hosts suffer from it. `dmux status` then shows it as critical, and otherwise as a warning.
    pub affects_clients: bool,
}

impl Problem {
    /// Time after which a problem has ended unless it is reported again.
    pub const LIFETIME: Duration = Duration::from_secs(5);

    pub fn new(text: impl Into<String>, affects_clients: bool) -> Self {
        Self { text: text.into(), affects_clients }
    }

    /// The datagram for `dmux router`. To earlier releases it is a request for no copies.
    pub fn datagram(&self) -> Vec<u8> {
        let severity = if self.affects_clients { CRITICAL } else { WARNING };
        [&NO_PATH[..], &[NO_COPIES, severity], self.text.as_bytes()].concat()
    }

    /// The problem in such a datagram.
    pub fn parse(datagram: &[u8]) -> Option<Self> {
        let [NO_COPIES, severity @ (WARNING | CRITICAL), text @ ..] = datagram.strip_prefix(&NO_PATH)? else {
            return None;
        };
        Some(Self::new(String::from_utf8_lossy(text), *severity == CRITICAL))
    }
}

/// Another registered router of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Peer {
    pub address: Ipv4Addr,
    /// UDP port of its `dmux router`.
    pub port: u16,
    /// The number of the organisation that runs it.
    pub provider: u32,
    /// Id of its gateway.
    pub gateway: u16,
    /// Round trip from this router's gateway, in µs; `None` until it is measured.
    pub distance_us: Option<u32>,
    /// Whether its gateway answers this router's.
    pub reachable: bool,
    /// It gets no new hosts.
    pub draining: bool,
    /// The Ed25519 key of its certificate.
    #[serde(with = "hex")]
    pub public_key: [u8; 32],
}

impl Peer {
    /// A reachable peer at an unknown distance.
    #[doc(hidden)]
    pub fn new(address: Ipv4Addr, port: u16, provider: u32, gateway: u16, public_key: [u8; 32]) -> Self {
        Self { address, port, provider, gateway, distance_us: None, reachable: true, draining: false, public_key }
    }
}

/// An event of `dmux router --events`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Event {
    /// The host at this path is still there.
    Alive { path: ReturnPath },
    /// The host that had the path `old` has the path `new`.
    Moved { old: ReturnPath, new: ReturnPath },
    /// Peers from number `offset` on, of `total`. [`Router`] returns whole lists, and only those that differ from the
    /// last.
    Peers { protocol: u16, offset: usize, total: usize, peers: Vec<Peer> },
}

impl Event {
    /// The datagram of `dmux router` with this event.
    #[doc(hidden)]
    pub fn datagram(&self) -> Vec<u8> {
        ReturnPath(NO_PATH).datagram(&serde_json::to_vec(self).unwrap_or_default())
    }

    /// The events that carry a list of peers.
    #[doc(hidden)]
    pub fn pages(protocol: u16, peers: &[Peer]) -> impl Iterator<Item = Self> {
        let total = peers.len();
        // An empty list also has one page.
        (0..total.max(1)).step_by(PEERS_PER_PAGE).map(move |offset| {
            let peers = peers[offset..total.min(offset + PEERS_PER_PAGE)].to_vec();
            Self::Peers { protocol, offset, total, peers }
        })
    }
}

/// A datagram from `dmux router`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    Packet { path: ReturnPath, packet: Vec<u8> },
    Event(Event),
}

impl Message {
    /// `None` for other datagrams: probes, and events of later releases.
    pub fn parse(datagram: &[u8]) -> Option<Self> {
        match datagram.split_first_chunk()? {
            (&NO_PATH, json) => serde_json::from_slice(json).ok().map(Self::Event),
            (path, packet) => Some(Self::Packet { path: ReturnPath(*path), packet: packet.to_vec() }),
        }
    }
}

/// Joins the pages of lists of peers, for programs with sockets of their own.
#[derive(Debug, Default)]
pub struct PeerLists {
    /// The last complete list of each protocol.
    whole: BTreeMap<u16, Vec<Peer>>,
    /// The peers in the pages that have arrived of the next list.
    partial: Vec<Peer>,
}

impl PeerLists {
    /// Takes each message from `dmux router`. A page of peers is kept, and the last page yields the whole list, if that
    /// has changed. All other messages are returned as they are.
    pub fn join(&mut self, message: Message) -> Option<Message> {
        let Message::Event(Event::Peers { protocol, offset, total, peers }) = message else { return Some(message) };
        if offset != self.partial.len() {
            self.partial.clear();
            // A page was lost. The list is repeated.
            if offset != 0 {
                return None;
            }
        }

        self.partial.extend(peers);
        if self.partial.len() < total {
            return None;
        }

        let peers = std::mem::take(&mut self.partial);
        let before = self.whole.insert(protocol, peers.clone());
        if before.as_ref() == Some(&peers) {
            return None;
        }
        Some(Message::Event(Event::Peers { protocol, offset: 0, total, peers }))
    }
}

/// A program's connection to `dmux router`.
#[derive(Debug)]
pub struct Router {
    socket: UdpSocket,
    /// Address of `dmux router`, once it has sent a datagram.
    daemon: Option<SocketAddr>,
    buffer: Vec<u8>,
    peers: PeerLists,
}

impl Router {
    /// Listens at the address of `dmux router --socket`. That daemon probes the socket, and is registered at its
    /// gateway only while the socket is open.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address)?;
        Ok(Self { socket, daemon: None, buffer: vec![0; MAX_DATAGRAM], peers: PeerLists::default() })
    }

    /// Sends a packet to a host. It is lost if `dmux router` has sent nothing yet.
    pub fn send(&self, path: &ReturnPath, packet: &[u8]) -> io::Result<()> {
        let Some(daemon) = self.daemon else { return Ok(()) };
        self.socket.send_to(&path.datagram(packet), daemon).map(drop)
    }

    /// Sends a packet to many hosts, in less time than [`send`](Self::send) takes for each.
    pub fn send_to_all(&self, paths: &[ReturnPath], packet: &[u8]) -> io::Result<()> {
        let Some(daemon) = self.daemon else { return Ok(()) };
        copy_requests(paths, packet).try_for_each(|datagram| self.socket.send_to(&datagram, daemon).map(drop))
    }

    /// Reports a problem. Repeat this every second while it lasts.
    pub fn report(&self, problem: &Problem) -> io::Result<()> {
        let Some(daemon) = self.daemon else { return Ok(()) };
        self.socket.send_to(&problem.datagram(), daemon).map(drop)
    }

    /// Waits for a packet or an event. Returns `None` after the timeout.
    pub fn receive(&mut self, timeout: Option<Duration>) -> io::Result<Option<Message>> {
        let end = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            // Sockets refuse a timeout of zero.
            let rest = end.map(|end| end.saturating_duration_since(Instant::now()).max(Duration::from_micros(1)));
            self.socket.set_read_timeout(rest)?;
            let (length, from) = match self.socket.recv_from(&mut self.buffer) {
                Err(error) if is_timeout(&error) => return Ok(None),
                received => received?,
            };

            if let Some(message) = Message::parse(&self.buffer[..length]) {
                self.daemon = Some(from);
                if let Some(message) = self.peers.join(message) {
                    return Ok(Some(message));
                }
            }
        }
    }
}

/// Byte arrays as hexadecimal text.
mod hex {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn text(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&text(bytes))
    }

    pub fn deserialize<'a, D: Deserializer<'a>, const N: usize>(deserializer: D) -> Result<[u8; N], D::Error> {
        let text = String::deserialize(deserializer)?;
        let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
        let bytes: Option<Vec<_>> = (0..text.len()).step_by(2).map(byte).collect();
        bytes.and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| D::Error::custom(format!("not {N} bytes in hex")))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn peers(count: u32) -> Vec<Peer> {
        let longest = |n| Peer::new(Ipv4Addr::from(u32::MAX - n), u16::MAX, u32::MAX, u16::MAX, [7; 32]);
        (0..count).map(|n| Peer { distance_us: Some(u32::MAX), ..longest(n) }).collect()
    }

    fn joined(lists: &mut PeerLists, pages: impl Iterator<Item = Event>) -> Vec<Vec<Peer>> {
        let datagrams = pages.map(|page| page.datagram()).inspect(|datagram| assert!(datagram.len() < 8000));
        let messages = datagrams.filter_map(|datagram| lists.join(Message::parse(&datagram).unwrap()));
        let list = |message| if let Message::Event(Event::Peers { peers, .. }) = message { peers } else { panic!() };
        messages.map(list).collect()
    }

    #[test]
    fn a_list_of_peers_is_returned_when_it_is_whole_and_has_changed() {
        let mut lists = PeerLists::default();
        for count in [0, 1, 32, 33, 100, 0] {
            let peers = peers(count);
            assert_eq!(joined(&mut lists, Event::pages(253, &peers)), std::slice::from_ref(&peers));
            assert!(joined(&mut lists, Event::pages(253, &peers)).is_empty());
        }
        let peers = peers(100);
        for lost in 0..4 {
            let pages = Event::pages(253, &peers).enumerate().filter(|(n, _)| *n != lost).map(|(_, page)| page);
            assert!(joined(&mut PeerLists::default(), pages).is_empty());
        }
        assert!(joined(&mut lists, Event::pages(253, &peers).take(2)).is_empty());
        assert_eq!(joined(&mut lists, Event::pages(253, &peers)), std::slice::from_ref(&peers));
    }

    #[test]
    fn a_router_answers_on_the_path_of_a_packet_and_skips_probes() {
        let mut router = Router::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        assert_eq!(router.receive(Some(Duration::ZERO)).unwrap(), None);
        let daemon = UdpSocket::bind("127.0.0.1:0").unwrap();
        daemon.connect(router.socket.local_addr().unwrap()).unwrap();
        let path = ReturnPath([9; PATH_LEN]);
        for datagram in [vec![0; PATH_LEN + 1], vec![9; 3], Event::Alive { path }.datagram(), path.datagram(b"hi")] {
            daemon.send(&datagram).unwrap();
        }
        assert_eq!(router.receive(None).unwrap(), Some(Message::Event(Event::Alive { path })));
        assert_eq!(router.receive(None).unwrap(), Some(Message::Packet { path, packet: b"hi".to_vec() }));
        router.send(&path, b"ho").unwrap();
        let mut buffer = [0; 100];
        let length = daemon.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..length], path.datagram(b"ho"));
    }

    proptest! {
        #[test]
        fn only_44_digits_are_a_path(text in "[0-9a-fé+]{40,46}") {
            let json = format!(r#"{{"event":"alive","path":"{text}"}}"#);
            let parsed = Message::parse(&ReturnPath(NO_PATH).datagram(json.as_bytes()));
            prop_assert!(parsed.is_none() || text.len() == 2 * PATH_LEN);
        }
    }
}
