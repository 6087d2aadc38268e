//! An endpoint on an access LAN, which connects the applications of its host to metanets. `dmux-host-access` speaks to
//! the gateway, and this crate has the two ways by which applications send and receive.
//!
//! A *metanet* is the network of one protocol, and a *metalink* the endpoint's link to it, through a gateway on the
//! LAN.
//!
//! ```text
//!  an application's UDP socket ──▶ EndpointDaemon ──▶ metalink, or the tunnel while there is none
//!  a socket of a metanet ────────▶ the kernel, as `sockets` sets it up ──▶ metalink
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | `daemon` | the event loop of `dmux endpoint`: the access LAN, the tunnel, and the applications' UDP sockets |
//! | [`sockets`] | the service that gives applications sockets of a metanet's protocol |
//!
//! This crate is not for direct use: depend on `dmux-host`.

mod daemon;
pub mod sockets;

pub use daemon::{EndpointDaemon, LanReport, MetaframeCounters, Tunnel};
