//! Machines that join by a token.
//!
//! ```text
//!  operator ──gRPC──▶ service ──▶ list, removal ──┐
//!  machine ───TLS───▶ listener ───────────────────┴──▶ the replicated state
//! ```

mod host;
mod list;
pub(super) mod listener;
mod removal;
pub(super) mod service;
