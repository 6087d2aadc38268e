//! The outcomes of the registrar's proposals: the cluster has committed or refused a command, or has not answered.
//!
//! A *proposal* asks the cluster to apply a command to the replicated registrations. Each was stored with its
//! [`Purpose`]. A commit updates the router's session, answers the router and writes a log line. Any other outcome
//! becomes a refusal for the router, which retries.
//!
//! A *session* is this gateway's own state of a router whose keepalives it receives. To *adopt* a router is to take it
//! over from another gateway. A router that flaps is *suppressed*, and its changes are *postponed* until that ends.

use std::time::Duration;

use dmux_wire::control::{DeregisterAck, KeepaliveAck, Kind, RefusalCode};

use super::changes::POSTPONED_CHECK_INTERVAL;
use super::checks::stale_sequence;
use super::pending::{Purpose, Requester, SessionTimers};
use super::refusal::Sender;
use super::registrar::Registrar;
use super::replies::{Proven, reply_effects};
use super::{EXPIRE_RETRY, Effect, Level, Now, describe};
use crate::admission::{ProposalFailed, Refused};
use crate::model::{self, Registration, RegistrationKey, Reply};

impl Registrar {
    /// Handles the outcome of a proposal.
    pub(super) fn on_proposal_result(
        &mut self,
        now: Now,
        purpose: Purpose,
        outcome: Result<Reply, ProposalFailed>,
    ) -> Vec<Effect> {
        // Without an answer, the cluster may still remove the registration.
        if outcome.is_err()
            && let Purpose::Expire { key, .. } | Purpose::Deregister { key, .. } = &purpose
        {
            self.sessions.mark_removal_unanswered(key);
        }

        let refusal = refusal_of(now, &purpose, &outcome);
        match (purpose, refusal) {
            (Purpose::PostponedChange { registration }, _) => {
                self.on_postponed_result(now, *registration, outcome).into_iter().collect()
            }

            (Purpose::Expire { key, why }, None) => self.on_expired(key, why),
            (Purpose::Expire { key, .. }, Some(refusal)) => self.on_expiry_failed(now, key, &refusal),

            (
                Purpose::Register { requester, .. }
                | Purpose::Adopt { requester, .. }
                | Purpose::AdoptSuppressed { requester, .. }
                | Purpose::Deregister { requester, .. },
                Some(refusal),
            ) => self.refuse(now, requester, &refusal, Proven::Yes),

            (Purpose::Register { requester, registration, timers }, None) => {
                self.on_registered(now, requester, *registration, timers)
            }
            (Purpose::Adopt { requester, registration, sequence, expire_ms }, None) => {
                self.on_adopted(now, requester, *registration, sequence, Duration::from_millis(expire_ms.into()))
            }
            (Purpose::AdoptSuppressed { requester, registration, wanted, due, timers }, None) => {
                self.on_adopted_while_suppressed(now, requester, *registration, *wanted, due, timers)
            }
            (Purpose::Deregister { requester, key, sequence }, None) => self.on_deregistered(requester, key, sequence),
        }
    }

    fn on_registered(
        &mut self,
        now: Now,
        requester: Requester,
        registration: Registration,
        timers: SessionTimers,
    ) -> Vec<Effect> {
        let text = format!("registered router {}", describe(&registration));
        // The registration has taken effect, so nothing is held back.
        let held_ms = 0;
        let mut effects = self.accept(requester, timers, registration.sequence, held_ms);
        effects.push(Effect::Log { level: Level::Info, text });

        self.throttle.forget_logged(registration.key.router);
        self.sessions.open(now, registration, timers.expire());
        effects
    }

