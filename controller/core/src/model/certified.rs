//! Records which CA (*authority*) has certified each protocol router, and the host of each *metalink*, a virtual link
//! on an access LAN. The records exist from format version 28 on.
//!
//! A CA *ends* when its key is revoked, or when the gateway that runs it is revoked or removed. All that it has
//! certified has to end with it. But only the gateway that has verified a chain knows its CA, and forgets that when it
//! restarts. So that gateway wraps its command in [`Command::Certified`], which applies the command and records the CA.
//! [`Model::remove_certified_by_ended_cas`] then finds the routers and metalinks of an ended CA, on every controller
//! alike.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::peering::SignedRegistration;
use super::{Claim, Command, Fingerprint, Level, MetalinkId, Model, Refusal, Registration, RegistrationKey, Reply};

/// The changes of [`Command::Certified`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Certified {
    /// As [`Command::Register`], or as [`Command::RegisterSigned`].
    Router { registration: Registration, signed: Option<Box<SignedRegistration>> },
    /// As [`Command::ClaimMetalink`].
    Claim(Claim),
    /// Only the record, for metalinks whose endpoints have attached with another certificate.
    Metalinks(Vec<MetalinkId>),
}

impl Certified {
    /// The command with this change, which the CA with this key has certified.
    pub fn by(self, authority: Fingerprint, at: u64) -> Command {
        Command::Certified { at, authority, change: Box::new(self) }
    }
}

/// What the replicated state knows about a router's CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthorityRecord {
    Known(Fingerprint),
    /// The router has registered before the cluster kept records.
    Missing,
    /// The cluster's format has no records, or another operator's cluster has certified the router.
    NotKept,
}

/// This module's part of the replicated state: the keys of the CAs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Certifiers {
    pub routers: BTreeMap<RegistrationKey, Fingerprint>,
    pub metalinks: BTreeMap<MetalinkId, Fingerprint>,
}

/// The numbers of registrations and metalinks that have ended with their CAs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ended {
    pub registrations: usize,
    pub metalinks: usize,
}

impl Model {
    /// The CA that has certified a router.
    pub(crate) fn authority_of_router(&self, key: &RegistrationKey) -> AuthorityRecord {
        // A guest is a router that another operator's cluster has certified.
        let is_guest = self.signed_registration(key).is_some_and(|signed| signed.guest_of.is_some());
        match self.state.certifiers.routers.get(key) {
            Some(authority) => AuthorityRecord::Known(*authority),
            None if self.level() >= Level::V28 && !is_guest => AuthorityRecord::Missing,
            None => AuthorityRecord::NotKept,
        }
    }

    /// The CA that has certified a metalink's endpoint, if it is recorded.
    pub(crate) fn authority_of_metalink(&self, id: MetalinkId) -> Option<Fingerprint> {
        self.state.certifiers.metalinks.get(&id).copied()
    }

    /// Applies a change and records its CA, unless that CA has ended meanwhile.
    pub(super) fn apply_certified(
        &mut self,
        at: u64,
        authority: Fingerprint,
        change: &Certified,
    ) -> Result<Reply, Refusal> {
        if self.is_key_refused(&authority) || self.ended_issuer_keys().contains(&authority) {
            return Err(Refusal::Revoked(authority));
        }

        match change {
            Certified::Router { registration, signed } => {
                let reply = match signed {
                    Some(signed) => self.register_signed(at, registration, signed)?,
                    None => self.register(at, registration)?,
                };
                self.state.certifiers.routers.insert(registration.key, authority);
                Ok(reply)
            }
            Certified::Claim(claim) => {
                let reply = self.claim_metalink(at, claim)?;
                if let Reply::Metalink { mli, .. } = reply {
                    self.state.certifiers.metalinks.insert(MetalinkId { gateway: claim.link.gateway, mli }, authority);
                }
                Ok(reply)
            }
            Certified::Metalinks(ids) => {
                for &id in ids {
                    if self.metalink(id).is_some() {
                        self.state.certifiers.metalinks.insert(id, authority);
                    }
                }
                Ok(Reply::Done)
            }
        }
    }

    /// Removes all that a revoked CA, or that of a revoked or removed gateway, has certified. To be called after each
    /// change that can end a CA. The routers get no penalty, because they may return with another certificate.
    pub(super) fn remove_certified_by_ended_cas(&mut self, at: u64) -> Ended {
        let cas_of_ended_gateways = self.ended_issuer_keys();
        let has_ended =
            |authority: &Fingerprint| cas_of_ended_gateways.contains(authority) || self.is_key_refused(authority);
        let routers = certified_by(&self.state.certifiers.routers, has_ended);
        let metalinks = certified_by(&self.state.certifiers.metalinks, has_ended);

        for key in &routers {
            if let Some(sequence) = self.own_registration(key).map(|known| known.registration.sequence) {
                self.remove_registration(at, *key, sequence);
            }
        }
        for id in &metalinks {
            self.remove_metalink(at, *id, None);
        }
        Ended { registrations: routers.len(), metalinks: metalinks.len() }
    }
}

fn certified_by<K: Ord + Copy>(
    records: &BTreeMap<K, Fingerprint>,
    is_wanted: impl Fn(&Fingerprint) -> bool,
) -> BTreeSet<K> {
    records.iter().filter(|(_, authority)| is_wanted(authority)).map(|(key, _)| *key).collect()
}
