//! Offers become registrations, and routers of peers register as guests.
//!
//! [`Model::settle`] decides who has a router's key:
//!
//! | the key has | outcome |
//! | --- | --- |
//! | an own registration, and an offer that the same router has signed later | the offer: the router has moved to the peer |
//! | an own registration otherwise | it stays |
//! | several offers | the router that has it already; of the same router, the latest |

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
    pub(super) fn trusted(&self, destination: Destination, authority: &Fingerprint) -> Option<&[u8]> {
        let mut imports = self.settings.imports_of(destination);
        let is_trusted = imports.any(|import| import.authority.is_none_or(|only| only == *authority));
        self.description.router_authorities.get(authority).filter(|_| is_trusted).map(Vec::as_slice)
    }

    pub(super) fn first_revoked(&self, chain: &[Fingerprint]) -> Option<Fingerprint> {
        chain.iter().find(|key| self.revoked.contains(key)).copied()
    }
}

#[doc(hidden)]
impl Model {
    /// Checks that a peer may export a router. Returns the certificate of the authority at which its chain must end.
    ///
    /// The authority is this cluster's, or that of any peer from which the destination is imported, because routers move
    /// between clusters. So a peer may also return the routers that it gets from this cluster.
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
        match [peer].into_iter().chain(self.peers()).find_map(|any| any.trusted(destination, authority)) {
            Some(certificate) => Ok(certificate),
            None => refuse(Reason::Untrusted, &format!("authority {authority} is not trusted for it")),
        }
    }

    /// A peer's revocations count for its own exports. They count for those of another peer only if that one lacks the
    /// authority, because any peer can announce any authority.
    fn is_revoked(&self, peer: &PeerCluster, destination: Destination, offer: &Offer) -> bool {
        let is_third_party = !peer.description.router_authorities.contains_key(&offer.authority)
            && self.own_router_authority(&offer.authority).is_none();
        let mut homes =
            self.peers().filter(|home| is_third_party && home.trusted(destination, &offer.authority).is_some());
        self.revoked(&offer.chain).is_some()
            || peer.first_revoked(&offer.chain).is_some()
            || homes.any(|home| home.first_revoked(&offer.chain).is_some())
    }

    pub(super) fn has_room_for(&self, key: &RegistrationKey, destination: Destination) -> bool {
        let served = [destination, Destination::any(key.protocol)];
        let needed = served.iter().filter(|destination| self.set(**destination).is_none()).count();
        let has_index =
            self.registration(key).is_some() || self.registrations().len() < foreign_share(MAX_REGISTRATIONS);
        let has_sets = || {
            let buckets = self.buckets(self.config()) + needed * self.config().buckets(key.protocol);
            self.state.sets.len() + needed <= foreign_share(MAX_DESTINATIONS) && buckets <= foreign_share(MAX_BUCKETS)
        };
        has_index && (needed == 0 || has_sets())
    }

    /// The admissible offer that comes first for a key.
    fn best_offer(&self, key: &RegistrationKey) -> Option<(&PeerCluster, &Offer)> {
        let holder = self.registration(key).map(|known| known.registration.public_key);
        let offers = self.peers().filter_map(|peer| Some((peer, peer.offers.get(key)?)));
        let admissible = offers.filter(|(peer, offer)| {
            let destination = Destination { protocol: key.protocol, provider: offer.provider };
            peer.gateways.contains_key(&offer.gateway)
                && self.check_export(peer, key, destination, &offer.authority).is_ok()
                && !self.is_revoked(peer, destination, offer)
                && self.has_room_for(key, destination)
        });
        admissible.max_by_key(|(peer, offer)| {
            let is_home = peer.description.router_authorities.contains_key(&offer.authority);
            (Some(offer.public_key) == holder, offer.sequence, is_home)
        })
    }

    /// Whether an offer that had no room would be admitted now.
    pub fn has_waiting_offer(&self, key: &RegistrationKey) -> bool {
        self.registration(key).is_none() && self.best_offer(key).is_some()
    }

    /// Makes the registration of a key follow from its offers.
    pub(in crate::model) fn settle(&mut self, at: u64, key: RegistrationKey) {
        if let Some(own) = self.own_registration(&key).map(|known| &known.registration) {
            let is_later = |offer: &Offer| offer.public_key == own.public_key && offer.sequence > own.sequence;
            if !self.best_offer(&key).is_some_and(|(_, offer)| is_later(offer)) {
                return;
            }
            self.state.moves.insert(key, at);
        }
        self.replace_by_offer(at, key);
    }

    /// Gives a key to its best offer, or removes its registration. The router index stays, so no packet is lost.
    pub(in crate::model) fn replace_by_offer(&mut self, at: u64, key: RegistrationKey) {
        let old = self.registration(&key).map(|known| &known.registration);
        let new = self.best_offer(&key).and_then(|(peer, offer)| {
            let is_draining = offer.draining || self.is_drained(&key);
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
                draining: is_draining.then(|| old.and_then(|old| old.draining).unwrap_or(at)),
                chain: offer.chain.clone(),
            };
            Some((registration, offer.rtt_us))
        });
        if old.map(|old| (old, self.router_rtt(&key))) != new.as_ref().map(|(new, rtt_us)| (new, *rtt_us)) {
            self.forget_signature(&key);
            self.replace_import(key, new);
        }
    }

    fn settle_where(&mut self, at: u64, is_affected: impl Fn(ClusterId, &Fingerprint) -> bool) {
        let mut offered = BTreeSet::new();
        let mut unwelcome = Vec::new();
        for peer in self.peers() {
            let id = peer.description.cluster;
            offered
                .extend(peer.offers.iter().filter(|(_, offer)| is_affected(id, &offer.authority)).map(|(key, _)| *key));
            let guests = peer.guests.iter().filter(|(_, authority)| is_affected(id, authority));
            for (key, authority) in guests {
                let guest = self.registration(key).map(|known| &known.registration);
                let guest = guest.filter(|guest| self.check_guest(peer, guest, authority).is_err());
                unwelcome.extend(guest.map(|guest| (*key, guest.sequence)));
            }
        }
        unwelcome.into_iter().for_each(|(key, sequence)| self.remove_registration(at, key, sequence));
        offered.into_iter().for_each(|key| self.settle(at, key));
    }

    pub(in crate::model) fn settle_all(&mut self, at: u64) {
        self.settle_where(at, |_, _| true);
    }

    /// Settles the offers and guests of a peer, and those with these authorities.
    pub(super) fn settle_peer(&mut self, at: u64, id: ClusterId, authorities: &BTreeSet<Fingerprint>) {
        self.settle_where(at, |peer, authority| peer == id || authorities.contains(authority));
    }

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
        let mut keys = Vec::new();
        let mut affects_all = false;
        for item in items {
            let peer = self.peer_mut(id)?;
            affects_all |= matches!(item, Item::Revocation { .. } | Item::Gateway { .. });
            match item {
                Item::Revocation { key, is_revoked: false } => drop(peer.revoked.remove(key)),
                Item::Revocation { key, .. } if peer.revoked.len() < MAX_REVOCATIONS => drop(peer.revoked.insert(*key)),
                Item::Revocation { .. } => {}
                Item::Gateway { id: gateway, name, unicast } => {
                    self.put_foreign_gateway(ForeignGateway {
                        peer: id,
                        id: *gateway,
                        name: name.clone(),
                        unicast: *unicast,
                    });
                }
                Item::NoGateway { id: gateway } => self.remove_foreign_gateway(at, id, *gateway),
                Item::Router { key, offer } => {
                    if peer.offers.len() < peer.settings.max_routers as usize || peer.offers.contains_key(key) {
                        peer.offers.insert(*key, offer.clone());
                        keys.push(*key);
                    }
                }
                Item::NoRouter { key } => keys.extend(peer.offers.remove(key).map(|_| *key)),
            }
        }
        // New routers come first, so that a destination whose routers are replaced keeps its set.
        keys.into_iter().rev().for_each(|key| self.settle(at, key));
        if affects_all {
            let authorities = self.peer_mut(id)?.description.router_authorities.keys().copied().collect();
            self.settle_peer(at, id, &authorities);
        }
        Ok(())
    }

    /// Removes a peer's gateways, offers and guests. Its revocations stay.
    pub(super) fn drop_imports(&mut self, at: u64, id: ClusterId) {
        let Ok(peer) = self.peer_mut(id) else { return };
        peer.revision += 1;
        peer.offers.clear();
        peer.description.exports.clear();
        let gateways: Vec<_> = peer.gateways.keys().copied().collect();
        gateways.into_iter().for_each(|gateway| self.remove_foreign_gateway(at, id, gateway));
        self.settle_peer(at, id, &BTreeSet::new());
    }
}
