//! The P4Runtime server: specification 1.4, with the byte strings and fields of 1.5 (backup replicas, modes of action
//! sets, groups without weights).
//!
//! | part | content |
//! | --- | --- |
//! | [`arbitration`] | election of a primary for each role (§5) |
//! | [`listener`], `transport` | connections, with or without TLS; the gRPC server |
//! | `service`, `answer` | the RPCs; reads are snapshots, which do not block packets and block writers only while they are produced (§13) |
//! | `controllers`, [`control`], `idle` | streams: arbitration messages, packets, idle timeout notifications, errors (§16) |
//!
//! The entities that requests read and write are in [`config`], [`binding`] and related modules.

mod answer;
pub mod arbitration;
pub mod control;
pub(crate) mod controllers;
mod idle;
pub mod listener;
mod service;
mod status_counters;
pub(crate) mod transport;

pub use crate::entities::{binding, config, digest, entry, error, key, packet_io, profiles, reconcile, role};
pub use crate::shared::stream;
pub use answer::{MAX_READS, MAX_WAITING_BYTES};
pub(crate) use service::serve;
pub use transport::{MAX_MESSAGE_BYTES, ServeError};
