//! Messages between a host and its router: a header in postcard's encoding, then an IP packet or padding.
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

/// Length to which a host pads its refreshes at least, because no answer is longer than its request.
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
    /// A report of IGMP or MLD follows.
    Report { sequence: u64 },
    /// The host is still at this path, and its last report had this number. Padding follows.
    Refresh { sequence: u64 },
    /// The answer to a challenge.
    Attach { proof: Proof, scope: Scope },
    /// The host stops.
    Detach,
}

/// The header of a router's message. `instance` is a random number of the router's process.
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
        /// Whether this message stands for the general queries of IGMP and MLD, which are always the same.
        queries: bool,
        /// The limit that the host has exceeded since the last answer.
        exceeded: Option<DropReason>,
    },
}
