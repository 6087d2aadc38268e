//! Turns the protocol routers that *peers*, the clusters of other operators, export into registrations of this cluster.
//!
//! Each exported router is stored as an *offer* of its peer, under the router's *key*: its protocol, address and port.
//! An offer is *admissible* if its gateway is known, its CA (*authority*) is trusted for it, none of its certificates
//! is revoked, and the tables have room. Several peers may offer the same key, and this cluster may have it too. So
//! whenever one of those conditions may have changed, [`Model::reconsider_offers`] decides anew:
//!
//! | the key has | its registration |
//! | --- | --- |
//! | an own registration, and a later offer of the same router | is replaced: the router has moved to the peer |
//! | an own registration otherwise | stays |
//! | only offers | is the best admissible one: that of the router which has the key now, and then the latest |
//! | neither an own registration nor an admissible offer | is removed |
//!
//! A router's *home* is the cluster whose CA has certified it. A *guest* is a router that is registered here, but whose
//! home is a peer. A *destination* is a pair of protocol and provider.

use std::collections::BTreeSet;

use super::{ClusterId, ForeignGateway, Item, Offer, PeerCluster, PeeringRefusal, Reason};
use super::{covers, destination_text};
use crate::model::{
    Destination, Fingerprint, MAX_BUCKETS, MAX_DESTINATIONS, MAX_REGISTRATIONS, MAX_REVOCATIONS, Model, Registration,
    RegistrationKey,
};

/// The part of a limit up to which imports and guests are admitted. The rest is reserved for the cluster's own routers.
const fn foreign_share(limit: usize) -> usize {
    limit / 4 * 3
}

impl PeerCluster {
    /// The certificate of one of the peer's authorities, if it is trusted for a destination.
    pub(super) fn trusted_certificate(&self, destination: Destination, authority: &Fingerprint) -> Option<&[u8]> {
        let mut imports = self.settings.imports_of(destination);
        let is_trusted = imports.any(|import| import.authority.is_none_or(|only| only == *authority));
        if !is_trusted {
            return None;
        }
        self.description.router_authorities.get(authority).map(Vec::as_slice)
    }

    /// The first key of a chain that this peer has revoked.
    pub(super) fn first_revoked(&self, chain: &[Fingerprint]) -> Option<Fingerprint> {
        chain.iter().find(|key| self.revoked.contains(key)).copied()
    }
}

