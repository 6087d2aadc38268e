//! The trait of sinks, which receive the packets that a protocol router de-tunnels, and three simple sinks.
//!
//! `daemon.rs` calls a sink in two directions:
//!
//! ```text
//!  from a client:  packet ──▶ at most one answer                        flush, after each batch
//!  to a client:    unfinished ──▶ the router's queues ──▶ finish ──▶ sent        too_long, if the path refuses it
//! ```
//!
//! A sink of an application needs only [`Sink::packet`], and [`Sink::outgoing`] if it sends by itself. The hidden
//! methods serve ECN and the encryption. A client's *origin* is its address as the gateway sees it.

use std::io;
use std::net::{Ipv6Addr, SocketAddrV4};
use std::sync::LazyLock;

use dmux_host_base::ecn::{Ecn, decapsulate};
use dmux_host_encryption::RouterEncryptionStatus;
use dmux_kit::router::Problem;
use dmux_wire::{Origin, ipv6};
use tokio::sync::watch;

use super::Delivery;
use crate::denials::Denials;

/// Receiver of de-tunnelled packets.
pub trait Sink: Send {
    /// Handles a packet from a client. A returned packet is sent back to the client. Must not block, and must not panic
    /// on any input, because packets come from the network.
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>>;

    /// As [`packet`](Self::packet), for an IPv6 packet whose datagram had this ECN field.
    #[doc(hidden)]
    fn packet_with_ecn(&mut self, delivery: &Delivery<'_>, outer: Ecn) -> Option<Vec<u8>> {
        let packet = decapsulate(delivery.packet, outer)?;
        self.packet(&Delivery { packet: &packet, ..*delivery })
    }

    /// As [`packet_with_ecn`](Self::packet_with_ecn), for a decrypted packet. The origin of the delivery names its session,
    /// and `client` is the origin that the gateway has named.
    #[doc(hidden)]
    fn packet_of_session(&mut self, delivery: &Delivery<'_>, outer: Ecn, _client: Origin) -> Option<Vec<u8>> {
        self.packet_with_ecn(delivery, outer)
    }

    /// Called after all packets that arrived together: buffered packets must go out now.
    fn flush(&mut self) {}

    /// Packets to a client that answer none of its own. Must be cancel safe.
    fn outgoing(&mut self) -> impl Future<Output = io::Result<Outgoing>> + Send
    where
        Self: Sized,
    {
        std::future::pending()
    }

    /// As [`outgoing`](Self::outgoing), but before the last step, so that the router can queue, mark and drop packets while
    /// they are in the clear. Must be cancel safe.
    #[doc(hidden)]
    fn unfinished(&mut self) -> impl Future<Output = io::Result<Unfinished>> + Send
    where
        Self: Sized,
    {
        async { Ok(Unfinished { outgoing: self.outgoing().await?, content: Content::Data }) }
    }

    /// The ECN field for the datagrams of data from [`unfinished`](Self::unfinished).
    #[doc(hidden)]
    fn outer_ecn(&self, _data: &Outgoing) -> Ecn {
        Ecn::NotEct
    }

    /// The last step for data from [`unfinished`](Self::unfinished), just before it is sent. `None` drops it.
    #[doc(hidden)]
    fn finish(&mut self, data: Outgoing) -> Option<Outgoing> {
        Some(data)
    }

    /// An outgoing payload was dropped because it exceeds the path's maximum, `longest` bytes.
    fn too_long(&mut self, _longest: usize) {}

    /// For a sink that can fail: the reason why it cannot serve clients, or `None` while it can. During an outage the
    /// router answers no checks of gateways, and it deregisters if the outage lasts.
    fn outage(&self) -> Option<watch::Receiver<Option<String>>> {
        None
    }

    /// A problem for the cluster's `dmux status`. The router keeps its clients.
    fn problem(&self) -> Option<&Problem> {
        None
    }

    /// The dropped packets, if the sink filters them.
    #[doc(hidden)]
    fn denials(&self) -> Option<Denials> {
        None
    }

    /// The state of the encryption, if the sink encrypts packets.
    fn encryption(&self) -> Option<RouterEncryptionStatus> {
        None
    }
}

/// Packets for one client, as payloads of UDP datagrams ([`ReturnPath::answer`](super::ReturnPath::answer)).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// Address and port of the gateway that forwards them.
    pub gateway: SocketAddrV4,
    /// The concatenated payloads.
    pub payloads: Vec<u8>,
    /// Length of each payload except the last, which may be shorter.
    pub length: usize,
}

impl Outgoing {
    /// A batch of one payload.
    pub(crate) fn single(gateway: SocketAddrV4, payload: Vec<u8>) -> Self {
        Self { gateway, length: payload.len(), payloads: payload }
    }

    /// Whether a payload of this length may be appended: only the last one of a batch may be shorter than the others.
    pub(crate) fn can_append(&self, length: usize) -> bool {
        length <= self.length && self.payloads.len().is_multiple_of(self.length)
    }
}

/// Packets of a sink that may have to wait in a queue. Programs cannot name this type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfinished {
    pub(super) outgoing: Outgoing,
    pub(super) content: Content,
}

/// What [`Unfinished`] packets are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    /// Answers of [`Sink::packet`], which are mostly advertisements, handshakes and the echoes of probes. They do not
    /// pass [`Sink::finish`].
    Messages,
    /// Data for the clients that its origin headers name.
    Data,
    /// Data whose origin header names an encrypted session. [`Sink::finish`] addresses it to `client`, and adds
    /// `growth` bytes to each packet.
    ToEncrypt { client: Origin, growth: usize },
}

/// Answers ICMPv6 echo requests and UDP datagrams over IPv6.
#[derive(Debug, Clone, Copy, Default)]
pub struct Echo {
    /// The router's own address; `None` answers for every address. See [`ipv6::echo_answer`].
    pub address: Option<Ipv6Addr>,
}

impl Sink for Echo {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        ipv6::echo_answer(delivery.packet, self.address)
    }
}

/// As [`Echo`] for every address, and also for "all nodes" and "all routers", which `dmux ping` uses: those answers
/// come from the router's own address.
#[derive(Debug, Clone, Copy)]
pub struct EchoAny {
    /// The router's own address.
    pub own: Ipv6Addr,
}

impl Sink for EchoAny {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        // The first call never answers for multicast addresses, because those are not valid sources.
        ipv6::echo_answer(delivery.packet, None).or_else(|| ipv6::echo_answer(delivery.packet, Some(self.own)))
    }
}

/// Drops all packets; [`Stats`](super::Stats) counts them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Count;

impl Sink for Count {
    fn packet(&mut self, _: &Delivery<'_>) -> Option<Vec<u8>> {
        None
    }

    fn problem(&self) -> Option<&Problem> {
        static DROPS_ALL: LazyLock<Problem> =
            LazyLock::new(|| Problem::new("it drops all packets, because it has neither --tun nor --socket", true));
        Some(&DROPS_ALL)
    }
}
