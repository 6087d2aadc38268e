//! The sending end of a connection to a peer, another operator's cluster.
//!
//! The [`Exporter`] remembers what it has sent: this cluster's description, its revoked keys, its gateways, and the
//! routers that `choice` selects. Each [`poll`](Exporter::poll) compares that with the local copy of the replicated
//! state, and returns the differences as numbered updates. An empty update is a heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::{GatewayId, Now, ProtocolId};
use prost::Message;

use super::choice::{Choice, ChosenRouter};
use super::wire::item::Kind;
use super::{HEARTBEAT, MAX_MESSAGE, Subscription, messages, wire};
use crate::model::peering::{ClusterId, Description, PeeringRefusal, Reason};
use crate::model::{Change, Destination, Fingerprint, Model, RegistrationKey};

/// Interval of complete comparisons, because the suppression of a flapping router ends by time, without a change of the
/// state.
const COMPARE_ALL_EVERY: Duration = Duration::from_secs(5);

/// An update is closed when its items have this many bytes. That is half of a message, so the last item fits in any
/// case.
const UPDATE_BYTES: usize = MAX_MESSAGE / 2;

/// The parts of an exported router that can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SentRouter {
    /// The first bytes of the signature, which identify the request.
    signature: Option<[u8; 16]>,
    gateway: GatewayId,
    draining: bool,
    rtt_us: Option<u32>,
}

/// The exports to one peer on one connection.
#[derive(Debug)]
pub struct Exporter {
    peer: ClusterId,
    subscription: Subscription,
    /// The number of the last update.
    last_number: u64,
    /// The log index of the last comparison.
    applied: u64,
    next_heartbeat: Duration,
    next_full_comparison: Duration,
    // The rest is what the peer has got.
    description: Option<Description>,
    destinations: Vec<Destination>,
    revoked: BTreeSet<Fingerprint>,
    /// The name and the address of each gateway.
    gateways: BTreeMap<GatewayId, (String, Ipv4Addr)>,
    routers: BTreeMap<ProtocolId, BTreeMap<RegistrationKey, SentRouter>>,
}

/// The differences that one poll has found. Removals are sent first, because they make room within the peer's quotas.
#[derive(Default)]
struct Items {
    removals: Vec<Kind>,
    additions: Vec<Kind>,
}

impl Exporter {
    /// An exporter that has sent nothing yet.
    pub fn new(peer: ClusterId, subscription: Subscription) -> Self {
        Self {
            peer,
            subscription,
            last_number: 0,
            applied: 0,
            next_heartbeat: Duration::ZERO,
            next_full_comparison: Duration::ZERO,
            description: None,
            destinations: Vec::new(),
            revoked: BTreeSet::new(),
            gateways: BTreeMap::new(),
            routers: BTreeMap::new(),
        }
    }

    /// The time of the next call of [`poll`](Self::poll), unless the state changes before.
    pub fn deadline(&self) -> Duration {
        self.next_heartbeat
    }

    /// The updates to send now. An error ends the connection.
    pub fn poll(&mut self, now: Now, model: &Model) -> Result<Vec<wire::Message>, PeeringRefusal> {
        let peer = model.peer(self.peer).ok_or_else(|| Reason::NotPeer.because("the peering is removed"))?;
        let description = model.description(Some(self.peer))?;
        let is_described = self.description.as_ref() == Some(&description);
        let new_description = if is_described { None } else { Some(messages::to_cluster(&description)) };
        self.description = Some(description);

        // Usually the journal of the state tells what to compare. `None` stands for everything.
        let subscription = self.subscription.clone();
        let choice = Choice::new(model, peer, &subscription, now.unix_ms());
        let destinations = choice.destinations();
        let compares_all = !is_described || destinations != self.destinations || now.mono >= self.next_full_comparison;
        let changes = if compares_all { None } else { model.changes_after(self.applied) };
        self.destinations = destinations;
        self.applied = model.applied();
        if changes.is_none() {
            self.next_full_comparison = now.mono + COMPARE_ALL_EVERY;
        }

        let mut items = Items::default();
        self.compare_revocations(model, &mut items);
        let may_have_changed_gateways =
            changes.as_ref().is_none_or(|changes| changes.iter().any(|change| matches!(change, Change::Gateway(_))));
        if may_have_changed_gateways {
            self.compare_gateways(model, &mut items);
        }
        for protocol in self.changed_protocols(model, changes) {
            self.compare_routers(model, &choice, protocol, &mut items);
        }

        let has_changes = !is_described || !items.removals.is_empty() || !items.additions.is_empty();
        if !has_changes && now.mono < self.next_heartbeat {
            return Ok(Vec::new());
        }
        self.next_heartbeat = now.mono + HEARTBEAT;
        Ok(self.pack_updates(new_description, items))
    }

