//! Recovers from a switch's entries what a restarted controller has forgotten, so that the restart moves no client.
//! [`Planner::adopt_entries`](super::Planner::adopt_entries) calls it after the first read of the switch.
//!
//! Two things are not replicated: the numbers of the hosts on access LANs (*endpoints*), and the *selection*, which
//! says which router has which hash bucket of each *destination*, a pair of protocol and provider. For the selection
//! this file is the inverse of `destinations.rs`:
//!
//! ```text
//! demux: destination ──▶ set of buckets ──▶ bucket: router index ──▶ router: address ──▶ registration in the model
//! ```
//!
//! Each destination has two sets, its *sides*. `demux` names the *active* one. The other is the *standby*, which shows
//! the backup gateway. It is written in advance, so that a change of the `demux` entry alone moves all clients there.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddrV4;

use dmux_tables::internal::{BucketAction, DemuxAction, EndpointAction, RouterAction, RouterIndex, SetId};
use dmux_wire::{GatewayId, ProtocolId};

use super::endpoint_numbers::EndpointNumbers;
use super::{Entry, entries};
use crate::model::{Destination, Endpoint, Model, RegistrationKey};
use crate::selection::{BucketOwners, Choice, Selection, SelectionState, Side};

/// The choices and the bucket assignment. Buckets of routers that are no longer registered have no owner.
pub(super) fn selection<'a>(model: &Model, held: impl Iterator<Item = &'a Entry>) -> Selection {
    let mut found = SwitchEntries::default();
    for entry in held {
        found.add(model, entry);
    }

    let mut selection = Selection::default();
    for &(destination, action) in &found.destinations {
        if let Some(state) = found.selection_state(model, destination, action) {
            selection.set(destination, Some(state));
        }
    }
    selection
}

/// The endpoint numbers.
pub(super) fn numbering<'a>(held: impl Iterator<Item = &'a Entry>) -> EndpointNumbers {
    EndpointNumbers::of(held.filter_map(|entry| match entry {
        Entry::Endpoint(key, EndpointAction::SetEndpoint { endpoint }) => {
            Some((Endpoint { port: key.port.get(), mac: key.src }, *endpoint))
        }
        _ => None,
    }))
}

/// The entries of a switch that show its selection.
#[derive(Default)]
struct SwitchEntries {
    destinations: Vec<(Destination, DemuxAction)>,
    /// The address of each router.
    routers: HashMap<RouterIndex, SocketAddrV4>,
    /// For each set, the router that gets the new clients of each bucket.
    buckets: HashMap<SetId, BTreeMap<u16, RouterIndex>>,
    /// For each set, the draining routers that still have clients in some buckets.
    draining: HashMap<SetId, BTreeMap<u16, RouterIndex>>,
}

impl SwitchEntries {
    fn add(&mut self, model: &Model, entry: &Entry) {
        match *entry {
            Entry::Demux(key, action) => {
                self.destinations.push((Destination { protocol: key.protocol, provider: key.provider }, action));
            }

            Entry::Bucket(key, BucketAction::ToRouter { router }) => {
                self.buckets.entry(key.set).or_default().insert(key.bucket, router);
            }
            Entry::Bucket(key, BucketAction::ToDraining { leaving, router, .. }) => {
                self.buckets.entry(key.set).or_default().insert(key.bucket, router);
                self.draining.entry(key.set).or_default().insert(key.bucket, leaving);
            }

            Entry::Router(key, RouterAction::Tunnel { dst, dst_port }) => {
                self.routers.insert(key.router, SocketAddrV4::new(dst, dst_port));
            }
            // A router on an access LAN, reached by its leased link (a *metalink*). This entry has no address, so only
            // the model can tell it.
            Entry::Router(key, RouterAction::ToMetalink { .. }) => {
                if let Some(registered) = model.registrations().find(|registered| registered.router.0 == key.router.0) {
                    self.routers.insert(key.router, registered.registration.key.router);
                }
            }
            _ => {}
        }
    }

    /// The state behind a destination's `demux` entry; `None` if none of its active routers is registered any more.
    fn selection_state(&self, model: &Model, destination: Destination, action: DemuxAction) -> Option<SelectionState> {
        // `set_id` is the model's number for the destination. The switch has a separate `set` for each of its sides.
        let protocol = destination.protocol;
        let mut owners = <[BucketOwners; 2]>::default();
        let mut leaving = BTreeMap::new();

        let (set_id, side) = match action {
            DemuxAction::ToRouter { router } => {
                // A single router has no buckets. So if a side has buckets, it is the standby.
                let set_id = model.set(destination)?;
                let side = if self.buckets.contains_key(&entries::set(set_id, Side::A)) { Side::B } else { Side::A };
                owners[side.number()] = [self.key(protocol, router)].into_iter().collect();
                (set_id, side)
            }
            DemuxAction::ToSet { set, .. } => {
                let (set_id, side) = entries::set_and_side(set);
                owners[side.number()] = self.owners(protocol, set);
                for (&bucket, &router) in self.draining.get(&set).into_iter().flatten() {
                    if let Some(key) = self.key(protocol, router) {
                        leaving.insert(usize::from(bucket), key);
                    }
                }
                (set_id, side)
            }
        };
        let standby = side.other();
        owners[standby.number()] = self.owners(protocol, entries::set(set_id, standby));

        let choice = choice_at_owners(model, &owners[side.number()])?;
        let backup =
            choice_at_owners(model, &owners[standby.number()]).filter(|backup| backup.gateway != choice.gateway);
        Some(SelectionState { choice, backup, side, owners, leaving })
    }

    fn key(&self, protocol: ProtocolId, router: RouterIndex) -> Option<RegistrationKey> {
        Some(RegistrationKey { protocol, router: *self.routers.get(&router)? })
    }

    fn owners(&self, protocol: ProtocolId, set: SetId) -> BucketOwners {
        let Some(buckets) = self.buckets.get(&set) else { return BucketOwners::default() };
        let last = buckets.last_key_value().map_or(0, |(last, _)| *last);
        let owner = |bucket| self.key(protocol, *buckets.get(&bucket)?);
        (0..=last).map(owner).collect()
    }
}

/// The gateways at which the owners are registered, with the first owner's gateway as the chosen one.
fn choice_at_owners(model: &Model, owners: &BucketOwners) -> Option<Choice> {
    let registered = owners.buckets().iter().flatten().filter_map(|key| model.registration(key));
    let mut gateways = registered.map(|registered| registered.registration.gateway).peekable();
    let gateway: GatewayId = *gateways.peek()?;
    let pool = gateways.collect::<BTreeSet<_>>().into_iter().collect();
    Some(Choice { gateway, suspect: false, pool })
}
