//! The interface between a protocol's router and the daemon that runs it.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::{Peer, ReturnPath};
use ed25519_dalek::SigningKey;

use crate::hosts::Messages;
use crate::mesh::Datagrams;

/// A protocol's router, without IO.
pub trait Router: Send + 'static {
    /// The protocol's number, and the UDP port at which its routers reach each other.
    const PROTOCOL: u16;
    const PORT: u16;
    /// The port for gateways on a machine with several routers.
    const OWN_PORT: u16;
    type Status: serde::Serialize + Send + 'static;

    /// Takes the key of a renewed certificate.
    fn set_key(&mut self, key: SigningKey);
    fn set_peers(&mut self, now: Duration, peers: &[Peer]);
    fn receive_from_host(&mut self, now: Duration, path: ReturnPath, message: &[u8]);
    fn receive_from_router(&mut self, now: Duration, from: Ipv4Addr, datagram: &mut [u8]);
    /// Time of the next [`poll`](Self::poll).
    fn due(&self) -> Duration;
    fn poll(&mut self, now: Duration);
    /// The queues of datagrams, which the caller empties.
    fn output(&mut self) -> (&mut Messages, &mut Datagrams);
    fn status(&self) -> Self::Status;

    /// The registered neighbours without a session, and whether hosts fail without them.
    fn unreachable(&self) -> (Vec<Ipv4Addr>, bool) {
        (Vec::new(), false)
    }
}
