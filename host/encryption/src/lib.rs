//! Encryption between a client and its router, inside the payload of dmux packets, so that gateways are not involved.
//!
//! TLS 1.3 (RFC 8446) agrees on keys, with the certificate that the router has for its registration. Packets are then
//! protected as in QUIC (RFC 9001 §5.3). Both are implemented by rustls. `dmux-host-client` runs a [`SecureClient`], and
//! `dmux-host-router` a [`SecureRouter`].
//!
//! This crate is not for direct use: depend on `dmux-host`.
//!
//! ```text
//!  client ── hello: ClientHello, once for each part of the answer ──▶ router
//!         ◀── answer: ServerHello, Certificate, CertificateVerify, Finished, in two parts ──
//!         ── finish: Finished ──▶
//!         ◀── data without a packet, which confirms the session ──
//!         ◀── data ──▶
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | `message` | format of the messages |
//! | `tls` | the handshake's cryptography |
//! | `session` | protection of packets with the keys of a handshake |
//! | `session_table` | a router's sessions, and their limits |
//! | `client`, `router` | state machines of both sides (pure) |
//! | `requirement` | the query of a client without encryption whether its router requires it |
//! | `status` | what both sides report in their status |
//!
//! No answer to a handshake is longer than its request, and the router limits its state (`router.rs`). A client that
//! reaches another router, or its router from another address, gets an *unknown* message for its next packet, and starts
//! a handshake. No message can end a session, because the client uses it until the next handshake is complete.

mod client;
mod message;
mod requirement;
mod router;
mod session;
mod session_table;
mod status;
mod tls;

pub use client::SecureClient;
pub use requirement::RequirementQuery;
pub use router::{Received, SecureRouter, session_at, session_origin};
pub use session::OVERHEAD;
pub use status::{EncryptionStatus, RouterEncryptionStatus};
pub use tls::{CheckChain, HandshakeError};

/// The result of [`SecureClient::protect`] and [`SecureRouter::protect`]: how to send a batch of packets.
#[derive(Debug, PartialEq, Eq)]
pub enum Protected {
    /// To be sent as they are.
    Clear,
    /// Encrypted: the concatenated payloads, and the length of each except the last, which may be shorter.
    Encrypted { payloads: Vec<u8>, length: usize },
    /// Not to be sent, because there is no session and encryption is required.
    Dropped,
}

#[cfg(test)]
mod tests;
