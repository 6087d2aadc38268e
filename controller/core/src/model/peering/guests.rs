//! Two things about this cluster's own registrations that concern its *peers*, the clusters of other operators.
//!
//! **Guests.** If two clusters announce the same prefix, anycast may bring a peer's protocol router to a gateway of
//! this cluster. It registers here as a *guest*, with a certificate of the peer's CA (its *authority*).
//!
//! **Signed requests.** A peer verifies each router that it gets from this cluster. So the replicated state keeps the
//! router's signed request (its *signature*) for as long as some peer may get that router: because it is a guest, or
//! because its *destination*, the pair of protocol and provider, is exported.

use super::{ClusterId, PeerCluster, SignedRegistration, covers};
use crate::model::{Change, Destination, Fingerprint, Model, Refusal, Registration, RegistrationKey, Reply};

/// The destination of a router's own provider.
fn destination_of(registration: &Registration) -> Destination {
    Destination { protocol: registration.key.protocol, provider: registration.provider }
}

#[doc(hidden)]
impl Model {
    /// Whether routers of a peer may register here: anycast can bring them only if both announce the same prefix.
    pub fn hosts(&self, peer: &PeerCluster, destination: Destination) -> bool {
        peer.description.prefix == self.config().dmux_prefix && covers(&peer.description.exports, destination)
    }

    /// The authorities whose routers of a destination may register as guests, each with its peer.
    pub fn guest_authorities(&self, destination: Destination) -> impl Iterator<Item = (ClusterId, &[u8])> {
        self.peers().filter(move |peer| self.hosts(peer, destination)).flat_map(move |peer| {
            let authorities = peer.description.router_authorities.keys();
            let trusted = authorities.filter_map(move |authority| peer.trusted_certificate(destination, authority));
            trusted.map(|certificate| (peer.description.cluster, certificate))
        })
    }

    /// Checks that a router with a certificate of this authority may be a guest from a peer.
    pub(super) fn check_guest(
        &self,
        peer: &PeerCluster,
        guest: &Registration,
        authority: &Fingerprint,
    ) -> Result<(), Refusal> {
        if let Some(key) = peer.first_revoked(&guest.chain) {
            return Err(Refusal::Revoked(key));
        }
        let destination = destination_of(guest);
        if !self.hosts(peer, destination) || peer.trusted_certificate(destination, authority).is_none() {
            return Err(Refusal::BadRegistration(format!("its CA of peer {} is not trusted for it", peer.name)));
        }
        Ok(())
    }

    /// Whether any peer gets the routers of a destination.
    pub fn is_exported(&self, destination: Destination) -> bool {
        self.peers().any(|peer| covers(&peer.settings.exports, destination))
    }

    fn needs_signature(&self, registration: &Registration) -> bool {
        self.is_exported(destination_of(registration))
            || self.peers().any(|peer| peer.guests.contains_key(&registration.key))
    }

    /// Whether a router cannot be exported until it registers again.
    pub fn lacks_signature(&self, key: &RegistrationKey) -> bool {
        let Some(own) = self.own_registration(key) else { return false };
        self.signed_registration(key).is_none() && self.needs_signature(&own.registration)
    }

    /// Drops the signed requests of the routers that no peer gets any more.
    pub(super) fn drop_unused_signatures(&mut self) {
        let mut signed = std::mem::take(&mut self.state.peering.signed);
        signed.retain(|key, _| self.registration(key).is_some_and(|own| self.needs_signature(&own.registration)));
        self.state.peering.signed = signed;
    }

    /// Drops a router's signed request, and its status as a guest.
    pub(super) fn forget_signature(&mut self, key: &RegistrationKey) {
        self.state.peering.signed.remove(key);
        for peer in self.state.peering.peers.values_mut() {
            peer.guests.remove(key);
        }
    }

    /// Drops the signed request of a router that has registered without one. With the same chain it stays a guest.
    pub(in crate::model) fn drop_outdated_signature(&mut self, key: &RegistrationKey, has_same_chain: bool) {
        if has_same_chain {
            self.state.peering.signed.remove(key);
        } else {
            self.forget_signature(key);
        }
    }

    /// Registers a router, and keeps its signed request if a peer needs it.
    pub(in crate::model) fn register_signed(
        &mut self,
        at: u64,
        new: &Registration,
        signed: &SignedRegistration,
    ) -> Result<Reply, Refusal> {
        let key = new.key;
        if let Some(home) = signed.guest_of {
            let peer = self.peer(home).ok_or_else(|| Refusal::BadRegistration("its cluster is no peer".into()))?;
            self.check_guest(peer, new, &signed.authority)?;
            let has_quota = peer.guests.len() < peer.settings.max_routers as usize || peer.guests.contains_key(&key);
            // The switches' tables have only a share for the routers of peers.
            if !has_quota || !self.has_room_for(&key, destination_of(new)) {
                return Err(Refusal::TooManyRegistrations(peer.guests.len()));
            }
        }

        let reply = self.register(at, new)?;
        self.forget_signature(&key);
        if let Some(home) = signed.guest_of
            && let Ok(peer) = self.peer_mut(home)
        {
            peer.guests.insert(key, signed.authority);
        }
        if signed.bytes() <= SignedRegistration::MAX_BYTES && self.needs_signature(new) {
            self.state.peering.signed.insert(key, signed.clone());
        }
        self.record_change(Change::Registration(key));
        Ok(reply)
    }
}
