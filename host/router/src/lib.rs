//! The protocol router, which `dmux router` runs (the IPvN router adaptor of IPdmux §III). It registers at a gateway,
//! sends keepalives, de-tunnels the packets of its clients, and returns answers through the gateway that they came
//! from.
//!
//! This crate is not for direct use: depend on `dmux-host`.
//!
//! ```text
//!  transport ──datagram──▶ RouterCore (pure) ──Action::Send──▶ transport
//!      │                        ▲   └──────────Action::Tell──▶ events
//!      │ forward packets        │ tick
//!      └──▶ Sink ──answers──▶ Pacing (pure; queues those to metalinks) ──▶ transport
//! ```
//!
//! A *sink* is what the router does with its clients' packets. A client's *origin* is its address and port, or its
//! metalink, as the gateway sees it. Its *return path* (`way` in released names) adds the gateway and the shim. *Peers*
//! are other protocol routers.
//!
//! A *gateway* is a P4 switch with its controller, which passes packets between clients and routers. The *shim* is the
//! header before each tunnelled packet; it names the protocol and the *provider*, an organisation that runs routers. A
//! *metalink* is a virtual link with a reserved rate between a gateway and a host on its LAN.
//!
//! | module | content |
//! | --- | --- |
//! | `daemon` | the loop that connects the transport, the state machines and the sink |
//! | `core`, `sequence` | registration and keepalives, and the sequence numbers of their messages (pure) |
//! | `peer_list` | the gateway's list of the protocol's other routers (pure) |
//! | `pacing` | queues for the answers to clients on metalinks (pure) |
//! | `sink` | the trait of sinks, and simple ones |
//! | `socket` | the sink that passes packets to an application |
//! | `ipv6` | the sink that passes IPv6 packets to the kernel, and assigns prefixes to clients |
//! | `encryption`, `relay` | the encryption in front of a sink, and the return paths of encrypted clients for peers |
//! | `udp_transport`, `metalink` | transports: a UDP socket, and the router's own metalinks beside it |
//! | `masquerade` | NAT and forwarding on a machine that has no prefix for its clients |
//! | `status`, `denials` | the router's status, and the reasons for dropped packets in it |
//! | `compat` | traits that released types must keep |

mod compat;
mod core;
mod daemon;
pub mod denials;
mod encryption;
pub mod ipv6;
pub mod masquerade;
pub mod metalink;
mod pacing;
mod peer_list;
mod relay;
mod sequence;
mod sink;
mod socket;
pub mod status;
mod udp_transport;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_wire::control::RefusalCode;
use dmux_wire::frame::Datagram;
use dmux_wire::{GatewayId, ORIGIN_LEN, Origin, ProtocolId, ProviderId, SHIM_LEN, Shim, ShimKind};

pub use self::core::RouterCore;
pub use daemon::{RouterDaemon, Stats};
pub use dmux_host_base::retry_policy::RetryPolicy;
pub use dmux_host_base::transport::{FrameTransport, Transport};
pub use dmux_wire::Now;
pub use encryption::{EncryptedSink, RouterEncryption};
#[doc(hidden)]
pub use peer_list::PeersByProtocol;
pub use sink::{Count, Echo, EchoAny, Outgoing, Sink};
pub use socket::{SocketSink, WAY_LEN};
pub use udp_transport::UdpTransport;

/// Length of a gateway's address and port.
const GATEWAY_LEN: usize = 6;
/// Length of the shim and the origin header, which precede each packet between a router and a gateway.
const TUNNEL_HEADERS_LEN: usize = SHIM_LEN + ORIGIN_LEN;
/// The protocol number of IPv6.
const IPV6: ProtocolId = ProtocolId(41);

/// Configuration of a router.
#[derive(Debug, Clone, Copy)]
pub struct RouterConfig {
    /// The anycast address and port at which routers register.
    pub registration: SocketAddrV4,
    /// The router's own address and port.
    pub router: SocketAddrV4,
    /// The router's protocol.
    pub protocol: ProtocolId,
    /// The router's provider.
    pub provider: ProviderId,
    /// Share of clients, relative to the weights of equally near routers.
    pub weight: u16,
    /// Requested maximum interval of keepalives; `None` leaves it to the gateway.
    pub keepalive: Option<Duration>,
    /// Retry intervals and timeouts.
    pub timers: RetryPolicy,
}

