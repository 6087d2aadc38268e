//! The interface between a protocol's router and the daemon that runs it. The multicast router (FRM) and i3's server
//! implement it.
//!
//! The daemon owns the sockets and the clock. It passes each datagram to the router, calls `poll` when that is `due`,
//! and then sends the router's `output`. Times are monotonic, from any common start.
//!
//! ```text
//!  hosts ── gateway ── dmux's usual port, or OWN_PORT ──▶ router ◀── PORT ── the protocol's other routers
//! ```
//!
//! A *gateway* is the switch of dmux that passes messages between hosts and routers. Routers register there, and learn
//! of each other from it. A *return path* is the address at which a router reaches a host through a gateway.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::{Peer, ReturnPath};
use ed25519_dalek::SigningKey;

use crate::hosts::Messages;
use crate::mesh::Datagrams;

/// A protocol's router, without IO.
pub trait Router: Send + 'static {
    /// The protocol's number in dmux.
    const PROTOCOL: u16;
    /// The UDP port at which the protocol's routers reach each other.
    const PORT: u16;
    /// The fallback for the UDP port at which gateways reach this router. It is used if the operator names no port and
    /// dmux's usual one is taken, for example by another protocol's router on the same machine.
    const OWN_PORT: u16;
    /// The result of [`status`](Self::status).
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

    /// Returns `(missing, affects_hosts)`. The daemon reports a problem if `missing` is not empty for some time.
    ///
    /// - `missing` has the registered routers with which this one wants a session, and has none.
    /// - `affects_hosts` says whether hosts suffer from that. The problem is then critical, and otherwise a warning.
    fn unreachable(&self) -> (Vec<Ipv4Addr>, bool) {
        (Vec::new(), false)
    }
}
