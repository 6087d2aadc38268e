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

use dmux_tables::internal::{
    BucketAction, DemuxAction, EndpointAction, RouterAction, RouterIndex, SetId as SwitchSetId,
};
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
pub(super) fn endpoint_numbers<'a>(held: impl Iterator<Item = &'a Entry>) -> EndpointNumbers {
    EndpointNumbers::restored_from(held.filter_map(|entry| match entry {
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
    buckets: HashMap<SwitchSetId, BTreeMap<u16, RouterIndex>>,
    /// For each set, the draining routers: they get no new clients, but still have some in these buckets.
    draining: HashMap<SwitchSetId, BTreeMap<u16, RouterIndex>>,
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
        let protocol = destination.protocol;
        let mut owners = <[BucketOwners; 2]>::default();
        let mut draining = BTreeMap::new();

        // The model has one id for the destination, from which the switch's ids of both sides are derived.
        let (model_set_id, side) = match action {
            DemuxAction::ToRouter { router } => {
                // A single router has no buckets. So if a side has buckets, it is the standby.
                let model_set_id = model.set(destination)?;
                let side = if self.buckets.contains_key(&entries::switch_set(model_set_id, Side::A)) {
                    Side::B
                } else {
                    Side::A
                };
                owners[side.number()] = [self.registration_key(protocol, router)].into_iter().collect();
                (model_set_id, side)
            }
            DemuxAction::ToSet { set, .. } => {
                let (model_set_id, side) = entries::set_and_side(set);
                owners[side.number()] = self.bucket_owners(protocol, set);
                for (&bucket, &router) in self.draining.get(&set).into_iter().flatten() {
                    if let Some(key) = self.registration_key(protocol, router) {
                        draining.insert(usize::from(bucket), key);
                    }
                }
                (model_set_id, side)
            }
        };
        let standby = side.other();
        owners[standby.number()] = self.bucket_owners(protocol, entries::switch_set(model_set_id, standby));

        let choice = choice_of_owners(model, &owners[side.number()])?;
        // Routers may have moved since the buckets were written, and the chosen gateway cannot be its own backup.
        let backup =
            choice_of_owners(model, &owners[standby.number()]).filter(|backup| backup.gateway != choice.gateway);
        Some(SelectionState { choice, backup, side, owners, leaving: draining })
    }

    fn registration_key(&self, protocol: ProtocolId, router: RouterIndex) -> Option<RegistrationKey> {
        Some(RegistrationKey { protocol, router: *self.routers.get(&router)? })
    }

    fn bucket_owners(&self, protocol: ProtocolId, set: SwitchSetId) -> BucketOwners {
        let Some(buckets) = self.buckets.get(&set) else { return BucketOwners::default() };
        let last = buckets.last_key_value().map_or(0, |(last, _)| *last);
        let owner = |bucket| self.registration_key(protocol, *buckets.get(&bucket)?);
        (0..=last).map(owner).collect()
    }
}

/// The gateways at which the owners are registered, with the first owner's gateway as the chosen one.
fn choice_of_owners(model: &Model, owners: &BucketOwners) -> Option<Choice> {
    let registered = owners.buckets().iter().flatten().filter_map(|key| model.registration(key));
    let mut gateways = registered.map(|registered| registered.registration.gateway).peekable();
    let gateway: GatewayId = *gateways.peek()?;
    let sharing_gateways = gateways.collect::<BTreeSet<_>>().into_iter().collect();
    // The switch does not show whether a gateway answers probes. The next selection sets `suspect`.
    Some(Choice { gateway, suspect: false, pool: sharing_gateways })
}