    /// Opens the session of a router that was adopted because of a keepalive, and acknowledges that keepalive.
    fn on_adopted(
        &mut self,
        now: Now,
        requester: Requester,
        previous: Registration,
        sequence: u64,
        expire: Duration,
    ) -> Vec<Effect> {
        let key = previous.key;
        let log = adoption_log(&previous);
        self.foreign_keepalives.forget(&key);
        self.sessions.open(now, Registration { gateway: self.gateway, sequence, ..previous }, expire);

        let ack = KeepaliveAck { sequence, gateway: self.gateway.0.into(), authority: self.notes.authority_of(&key) };
        let mut effects = reply_effects(requester, Kind::KeepaliveAck(ack), Proven::Yes);
        effects.push(log);
        effects
    }

    /// Opens the session of an adopted router that is suppressed until `due`. Its `wanted` attributes wait until then.
    fn on_adopted_while_suppressed(
        &mut self,
        now: Now,
        requester: Requester,
        previous: Registration,
        wanted: Registration,
        due: Duration,
        timers: SessionTimers,
    ) -> Vec<Effect> {
        let Registration { key, sequence, .. } = wanted;
        let log = adoption_log(&previous);
        self.sessions.open(now, Registration { gateway: self.gateway, sequence, ..previous }, timers.expire());
        let next_check = due.min(now.mono + POSTPONED_CHECK_INTERVAL);
        self.sessions.postpone(&key, wanted, next_check);

        let held_ms = u32::try_from(due.saturating_sub(now.mono).as_millis()).unwrap_or(u32::MAX);
        let mut effects = self.accept(requester, timers, sequence, held_ms);
        effects.push(log);
        effects
    }

    fn on_deregistered(&mut self, requester: Requester, key: RegistrationKey, sequence: u64) -> Vec<Effect> {
        self.sessions.end(&key, sequence);

        let mut effects = reply_effects(requester, Kind::DeregisterAck(DeregisterAck { sequence }), Proven::Yes);
        let text = format!("router {} of protocol {} deregistered", key.router, key.protocol);
        effects.push(Effect::Log { level: Level::Info, text });
        effects
    }

    fn on_expired(&mut self, key: RegistrationKey, why: &str) -> Vec<Effect> {
        // An expiry is no message of the router, so it has no sequence number.
        let sequence = 0;
        let Some(session) = self.sessions.end(&key, sequence) else { return Vec::new() };
        let text = format!("router {} is no longer registered: {why}", describe(&session.registration));
        vec![Effect::Log { level: Level::Warn, text }]
    }

    /// Schedules another attempt to expire the router.
    fn on_expiry_failed(&mut self, now: Now, key: RegistrationKey, refusal: &Refused) -> Vec<Effect> {
        // A router that is no longer silent has sent a message meanwhile, which has set a later deadline.
        if self.sessions.silent().contains(&key) {
            self.sessions.set_deadline(&key, now.mono, EXPIRE_RETRY);
        }
        let text = format!("router {} could not be expired yet: {}", key.router, refusal.text);
        self.throttle.log_rarely(now.mono, key.router, refusal.code, Level::Warn, text).into_iter().collect()
    }
}

/// The refusal that an outcome amounts to; `None` if the command has taken effect.
fn refusal_of(now: Now, purpose: &Purpose, outcome: &Result<Reply, ProposalFailed>) -> Option<Refused> {
    let is_expiry = matches!(purpose, Purpose::Expire { .. });
    match outcome {
        Err(unavailable) => {
            let text = format!("{unavailable}; the router retries automatically");
            Some(Refused::retry(RefusalCode::ClusterUnavailable, text))
        }
        // The router's message has a lower number than another gateway or an earlier registration has recorded.
        Ok(Reply::Refused(model::Refusal::StaleSequence { have, got })) if !is_expiry => {
            Some(stale_sequence(now, Sender::Router, *have, *got))
        }
        Ok(Reply::Refused(why)) => Some(Refused::by_cluster(now, why)),
        Ok(_) => None,
    }
}

/// The log line for the adoption of a registration from its previous owner.
fn adoption_log(previous: &Registration) -> Effect {
    let text = format!("adopted router {} from gateway {}", describe(previous), previous.gateway);
    Effect::Log { level: Level::Info, text }
}
