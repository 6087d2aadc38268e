//! Multicast over dmux, after Free Riding Multicast (FRM; Ratnasamy, Ermolinskiy, Shenker: "Revisiting IP Multicast",
//! 2006). The manual is `docs/guide/multicast.md`. The items of this crate are for `dmux` and its benchmarks, and may
//! change.
//!
//! A *domain* is one router with its hosts. It announces its groups to the others in a Bloom filter, its *group
//! filter*. A packet between routers carries its *tree*: a Bloom filter of the edges to the domains with members.
//!
//! ```text
//!  programs ── kernel ── host ── dmux client ── gateway ── dmux router ── router ═══ other domains' routers
//!                          └──────── message: packets, IGMP, MLD ──────────┘      mesh: routes, packets with trees
//! ```
//!
//! Only `host::daemon` and `dmux frm` know dmux, through `dmux-kit`. All IO is in
//! `host::daemon`, `host::device` and `host::lan`.

#![doc(hidden)]

pub mod host;
pub mod identity;
pub mod igmp;
pub mod ip;
pub mod membership;
pub mod message;
mod querier;
pub mod router;
pub mod scope;
pub mod simulation;

use std::collections::BTreeMap;

use dmux_overlay::encoding::Malformed;
use dmux_overlay::mesh::Rejection;
use serde::{Deserialize, Serialize};

/// The protocol's number in dmux: the first one that is no IP protocol's.
pub const PROTOCOL: u16 = 256;
/// Length of the longest IP packet. It holds seven MPEG-TS packets over RTP and IPv4, and fits Ethernet with a tree.
pub const MTU: u16 = 1360;

/// Reason why a packet or a request was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DropReason {
    /// It is truncated, too long, or has a wrong checksum.
    Malformed,
    /// The host has not returned a cookie yet.
    NotAttached,
    /// The source address is not the host's, or a signature is wrong.
    ForgedSource,
    /// The destination is no group.
    NotAGroup,
    /// The group is local to a link or a site.
    LocalScope,
    /// The TTL or hop limit does not reach beyond this router.
    TtlExpired,
    /// The host sends faster than the router's `--host-rate`.
    SendingRate,
    /// The host joins, leaves or attaches too often.
    JoinRate,
    TooManyGroups,
    TooManyHosts,
    /// The sender is no neighbour, or lacks the key of a certified router.
    NotANeighbour,
    /// A route's path contains this domain, or is longer than any valid one.
    RoutingLoop,
    TooManyDomains,
    /// A Bloom filter has more ones than a router ever sets.
    FullFilter,
    /// A false positive of a tree's filter has led the packet here.
    OffTree,
    /// The domain has no member: a false positive of its group filter, or a leave that is still under way.
    NoMembers,
}

/// Number of drops for each reason.
pub type Drops = BTreeMap<DropReason, u64>;

impl From<Malformed> for DropReason {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

impl From<Rejection> for DropReason {
    fn from(rejection: Rejection) -> Self {
        if rejection == Rejection::Malformed { Self::Malformed } else { Self::NotANeighbour }
    }
}