/// An output of a [`RouterCore`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a UDP datagram with this payload from the router's address and port.
    Send {
        to: SocketAddrV4,
        /// Shim and control message.
        bytes: Vec<u8>,
    },
    /// Report this event to the user of the router.
    Tell(Event),
}

/// Events of a router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The registration is accepted.
    Registered {
        /// The gateway that receives the keepalives.
        gateway: GatewayId,
        keepalive: Duration,
        /// Silence after which the registration expires.
        expires_after: Duration,
    },
    /// The router is suppressed because its registration changed too often (flap dampening): it gets no clients for at
    /// least this long.
    Held {
        /// Remaining time.
        remaining: Duration,
    },
    /// Another gateway receives the keepalives now.
    Moved {
        /// The previous gateway.
        from: GatewayId,
        /// The current gateway.
        to: GatewayId,
    },
    /// A request was refused.
    Refused {
        /// Reason, for programs.
        code: RefusalCode,
        /// Reason, for people. From the network, but printable.
        text: String,
        /// Pause before the next request.
        retry_after: Duration,
    },
    /// No gateway answers: keepalives for the lifetime of a registration, or registrations for some seconds. Repeated
    /// every ten minutes; the router continues to register.
    Silence,
    /// The gateway has no such registration (it may have expired): the router registers again.
    Forgotten,
    /// The router has stopped. An unconfirmed registration will expire.
    Left {
        /// Whether the deregistration was answered.
        confirmed: bool,
    },
}

/// A de-tunnelled packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery<'a> {
    /// The gateway's address and port.
    pub gateway: SocketAddrV4,
    pub shim: Shim,
    /// The client, as the gateway sees it.
    pub origin: Origin,
    /// The packet without its tunnel headers.
    pub packet: &'a [u8],
}

impl Delivery<'_> {
    /// The payload of the UDP datagram to [`gateway`](Self::gateway) that carries `packet` to the client.
    pub fn answer(&self, packet: &[u8]) -> Vec<u8> {
        self.way().answer(packet)
    }

    /// The return path to the client, for this and later packets.
    pub fn way(&self) -> ReturnPath {
        ReturnPath { gateway: self.gateway, shim: self.shim, origin: self.origin }
    }
}

/// The return path to a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReturnPath {
    /// The gateway's address and port.
    pub gateway: SocketAddrV4,
    pub shim: Shim,
    /// The client, as the gateway sees it.
    pub origin: Origin,
}

impl ReturnPath {
    /// The payload of the UDP datagram to [`gateway`](Self::gateway) that carries `packet` to the client.
    pub fn answer(&self, packet: &[u8]) -> Vec<u8> {
        let shim = Shim { kind: ShimKind::Return, ..self.shim };
        Datagram { shim, origin: Some(self.origin), payload: packet }.to_vec()
    }

    /// The gateway's address and port, followed by the payload of [`answer`](Self::answer). Local programs pass these
    /// bytes to the router to send the packet.
    fn addressed(&self, packet: &[u8]) -> Vec<u8> {
        [&self.gateway.ip().octets()[..], &self.gateway.port().to_be_bytes(), &self.answer(packet)].concat()
    }
}

/// The parts of the bytes that [`ReturnPath::addressed`] makes.
struct Addressed<'a> {
    gateway: SocketAddrV4,
    /// The payload of the UDP datagram to the gateway.
    payload: &'a [u8],
    /// The same payload, parsed.
    datagram: Datagram<'a>,
}

impl<'a> Addressed<'a> {
    /// `None` unless the payload has the shim of a packet that returns to a client.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (address, rest) = bytes.split_first_chunk::<4>()?;
        let (port, payload) = rest.split_first_chunk()?;
        let gateway = SocketAddrV4::new(Ipv4Addr::from(*address), u16::from_be_bytes(*port));

        let datagram = Datagram::parse(payload).ok()?;
        if datagram.shim.kind != ShimKind::Return {
            return None;
        }
        Some(Self { gateway, payload, datagram })
    }
}

#[cfg(test)]
mod tests;
