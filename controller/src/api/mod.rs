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
//! `server` assembles the services, and is what `runtime/tasks.rs` starts. Each directory has the calls about one
//! subject.
//!
//! | directory | subject |
//! | --- | --- |
//! | `access` | hosts on a gateway's LANs, and the rates that they lease |
//! | `cluster` | Raft's nodes, the gateways, the configuration, and `dmux apply` |
//! | `groups` | anycast groups (load-balanced addresses), their servers and their flows |
//! | `machines` | hosts that join with a token |
//! | `routers` | protocol routers: the daemons to which the gateways tunnel clients' packets |
//! | `site` | a gateway's switch, ports, next hops and announcement |
//! | `status` | the checks of `dmux status` |
//! | `user_tables` | the entries of tables that users add to the P4 program |
//!
//! Two fields recur in the messages. `local` in a request asks only for the answering gateway's part. `silent` in an
//! answer has a sentence for each part that is missing.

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
