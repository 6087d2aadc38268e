//! Revoked keys. Certificates for a revoked key are refused, whichever authority issued them.

use std::collections::BTreeMap;

use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};

use super::{Fingerprint, Model, Refusal, Registration, RegistrationKey, Reply};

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

pub(super) type Revocations = BTreeMap<Fingerprint, Revocation>;

impl Model {
    /// Revokes a key, and removes every registration and metalink that depends on it.
    pub(super) fn revoke(&mut self, at: u64, fingerprint: Fingerprint, note: &str) -> Result<Reply, Refusal> {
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
        let rests = |r: &Registration| r.chain.contains(&fingerprint);
        let gone: Vec<(RegistrationKey, u64)> = self
            .registrations()
            .filter(|registered| rests(&registered.registration))
            .map(|registered| (registered.registration.key, registered.registration.sequence))
            .collect();
        self.remember_revoked(&fingerprint, &gone);
        for &(key, sequence) in &gone {
            self.remove_registration(at, key, sequence);
        }
        let metalinks = self.revoke_metalinks(at, &fingerprint);
        let count = |gone: usize| u32::try_from(gone).unwrap_or(u32::MAX);
        Ok(Reply::Revoked { registrations: count(gone.len()), metalinks: count(metalinks) })
    }

    fn remember_revoked(&mut self, fingerprint: &Fingerprint, gone: &[(RegistrationKey, u64)]) {
        let kept: usize = self.state.revocations.values().map(|revocation| revocation.routers.len()).sum();
        let routers = gone.iter().take(MAX_REVOKED_ROUTERS.saturating_sub(kept)).filter_map(|(key, _)| {
            let Registration { key, provider, gateway, name, .. } = &self.registration(key)?.registration;
            Some(RevokedRouter { key: *key, provider: *provider, gateway: *gateway, name: name.clone() })
        });
        let routers: Vec<_> = routers.collect();
        if let Some(revocation) = self.state.revocations.get_mut(fingerprint) {
            revocation.routers.extend(routers);
        }
    }

    /// Undoes a revocation. The routers have to register again.
    pub(super) fn unrevoke(&mut self, at: u64, fingerprint: &Fingerprint) -> Result<Reply, Refusal> {
        self.state.revocations.remove(fingerprint);
        self.settle_all(at);
        Ok(Reply::Done)
    }

    /// The first revoked key of a chain.
    pub fn revoked<'a>(&self, chain: &'a [Fingerprint]) -> Option<&'a Fingerprint> {
        chain.iter().find(|fingerprint| self.state.revocations.contains_key(fingerprint))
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
