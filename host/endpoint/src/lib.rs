//! An endpoint on an access LAN, which connects the programs of its host to metanets. `dmux-host-access` speaks to the
//! gateway, and this crate has the two ways by which programs send and receive.
//!
//! ```text
//!  a program's UDP socket ──▶ EndpointDaemon ──▶ metalink, or the tunnel while there is none
//!  a socket of a metanet ───▶ the kernel, as `sockets` sets it up ──▶ metalink
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | `daemon` | the event loop of `dmux endpoint`: the access LAN, the tunnel, and the programs' UDP sockets |
//! | [`sockets`] | the service that gives programs sockets of a metanet's protocol |
//!
//! This crate is not for direct use: depend on `dmux-host`.

mod daemon;
pub mod sockets;

pub use daemon::{EndpointDaemon, LanReport, MetaframeCounters, Tunnel};
