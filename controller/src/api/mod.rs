//! The operator API's services, and the metrics for Prometheus.
//!
//! They read the replicated state, the switch's counters, and the snapshot of the actor, which is the task that owns
//! all other state of a controller. They change the replicated state only by proposing commands to the Raft cluster.
//! Data that only another controller has is requested from it.
//!
//! ```text
//!   local call ──▶ local_users ─┬─▶ audit ─▶ a service ─┬─▶ proposal ───────────▶ the cluster
//!   remote call ─▶ remote ──────┘                       ├─▶ backend ────────────▶ the actor
//!                                                       └─▶ other_controllers ──▶ their services
//! ```
//!
//! `server` assembles the services, and is what `runtime.rs` starts. Each directory has the calls about one subject.

pub(crate) mod access;
mod audit;
pub(crate) mod audit_log;
mod backend;
pub(crate) mod cluster;
pub(crate) mod groups;
mod ipv6_entries;
mod local_users;
mod machines;
pub(crate) mod metrics;
mod names;
mod operator;
mod other_controllers;
mod parts;
mod peering;
mod proofs;
mod proposal;
mod public_addresses;
mod refusals;
pub(crate) mod remote;
pub(crate) mod routers;
mod server;
mod services;
pub(crate) mod site;
pub(crate) mod status;
pub(crate) mod status_memory;
mod user_tables;

pub use dmux_api::{DESCRIPTORS, Part, collect_stream, v1};

pub use audit::{NO_QUORUM_KEY, is_change};
pub use proposal::OUTCOME_UNKNOWN;
pub use refusals::{FITS_KEY, RETRY_AT_KEY};
pub use routers::registry::{REFUSAL_KEY, RETRY_AFTER_KEY};
pub(crate) use services::{AccessService, DmuxService, GroupsService};

#[doc(hidden)]
pub use crate::compat::api::*;
