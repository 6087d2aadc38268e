//! The [`Transport`] of a router on a host with IP: a UDP socket. It offers programs the part of [`BatchedUdp`] that
//! stays compatible.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::ops::Range;

use dmux_host_base::ecn::Ecn;
use dmux_host_base::transport::Transport;
use dmux_host_base::udp::BatchedUdp;

/// A UDP socket with batched IO.
#[derive(Debug)]
pub struct UdpTransport(BatchedUdp);

impl UdpTransport {
    /// Binds an address and port. Datagrams are never fragmented.
    pub async fn bind(local: SocketAddrV4) -> io::Result<Self> {
        BatchedUdp::bind(local).await.map(Self)
    }

    /// Sends datagrams one by one, for interfaces that corrupt segmented ones.
    #[must_use]
    pub fn one_by_one(self) -> Self {
        Self(self.0.one_by_one())
    }

    /// Lets hops fragment the datagrams that carry IPv6 packets of up to 1280 bytes, the minimum MTU of IPv6.
    #[must_use]
    pub fn with_fragments(self) -> Self {
        Self(self.0.with_fragments())
    }

    /// Lets hops fragment all datagrams.
    #[doc(hidden)]
    #[must_use]
    pub fn with_all_fragments(self) -> Self {
        Self(self.0.with_all_fragments())
    }

    /// Gives this DSCP to a router's answers to endpoints on metalinks. They are then sent one by one.
    pub fn with_metalink_dscp(self, dscp: u8) -> io::Result<Self> {
        self.0.with_metalink_dscp(dscp).map(Self)
    }

    /// The bound address and port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl Transport for UdpTransport {
    async fn send(&self, to: SocketAddrV4, payload: &[u8]) -> io::Result<()> {
        self.0.send(to, payload).await
    }

    async fn send_many(&self, to: SocketAddrV4, payloads: &[u8], length: usize) -> io::Result<Option<usize>> {
        self.0.send_many(to, payloads, length).await
    }

    async fn send_with_ecn(
        &self,
        to: SocketAddrV4,
        payloads: &[u8],
        length: usize,
        ecn: Ecn,
    ) -> io::Result<Option<usize>> {
        self.0.send_with_ecn(to, payloads, length, ecn).await
    }

    fn received_ecn(&self) -> Option<Ecn> {
        self.0.received_ecn()
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(SocketAddrV4, Range<usize>)> {
        self.0.receive(buffer).await
    }

    fn next(&self, buffer: &mut [u8]) -> Option<(SocketAddrV4, Range<usize>)> {
        self.0.next(buffer)
    }
}
