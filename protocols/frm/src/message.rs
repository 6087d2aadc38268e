//! Messages between a host and its multicast router: a header in postcard's encoding, then an IP packet or padding. A
//! host first *attaches*, and then stays attached by *refreshes*:
//!
//! ```text
//!  host                                           router
//!    ── Refresh, with a random cookie ──────────────▶
//!    ◀────────────────── Challenge, with a cookie ──
//!    ── Attach, with the signed cookie ─────────────▶
//!    ◀───────────────────────────────── Attached ──
//!    ── Report, Packet, and a Refresh each second ──▶
//! ```
//!
//! A *path* is the return path in dmux, on which a router reaches a host. A *cookie* is a number that the router
//! derives from the path and the time. A host that returns the cookie has proved that it receives on that path.

use serde::{Deserialize, Serialize};

use crate::DropReason;
use crate::identity::Proof;
use crate::scope::Scope;

/// A host pads its refreshes to at least this length. That leaves room for the answer, because a router never sends
/// more than it has received, so that forged requests gain nothing.
pub const MIN_REFRESH_LEN: usize = 48;

/// The header of a host's message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToRouter {
    /// The last cookie of the router; a random number before the first one.
    #[serde(with = "postcard::fixint::be")]
    pub cookie: u64,
    pub request: Request,
}

/// The kind of a host's message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// A packet for a group follows.
    Packet,
    /// A report of IGMP or MLD follows. Reports are numbered, so that the router notices a lost one.
    Report { sequence: u64 },
    /// The host is still at this path, and its last report had this number. Padding follows.
    Refresh { sequence: u64 },
    /// The answer to a challenge: the signed cookie, and the groups that the host passes through its tunnel.
    Attach { proof: Proof, scope: Scope },
    /// The host stops.
    Detach,
}

/// The header of a router's message. `instance` is a random number of the router's process, by which a host that has
/// moved ignores the packets of its previous router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToHost {
    /// A packet for a group follows.
    Packet {
        #[serde(with = "postcard::fixint::be")]
        instance: u32,
    },
    /// The router has no host with the cookie `refused` at this path.
    Challenge { refused: u64, cookie: u64 },
    /// The router has no room for the host.
    Full { cookie: u64 },
    /// The answer to an attachment or a refresh, with padding to the same length.
    Attached {
        /// The cookie of the request, and the one for the next requests.
        answered: u64,
        cookie: u64,
        instance: u32,
        /// Whether the host is to send the general queries of IGMP and MLD to its kernel. They are always the same, so
        /// a flag stands for them.
        queries: bool,
        /// The limit that the host has exceeded since the last answer.
        exceeded: Option<DropReason>,
    },
}
