//! The CAs of routers, members and endpoints: those in the files, except those that the replicated state has ended.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;

use crate::internal::machines::MachinesView;
use crate::internal::{authorities_without, is_authority_removed};
use crate::model::{Fingerprint, Model};
use crate::registration::Authorities;

/// Whom the actor's subsystems trust.
pub(super) struct Trust {
    gateway: GatewayId,
    from_files: Authorities,
    /// The CAs of revoked and removed gateways.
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

    /// Takes the CAs of files that were read again. Returns whether a CA was removed, because the files are also read
    /// after a reload and after the renewal of any other certificate.
    pub fn on_files(&mut self, from_files: Authorities) -> bool {
        let is_removed = is_authority_removed(&self.from_files, &from_files);
        self.from_files = from_files;
        is_removed
    }

    /// Reads a changed state. Returns whether it refuses other keys or CAs than before.
    pub fn follow(&mut self, model: &Model) -> bool {
        let view = MachinesView(model);
        let ended = view.ended_authorities(self.gateway);
        if ended == self.ended && view.refused_keys().eq(&self.refused_keys) {
            return false;
        }
        self.ended = ended;
        self.refused_keys = view.refused_keys().copied().collect();
        true
    }
}
