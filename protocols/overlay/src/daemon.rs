//! The interface between a protocol's router and the daemon that runs it. FRM's router and i3's server implement it.
//!
//! The daemon owns the sockets and the clock. It passes each datagram to the router, calls `poll` when that is `due`,
//! and then sends the router's `output`.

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
    /// The default UDP port at which gateways reach this router if dmux's usual port is taken, as by another protocol's
    /// router. A gateway passes the messages between hosts and routers.
    const OWN_PORT: u16;
    type Status: serde::Serialize + Send + 'static;

    /// Takes the key of a renewed certificate.
    fn set_key(&mut self, key: SigningKey);
    /// Takes the list of the protocol's registered routers.
    fn set_peers(&mut self, now: Duration, peers: &[Peer]);
    /// Handles the message of the host at this return path.
    fn receive_from_host(&mut self, now: Duration, path: ReturnPath, message: &[u8]);
    /// Handles a datagram of another router, which is decrypted in place.
    fn receive_from_router(&mut self, now: Duration, from: Ipv4Addr, datagram: &mut [u8]);
    /// Time of the next [`poll`](Self::poll).
    fn due(&self) -> Duration;
    /// Runs the timers.
    fn poll(&mut self, now: Duration);
    /// The queues for hosts and for other routers, which the caller empties.
    fn output(&mut self) -> (&mut Messages, &mut Datagrams);
    /// The state and the counters, for the operator.
    fn status(&self) -> Self::Status;

    /// The registered neighbours without a session, and whether their absence affects hosts. The daemon reports both as
    /// a problem if it lasts.
    fn unreachable(&self) -> (Vec<Ipv4Addr>, bool) {
        (Vec::new(), false)
    }
}
