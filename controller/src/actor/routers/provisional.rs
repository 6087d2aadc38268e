//! Provisional registrations: those of routers that this gateway serves although the cluster has no quorum to record
//! them.
//!
//! They live in an *overlay*: a copy of the replica with these registrations added, which replaces the replica in the
//! [`KnownState`](crate::known_state::KnownState). `registration` calls `accept` when a proposal has failed, and the
//! actor calls `tick`.
//!
//! ```text
//!   accept ──▶ the overlay and the plan have the router ──quorum──▶ proposed ──▶ the replica has it
//!                       ▲                                                              │
//!                       └──────── the overlay is made anew, or dropped ◀───────────────┘
//! ```
//!
//! The *replica* is this controller's copy of the cluster's state, and the *plan* is the set of entries that the switch
//! should have. The overlay does not follow the replica by itself: each change of the replica makes it *stale*, and the
//! next `tick` makes it anew from the replica.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::actor::context::Context;
use crate::internal::Provisional;
use crate::internal::model::{Command, RegistrationKey, Reply};
use crate::known_state::Overlay;
use crate::registration::Registrar;

/// Minimum interval between renewals of the overlay, and between batches of proposals.
const STEP_INTERVAL: Duration = Duration::from_millis(100);

/// The result of [`ProvisionalRegistrations::tick`].
pub(crate) struct Step {
    /// When to call again.
    pub due: Option<Duration>,
    /// The overlay was made anew or dropped, so all subsystems have to read the known state again.
    pub has_state_changed: bool,
}

/// The registrations that wait for the cluster.
#[derive(Debug, Default)]
pub(crate) struct ProvisionalRegistrations {
    waiting: Provisional,
    /// The overlay lacks a change of the replica, or has a withdrawn registration.
    is_stale: bool,
    next_step: Duration,
}

impl ProvisionalRegistrations {
    /// The number of provisional registrations.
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

        // The block releases the overlay's lock before the planner reads the overlay.
        let (key, reply) = {
            let mut overlay = cx.known_state.lock_overlay();
            let new_overlay =
                || Overlay { model: cx.store.read(|replica| replica.0.clone()), provisional: BTreeSet::new() };
            let overlay = overlay.get_or_insert_with(new_overlay);
            let (key, reply) = self.waiting.accept(&mut overlay.model, cx.clock.unix_ms(), command)?;
            if reply.refusal().is_none() {
                overlay.provisional.insert(key);
            }
            (key, reply)
        };
        if reply.refusal().is_some() {
            // An overlay that was made only for this command is dropped by the next tick.
            self.is_stale |= is_first;
            return Some(reply);
        }

        if is_first {
            tracing::warn!(
                "no quorum: routers that register here are served by this gateway until the cluster records them"
            );
        }
        // The registrar's replies then tell routers that this gateway has unrecorded registrations.
        registrar.set_provisional(true);
        replan(cx, registrar, [key].into());
        Some(reply)
    }

    /// Handles the expiry or deregistration of a router. The next tick takes a provisional one out of the overlay.
    pub fn withdraw(&mut self, cx: &Context, key: &RegistrationKey) {
        if !self.waiting.is_empty() {
            let was_provisional = cx.store.read(|replica| self.waiting.withdraw(replica, cx.gateway(), key));
            self.is_stale |= was_provisional;
        }
    }

    /// Notes that the overlay, if there is one, was made from an older replica.
    pub fn replicated_changed(&mut self, cx: &Context) {
        self.is_stale |= cx.known_state.has_overlay();
    }

    /// Brings the overlay up to date, and proposes the registrations if there is a quorum. `now` is the monotonic
    /// clock.
    pub fn tick(&mut self, cx: &mut Context, registrar: &mut Registrar, now: Duration) -> Step {
        let is_proposing = !self.waiting.is_empty() && cx.store.has_quorum();
        if !self.is_stale && !is_proposing {
            return Step { due: None, has_state_changed: false };
        }
        if now < self.next_step {
            return Step { due: Some(self.next_step), has_state_changed: false };
        }
        self.next_step = now + STEP_INTERVAL;

        let unix_ms = cx.clock.unix_ms();
        let was_stale = std::mem::take(&mut self.is_stale);
        if was_stale {
            self.renew_overlay(cx, registrar, unix_ms);
        }
        if is_proposing {
            for command in cx.store.read(|replica| self.waiting.due(replica, now, unix_ms)) {
                // The router's CA is recorded with it, if the version of the log's format (its level) allows that.
                let command = registrar.with_authority(cx.store.read(|replica| replica.level()), command);
                cx.propose_detached(command, "a provisional registration was not recorded; it is proposed again");
            }
        }
        Step { due: Some(self.next_step), has_state_changed: was_stale }
    }

    /// Makes the overlay anew from the replica and the registrations that the replica still lacks. If there are none,
    /// the overlay is dropped.
    fn renew_overlay(&mut self, cx: &mut Context, registrar: &mut Registrar, unix_ms: u64) {
        let model = cx.store.read(|replica| self.waiting.rebase(replica, unix_ms));
        let overlay = model.map(|model| Overlay { model, provisional: self.waiting.keys().collect() });
        registrar.set_provisional(overlay.is_some());
        let before = std::mem::replace(&mut *cx.known_state.lock_overlay(), overlay);
        // The old overlay's keys include those that have been withdrawn, refused or recorded since.
        replan(cx, registrar, before.map(|overlay| overlay.provisional).unwrap_or_default());
    }
}

/// Turns an adoption into a complete `Register` command; `None` for other commands. An *adoption* moves a router here
/// from another gateway. It names only the router, whose attributes in the cluster may change before the command can be
/// proposed. An adoption that only a keepalive has caused stays as it is, because a keepalive has no attributes.
fn requested_registration(cx: &Context, registrar: &Registrar, command: &Command) -> Option<Command> {
    let (Command::Adopt { at, key, sequence, .. } | Command::AdoptExcused { at, key, sequence, .. }) = command else {
        return None;
    };
    let registration = cx.known_state.read(|model| registrar.requested(model, key))?;
    // The pending request is another one than that behind this command.
    if registration.sequence != *sequence {
        return None;
    }
    Some(Command::Register { at: *at, registration })
}

/// Plans these registrations again. The planner finds other changes in the replica's journal, which lacks those of the
/// overlay.
fn replan(cx: &mut Context, registrar: &mut Registrar, keys: BTreeSet<RegistrationKey>) {
    registrar.recheck(keys.iter().copied());
    // A choice is the gateway selected for a protocol and provider. `dmux watch` shows those that change.
    let choices_before = cx.choices_for_events();
    cx.replan(|planner, model| planner.update_with(model, keys));
    cx.publish_choices(choices_before);
    cx.mark_selection_changed();
}
