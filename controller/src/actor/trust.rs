//! Which CAs may certify the protocol routers, group members and LAN endpoints that register at this gateway.
//!
//! The CAs come from files. A CA is left out once it has *ended*: the replicated state says that its key is revoked, or
//! that its gateway is revoked or removed. The actor calls this module after each change of either source. If the
//! answer is [`TrustChange::Withdrawn`], it also stops serving those that it has accepted under a lost key or CA.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;

use crate::internal::machines::MachinesView;
use crate::internal::model::{Fingerprint, Model};
use crate::internal::{authorities_without, is_authority_removed};
use crate::registration::Authorities;

/// What a change of the files or of the replicated state means for the keys that were accepted before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrustChange {
    /// All are still accepted, and perhaps further ones.
    NoneWithdrawn,
    /// A key or a CA is no longer accepted.
    Withdrawn,
}

/// Whom the actor's subsystems trust.
pub(super) struct Trust {
    gateway: GatewayId,
    from_files: Authorities,
    /// The CAs of revoked and removed gateways, and the revoked keys.
    ended: BTreeSet<Fingerprint>,
    /// The revoked and removed keys, only to notice their changes.
    refused_keys: Vec<Fingerprint>,
}

impl Trust {
    pub fn new(gateway: GatewayId, from_files: Authorities, model: &Model) -> Self {
        let mut trust = Self { gateway, from_files, ended: BTreeSet::new(), refused_keys: Vec::new() };
        trust.follow(model);
        trust
    }

    /// The CAs whose certificates are accepted.
    pub fn authorities(&self) -> Authorities {
        authorities_without(&self.from_files, &self.ended)
    }

    /// Takes the CAs of files that were read again. They are often the same as before, as after a reload.
    pub fn on_files(&mut self, from_files: Authorities) -> TrustChange {
        let is_removed = is_authority_removed(&self.from_files, &from_files);
        self.from_files = from_files;
        if is_removed { TrustChange::Withdrawn } else { TrustChange::NoneWithdrawn }
    }

    /// Reads a changed state. Returns `None` if it refuses the same keys and CAs as before.
    pub fn follow(&mut self, model: &Model) -> Option<TrustChange> {
        let view = MachinesView(model);
        let ended = view.ended_authorities(self.gateway);
        if ended == self.ended && view.refused_keys().eq(&self.refused_keys) {
            return None;
        }

        let refused_before: BTreeSet<_> = self.refused_keys.iter().collect();
        let is_key_refused = view.refused_keys().any(|key| !refused_before.contains(key));
        let is_authority_ended = !ended.is_subset(&self.ended);
        self.ended = ended;
        self.refused_keys = view.refused_keys().copied().collect();
        Some(if is_key_refused || is_authority_ended { TrustChange::Withdrawn } else { TrustChange::NoneWithdrawn })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::model::Command;

    fn new_authority() -> Vec<u8> {
        rcgen::generate_simple_self_signed(Vec::new()).unwrap().cert.der().to_vec()
    }

    #[test]
    fn reading_the_files_again_withdraws_trust_only_if_a_ca_is_gone() {
        let certificates = [new_authority(), new_authority()];
        let first = Authorities::from_der(&certificates[..1]).unwrap();
        let both = Authorities::from_der(&certificates).unwrap();
        let mut trust = Trust::new(GatewayId(1), first.clone(), &Model::new());

        assert_eq!(trust.on_files(first.clone()), TrustChange::NoneWithdrawn);
        assert_eq!(trust.on_files(both), TrustChange::NoneWithdrawn);
        assert_eq!(trust.on_files(first), TrustChange::Withdrawn);
    }

    #[test]
    fn a_revocation_withdraws_trust_and_undoing_it_does_not() {
        let mut model = Model::new();
        let mut trust = Trust::new(GatewayId(1), Authorities::from_der(&[new_authority()]).unwrap(), &model);
        let fingerprint = Fingerprint([7; 32]);
        assert_eq!(trust.follow(&model), None);

        model.apply_command(1, &Command::Revoke { at: 0, fingerprint, note: String::new() });
        assert_eq!(trust.follow(&model), Some(TrustChange::Withdrawn));
        assert_eq!(trust.follow(&model), None);

        model.apply_command(2, &Command::Unrevoke { at: 0, fingerprint });
        assert_eq!(trust.follow(&model), Some(TrustChange::NoneWithdrawn));
    }
}
