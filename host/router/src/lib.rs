//! The IPvN router adaptor: registers at the registration address, sends keepalives, de-tunnels packets and returns
//! answers through the gateway that they came from (IPdmux §III).
//!
//! ```text
//!  transport ──datagram──▶ RouterCore (pure) ──Action::Send──▶ transport
//!      │                        ▲   └──────────Action::Tell──▶ events
//!      │ forward packets        │ tick
//!      └──▶ Sink ──answers──▶ Pacing (pure; queues those to metalinks) ──▶ transport
//! ```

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
use dmux_wire::{GatewayId, Origin, ProtocolId, ProviderId, Shim, ShimKind};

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

/// Configuration of a router.
#[derive(Debug, Clone, Copy)]
pub struct RouterConfig {
    /// The registration address and port.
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

/// An output of the core.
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
    /// The router is suppressed because it flapped (flap dampening): it gets no clients for at least this long.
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

/// The gateway's address and port, and the payload after them ([`ReturnPath::addressed`]); `None` unless the payload is
/// a return.
fn split_addressed(bytes: &[u8]) -> Option<(SocketAddrV4, Datagram<'_>, &[u8])> {
    let ([a, b, c, d, port @ ..], payload) = bytes.split_first_chunk::<GATEWAY_LEN>()?;
    let datagram = Datagram::parse(payload).ok().filter(|datagram| datagram.shim.kind == ShimKind::Return)?;
    let gateway = SocketAddrV4::new(Ipv4Addr::new(*a, *b, *c, *d), u16::from_be_bytes(*port));
    Some((gateway, datagram, payload))
}

#[cfg(test)]
mod tests;