    /// The protocols whose routers may differ from those that were sent. Without `changes`, that is all of them.
    fn changed_protocols(&self, model: &Model, changes: Option<Vec<Change>>) -> BTreeSet<ProtocolId> {
        let Some(changes) = changes else {
            let exported = self.destinations.iter().map(|destination| destination.protocol);
            return exported.chain(self.routers.keys().copied()).collect();
        };

        let mut protocols = BTreeSet::new();
        for change in changes {
            let Change::Registration(key) = change else { continue };
            let was_sent = self.routers.get(&key.protocol).is_some_and(|sent| sent.contains_key(&key));
            if was_sent || model.signed_registration(&key).is_some() {
                protocols.insert(key.protocol);
            }
        }
        protocols
    }

    /// Each `compare_` method adds the differences to `items`, and records them as sent.
    fn compare_revocations(&mut self, model: &Model, items: &mut Items) {
        let keys = || model.revocations().map(|(key, _)| key);
        if keys().eq(&self.revoked) {
            return;
        }
        let old = std::mem::replace(&mut self.revoked, keys().copied().collect());
        items.removals.extend(old.difference(&self.revoked).map(|key| Kind::NotRevoked(key.0.to_vec())));
        items.additions.extend(self.revoked.difference(&old).map(|key| Kind::Revoked(key.0.to_vec())));
    }

    fn compare_gateways(&mut self, model: &Model, items: &mut Items) {
        let new = model.gateways().map(|gateway| (gateway.id, (gateway.name.clone(), gateway.unicast))).collect();
        let old = std::mem::replace(&mut self.gateways, new);

        let gone = old.keys().filter(|id| !self.gateways.contains_key(id));
        items.removals.extend(gone.map(|id| Kind::NoGateway(id.0.into())));
        for (id, (name, unicast)) in self.gateways.iter().filter(|(id, gateway)| old.get(id) != Some(gateway)) {
            let gateway = wire::Gateway { id: id.0.into(), name: name.clone(), address: unicast.to_bits() };
            items.additions.push(Kind::Gateway(gateway));
        }
    }

    fn compare_routers(&mut self, model: &Model, choice: &Choice<'_>, protocol: ProtocolId, items: &mut Items) {
        // The destinations share the peer's quota of routers equally.
        let limit = self.subscription.max_routers as usize / self.destinations.len().max(1);
        let destinations = self.destinations.iter().filter(|destination| destination.protocol == protocol);

        // Each chosen router is taken out of `old`, so those that remain there are gone.
        let mut old = self.routers.remove(&protocol).unwrap_or_default();
        let mut new = BTreeMap::new();
        for ChosenRouter { key, is_draining: draining } in
            destinations.flat_map(|destination| choice.routers(*destination, limit))
        {
            let Some(registered) = model.registration(&key) else { continue };
            let Some(signed) = model.signed_registration(&key) else { continue };
            let gateway = registered.registration.gateway;
            let rtt_us = model.router_rtt(&key);
            let router = SentRouter { signature: signed.signature.first_chunk().copied(), gateway, draining, rtt_us };
            if old.remove(&key) != Some(router) {
                items.additions.push(Kind::Router(wire::Router {
                    body: signed.body.clone(),
                    chain: signed.chain.clone(),
                    signature: signed.signature.clone(),
                    authority: signed.authority.0.to_vec(),
                    gateway: gateway.0.into(),
                    draining,
                    rtt_us,
                }));
            }
            new.insert(key, router);
        }

        items.removals.extend(old.into_keys().map(|key| Kind::NoRouter(messages::to_router_key(key))));
        if !new.is_empty() {
            self.routers.insert(protocol, new);
        }
    }

    /// Packs the items into numbered updates. All but the last have the flag `more`.
    fn pack_updates(&mut self, cluster: Option<wire::Cluster>, items: Items) -> Vec<wire::Message> {
        let mut last = wire::Update { cluster, ..wire::Update::default() };
        let mut bytes = last.encoded_len();
        let mut updates = Vec::new();
        for kind in items.removals.into_iter().chain(items.additions) {
            if bytes >= UPDATE_BYTES {
                updates.push(wire::Update { more: true, ..std::mem::take(&mut last) });
                bytes = 0;
            }
            let item = wire::Item { kind: Some(kind) };
            bytes += item.encoded_len();
            last.items.push(item);
        }
        updates.push(last);

        let mut messages = Vec::new();
        for update in updates {
            self.last_number += 1;
            let update = wire::Update { number: self.last_number, applied: self.applied, ..update };
            messages.push(wire::Message { kind: Some(wire::message::Kind::Update(update)) });
        }
        messages
    }
}
