//! The interface of a router to its UDP datagrams, and its implementation on a frame link.
//!
//! A *router* is the daemon that serves the clients of a protocol through the gateways, not a router of the IP network.

use std::future::Future;
use std::io;
use std::net::SocketAddrV4;
use std::ops::Range;

use dmux_wire::MacAddr;

use crate::ecn::Ecn;
use crate::link::{FrameLink, LinkSpec};
use crate::station::{Incoming, Station};

/// UDP datagrams from and to the router's address and port.
pub trait Transport: Send + Sync {
    /// Sends a datagram. One that cannot be delivered is dropped without an error.
    fn send(&self, to: SocketAddrV4, payload: &[u8]) -> impl Future<Output = io::Result<()>> + Send;

    /// Sends datagrams with concatenated payloads, which have `length` bytes each except the last. Datagrams that
    /// exceed the path MTU are dropped; the maximum payload is then returned, where it is known.
    fn send_many(
        &self,
        to: SocketAddrV4,
        payloads: &[u8],
        length: usize,
    ) -> impl Future<Output = io::Result<Option<usize>>> + Send {
        async move {
            for payload in payloads.chunks(length.max(1)) {
                self.send(to, payload).await?;
            }
            Ok(None)
        }
    }

    /// As [`send_many`](Self::send_many), with this ECN field if the transport can set one.
    #[doc(hidden)]
    fn send_with_ecn(
        &self,
        to: SocketAddrV4,
        payloads: &[u8],
        length: usize,
        _: Ecn,
    ) -> impl Future<Output = io::Result<Option<usize>>> + Send {
        self.send_many(to, payloads, length)
    }

    /// The ECN field of the datagram that was received last; `None` if the transport does not see that field.
    #[doc(hidden)]
    fn received_ecn(&self) -> Option<Ecn> {
        None
    }

    /// The next datagram: its source, and the range of its payload in the buffer. Cancel safe.
    fn receive(&self, buffer: &mut [u8]) -> impl Future<Output = io::Result<(SocketAddrV4, Range<usize>)>> + Send;

    /// Another datagram that arrived together with the last one, if there is one.
    fn next(&self, _buffer: &mut [u8]) -> Option<(SocketAddrV4, Range<usize>)> {
        None
    }
}

/// A frame link with user-space Ethernet, ARP and IPv4, for routers without a kernel interface.
#[derive(Debug)]
pub struct FrameTransport {
    link: FrameLink,
    station: Station,
    router: SocketAddrV4,
}

impl FrameTransport {
    /// Opens the link for a router with these addresses. Must be called within a tokio runtime.
    pub fn open(spec: LinkSpec, mac: MacAddr, gateway_mac: MacAddr, router: SocketAddrV4) -> io::Result<Self> {
        let station = Station::new(mac, gateway_mac, *router.ip(), 1);
        Ok(Self { link: FrameLink::open(spec)?, station, router })
    }
}

impl Transport for FrameTransport {
    async fn send(&self, to: SocketAddrV4, payload: &[u8]) -> io::Result<()> {
        match self.station.datagram(self.router, to, payload) {
            Ok(frame) => self.link.send(&frame).await,
            Err(error) => {
                tracing::debug!(%to, %error, "a datagram could not be sent");
                Ok(())
            }
        }
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(SocketAddrV4, Range<usize>)> {
        loop {
            let length = self.link.receive(buffer).await?;
            let frame = &buffer[..length];
            match self.station.incoming(frame) {
                Incoming::Datagram { from, to, payload } if to == self.router => {
                    // The payload's offset in the frame, because headers precede it and padding may follow.
                    let start = payload.as_ptr().addr() - frame.as_ptr().addr();
                    return Ok((from, start..start + payload.len()));
                }
                Incoming::Answer(answer) => self.link.send(&answer).await?,
                Incoming::Undelivered { by, to, error, .. } => {
                    tracing::debug!(%by, %to, ?error, "a datagram was not delivered");
                }
                Incoming::Datagram { .. } | Incoming::Ignored => {}
            }
        }
    }
}
