//! The receiving end of a connection to a peer, another operator's cluster. It runs at this cluster's leader.
//!
//! ```text
//!  updates ── receive ──▶ what the peer exports ── step ──▶ commands that make the replica match
//!                         (revoked keys, gateways, routers)
//! ```
//!
//! The *replica* is the local copy of the replicated state. [`Importer::receive`] only stores an update, and marks its
//! items as *unchecked*. [`Importer::step`] verifies these and compares them with the replica. A periodic *audit* marks
//! everything as unchecked. An imported router is called an *offer*.
//!
//! A fault of the connection ends it before anything of the faulty change is used. A router or gateway that is not
//! acceptable is left out alone. All work for one peer is paid from one [`Budget`], so a flood delays only that peer.

mod budget;
mod refusal_log;
mod router;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::{GatewayId, Now};

use self::budget::Budget;
pub use self::refusal_log::RefusalLog;
use self::router::ReceivedRouter;
use super::wire::item::Kind;
use super::{MAX_EXPORTED_DESTINATIONS, Subscription, handshake, messages, wire};
use crate::admission::chain::printable;
use crate::model::peering::{ClusterId, Description, ForeignGateway, Item, PeerCluster, PeeringChange};
use crate::model::peering::{PeeringRefusal, Reason};
use crate::model::{Destination, Fingerprint, MAX_GATEWAYS, MAX_REVOCATIONS, Model, RegistrationKey};

/// Interval of complete comparisons with the replica, because trust, time and free room change without an update.
const AUDIT_EVERY: Duration = Duration::from_secs(2);

/// Maximum time for the updates of one change.
const MAX_CHANGE_DURATION: Duration = Duration::from_secs(60);

/// Maximum number of items in a command, which keeps it below the log's limit.
const MAX_ITEMS: usize = 128;

/// Maximum number of verified routers in one step, because the replica is locked meanwhile.
const MAX_VERIFICATIONS: u32 = 16;

/// An export, in the order in which changes are made. Revocations are the most urgent, and removals make room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Export {
    NotRevoked(Fingerprint),
    Revoked(Fingerprint),
    NoGateway(GatewayId),
    Gateway(GatewayId),
    NoRouter(RegistrationKey),
    Router(RegistrationKey),
}

/// The caller's next action.
#[derive(Debug)]
pub enum Step {
    /// Propose this change, and wait until the replica has it. After a failure call [`Importer::audit`].
    Propose(Box<PeeringChange>),
    /// Call again at this time, or after the next update.
    Wait(Duration),
}

#[derive(Debug)]
struct ReceivedGateway {
    gateway: ForeignGateway,
    /// The reason of its last refusal.
    refused: Option<Reason>,
}

/// The imports from one peer on one connection.
#[derive(Debug)]
pub struct Importer {
    subscription: Subscription,
    description: Description,
    /// The number of the last update.
    last_number: u64,
    /// The peer's log index in that update.
    applied: u64,
    /// The start of a change that has several updates, while its last one is missing. No step uses half a change.
    incomplete_since: Option<Duration>,
    revoked: BTreeSet<Fingerprint>,
    /// The peer's gateways.
    gateways: BTreeMap<GatewayId, ReceivedGateway>,
    routers: BTreeMap<RegistrationKey, ReceivedRouter>,
    /// Number of routers by destination.
    destinations: BTreeMap<Destination, usize>,
    /// Exports that may differ from the replica.
    unchecked: BTreeSet<Export>,
    next_audit: Duration,
    budget: Budget,
}

impl Importer {
    /// Begins after the peer's welcome, which has its description and log index.
    pub fn new(
        now: Now,
        peer: &PeerCluster,
        subscription: Subscription,
        description: Description,
        applied: u64,
    ) -> Result<Self, PeeringRefusal> {
        peer.check_history(&description, Some(applied))?;
        Ok(Self {
            subscription,
            description,
            last_number: 0,
            applied,
            // The first change has all exports. Until it is complete, a step would remove what is still missing.
            incomplete_since: Some(now.mono),
            revoked: BTreeSet::new(),
            gateways: BTreeMap::new(),
            routers: BTreeMap::new(),
            destinations: BTreeMap::new(),
            unchecked: BTreeSet::new(),
            next_audit: Duration::ZERO,
            budget: Budget::default(),
        })
    }

