//! The operator API's services, and the metrics for Prometheus.
//!
//! They read the replicated state, the actor's snapshot and the switch's counters. Data that only another controller
//! has is requested from it.

mod access;
mod access_messages;
mod announcements;
mod audit;
mod backend;
mod changes;
mod config;
mod differences;
mod explain;
mod flow_census;
mod flow_list;
mod flows;
mod gateways;
mod group_messages;
mod groups;
mod hand_over;
mod latencies;
mod members;
mod metanets;
pub(crate) mod metrics;
mod names;
pub(crate) mod next_hops;
mod nodes;
mod operator;
pub(crate) mod own_announcement;
mod parts;
mod peers;
mod ports;
mod probe;
mod proposal;
mod refusals;
pub(crate) mod registry;
pub(crate) mod remote;
mod routers;
mod server;
mod services;
mod settings;
mod status;
pub(crate) mod status_memory;
mod switches;
mod usage;

pub use dmux_api::{DESCRIPTORS, Part, collect_stream, v1};

pub use audit::{NO_QUORUM_KEY, is_change};
pub use proposal::OUTCOME_UNKNOWN;
pub use refusals::{FITS_KEY, RETRY_AT_KEY};
pub use registry::{REFUSAL_KEY, RETRY_AFTER_KEY};
pub(crate) use services::{AccessService, DmuxService, GroupsService};

#[doc(hidden)]
pub use crate::compat::api::*;
