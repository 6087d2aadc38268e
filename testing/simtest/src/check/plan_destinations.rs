//! Destinations of a plan's entries.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use dmux_controller::internal::plan::{Entry, Key};
use dmux_controller::model::{Destination, RegistrationKey, RouterIndex};
use dmux_tables::internal::{BucketAction, BucketKey, DemuxAction, DemuxKey, RouterAction};

/// Routers and tunnels that a plan uses for clients' packets.
#[derive(Debug, Default)]
pub struct PlanDestinations {
    /// Routers that may get clients' packets, now or after the next failure.
    pub to: BTreeSet<u32>,
    /// Tunnel destinations.
    pub tunnels: BTreeSet<SocketAddrV4>,
    /// Permitted sources of answers.
    pub returns: BTreeSet<SocketAddrV4>,
}

impl PlanDestinations {
    /// Collects the destinations of all entries.
    pub fn of<'a>(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut leads = Self::default();
        for entry in entries {
            match entry {
                Entry::Demux(_, DemuxAction::ToRouter { router })
                | Entry::Bucket(_, BucketAction::ToRouter { router }) => {
                    leads.to.insert(router.0);
                }
                Entry::Bucket(_, BucketAction::ToDraining { leaving, router, .. }) => {
                    leads.to.extend([leaving.0, router.0]);
                }
                Entry::Router(_, RouterAction::Tunnel { dst, dst_port }) => {
                    leads.tunnels.insert(SocketAddrV4::new(*dst, *dst_port));
                }
                Entry::ReturnSource(key, _) => {
                    leads.returns.insert(SocketAddrV4::new(key.src, key.src_port));
                }
                _ => {}
            }
        }
        leads
    }

    /// Whether a router may send or get packets, now or after the next failure.
    pub fn has(&self, key: &RegistrationKey, index: Option<RouterIndex>) -> bool {
        self.tunnels.contains(&key.router)
            || self.returns.contains(&key.router)
            || index.is_some_and(|index| self.to.contains(&index.0))
    }
}

/// The routers that get new clients of a destination.
pub fn new_clients(
    entries: &std::collections::BTreeMap<Key, Entry>,
    Destination { protocol, provider }: Destination,
) -> BTreeSet<u32> {
    match entries.get(&Key::from(DemuxKey { protocol, provider })) {
        Some(Entry::Demux(_, DemuxAction::ToRouter { router })) => BTreeSet::from([router.0]),
        Some(Entry::Demux(_, DemuxAction::ToSet { set, mask })) => {
            let bucket = |bucket| match entries.get(&Key::from(BucketKey { set: *set, bucket })) {
                Some(Entry::Bucket(_, BucketAction::ToRouter { router } | BucketAction::ToDraining { router, .. })) => {
                    Some(router.0)
                }
                _ => None,
            };
            (0..=*mask).filter_map(bucket).collect()
        }
        _ => BTreeSet::new(),
    }
}
