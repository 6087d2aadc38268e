//! The sending end of a connection: the differences between the replica and what the peer has got.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::{GatewayId, Now, ProtocolId};
use prost::Message;

use super::choice::Choice;
use super::wire::item::Kind;
use super::{HEARTBEAT, MAX_MESSAGE, Subscription, messages, wire};
use crate::model::peering::{ClusterId, Description, PeeringRefusal, Reason};
use crate::model::{Change, Destination, Fingerprint, Model, RegistrationKey};

/// Interval of complete comparisons, because suppressions end without a change of the state.
const COMPARE_ALL_EVERY: Duration = Duration::from_secs(5);

/// Size of an update's items in bytes from which the next update begins. One more router still fits into a message.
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
    number: u64,
    /// The log index of the last comparison.
    applied: u64,
    next_heartbeat: Duration,
    next_complete: Duration,
    description: Option<Description>,
    destinations: Vec<Destination>,
    revoked: BTreeSet<Fingerprint>,
    gateways: BTreeMap<GatewayId, (String, Ipv4Addr)>,
    routers: BTreeMap<ProtocolId, BTreeMap<RegistrationKey, SentRouter>>,
}

/// Items by their place in an update.
#[derive(Default)]
struct Items {
    removals: Vec<Kind>,
    additions: Vec<Kind>,
}

impl Exporter {
    pub fn new(peer: ClusterId, subscription: Subscription) -> Self {
        Self {
            peer,
            subscription,
            number: 0,
            applied: 0,
            next_heartbeat: Duration::ZERO,
            next_complete: Duration::ZERO,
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

    /// The updates to send now.
    pub fn poll(&mut self, now: Now, model: &Model) -> Result<Vec<wire::Message>, PeeringRefusal> {
        let peer = model.peer(self.peer).ok_or_else(|| Reason::NotPeer.because("the peering is removed"))?;
        let description = model.description(Some(self.peer))?;
        let cluster = (self.description.as_ref() != Some(&description)).then(|| messages::to_cluster(&description));
        self.description = Some(description);

        let subscription = self.subscription.clone();
        let choice = Choice::new(model, peer, &subscription, now.unix_ms());
        let destinations = choice.destinations();
        let is_complete = cluster.is_some() || destinations != self.destinations || now.mono >= self.next_complete;
        let changes = model.changes_after(self.applied).filter(|_| !is_complete);
        self.destinations = destinations;
        self.applied = model.applied();
        if changes.is_none() {
            self.next_complete = now.mono + COMPARE_ALL_EVERY;
        }

        let mut items = Items::default();
        self.compare_revocations(model, &mut items);
        if changes.as_ref().is_none_or(|changes| changes.iter().any(|change| matches!(change, Change::Gateway(_)))) {
            self.compare_gateways(model, &mut items);
        }
        for protocol in self.changed_protocols(model, changes) {
            self.compare_routers(model, &choice, protocol, &mut items);
        }
        if cluster.is_none()
            && items.removals.is_empty()
            && items.additions.is_empty()
            && now.mono < self.next_heartbeat
        {
            return Ok(Vec::new());
        }
        self.next_heartbeat = now.mono + HEARTBEAT;
        Ok(self.updates(cluster, items))
    }

    /// The protocols to compare; all without `changes`.
    fn changed_protocols(&self, model: &Model, changes: Option<Vec<Change>>) -> BTreeSet<ProtocolId> {
        let Some(changes) = changes else {
            return self
                .destinations
                .iter()
                .map(|destination| destination.protocol)
                .chain(self.routers.keys().copied())
                .collect();
        };
        let was_sent =
            |key: &RegistrationKey| self.routers.get(&key.protocol).is_some_and(|sent| sent.contains_key(key));
        let protocol = |change| match change {
            Change::Registration(key) if model.signed_registration(&key).is_some() || was_sent(&key) => {
                Some(key.protocol)
            }
            _ => None,
        };
        changes.into_iter().filter_map(protocol).collect()
    }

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
        let limit = self.subscription.max_routers as usize / self.destinations.len().max(1);
        let destinations = self.destinations.iter().filter(|destination| destination.protocol == protocol);
        let mut old = self.routers.remove(&protocol).unwrap_or_default();
        let mut new = BTreeMap::new();
        for (key, draining) in destinations.flat_map(|destination| choice.routers(*destination, limit)) {
            let Some((registered, signed)) = model.registration(&key).zip(model.signed_registration(&key)) else {
                continue;
            };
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

    fn updates(&mut self, cluster: Option<wire::Cluster>, items: Items) -> Vec<wire::Message> {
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
        let numbered = |update| {
            self.number += 1;
            let update = wire::Update { number: self.number, applied: self.applied, ..update };
            wire::Message { kind: Some(wire::message::Kind::Update(update)) }
        };
        updates.into_iter().chain([last]).map(numbered).collect()
    }
}
