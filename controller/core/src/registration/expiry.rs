//! The expiry of silent routers.

use std::time::Duration;

use super::pending::{Purpose, SlotStatus};
use super::registrar::Registrar;
use super::{EXPIRE_RETRY, Effect, Now, RegistrationView};
use crate::admission::PROPOSAL_DEADLINE;
use crate::model::{Command, RegistrationKey};

/// A silent router stays registered for this many times `expire_after_ms` more, as the last resort of its clients.
const SUSPECT_FOR_EXPIRIES: u32 = 2;

impl Registrar {
    pub(super) fn expire(&mut self, now: Now, view: &dyn RegistrationView, key: RegistrationKey) -> Vec<Effect> {
        let Some(session) = self.sessions.get(&key) else { return Vec::new() };
        // The highest number received, not the registration's: a restart with unchanged attributes is not replicated,
        // and no replay of it may register the router again.
        let sequence = session.last_sequence;
        let lapsed = self.sessions.has_lapsed(now, &key);
        let authority = self.authority_of(view, &key);
        let is_trusted = authority == 0 || self.authorities.has(authority);

        let mut effects = Vec::new();
        if self.sessions.mark_silent(key) {
            effects.push(Effect::Liveness { key, alive: false });
            // Other gateways find a silent router by their own checks. Of one that answers none, only its expiry tells them.
            if !lapsed && is_trusted && self.answers_checks(&key) {
                let expire = Duration::from_millis(view.config().timers.expire_after_ms.into());
                self.sessions.suspect(now, &key, expire * SUSPECT_FOR_EXPIRIES);
                return effects;
            }
        }

        if self.pending.slot_status(&key, 0) != SlotStatus::Yes {
            self.sessions.set_deadline(&key, now.mono, EXPIRE_RETRY);
            return effects;
        }
        let why = if lapsed { "its certificates expired" } else { "its keepalives stopped" };
        let token = self.pending.insert(now.mono, Purpose::Expire { key, why });
        self.sessions.set_deadline(&key, now.mono, PROPOSAL_DEADLINE + EXPIRE_RETRY);
        let interval = Duration::from_millis(view.config().timers.keepalive_ms.into());
        let is_outage = self.gateway_drains.affects(now.mono, self.gateway)
            || self.sessions.is_excused(&key, interval, self.is_isolated);
        let excused = view.excuses() && !lapsed && is_outage;
        let (at, gateway) = (now.unix_ms(), self.gateway);
        let command = match excused {
            true => Command::ExpireExcused { at, key, gateway, sequence },
            false => Command::Expire { at, key, gateway, sequence },
        };
        effects.push(Effect::Propose { token, command });
        effects
    }
}
