//! MDP, a minimal datagram protocol: addresses, ports and a checksum. It is the example of `docs/guide/protocols.md`.
//!
//! This file is the library for programs. `daemon.rs` is the control daemon, `main.rs` the command `mdp`.
//! The *endpoint* is the daemon `dmux endpoint`, which moves the packets of all sockets on a host.
//!
//! ```text
//!  0         1   2        4          6                         12       18
//!  │ version │ 0 │ length │ checksum │ destination: host, port │ source │ data
//! ```

pub mod daemon;

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, RawFd};
use std::{fmt, str};

use dmux_metanet::{Endpoint, MAX_PACKET};
use dmux_wire::checksum::Sum;

/// The name by which programs open sockets.
pub const NAME: &str = "mdp";
pub const VERSION: u8 = 1;
/// Length of the header.
pub const HEADER: usize = 18;
/// Maximum length of a datagram's data.
pub const MAX_DATA: usize = MAX_PACKET - HEADER;
/// The places of the header's fields.
const LENGTH: usize = 2;
const CHECKSUM: usize = 4;
const DESTINATION: usize = 6;
const SOURCE: usize = 12;

/// The address of a socket, written `HOST:PORT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub host: u32,
    pub port: u16,
}

impl Address {
    fn to_bytes(self) -> [u8; 6] {
        let [a, b, c, d] = self.host.to_be_bytes();
        let [e, f] = self.port.to_be_bytes();
        [a, b, c, d, e, f]
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, d, e, f] = *bytes.first_chunk()?;
        Some(Self { host: u32::from_be_bytes([a, b, c, d]), port: u16::from_be_bytes([e, f]) })
    }

    /// The destination and the source of a packet.
    pub fn of_packet(packet: &[u8]) -> Option<(Self, Self)> {
        let destination = Self::from_bytes(packet.get(DESTINATION..)?)?;
        let source = Self::from_bytes(packet.get(SOURCE..)?)?;
        Some((destination, source))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl str::FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((host, port)) = text.split_once(':')
            && let Ok(host) = host.parse()
            && let Ok(port) = port.parse()
        {
            return Ok(Self { host, port });
        }
        Err(format!("{text:?} is no address: write HOST:PORT, as in 7:5000"))
    }
}

/// The header of a datagram.
pub fn header(from: Address, to: Address, data: &[u8]) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[0] = VERSION;
    header[LENGTH..CHECKSUM].copy_from_slice(&((HEADER + data.len()) as u16).to_be_bytes());
    header[DESTINATION..SOURCE].copy_from_slice(&to.to_bytes());
    header[SOURCE..].copy_from_slice(&from.to_bytes());
    let checksum = Sum::default().bytes(&header).bytes(data).finish();
    header[CHECKSUM..DESTINATION].copy_from_slice(&checksum.to_be_bytes());
    header
}

/// A bound socket, like `std::net::UdpSocket`.
#[derive(Debug)]
pub struct Socket {
    /// The socket of whole packets, for `connect`, timeouts and non-blocking use.
    pub packets: dmux_metanet::Socket,
    pub local: Address,
}

impl Socket {
    /// Opens a socket with this port of the host; 0 takes a free one. `protocol` is usually [`NAME`].
    pub fn bind(endpoint: &Endpoint, protocol: &str, port: u16) -> io::Result<Self> {
        let packets = dmux_metanet::Socket::open(endpoint, protocol)?;
        let local = Address::from_bytes(&packets.bind(&port.to_string())?.bytes);
        Ok(Self { packets, local: local.ok_or_else(|| io::Error::other(format!("{protocol} is not MDP")))? })
    }

    /// Sends one datagram.
    pub fn send_to(&self, data: &[u8], to: Address) -> io::Result<()> {
        self.packets.send_vectored(&[IoSlice::new(&header(self.local, to, data)), IoSlice::new(data)]).map(drop)
    }

    /// The length and the sender of the next intact datagram.
    pub fn recv_from(&self, data: &mut [u8; MAX_DATA]) -> io::Result<(usize, Address)> {
        let mut header = [0; HEADER];
        loop {
            let received = self.packets.recv_vectored(&mut [IoSliceMut::new(&mut header), IoSliceMut::new(data)])?;
            // The header has the length, because Ethernet pads short frames.
            let length = usize::from(u16::from_be_bytes([header[LENGTH], header[LENGTH + 1]]));
            if header[0] != VERSION || !(HEADER..=received).contains(&length) {
                continue;
            }

            let data_len = length - HEADER;
            let is_intact = Sum::default().bytes(&header).bytes(&data[..data_len]).finish() == 0;
            if is_intact && let Some((_, from)) = Address::of_packet(&header) {
                return Ok((data_len, from));
            }
        }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.packets.as_raw_fd()
    }
}