#[doc(hidden)]
impl Model {
    /// Checks that a peer may export a router. Returns the certificate of the authority at which its chain must end.
    ///
    /// The authority is this cluster's, or that of any peer from which the destination is imported, because routers
    /// move between clusters. So a peer may also return the routers that it gets from this cluster.
    pub fn check_export<'a>(
        &'a self,
        peer: &'a PeerCluster,
        key: &RegistrationKey,
        destination: Destination,
        authority: &Fingerprint,
    ) -> Result<&'a [u8], PeeringRefusal> {
        let refuse = |reason: Reason, why: &str| {
            Err(reason.because(format!("router {} of {}: {why}", key.router, destination_text(destination))))
        };
        if let Err(refusal) = self.check_foreign_address(*key.router.ip()) {
            return refuse(refusal.reason, &refusal.text);
        }

        let is_imported = peer.settings.imports_of(destination).next().is_some();
        if let Some(own) = self.own_router_authority(authority)
            && (is_imported || covers(&peer.settings.exports, destination))
        {
            return Ok(own);
        }
        if !is_imported {
            return refuse(Reason::NotImported, "it is not imported from this peer");
        }

        match [peer].into_iter().chain(self.peers()).find_map(|any| any.trusted_certificate(destination, authority)) {
            Some(certificate) => Ok(certificate),
            None => refuse(Reason::Untrusted, &format!("CA {authority} is not trusted for it")),
        }
    }

    /// Whether a key of an offer's chain is revoked by this cluster, by the exporting peer, or by the router's home.
    fn is_revoked(&self, peer: &PeerCluster, destination: Destination, offer: &Offer) -> bool {
        if self.revoked(&offer.chain).is_some() || peer.first_revoked(&offer.chain).is_some() {
            return true;
        }

        // Any peer can announce any authority. So the revocations of a further peer count only for an authority that
        // neither the exporting peer nor this cluster has.
        let is_third_party = !peer.description.router_authorities.contains_key(&offer.authority)
            && self.own_router_authority(&offer.authority).is_none();
        if !is_third_party {
            return false;
        }
        let mut homes = self.peers().filter(|home| home.trusted_certificate(destination, &offer.authority).is_some());
        homes.any(|home| home.first_revoked(&offer.chain).is_some())
    }

    /// Whether a peer's router stays within the [`foreign_share`] of the switches' tables. Each router needs an index,
    /// and the first router of a destination needs a set of hash buckets with an id.
    pub(super) fn has_room_for(&self, key: &RegistrationKey, destination: Destination) -> bool {
        let needs_index = self.registration(key).is_none();
        if needs_index && self.registrations().len() >= foreign_share(MAX_REGISTRATIONS) {
            return false;
        }

        // A router serves the clients that ask for its provider, and those that accept any.
        let served = [destination, Destination::any(key.protocol)];
        let new_sets = served.iter().filter(|destination| self.set(**destination).is_none()).count();
        if new_sets == 0 {
            return true;
        }
        let buckets = self.total_buckets(self.config()) + new_sets * self.config().buckets(key.protocol);
        self.state.sets.len() + new_sets <= foreign_share(MAX_DESTINATIONS) && buckets <= foreign_share(MAX_BUCKETS)
    }

    fn is_admissible(&self, peer: &PeerCluster, key: &RegistrationKey, offer: &Offer) -> bool {
        let destination = Destination { protocol: key.protocol, provider: offer.provider };
        peer.gateways.contains_key(&offer.gateway)
            && self.check_export(peer, key, destination, &offer.authority).is_ok()
            && !self.is_revoked(peer, destination, offer)
            && self.has_room_for(key, destination)
    }

    /// The admissible offer that comes first for a key: that of the router which has the key now, then the latest, then
    /// that of the router's home.
    fn best_offer(&self, key: &RegistrationKey) -> Option<(&PeerCluster, &Offer)> {
        let holder = self.registration(key).map(|known| known.registration.public_key);
        let offers = self.peers().filter_map(|peer| Some((peer, peer.offers.get(key)?)));
        let admissible = offers.filter(|(peer, offer)| self.is_admissible(peer, key, offer));
        admissible.max_by_key(|(peer, offer)| {
            let is_holder = Some(offer.public_key) == holder;
            let is_home = peer.description.router_authorities.contains_key(&offer.authority);
            (is_holder, offer.sequence, is_home)
        })
    }

    /// Whether an offer that had no room would be admitted now.
    pub fn has_waiting_offer(&self, key: &RegistrationKey) -> bool {
        self.registration(key).is_none() && self.best_offer(key).is_some()
    }

    /// Makes the registration of a key follow from its offers.
    pub(in crate::model) fn reconsider_offers(&mut self, at: u64, key: RegistrationKey) {
        if let Some(own) = self.own_registration(&key).map(|known| &known.registration) {
            let is_later = |offer: &Offer| offer.public_key == own.public_key && offer.sequence > own.sequence;
            if !self.best_offer(&key).is_some_and(|(_, offer)| is_later(offer)) {
                return;
            }
            // The time of the move is kept, because a router that soon moves again gets a penalty for flapping.
            self.state.moves.insert(key, at);
        }
        self.replace_by_offer(at, key);
    }

    /// Gives a key to its best offer, or removes its registration. The router index stays, so no packet is lost.
    pub(in crate::model) fn replace_by_offer(&mut self, at: u64, key: RegistrationKey) {
        let new = self.registration_from_best_offer(at, key);

        let old_state = self.registration(&key).map(|old| (&old.registration, self.router_rtt(&key)));
        let new_state = new.as_ref().map(|(registration, rtt_us)| (registration, *rtt_us));
        if old_state != new_state {
            // An own registration that is replaced leaves the signed request behind that was kept for peers.
            self.forget_signature(&key);
            self.replace_import(key, new);
        }
    }

    /// The registration that the best offer for a key stands for, with the router's round trip in µs.
    fn registration_from_best_offer(&self, at: u64, key: RegistrationKey) -> Option<(Registration, Option<u32>)> {
        let (peer, offer) = self.best_offer(&key)?;
        let old = self.registration(&key).map(|known| &known.registration);

        let mut draining = None;
        if offer.draining || self.is_drained(&key) {
            draining = Some(old.and_then(|old| old.draining).unwrap_or(at));
        }
        let registration = Registration {
            key,
            provider: offer.provider,
            weight: offer.weight,
            gateway: *peer.gateways.get(&offer.gateway)?,
            public_key: offer.public_key,
            sequence: offer.sequence,
            name: offer.name.clone(),
            registered_at: old.map_or(at, |old| old.registered_at),
            not_after: offer.not_after,
            draining,
            chain: offer.chain.clone(),
        };
        Some((registration, offer.rtt_us))
    }

    /// Removes the affected guests that are no longer welcome, and reconsiders the affected offers. `is_affected` gets
    /// the peer and the authority of each.
    fn reconsider_offers_where(&mut self, at: u64, is_affected: impl Fn(ClusterId, &Fingerprint) -> bool) {
        let mut offered = BTreeSet::new();
        let mut unwelcome = Vec::new();
        for peer in self.peers() {
            let id = peer.description.cluster;
            for (key, offer) in &peer.offers {
                if is_affected(id, &offer.authority) {
                    offered.insert(*key);
                }
            }
            for (key, authority) in &peer.guests {
                if is_affected(id, authority)
                    && let Some(guest) = self.registration(key)
                    && self.check_guest(peer, &guest.registration, authority).is_err()
                {
                    unwelcome.push((*key, guest.registration.sequence));
                }
            }
        }

        for (key, sequence) in unwelcome {
            self.remove_registration(at, key, sequence);
        }
        for key in offered {
            self.reconsider_offers(at, key);
        }
    }

    /// Reconsiders the offers and guests of all peers.
    pub(in crate::model) fn reconsider_all_offers(&mut self, at: u64) {
        self.reconsider_offers_where(at, |_, _| true);
    }

    /// Reconsiders the offers and guests of a peer, and those with these authorities.
    pub(super) fn reconsider_offers_of(&mut self, at: u64, id: ClusterId, authorities: &BTreeSet<Fingerprint>) {
        self.reconsider_offers_where(at, |peer, authority| peer == id || authorities.contains(authority));
    }

    /// Applies changes of a peer's exports, if the imports still have this `revision`. `applied` is the peer's log
    /// index.
    pub(super) fn import(
        &mut self,
        at: u64,
        id: ClusterId,
        revision: u64,
        applied: u64,
        items: &[Item],
    ) -> Result<(), PeeringRefusal> {
        let peer = self.peer_mut(id)?;
        if peer.revision != revision {
            return Err(Reason::Numbering.because("another change of the imports came first"));
        }
        peer.revision += 1;
        peer.applied = peer.applied.max(applied);

        let mut changed_offers = Vec::new();
        for item in items {
            changed_offers.extend(self.import_item(at, id, item)?);
        }

        // New routers are at the end of the items. They come first here, so that a destination whose routers are
        // replaced is never without one, and keeps its set id.
        for key in changed_offers.into_iter().rev() {
            self.reconsider_offers(at, key);
        }

        let affects_other_offers =
            items.iter().any(|item| matches!(item, Item::Revocation { .. } | Item::Gateway { .. }));
        if affects_other_offers {
            let authorities = self.peer_mut(id)?.description.router_authorities.keys().copied().collect();
            self.reconsider_offers_of(at, id, &authorities);
        }
        Ok(())
    }

    /// Records one change of a peer's exports, unless it exceeds a limit. Returns the key of a changed offer.
    fn import_item(&mut self, at: u64, id: ClusterId, item: &Item) -> Result<Option<RegistrationKey>, PeeringRefusal> {
        let peer = self.peer_mut(id)?;
        match item {
            Item::Revocation { key, is_revoked } => {
                if !is_revoked {
                    peer.revoked.remove(key);
                } else if peer.revoked.len() < MAX_REVOCATIONS {
                    peer.revoked.insert(*key);
                }
            }

            Item::Gateway { id: gateway, name, unicast } => {
                let gateway = ForeignGateway { peer: id, id: *gateway, name: name.clone(), unicast: *unicast };
                self.put_foreign_gateway(gateway);
            }
            Item::NoGateway { id: gateway } => self.remove_foreign_gateway(at, id, *gateway),

            Item::Router { key, offer } => {
                if peer.offers.len() < peer.settings.max_routers as usize || peer.offers.contains_key(key) {
                    peer.offers.insert(*key, offer.clone());
                    return Ok(Some(*key));
                }
            }
            Item::NoRouter { key } => {
                if peer.offers.remove(key).is_some() {
                    return Ok(Some(*key));
                }
            }
        }
        Ok(None)
    }

    /// Removes a peer's gateways, offers and guests. Its revocations stay.
    pub(super) fn drop_imports(&mut self, at: u64, id: ClusterId) {
        let Ok(peer) = self.peer_mut(id) else { return };
        peer.revision += 1;
        peer.offers.clear();
        peer.description.exports.clear();

        let gateways: Vec<_> = peer.gateways.keys().copied().collect();
        for gateway in gateways {
            self.remove_foreign_gateway(at, id, gateway);
        }
        self.reconsider_offers_of(at, id, &BTreeSet::new());
    }
}
