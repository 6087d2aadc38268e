//! Revoked keys. Certificates for a revoked key are refused, whichever authority issued them.
//!
//! An operator revokes a key by its fingerprint. The same command removes all that depends on the key, on every
//! controller:
//!
//! - the registrations of protocol routers with the key in their chain;
//! - likewise the *metalinks*, the virtual links of hosts on access LANs;
//! - the invitations whose tokens the key's holder may have, by which it could join under another key;
//! - if the key is that of a CA, or of the machine that runs one, all that this CA has certified.
//!
//! The key of a machine that was removed from the network is refused in the same way, but that cannot be undone.

use std::collections::BTreeMap;

use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};

use super::{Fingerprint, Level, Model, Refusal, Registration, RegistrationKey, Reply};

/// Maximum revocations. They stay until an operator removes them, for example after the certificates have expired.
pub const MAX_REVOCATIONS: usize = 4096;
/// Maximum length of a revocation's note in bytes.
pub const MAX_REVOCATION_NOTE: usize = 128;

/// Maximum recorded registrations that were removed by revocations, for `dmux explain`. If a revocation removes more,
/// the first ones by key are recorded.
pub const MAX_REVOKED_ROUTERS: usize = 4096;

/// A registration that was removed by a revocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedRouter {
    /// The registration's key.
    pub key: RegistrationKey,
    /// Its provider.
    pub provider: ProviderId,
    /// Its gateway.
    pub gateway: GatewayId,
    /// The subject of its certificate.
    pub name: String,
}

/// A revoked key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// Time of the revocation, in ms since the Unix epoch (the command's time stamp).
    pub at: u64,
    /// The operator's note, such as the key's holder and the reason; at most [`MAX_REVOCATION_NOTE`] bytes.
    pub note: String,
    /// The removed registrations; at most [`MAX_REVOKED_ROUTERS`] over all revocations.
    pub routers: Vec<RevokedRouter>,
}

/// The revoked keys.
pub(super) type Revocations = BTreeMap<Fingerprint, Revocation>;

impl Model {
    /// Revokes a key, and removes every registration, metalink and invitation that depends on it.
    pub(super) fn revoke(&mut self, at: u64, fingerprint: Fingerprint, note: &str) -> Result<Reply, Refusal> {
        if self.state.machines.is_removed(&fingerprint) {
            return Ok(Reply::revoked(0, 0));
        }

        let revoked = &mut self.state.revocations;
        if note.len() > MAX_REVOCATION_NOTE {
            return Err(Refusal::BadRevocation(format!(
                "its note has {} bytes; at most {MAX_REVOCATION_NOTE}",
                note.len()
            )));
        }
        if revoked.len() >= MAX_REVOCATIONS && !revoked.contains_key(&fingerprint) {
            return Err(Refusal::TooManyRevocations(MAX_REVOCATIONS));
        }
        revoked.entry(fingerprint).or_insert_with(|| Revocation { at, note: note.to_owned(), routers: Vec::new() });

        // Controllers of older format versions leave the invitations alone, and all have to compute the same state.
        if self.level() >= Level::V25 {
            self.withdraw_invitations_known_to(&fingerprint);
        }

        let gone = self.registrations_with_key(&fingerprint);
        self.remember_revoked(&fingerprint, &gone);
        for &(key, sequence) in &gone {
            self.remove_registration(at, key, sequence);
        }
        let metalinks = self.revoke_metalinks(at, &fingerprint);

        // The key may be that of a CA, or of a gateway's machine.
        let certified = self.remove_certified_by_ended_cas(at);
        Ok(Reply::revoked(gone.len() + certified.registrations, metalinks + certified.metalinks))
    }

    /// The registrations whose certificate chains have a key, each with its sequence number.
    pub(super) fn registrations_with_key(&self, fingerprint: &Fingerprint) -> Vec<(RegistrationKey, u64)> {
        self.registrations()
            .filter(|registered| registered.registration.chain.contains(fingerprint))
            .map(|registered| (registered.registration.key, registered.registration.sequence))
            .collect()
    }

    /// Records the routers that a revocation is about to remove, for `dmux explain`.
    fn remember_revoked(&mut self, fingerprint: &Fingerprint, gone: &[(RegistrationKey, u64)]) {
        let recorded: usize = self.state.revocations.values().map(|revocation| revocation.routers.len()).sum();
        let room = MAX_REVOKED_ROUTERS.saturating_sub(recorded);

        let mut routers = Vec::new();
        for (key, _) in gone.iter().take(room) {
            let Some(registered) = self.registration(key) else { continue };
            let Registration { provider, gateway, name, .. } = &registered.registration;
            routers.push(RevokedRouter { key: *key, provider: *provider, gateway: *gateway, name: name.clone() });
        }
        if let Some(revocation) = self.state.revocations.get_mut(fingerprint) {
            revocation.routers.extend(routers);
        }
    }

    /// Undoes a revocation. The routers have to register again.
    pub(super) fn unrevoke(&mut self, at: u64, fingerprint: &Fingerprint) -> Result<Reply, Refusal> {
        if self.state.machines.is_removed(fingerprint) {
            return Err(Refusal::MachineRemoved);
        }
        self.state.revocations.remove(fingerprint);
        self.reconsider_all_offers(at);
        Ok(Reply::Done)
    }

    /// Whether a key is revoked, or is that of a removed machine.
    pub(super) fn is_key_refused(&self, fingerprint: &Fingerprint) -> bool {
        self.state.revocations.contains_key(fingerprint) || self.state.machines.is_removed(fingerprint)
    }

    /// The first key of a chain that is revoked, or is that of a removed machine.
    pub fn revoked<'a>(&self, chain: &'a [Fingerprint]) -> Option<&'a Fingerprint> {
        chain.iter().find(|fingerprint| self.is_key_refused(fingerprint))
    }

    /// The registrations of a protocol that were removed by a revocation, each with the revoked key. Routers that have
    /// registered again with a different key are left out.
    pub fn revoked_routers(&self, protocol: ProtocolId) -> impl Iterator<Item = (&Fingerprint, &RevokedRouter)> {
        let all = self.state.revocations.iter();
        let all = all.flat_map(|(fingerprint, revocation)| revocation.routers.iter().map(move |r| (fingerprint, r)));
        all.filter(move |(_, router)| router.key.protocol == protocol && self.registration(&router.key).is_none())
    }

    /// All revocations, by fingerprint.
    pub fn revocations(&self) -> impl ExactSizeIterator<Item = (&Fingerprint, &Revocation)> {
        self.state.revocations.iter()
    }
}
