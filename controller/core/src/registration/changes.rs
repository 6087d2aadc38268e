//! Changes of a suppressed router, and moves of a router between gateways.
//!
//! The gateway that receives a router's keepalives *owns* its registration. When anycast routing takes them elsewhere,
//! the new gateway *adopts* the router. `register` and `requests` ask this module whether a change or an adoption may
//! be *proposed*, that is written to the cluster's replicated state.
//!
//! Each change of a registration adds to the router's flap penalty, which decays with time (RFC 2439). Above a
//! threshold the router is *suppressed*, until the penalty has fallen low enough for *reuse*. Its registration stays
//! meanwhile, and few writes reach the cluster.
//!
//! A router that *drains* asks for no new clients. Its *destination* is the protocol and provider that it serves. A
//! *session* is the owner's own state of a router, and a *silent* router has missed its keepalives.
//!
//! | suppressed router | outcome |
//! | --- | --- |
//! | changes at its own gateway | accepted; the gateway keeps the latest change and proposes it at reuse ([`Accepted::held_ms`]) |
//! | begins to drain | proposed at once; the end of draining is postponed, so one write per suppression at most |
//! | registers at a gateway that does not own it | adopted there and the change postponed; refused as busy if it moved recently |
//! | is not registered | refused as dampened until reuse, unless its destination has no other router |
//!
//! [`Accepted::held_ms`]: dmux_wire::control::Accepted::held_ms

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_wire::GatewayId;
use dmux_wire::control::RefusalCode;

use super::pending::{Purpose, Requester, SessionTimers};
use super::registrar::Registrar;
use super::view::keepalive_interval;
use super::{EXPIRE_RETRY, Effect, Level, Now, RegistrationView, describe};
use crate::admission::{PROPOSAL_DEADLINE, ProposalFailed, Refused};
use crate::model::{Command, Destination, Registration, RegistrationKey, Reply};

/// Interval of checks for a postponed change, because penalties and configuration may change before it is due.
pub(super) const POSTPONED_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum pause of a refused router, because its destination may lose the other routers meanwhile.
const MAX_DAMPENED_PAUSE: Duration = Duration::from_secs(10);

impl Registrar {
    /// Sets the gateways that do not answer this one. Their registrations may be adopted at once.
    pub fn set_unreachable(&mut self, gateways: BTreeSet<GatewayId>) {
        self.unreachable = gateways;
    }

    /// Sets whether no other gateway answers this one. Then this gateway's own uplink is the probable fault.
    pub fn set_cut_off(&mut self, cut_off: bool) {
        self.is_cut_off = cut_off;
    }

    /// Handles the verified registration of a router that is suppressed until `until` (ms since the Unix epoch).
    ///
    /// Returns `Ok(None)` if the caller should propose the registration in spite of the suppression.
    pub(super) fn register_suppressed(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        wanted: &Registration,
        timers: SessionTimers,
        until: u64,
    ) -> Result<Option<Vec<Effect>>, Refused> {
        let key = wanted.key;
        let wait = Duration::from_millis(until.saturating_sub(now.unix_ms()));
        let reuse_at = now.mono + wait;

        // A session without a received message does not count: the local copy of the state may lag behind a
        // deregistration. Only the cluster can decide then.
        let live_session = self.sessions.get(&key).filter(|session| session.last_message_at.is_some());
        let known = live_session.map(|session| &session.registration).or_else(|| view.registration(&key));
        let Some(known) = known else {
            self.refuse_unless_needed(now, view, wanted, wait)?;
            return Ok(None);
        };
        let begins_draining = wanted.draining.is_some() && known.draining.is_none();
        if begins_draining {
            return Ok(None);
        }

        // The router is this gateway's own: accept the change, and postpone it.
        if let Some(session) = live_session {
            // An expiry or a deregistration may still be under way.
            if session.removal_unanswered || self.sessions.silent().contains(&key) {
                self.refuse_unless_needed(now, view, wanted, wait)?;
                return Ok(None);
            }
            let text = format!(
                "router {} changed while it is dampened; the change takes effect when the dampening ends",
                describe(known)
            );
            let next_check = reuse_at.min(now.mono + POSTPONED_CHECK_INTERVAL);
            self.sessions.postpone(&key, wanted.clone(), next_check);
            self.sessions.record_message(now, &key, wanted.sequence, timers.expire());

            let held_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
            let mut effects = self.accept(requester, timers, wanted.sequence, held_ms);
            effects.extend(self.throttle.log(now.mono, Level::Info, text));
            return Ok(Some(effects));
        }

        // Otherwise adopt the registration as it is. The change is postponed when the adoption is committed.
        let has_reachable_owner = known.gateway != self.gateway && !self.unreachable.contains(&known.gateway);
        if has_reachable_owner && view.moved_lately(&key, now.unix_ms()) {
            return Err(recently_moved(known));
        }
        let command = self.adopt_command(now, view, known, wanted.sequence);
        let registration = Box::new(known.clone());
        let purpose = Purpose::AdoptSuppressed {
            requester,
            registration,
            wanted: Box::new(wanted.clone()),
            due: reuse_at,
            timers,
        };
        let token = self.pending.insert(now.mono, purpose);
        Ok(Some(vec![Effect::Propose { token, command }]))
    }

