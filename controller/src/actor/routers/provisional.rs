//! Provisional registrations: keeps the [`KnownState`](crate::known_state::KnownState) and the plan in step with them,
//! and proposes them while there is a quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::actor::context::Context;
use crate::internal::Provisional;
use crate::internal::model::{Command, RegistrationKey, Reply};
use crate::known_state::Overlay;
use crate::registration::Registrar;

/// Minimum interval between copies of the replica, and between batches of proposals.
const STEP: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct ProvisionalRegistrations {
    waiting: Provisional,
    /// The overlay lacks a change of the replica, or has a withdrawn registration.
    is_stale: bool,
    next_step: Duration,
}

impl ProvisionalRegistrations {
    pub fn len(&self) -> usize {
        self.waiting.keys().len()
    }

    /// Applies a command that the cluster cannot take. `None` if it has to wait for the cluster.
    pub fn accept(&mut self, cx: &mut Context, registrar: &mut Registrar, command: &Command) -> Option<Reply> {
        if !Provisional::supports(command) {
            return None;
        }
        let registration = requested_registration(cx, registrar, command);
        let command = registration.as_ref().unwrap_or(command);
        let is_first = self.waiting.is_empty();
        let (key, reply) = {
            let mut overlay = cx.state.overlay();
            let copy = || Overlay { model: cx.store.read(|replica| replica.0.clone()), provisional: BTreeSet::new() };
            let overlay = overlay.get_or_insert_with(copy);
            let (key, reply) = self.waiting.accept(&mut overlay.model, cx.clock.unix_ms(), command)?;
            overlay.provisional.extend(reply.refusal().is_none().then_some(key));
            (key, reply)
        };
        if reply.refusal().is_some() {
            // An overlay without registrations goes with the next step.
            self.is_stale |= is_first;
            return Some(reply);
        }
        if is_first {
            tracing::warn!(
                "no quorum: routers that register here are served by this gateway until the cluster records them"
            );
        }
        registrar.set_provisional(true);
        replan(cx, registrar, [key].into());
        Some(reply)
    }

    /// Handles the expiry or deregistration of a router.
    pub fn withdraw(&mut self, cx: &Context, key: &RegistrationKey) {
        if !self.waiting.is_empty() {
            self.is_stale |= cx.store.read(|replica| self.waiting.withdraw(replica, cx.gateway(), key));
        }
    }

    pub fn replicated_changed(&mut self, cx: &Context) {
        self.is_stale |= cx.state.has_overlay();
    }

    /// Returns when to call again, and whether the known state has changed.
    pub fn tick(&mut self, cx: &mut Context, registrar: &mut Registrar, now: Duration) -> (Option<Duration>, bool) {
        let is_proposing = !self.waiting.is_empty() && cx.store.has_quorum();
        if !self.is_stale && !is_proposing {
            return (None, false);
        }
        if now < self.next_step {
            return (Some(self.next_step), false);
        }
        self.next_step = now + STEP;
        let at = cx.clock.unix_ms();
        let is_rebased = std::mem::take(&mut self.is_stale);
        if is_rebased {
            let model = cx.store.read(|replica| self.waiting.rebase(replica, at));
            let overlay = model.map(|model| Overlay { model, provisional: self.waiting.keys().collect() });
            registrar.set_provisional(overlay.is_some());
            let before = std::mem::replace(&mut *cx.state.overlay(), overlay);
            replan(cx, registrar, before.map(|overlay| overlay.provisional).unwrap_or_default());
        }
        if is_proposing {
            for command in cx.store.read(|replica| self.waiting.due(replica, now, at)) {
                let command = registrar.with_authority(cx.store.read(|replica| replica.level()), command);
                cx.propose_detached(command, "a provisional registration was not recorded; it is proposed again");
            }
        }
        (Some(self.next_step), is_rebased)
    }
}

/// The registration behind an adoption. The attributes must wait with it, because the cluster's may change meanwhile.
fn requested_registration(cx: &Context, registrar: &Registrar, command: &Command) -> Option<Command> {
    let (Command::Adopt { at, key, sequence, .. } | Command::AdoptExcused { at, key, sequence, .. }) = command else {
        return None;
    };
    let registration = cx.state.read(|model| registrar.requested(model, key))?;
    (registration.sequence == *sequence).then_some(Command::Register { at: *at, registration })
}

/// Follows changes of registrations that the replica's journal does not have.
fn replan(cx: &mut Context, registrar: &mut Registrar, keys: BTreeSet<RegistrationKey>) {
    registrar.recheck(keys.iter().copied());
    let chosen = cx.choices_for_events();
    cx.replan(|planner, model| planner.update_with(model, keys));
    cx.publish_choices(chosen);
    cx.selection_changed();
}
