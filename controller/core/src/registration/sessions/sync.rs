//! Keeps the sessions in step with the replicated state. This gateway should have a session for exactly those
//! registrations that name it as their gateway.
//!
//! The registrar calls [`Sessions::sync`] before it handles anything. Other gateways, operators and revocations change
//! registrations too, and this gateway learns of that only from its local copy of the state. That copy may lag behind
//! the replies to this gateway's own proposals: a new session is *unconfirmed* until the copy has its registration, and
//! a removed one is *ended* until the copy has lost it.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;

use super::{Session, Sessions};
use crate::model::{Registration, RegistrationKey};
use crate::registration::view::expiry_time;
use crate::registration::{APPLY_GRACE, Now, RegistrationView};

impl Sessions {
    /// Follows the replicated state. A registration of this gateway without a session, as after a restart, gets one
    /// with a full expiry time. Sessions of registrations that are gone or have another owner are dropped.
    pub(crate) fn sync(&mut self, now: Now, view: &dyn RegistrationView, gateway: GatewayId) {
        // After `APPLY_GRACE`, the local copy counts more than the reply to a proposal.
        let overdue: Vec<_> = self
            .unconfirmed
            .iter()
            .filter(|(_, committed_at)| now.mono >= **committed_at + APPLY_GRACE)
            .map(|(key, _)| *key)
            .collect();
        for key in overdue {
            self.unconfirmed.remove(&key);
            self.sync_key(now, view, gateway, key);
        }
        for key in std::mem::take(&mut self.unsynced) {
            self.sync_key(now, view, gateway, key);
        }
        self.forget_ended(view, gateway);

        let applied = view.applied();
        if self.synced == Some(applied) {
            return;
        }
        for key in self.keys_to_compare(view, gateway) {
            self.sync_key(now, view, gateway, key);
        }
        self.synced = Some(applied);
    }

    /// Forgets the ended registrations that the local copy of the state no longer has.
    fn forget_ended(&mut self, view: &dyn RegistrationView, gateway: GatewayId) {
        self.ended.retain(|key, last_sequence| {
            // A registration with a higher sequence number is a new one.
            let is_in_copy = view
                .registration(key)
                .is_some_and(|replicated| replicated.gateway == gateway && replicated.sequence <= *last_sequence);
            if !is_in_copy {
                self.silent.remove(key);
            }
            is_in_copy
        });
    }

    /// The registrations that have changed since the last call. If they are unknown, all that concern this gateway.
    fn keys_to_compare(&self, view: &dyn RegistrationView, gateway: GatewayId) -> Vec<RegistrationKey> {
        if let Some(index) = self.synced
            && let Some(changed) = view.changed_since(index)
        {
            return changed;
        }
        let mut keys: BTreeSet<_> = self.by_key.keys().copied().collect();
        keys.extend(view.owned_by(gateway).map(|registration| registration.key));
        keys.into_iter().collect()
    }

    /// Opens, updates or drops the session of one router.
    fn sync_key(&mut self, now: Now, view: &dyn RegistrationView, gateway: GatewayId, key: RegistrationKey) {
        let replicated = view.registration(&key);
        let Some(session) = self.by_key.get(&key) else {
            if let Some(replicated) = replicated
                && replicated.gateway == gateway
                && !self.ended.contains_key(&key)
            {
                let deadline = self.first_deadline(now, replicated, expiry_time(view));
                let last_message_at = None;
                self.insert(Session::new(replicated.clone(), last_message_at, deadline));
            }
            return;
        };

        // An unconfirmed session gives way only to a registration with a higher sequence number.
        let is_confirmed = !self.unconfirmed.contains_key(&key);
        let sequence = session.registration.sequence;
        match replicated {
            Some(own) if own.gateway == gateway => self.update_session(key, own),
            Some(of_other_gateway) => {
                if is_confirmed || of_other_gateway.sequence > sequence {
                    self.remove(&key);
                }
            }
            None => {
                // The log is ordered: a state that has the revocation also has everything that was committed before it.
                if let Some(fingerprint) = view.revoked(&session.registration.chain) {
                    self.revoke(key, fingerprint);
                } else if is_confirmed || view.imported_sequence(&key) > Some(sequence) {
                    // The registration has ended, or the router has since registered at a peer cluster.
                    self.remove(&key);
                }
            }
        }
    }

    /// Takes the replicated registration into the router's session, unless the session has a later one.
    fn update_session(&mut self, key: RegistrationKey, replicated: &Registration) {
        let Some(session) = self.by_key.get_mut(&key) else { return };
        if replicated.sequence < session.registration.sequence {
            return;
        }

        // A higher sequence number overrides an expiry or deregistration that may still be under way.
        if replicated.sequence > session.registration.sequence {
            session.removal_unanswered = false;
        }
        session.registration = replicated.clone();
        session.last_sequence = session.last_sequence.max(replicated.sequence);
        self.unconfirmed.remove(&key);

        let is_change_replicated =
            session.is_postponed() && session.latest_registration().has_same_attributes(replicated);
        if is_change_replicated {
            self.cancel_postponed(&key);
        }
    }
}
