//! Handles the routers whose deadline has passed: first avoids them, then ends their registrations. [`Registrar::tick`]
//! calls it.
//!
//! Each message of a router sets its *deadline* to `expire_after_ms` later, or to the end of its certificates' validity
//! if that is earlier.
//!
//! ```text
//!          deadline passes          a second deadline passes                    the cluster commits
//!  alive ─────────────────▶ suspect ──────────────────────▶ `Expire` proposed ─────────────────────▶ gone
//!    └───────── the router supports no checks, or its ──────────▲
//!               certificates or its CA are no longer valid
//! ```
//!
//! The router is *silent* from the first deadline on, so this gateway's switch avoids it at once. Any message makes it
//! alive again. *Checks* are the probes that gateways send to a router on the path of its clients. A router declares
//! whether it supports them; those of early releases do not.
//!
//! An expiry adds to the router's *flap penalty*, by which routers that often come and go are suppressed. It is
//! *excused*, and adds none, if the network or this gateway may have caused the silence.

use super::pending::Purpose;
use super::registrar::Registrar;
use super::view::{expiry_time, keepalive_interval};
use super::{EXPIRE_RETRY, Effect, Now, RegistrationView};
use crate::admission::PROPOSAL_DEADLINE;
use crate::model::{Command, RegistrationKey};

/// A silent router stays registered for this many times `expire_after_ms` more, as the last resort of its clients.
const SUSPECT_FOR_EXPIRIES: u32 = 2;

impl Registrar {
    /// Handles a router whose deadline has passed: makes it suspect, or proposes its expiry.
    pub(super) fn on_deadline(&mut self, now: Now, view: &dyn RegistrationView, key: RegistrationKey) -> Vec<Effect> {
        let Some(session) = self.sessions.get(&key) else { return Vec::new() };
        // After the expiry, signed messages up to this number cannot register the router again. The replicated
        // registration's number may be too low to stop a replay: a router's restart with unchanged attributes is not
        // replicated.
        let sequence = session.last_sequence;
        let has_expired_chain = self.sessions.has_expired_chain(now, &key);
        let is_certified = !has_expired_chain && !self.is_authority_removed(self.authority_of(view, &key));

        let mut effects = Vec::new();
        let was_alive = self.sessions.mark_silent(key);
        if was_alive {
            effects.push(Effect::Liveness { key, alive: false });
            // Other gateways notice a silent router by their own checks. If the router supports none, only its
            // expiry tells them, so the expiry must not wait.
            let supports_checks = self.answers_checks(&key);
            if is_certified && supports_checks {
                self.sessions.mark_suspect(now, &key, expiry_time(view) * SUSPECT_FOR_EXPIRIES);
                return effects;
            }
        }

        // A proposal for this router, or too many for others, still wait for the cluster.
        if !self.pending.has_room_for(&key) {
            self.sessions.set_deadline(&key, now.mono, EXPIRE_RETRY);
            return effects;
        }
        let why = if has_expired_chain { "its certificates expired" } else { "its keepalives stopped" };
        let token = self.pending.insert(now.mono, Purpose::Expire { key, why });
        // If the proposal has no effect, this deadline repeats it.
        self.sessions.set_deadline(&key, now.mono, PROPOSAL_DEADLINE + EXPIRE_RETRY);

        // A drain of this gateway moves its routers to other gateways, so their silence here is not their fault.
        let is_network_fault = self.gateway_drains.affects(now.mono, self.gateway)
            || self.sessions.may_be_network_fault(&key, keepalive_interval(view), self.is_cut_off);
        let at = now.unix_ms();
        // `excuses` is false until every controller supports `ExpireExcused`.
        let is_excused = view.excuses() && is_network_fault && !has_expired_chain;
        let command = if is_excused {
            Command::ExpireExcused { at, key, gateway: self.gateway, sequence }
        } else {
            Command::Expire { at, key, gateway: self.gateway, sequence }
        };
        effects.push(Effect::Propose { token, command });
        effects
    }
}
