//! The end of a packet's [walk](super::Walk) through the tables, and its text for `dmux explain`.
//!
//! `walk.rs` produces it from the last table that the packet meets. A packet goes to a protocol router. That router's
//! answer may go to an *endpoint*: a host on an access LAN, at the end of a virtual link called a *metalink*.

use std::fmt;
use std::net::SocketAddrV4;

use dmux_tables::internal::{Priority8, VlanId};
use dmux_wire::internal::DropReason;
use dmux_wire::{MacAddr, PuntReason};

use crate::model::RouterIndex;

/// The result for the packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Sent to a router.
    Sent {
        /// The router's index.
        router: RouterIndex,
        /// The tunnel's destination.
        to: SocketAddrV4,
        /// The egress port.
        port: u16,
        /// The next hop's MAC address.
        neighbour: MacAddr,
    },
    /// Sent to the endpoint of a metalink.
    Delivered {
        endpoint: MacAddr,
        /// The egress port.
        port: u16,
        /// The VLAN id.
        vid: VlanId,
        /// The priority code point.
        pcp: Priority8,
        /// The egress queue.
        queue: Priority8,
    },
    /// Sent to the controller.
    Punted(PuntReason),
    /// Dropped, and counted under this reason.
    Dropped(DropReason),
}

impl Outcome {
    /// The egress port, if the packet is sent.
    pub fn port(&self) -> Option<u16> {
        match self {
            Self::Sent { port, .. } | Self::Delivered { port, .. } => Some(*port),
            Self::Punted(_) | Self::Dropped(_) => None,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent { router, to, port, neighbour } => {
                write!(f, "to router {router} at {to}, by port {port} and neighbour {neighbour}")
            }
            Self::Delivered { endpoint, port, vid, pcp, queue } => {
                write!(
                    f,
                    "to endpoint {endpoint} by port {port}, on VLAN {vid} with priority {pcp}, from queue {queue}"
                )
            }
            Self::Punted(reason) => write!(f, "to the controller: {reason}"),
            Self::Dropped(reason) => write!(f, "dropped: {reason}"),
        }
    }
}
