//! i3 over dmux (Stoica et al., "Internet Indirection Infrastructure", 2002). The manual is `docs/guide/i3.md`.
//!
//! A receiver inserts a trigger for an [`Id`], and a sender sends to that identifier. Both use a [`Host`];
//! `examples/private_triggers.rs` has a sender and a receiver.
//!
//! ```text
//!  Host ── dmux client ── gateway ── nearest server ── the identifier's server ── gateway ── dmux client ── Host
//! ```
//!
//! Only `Host::connect` and `dmux i3` know dmux, through `dmux-kit`.

#[doc(hidden)]
pub mod client;
mod host;
mod id;
#[doc(hidden)]
pub mod message;
#[doc(hidden)]
pub mod quic;
#[doc(hidden)]
pub mod server;

pub use client::Received;
pub use host::Host;
pub use id::{Id, InvalidName, Name};
pub use message::{Error, MAX_PAYLOAD, MAX_STACK, MAX_TRIGGERS, Target};

/// The protocol's number in dmux.
pub const PROTOCOL: u16 = 257;