    /// Refuses a suppressed router for the time `wait`, unless its clients would have no router without it.
    fn refuse_unless_needed(
        &self,
        now: Now,
        view: &dyn RegistrationView,
        router: &Registration,
        wait: Duration,
    ) -> Result<(), Refused> {
        if self.has_substitute(now, view, router) { Err(dampened(wait)) } else { Ok(()) }
    }

    /// Whether another router can serve all clients of this one.
    fn has_substitute(&self, now: Now, view: &dyn RegistrationView, router: &Registration) -> bool {
        let is_usable = |other: &Registration| {
            let is_failing = self.unreachable.contains(&other.gateway) || self.sessions.silent().contains(&other.key);
            other.key != router.key && !is_failing && view.suppressed_until(&other.key, now.unix_ms()).is_none()
        };
        view.has_router(Destination { protocol: router.key.protocol, provider: router.provider }, &is_usable)
    }

    /// Whether an operator's drain or undrain may have moved a router from its gateway to this one.
    fn is_moved_by_drain(&self, now: Now, known: &Registration) -> bool {
        [known.gateway, self.gateway].into_iter().any(|gateway| self.gateway_drains.affects(now.mono, gateway))
    }

    /// Minimum time until the router's latest change is proposed to the cluster, in ms; 0 if nothing is postponed.
    pub(super) fn postponement_ms(&self, now: Now, view: &dyn RegistrationView, key: &RegistrationKey) -> u32 {
        if !self.sessions.get(key).is_some_and(|session| session.is_postponed()) {
            return 0;
        }
        let at = now.unix_ms();
        let wait = view.suppressed_until(key, at).map_or(0, |until| until.saturating_sub(at));
        u32::try_from(wait).unwrap_or(u32::MAX).max(1)
    }