    fn peer(&self) -> ClusterId {
        self.description.cluster
    }

    /// The time from which the next message may be read.
    pub fn reads_from(&self) -> Duration {
        self.budget.next_read_at()
    }

    /// Makes the next step compare all exports with the replica.
    pub fn audit(&mut self) {
        self.next_audit = Duration::ZERO;
    }

    /// Takes a message. An error ends the connection.
    pub fn receive(&mut self, now: Now, model: &Model, message: wire::Message) -> Result<(), PeeringRefusal> {
        let update = match message.kind {
            Some(wire::message::Kind::Update(update)) => update,
            Some(wire::message::Kind::Refusal(refusal)) => {
                return Err(handshake::refused_by(model, self.peer(), &refusal));
            }
            _ => return Err(messages::malformed("kind")),
        };

        self.budget.spend(now.mono, 1 + update.items.len() as u32);
        if update.number != self.last_number + 1 {
            return Err(
                Reason::Numbering.because(format!("update {} follows update {}", update.number, self.last_number))
            );
        }
        self.last_number = update.number;
        self.applied = update.applied;

        if update.cluster.is_some() {
            let description = messages::description(update.cluster)?;
            if description.cluster != self.peer() || description.history != self.description.history {
                return Err(messages::malformed("cluster"));
            }
            self.budget.spend(now.mono, Budget::COMMAND);
            self.description = description;
        }

        // Items of later releases are ignored.
        for kind in update.items.into_iter().filter_map(|item| item.kind) {
            self.store_item(kind)?;
            self.check_quotas()?;
        }

        if !update.more {
            self.incomplete_since = None;
            return Ok(());
        }
        let since = *self.incomplete_since.get_or_insert(now.mono);
        if now.mono > since + MAX_CHANGE_DURATION {
            return Err(Reason::Quota.because(format!("a change takes more than {} s", MAX_CHANGE_DURATION.as_secs())));
        }
        Ok(())
    }

    /// Stores one item of an update.
    fn store_item(&mut self, kind: Kind) -> Result<(), PeeringRefusal> {
        // A removal cancels the check of its addition, so `unchecked` stays within the quotas and the replica's size.
        match kind {
            Kind::Revoked(key) => {
                let key = messages::fingerprint(&key)?;
                self.revoked.insert(key);
                self.unchecked.insert(Export::Revoked(key));
            }
            Kind::NotRevoked(key) => {
                let key = messages::fingerprint(&key)?;
                self.unchecked.remove(&Export::Revoked(key));
                if self.revoked.remove(&key) {
                    self.unchecked.insert(Export::NotRevoked(key));
                }
            }

            Kind::Gateway(wire::Gateway { id, name, address }) => {
                let id = messages::gateway_id(id)?;
                let gateway = ForeignGateway { peer: self.peer(), id, name: printable(&name), unicast: address.into() };
                self.gateways.insert(id, ReceivedGateway { gateway, refused: None });
                self.unchecked.insert(Export::Gateway(id));
            }
            Kind::NoGateway(id) => {
                let id = messages::gateway_id(id)?;
                self.unchecked.remove(&Export::Gateway(id));
                if self.gateways.remove(&id).is_some() {
                    self.unchecked.insert(Export::NoGateway(id));
                }
            }

            Kind::Router(router) => {
                let router = ReceivedRouter::new(router)?;
                let key = router.key();
                self.remove_router(&key);
                *self.destinations.entry(router.destination()).or_default() += 1;
                self.routers.insert(key, router);
                self.unchecked.insert(Export::Router(key));
            }
            Kind::NoRouter(key) => {
                let key = messages::router_key(&key)?;
                self.unchecked.remove(&Export::Router(key));
                if self.remove_router(&key) {
                    self.unchecked.insert(Export::NoRouter(key));
                }
            }
        }
        Ok(())
    }

