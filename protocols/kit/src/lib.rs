//! The library for the programs of a new protocol. `docs/guide/protocols.md` is the manual.
//!
//! dmux carries a protocol's packets between its *hosts* and their nearest *router*. The daemons `dmux client` and
//! `dmux router` do the tunnelling, and exchange UDP datagrams with the protocol's own programs. This crate writes and
//! parses those datagrams.
//!
//! ```text
//!  host's program ── dmux client --socket ── gateway ── dmux router --socket ── router's program
//!  host::Host                                                                   router::Router
//! ```
//!
//! Both types block. Programs with sockets of their own use `Message::parse` of the same modules.

pub mod host;
pub mod router;

/// Length of a buffer that takes any UDP datagram.
const MAX_DATAGRAM: usize = 65_535;

/// Whether a socket's read timeout has passed.
fn is_timeout(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut)
}
