//! Reads from table entries to which routers a switch sends clients' packets. The checks apply this to a controller's
//! *plan*, which is the entries that it wants in its switch, and to the entries that a switch really has.
//!
//! ```text
//!  Demux: protocol, provider ─┬─ one router ──────────────────────────────┬─▶ Router: its index ──▶ tunnel
//!                             └─ a set ──▶ Bucket: set, client's hash ────┘
//! ```
//!
//! A bucket of a *draining* router names two routers: the one that is leaving keeps its present clients, and the other
//! one gets the new ones. A switch passes on a router's answers only if it has a `ReturnSource` entry for that router.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

use dmux_controller::internal::plan::{Entry, Key};
use dmux_controller::model::{Destination, RegistrationKey, RouterIndex};
use dmux_tables::internal::{BucketAction, BucketKey, DemuxAction, DemuxKey, RouterAction};

/// Routers and tunnels that a plan uses for clients' packets.
#[derive(Debug, Default)]
pub struct PlanDestinations {
    /// The indices of all routers that a demux entry or a bucket names.
    pub router_indices: BTreeSet<u32>,
    /// Tunnel destinations.
    pub tunnels: BTreeSet<SocketAddrV4>,
    /// The routers whose answers the switch passes on.
    pub answer_sources: BTreeSet<SocketAddrV4>,
}

impl PlanDestinations {
    /// Collects the destinations of all entries.
    pub fn of<'a>(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut found = Self::default();
        for entry in entries {
            match entry {
                Entry::Demux(_, DemuxAction::ToRouter { router })
                | Entry::Bucket(_, BucketAction::ToRouter { router }) => {
                    found.router_indices.insert(router.0);
                }
                Entry::Bucket(_, BucketAction::ToDraining { leaving, router, .. }) => {
                    found.router_indices.extend([leaving.0, router.0]);
                }
                Entry::Router(_, RouterAction::Tunnel { dst, dst_port }) => {
                    found.tunnels.insert(SocketAddrV4::new(*dst, *dst_port));
                }
                Entry::ReturnSource(key, _) => {
                    found.answer_sources.insert(SocketAddrV4::new(key.src, key.src_port));
                }
                _ => {}
            }
        }
        found
    }

    /// Whether any entry names a router, by its address in `key` or by its index.
    pub fn names_router(&self, key: &RegistrationKey, index: Option<RouterIndex>) -> bool {
        self.tunnels.contains(&key.router)
            || self.answer_sources.contains(&key.router)
            || index.is_some_and(|index| self.router_indices.contains(&index.0))
    }
}

/// The indices of the routers that get new clients of a destination.
pub fn routers_of_new_clients(
    entries: &BTreeMap<Key, Entry>,
    Destination { protocol, provider }: Destination,
) -> BTreeSet<u32> {
    match entries.get(&Key::from(DemuxKey { protocol, provider })) {
        Some(Entry::Demux(_, DemuxAction::ToRouter { router })) => BTreeSet::from([router.0]),
        Some(Entry::Demux(_, DemuxAction::ToSet { set, mask })) => {
            (0..=*mask).filter_map(|bucket| router_of_bucket(entries, BucketKey { set: *set, bucket })).collect()
        }
        _ => BTreeSet::new(),
    }
}

/// The index of the router that gets a bucket's new clients.
fn router_of_bucket(entries: &BTreeMap<Key, Entry>, bucket: BucketKey) -> Option<u32> {
    match entries.get(&Key::from(bucket))? {
        Entry::Bucket(_, BucketAction::ToRouter { router } | BucketAction::ToDraining { router, .. }) => Some(router.0),
        _ => None,
    }
}
