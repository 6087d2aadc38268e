//! Peering of clusters (IPdmux §III-D), without IO. [`model::peering`](crate::model::peering) has the replicated state.
//!
//! A *peer* is another operator's cluster. A cluster *exports* some of its routers to a peer, with its gateways and its
//! revoked keys, and the peer *imports* them. Each direction has its own connection.
//!
//! ```text
//!   exporter's replica ─▶ Exporter ─▶ numbered updates ─▶ Importer ─▶ commands ─▶ importer's log
//!      (any listener)                                   (the leader)
//! ```
//!
//! A *replica* is a controller's copy of its cluster's replicated state. Each connection begins with all exports, and
//! the importer compares them with its replica. So restarts, elections and lost proposals need no recovery of their
//! own.
//!
//! | module | content |
//! | --- | --- |
//! | `token` | the text that one operator gives to another |
//! | `handshake` | the first messages, and the authentication of controllers |
//! | `choice` | the bounded set of routers that a peer gets |
//! | `exporter`, `importer` | the two ends of a connection |
//! | `messages` | conversions of the messages in `wire` |

mod choice;
mod exporter;
mod handshake;
mod importer;
mod messages;
mod token;

use std::time::Duration;

pub use choice::{MAX_EXPORTED_DESTINATIONS, MAX_ROUTERS_PER_SITE, MAX_SITES};
pub use exporter::Exporter;
pub use handshake::{Request, Side, Subscription, admit, authenticate, hello, refusal, welcome, welcomed};
pub use importer::{Importer, RefusalLog, Step, lapsed_offers};
pub use token::Token;

/// The messages of proto/dmux/peering/v1.
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod wire {
    include!(concat!(env!("OUT_DIR"), "/dmux.peering.v1.rs"));
}

/// Maximum size of a message, in bytes.
pub const MAX_MESSAGE: usize = 64 << 10;

/// Maximum time between two updates.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
