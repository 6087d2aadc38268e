//! The transport that the options of `dmux router` select.
//!
//! The router's loop is generic, and the compiler makes a copy of it for each pair of transport and sink. With one type
//! for all transports, it makes a third as many.

use std::io;
use std::net::SocketAddrV4;
use std::ops::Range;

use dmux_host_base::ecn::Ecn;
use dmux_host_base::transport::{FrameTransport, Transport};
use dmux_host_router::UdpTransport;
use dmux_host_router::metalink::MetalinkTransport;

pub(super) enum AnyTransport {
    /// `--link`.
    Frames(FrameTransport),
    Udp(Box<UdpTransport>),
    /// `--interface`.
    Metalinks(Box<MetalinkTransport<UdpTransport>>),
}

impl From<UdpTransport> for AnyTransport {
    fn from(transport: UdpTransport) -> Self {
        Self::Udp(Box::new(transport))
    }
}

impl From<MetalinkTransport<UdpTransport>> for AnyTransport {
    fn from(transport: MetalinkTransport<UdpTransport>) -> Self {
        Self::Metalinks(Box::new(transport))
    }
}

/// Evaluates `$call` with `$inner` as the transport inside.
macro_rules! dispatch {
    ($any:expr, $inner:ident => $call:expr) => {
        match $any {
            AnyTransport::Frames($inner) => $call,
            AnyTransport::Udp($inner) => $call,
            AnyTransport::Metalinks($inner) => $call,
        }
    };
}

impl Transport for AnyTransport {
    async fn send(&self, to: SocketAddrV4, payload: &[u8]) -> io::Result<()> {
        dispatch!(self, inner => inner.send(to, payload).await)
    }

    async fn send_many(&self, to: SocketAddrV4, payloads: &[u8], length: usize) -> io::Result<Option<usize>> {
        dispatch!(self, inner => inner.send_many(to, payloads, length).await)
    }

    async fn send_with_ecn(
        &self,
        to: SocketAddrV4,
        payloads: &[u8],
        length: usize,
        ecn: Ecn,
    ) -> io::Result<Option<usize>> {
        dispatch!(self, inner => inner.send_with_ecn(to, payloads, length, ecn).await)
    }

    fn received_ecn(&self) -> Option<Ecn> {
        dispatch!(self, inner => inner.received_ecn())
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(SocketAddrV4, Range<usize>)> {
        dispatch!(self, inner => inner.receive(buffer).await)
    }

    fn next(&self, buffer: &mut [u8]) -> Option<(SocketAddrV4, Range<usize>)> {
        dispatch!(self, inner => inner.next(buffer))
    }
}
