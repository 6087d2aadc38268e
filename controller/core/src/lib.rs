//! The state machines of the dmux controller. They take `now`, and have no IO, clock or randomness of their own.
//!
//! Not for direct use: programs find the same modules in `dmux_controller`, which also lists their purposes. The
//! controller's event loop feeds these state machines, and performs the actions that they return. The main path is:
//!
//! ```text
//! registration ──▶ model ──────────▶ selection ─────────▶ plan ──────────────▶ switch
//! of routers       replicated state  router of a client   its table entries
//! ```

mod admission;
pub mod announce;
pub mod arp_icmp;
pub mod attachment;
pub mod compat;
pub mod config;
pub mod coordinates;
pub mod events;
pub mod explain;
pub mod groups;
pub mod internal;
pub mod lending;
pub mod mac_table;
pub mod model;
pub mod next_hops;
mod observed;
mod path_checks;
#[doc(hidden)]
pub mod peering;
pub mod plan;
pub mod probing;
mod provisional;
pub mod provisioning;
pub mod registration;
pub mod selection;
pub mod site;
mod user_tables;
