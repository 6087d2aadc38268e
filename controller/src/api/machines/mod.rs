//! Machines that join by a token.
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