    /// Forgets a received router. Returns whether there was one.
    fn remove_router(&mut self, key: &RegistrationKey) -> bool {
        let Some(destination) = self.routers.remove(key).map(|old| old.destination()) else { return false };
        if let Some(count) = self.destinations.get_mut(&destination)
            && *count > 1
        {
            *count -= 1;
        } else {
            self.destinations.remove(&destination);
        }
        true
    }

    fn check_quotas(&self) -> Result<(), PeeringRefusal> {
        let quotas = [
            ("routers", self.routers.len(), self.subscription.max_routers as usize),
            // A router that changes its provider is replaced after others have been added.
            ("destinations", self.destinations.len(), 2 * MAX_EXPORTED_DESTINATIONS),
            ("gateways", self.gateways.len(), MAX_GATEWAYS),
            ("revocations", self.revoked.len(), MAX_REVOCATIONS),
        ];
        for (what, count, quota) in quotas {
            if count > quota {
                return Err(Reason::Quota.because(format!("it exports more than its quota of {quota} {what}")));
            }
        }
        Ok(())
    }

    /// Whether the connection still requests what the settings import.
    pub fn is_current(&self, peer: &PeerCluster) -> bool {
        self.subscription == Subscription::from(&peer.settings) && self.description.history == peer.description.history
    }

    /// The next change that makes the replica match the exports.
    pub fn step(&mut self, now: Now, model: &Model, log: &mut RefusalLog) -> Step {
        let Some(peer) = model.peer(self.peer()) else { return Step::Wait(now.mono + AUDIT_EVERY) };
        if self.incomplete_since.is_some() {
            return Step::Wait(now.mono + AUDIT_EVERY);
        }
        // Steps may overdraw the budget further than reading may, so a flood of updates cannot starve them.
        if now.mono < self.budget.next_step_at() {
            return Step::Wait(self.budget.next_step_at());
        }

        // `peer` is the replica's record of the peer.
        let change = if peer.description != self.description {
            self.budget.spend(now.mono, Budget::DESCRIPTION);
            self.audit();
            PeeringChange::Describe { description: self.description.clone() }
        } else if let Some(change) = self.check_batch(now, model, peer, log) {
            change
        } else if !self.unchecked.is_empty() {
            return Step::Wait(now.mono);
        } else if peer.lost.is_some() {
            // The replica matches the exports, so the peer no longer counts as lost.
            PeeringChange::SetLost { peer: self.peer(), why: None }
        } else {
            return Step::Wait(self.next_audit);
        };
        self.budget.spend(now.mono, Budget::COMMAND);
        Step::Propose(Box::new(change))
    }

    /// Checks a batch of the unchecked exports. Returns the change for those that differ from the replica.
    fn check_batch(
        &mut self,
        now: Now,
        model: &Model,
        peer: &PeerCluster,
        log: &mut RefusalLog,
    ) -> Option<PeeringChange> {
        if now.mono >= self.next_audit {
            self.next_audit = now.mono + AUDIT_EVERY;
            self.mark_all_unchecked(peer);
        }

        let mut items = Vec::new();
        let mut verifications = 0;
        while items.len() < MAX_ITEMS && verifications < MAX_VERIFICATIONS {
            let Some(export) = self.unchecked.pop_first() else { break };
            items.extend(self.difference(now, model, peer, export, &mut verifications, log));
        }

        // A change of revocations or gateways costs more: each controller then examines all offers of the peer again.
        let settles_all = items.iter().any(|item| matches!(item, Item::Revocation { .. } | Item::Gateway { .. }));
        let settlement = if settles_all { Budget::SETTLEMENT } else { 0 };
        self.budget.spend(now.mono, verifications + items.len() as u32 + settlement);

        if items.is_empty() {
            return None;
        }
        Some(PeeringChange::Import { peer: self.peer(), revision: peer.revision, applied: self.applied, items })
    }

