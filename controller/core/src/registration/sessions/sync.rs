//! Keeps the sessions in step with the replicated state.

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_wire::GatewayId;

use super::{Session, Sessions};
use crate::model::RegistrationKey;
use crate::registration::{APPLY_GRACE, Now, RegistrationView};

impl Sessions {
    /// Follows the replicated state. Registrations that this gateway owns but has no session for get a full expiry
    /// time, because the gateway has restarted. Sessions of registrations that are gone or have another owner are
    /// dropped.
    pub(crate) fn sync(&mut self, now: Now, view: &dyn RegistrationView, gateway: GatewayId, expire: Duration) {
        let overdue: Vec<_> =
            self.unconfirmed.iter().filter(|(_, since)| now.mono >= **since + APPLY_GRACE).map(|(k, _)| *k).collect();
        for key in overdue {
            self.unconfirmed.remove(&key);
            self.sync_key(now, view, gateway, expire, key);
        }
        for key in std::mem::take(&mut self.unsynced) {
            self.sync_key(now, view, gateway, expire, key);
        }
        let silent = &mut self.silent;
        self.ended.retain(|key, sequence| {
            let lags = view.registration(key).is_some_and(|r| r.gateway == gateway && r.sequence <= *sequence);
            if !lags {
                silent.remove(key);
            }
            lags
        });
        let applied = view.applied();
        if self.synced == Some(applied) {
            return;
        }
        match self.synced.and_then(|index| view.changed_since(index)) {
            Some(changed) => {
                for key in changed {
                    self.sync_key(now, view, gateway, expire, key);
                }
            }
            None => {
                let mut keys: BTreeSet<_> = self.by_key.keys().copied().collect();
                keys.extend(view.owned_by(gateway).map(|r| r.key));
                for key in keys {
                    self.sync_key(now, view, gateway, expire, key);
                }
            }
        }
        self.synced = Some(applied);
    }

    fn sync_key(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        gateway: GatewayId,
        expire: Duration,
        key: RegistrationKey,
    ) {
        let unconfirmed = self.unconfirmed.contains_key(&key);
        let known = self.by_key.get_mut(&key);
        match (view.registration(&key), known) {
            (Some(theirs), Some(session)) if theirs.gateway == gateway => {
                if theirs.sequence >= session.registration.sequence {
                    // A higher sequence number overrides an expiry or deregistration that may still be under way.
                    session.outcome_unknown &= theirs.sequence == session.registration.sequence;
                    session.registration = theirs.clone();
                    session.last_sequence = session.last_sequence.max(theirs.sequence);
                    let told = session
                        .postponed
                        .as_ref()
                        .is_some_and(|postponed| postponed.registration.has_same_attributes(theirs));
                    self.unconfirmed.remove(&key);
                    if told {
                        self.postpone(&key, None);
                    }
                }
            }
            (Some(_), None) if self.ended.contains_key(&key) => {}
            (Some(theirs), None) if theirs.gateway == gateway => {
                let deadline = self.deadline(now, theirs, expire);
                self.put(Session::new(theirs.clone(), None, deadline));
            }
            (Some(theirs), Some(session)) => {
                if !unconfirmed || theirs.sequence > session.registration.sequence {
                    self.remove(&key);
                }
            }
            (None, Some(session)) => {
                // The log is ordered: a state that has the revocation also has everything that was committed before it.
                if let Some(fingerprint) = view.revoked(&session.registration.chain) {
                    self.revoke(key, fingerprint);
                } else if !unconfirmed || view.imported_sequence(&key) > Some(session.registration.sequence) {
                    self.remove(&key);
                }
            }
            (_, _) => {}
        }
    }
}
