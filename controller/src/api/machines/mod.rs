//! Machines that join the network with a token. An operator makes the token, which says what the machine may be, such
//! as a client, a server or a gateway. The machine shows the token at a gateway's listener, and gets certificates and
//! the data for its WireGuard tunnels.
//!
//! ```text
//!  operator ──gRPC──▶ service ──▶ list, removal ──┐
//!  machine ───TLS───▶ listener ───────────────────┴──▶ the replicated state
//! ```
//!
//! `host` is a background task of the listener, which publishes the addresses of this gateway's own machine.

mod host;
mod list;
pub(super) mod listener;
mod removal;
pub(super) mod service;