    /// Marks as unchecked all that the peer exports, and all that only the replica has.
    fn mark_all_unchecked(&mut self, peer: &PeerCluster) {
        self.unchecked.extend(peer.revoked.difference(&self.revoked).copied().map(Export::NotRevoked));
        self.unchecked.extend(self.revoked.difference(&peer.revoked).copied().map(Export::Revoked));

        let removed_gateways = peer.gateways.keys().filter(|id| !self.gateways.contains_key(id));
        self.unchecked.extend(removed_gateways.copied().map(Export::NoGateway));
        self.unchecked.extend(self.gateways.keys().copied().map(Export::Gateway));

        let removed_routers = peer.offers.keys().filter(|key| !self.routers.contains_key(key));
        self.unchecked.extend(removed_routers.copied().map(Export::NoRouter));
        self.unchecked.extend(self.routers.keys().copied().map(Export::Router));
    }

    /// The item that makes the replica match one export, if they differ.
    fn difference(
        &mut self,
        now: Now,
        model: &Model,
        peer: &PeerCluster,
        export: Export,
        verifications: &mut u32,
        log: &mut RefusalLog,
    ) -> Option<Item> {
        match export {
            Export::Revoked(key) | Export::NotRevoked(key) => {
                let is_revoked = self.revoked.contains(&key);
                if is_revoked == peer.revoked.contains(&key) {
                    return None;
                }
                Some(Item::Revocation { key, is_revoked })
            }

            Export::Gateway(id) | Export::NoGateway(id) => self.gateway_difference(model, peer, id, log),

            Export::Router(key) | Export::NoRouter(key) => {
                let replicated = peer.offers.get(&key);
                let received = self.routers.get_mut(&key);
                // A router that the peer has removed, or that is not acceptable, must not stay in the replica.
                let Some(offer) = received.and_then(|router| router.offer(now, model, peer, verifications, log)) else {
                    return replicated.is_some().then_some(Item::NoRouter { key });
                };
                // An offer for which the replica had no room is proposed again when there is room.
                if replicated == Some(offer) && !model.has_waiting_offer(&key) {
                    return None;
                }
                Some(Item::Router { key, offer: offer.clone() })
            }
        }
    }

    fn gateway_difference(
        &mut self,
        model: &Model,
        peer: &PeerCluster,
        id: GatewayId,
        log: &mut RefusalLog,
    ) -> Option<Item> {
        // The replica has the gateways of peers under aliases, because their ids may collide with this cluster's.
        let replicated = peer.gateways.get(&id).and_then(|alias| model.foreign_gateway(*alias));
        let mut acceptable = None;
        if let Some(ReceivedGateway { gateway, refused }) = self.gateways.get_mut(&id) {
            let outcome = model.check_foreign_gateway(gateway).map(|()| &*gateway);
            acceptable = log.add_once(refused, outcome);
        }

        if acceptable == replicated {
            return None;
        }
        match acceptable {
            Some(gateway) => Some(Item::Gateway { id, name: gateway.name.clone(), unicast: gateway.unicast }),
            None => Some(Item::NoGateway { id }),
        }
    }
}

/// The removal of a peer's routers whose certificates have expired, while it cannot remove them itself.
pub fn lapsed_offers(now: Now, peer: &PeerCluster) -> Option<PeeringChange> {
    let lapsed = peer.offers.iter().filter(|(_, offer)| offer.not_after <= now.unix.as_secs());
    let items: Vec<_> = lapsed.take(MAX_ITEMS).map(|(key, _)| Item::NoRouter { key: *key }).collect();
    if items.is_empty() {
        return None;
    }
    let PeerCluster { revision, applied, .. } = *peer;
    Some(PeeringChange::Import { peer: peer.description.cluster, revision, applied, items })
}