    /// The registration of a router that registers here with unchanged attributes and is owned by another gateway.
    pub(super) fn registration_at_other_gateway<'a>(
        &self,
        view: &'a dyn RegistrationView,
        wanted: &Registration,
    ) -> Option<&'a Registration> {
        let known = view.registration(&wanted.key).filter(|known| known.gateway != self.gateway)?;
        if self.sessions.get(&wanted.key).is_some() {
            return None;
        }
        // The attributes include the gateway, which must not count as a difference here.
        let wanted_at_owner = Registration { gateway: known.gateway, ..wanted.clone() };
        if known.has_same_attributes(&wanted_at_owner) { Some(known) } else { None }
    }

    /// Whether this gateway may adopt the router now. Call it once for each keepalive.
    pub(super) fn may_adopt(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        known: &Registration,
        sequence: u64,
    ) -> bool {
        let key = known.key;
        let is_forced_move = self.unreachable.contains(&known.gateway) || self.is_moved_by_drain(now, known);
        if known.gateway == self.gateway || is_forced_move || !view.moved_lately(&key, now.unix_ms()) {
            return true;
        }

        // The router has moved recently, so routing may be flapping. It moves again only if its keepalives stay here.
        let is_successive = self.foreign_keepalives.record_keepalive(now.mono, key, sequence, keepalive_interval(view));
        is_successive && view.suppressed_until(&key, now.unix_ms()).is_none()
    }

    /// The command by which this gateway adopts a router of another gateway. A move adds to the router's flap penalty,
    /// unless it is *excused* because it is not the router's fault: the owner does not answer, the router moved there
    /// during an outage of this gateway, or an operator's drain has moved it.
    pub(super) fn adopt_command(
        &self,
        now: Now,
        view: &dyn RegistrationView,
        known: &Registration,
        sequence: u64,
    ) -> Command {
        // The time of the move is a Unix time, so the end of the outage is converted from the monotonic clock.
        let since_outage = now.mono.saturating_sub(self.sessions.reception_clock.outage_end());
        let outage_end_ms = u64::try_from(now.unix.saturating_sub(since_outage).as_millis()).unwrap_or(u64::MAX);
        let left_in_outage = view.moved_at(&known.key).is_some_and(|moved_at| moved_at <= outage_end_ms);
        let is_forced_move =
            left_in_outage || self.unreachable.contains(&known.gateway) || self.is_moved_by_drain(now, known);

        let at = now.unix_ms();
        // `excuses` is false until every controller supports `AdoptExcused`.
        if view.excuses() && is_forced_move {
            Command::AdoptExcused { at, key: known.key, gateway: self.gateway, sequence }
        } else {
            Command::Adopt { at, key: known.key, gateway: self.gateway, sequence }
        }
    }

    /// Proposes a postponed change that is due, or postpones it again.
    pub(super) fn propose_postponed(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        key: RegistrationKey,
    ) -> Vec<Effect> {
        let at = now.unix_ms();
        let Some(session) = self.sessions.get(&key) else { return Vec::new() };
        let sequence = session.last_sequence;
        let replicated_sequence = session.registration.sequence;
        let current = session.latest_registration().clone();

        if let Some(until) = view.suppressed_until(&key, at) {
            let wait = Duration::from_millis(until.saturating_sub(at));
            self.sessions.postpone_until(&key, now.mono + wait.min(POSTPONED_CHECK_INTERVAL));
            return Vec::new();
        }

        // An adoption may have used the change's sequence number; then wait for the next keepalive, which has a higher
        // one.
        let is_ready = sequence > replicated_sequence && !self.sessions.silent().contains(&key);
        if !is_ready || !self.pending.has_room_for(&key) {
            self.sessions.postpone_until(&key, now.mono + EXPIRE_RETRY);
            return Vec::new();
        }

        // If the proposal has no effect, this deadline repeats it.
        self.sessions.postpone_until(&key, now.mono + PROPOSAL_DEADLINE + EXPIRE_RETRY);
        let registration = Registration { sequence, registered_at: at, gateway: self.gateway, ..current };
        let purpose = Purpose::PostponedChange { registration: Box::new(registration.clone()) };
        let token = self.pending.insert(now.mono, purpose);
        vec![Effect::Propose { token, command: Command::Register { at, registration } }]
    }

    /// Handles the outcome of the proposal of a postponed change. Returns only a log line, because no request waits for
    /// an answer.
    pub(super) fn on_postponed_result(
        &mut self,
        now: Now,
        registration: Registration,
        outcome: Result<Reply, ProposalFailed>,
    ) -> Option<Effect> {
        let key = registration.key;
        let refusal = match outcome {
            Ok(Reply::Refused(why)) => Refused::by_cluster(now, &why),
            Ok(_) => {
                let text = format!("the postponed change of router {} takes effect", describe(&registration));
                self.sessions.on_change_committed(registration);
                return self.throttle.log(now.mono, Level::Info, text);
            }
            Err(ProposalFailed(why)) => Refused::new(RefusalCode::ClusterUnavailable, why),
        };

        let is_temporary = matches!(refusal.code, RefusalCode::ClusterUnavailable | RefusalCode::Replayed);
        if is_temporary {
            self.sessions.postpone_until(&key, now.mono + EXPIRE_RETRY);
        } else {
            self.sessions.cancel_postponed(&key);
        }
        let next =
            if is_temporary { "it is tried again" } else { "the router stays as it was until it registers again" };
        let text = format!("the postponed change of router {} is not accepted: {}; {next}", key.router, refusal.text);
        self.throttle.log_rarely(now.mono, key.router, refusal.code, Level::Warn, text)
    }
}

/// Refuses a router that is suppressed for the time `wait` (RFC 2439 §4.4).
fn dampened(wait: Duration) -> Refused {
    let text = format!(
        "the router flapped and is dampened for {} s more; it registers again automatically",
        wait.as_secs().saturating_add(1)
    );
    Refused { retry_after: wait.min(MAX_DAMPENED_PAUSE), ..Refused::new(RefusalCode::Dampened, text) }
}

/// Refuses an adoption because the router moved recently and its owner may still receive its keepalives.
pub(super) fn recently_moved(known: &Registration) -> Refused {
    let text = format!(
        "the router moved to gateway {} recently and stays there unless successive keepalives arrive here; \
         anycast routing may be flapping",
        known.gateway
    );
    Refused::retry(RefusalCode::Busy, text)
}
