//! Selection: decides to which protocol router this gateway sends each client.
//!
//! A client asks for a *destination*: a protocol, of one provider or of any. Routers for it may be registered at any
//! gateway. The switch hashes the client's address to a *bucket*, and each bucket leads to one router. A *draining*
//! router keeps its clients and gets no new ones. The buckets are filled in two steps:
//!
//! ```text
//! destination: protocol and provider
//!   │  1. choose_gateways: liveness, draining, reachability, distance, ties
//!   ▼
//! Choice: the gateways that serve it, and a backup
//!   │  2. assign_routers: weights, and the clients that each router already has
//!   ▼
//! SelectionState: a router for each bucket ◀── client_hash ── client
//! ```
//!
//! [`select`] performs both steps for all destinations. `plan/` performs them for those that a change affects, with the
//! same result, and renders that into table entries. Both steps are pure: the previous state is an input and the next
//! one is the output. With unchanged inputs the output equals the previous state.
//!
//! | step | files |
//! | --- | --- |
//! | 1 | `gateways.rs`, with the distances and the hysteresis of `distance.rs`, and the order of `tier.rs` |
//! | 2 | `routers.rs`, with the candidates in `pool.rs` |
//! | 2, and anycast groups | `members.rs` and `owners.rs`, which distribute the buckets |
//! | result | `state.rs`; `client.rs` has the hashes by which the switch finds a client's bucket |

mod client;
mod distance;
mod gateways;
mod hash;
mod members;
mod owners;
mod pool;
mod probe_targets;
mod routers;
mod state;
mod tier;

pub(crate) use client::client_and_router_hash;
pub use client::{client_cell, client_hash, flow_hash};
pub(crate) use distance::margin_us;
pub use distance::{Distance, Distances, HYSTERESIS_FLOOR};
pub use gateways::{Choice, choose_gateways};
pub use members::{Member, Members};
pub use owners::BucketOwners;
pub use pool::{Pool, members};
pub use probe_targets::{MAX_WATCHED, watched, watched_with};
pub use routers::{assign_routers, owner_status};
pub use state::{OwnerStatus, Selection, SelectionState, Side};

use crate::model::Model;
pub use crate::observed::LocalState;

/// Selects for every destination, from scratch.
pub fn select(model: &Model, local: &LocalState, previous: &Selection) -> Selection {
    let distances = Distances::new(model, local);
    let mut selection = Selection::default();
    for (destination, _) in model.destinations() {
        let previous = previous.chosen(destination);
        let Some(gateways) = choose_gateways(model, local, &distances, destination, previous) else { continue };
        let mut no_cached_pools = [None, None];
        let state = assign_routers(model, local, destination, gateways, previous, &mut no_cached_pools);
        selection.set(destination, Some(state));
    }
    selection
}

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use crate::compat::selection::*;
