//! How a [`RouterCore`] handles the answers of gateways to its requests.
//!
//! | answer | to | effect |
//! | --- | --- | --- |
//! | challenge | any request | the request is repeated with the challenge's cookie |
//! | accepted | a signed registration | the router is registered |
//! | acknowledgement | a keepalive or a deregistration | the registration is extended, or has ended |
//! | refused | any request | the router registers again, at once or after a pause |
//!
//! A *greeting* is the first, unsigned request of a registration. A *cookie* proves that the router receives at its
//! address. A router is *suppressed* if its registration has changed too often (flap dampening).

use std::time::Duration;

use dmux_host_base::retry_policy::{next_sequence, refusal_text};
use dmux_mechanisms::Patience;
use dmux_wire::control::{self, Accepted, KeepaliveAck, Kind, RefusalCode, Refused};
use dmux_wire::{GatewayId, Now};

use super::session::Session;
use super::{RouterCore, State};
use crate::sequence::ClockWatch;
use crate::{Action, Event};

/// Maximum number of cookies in one exchange, because each costs a signature.
const MAX_CHALLENGES: u32 = 3;
/// Accepted range of a gateway's keepalive interval.
const MIN_KEEPALIVE: Duration = Duration::from_millis(50);
const MAX_KEEPALIVE: Duration = Duration::from_secs(3600);
/// Maximum pause of a suppressed router (flap dampening, RFC 2439) before it registers again, because an operator may
/// have cleared its penalty.
const MAX_SUPPRESSED_PAUSE: Duration = Duration::from_secs(60);

impl RouterCore {
    /// Handles an answer to a recent request.
    pub(super) fn handle_answer(&mut self, now: Now, kind: Kind, round_trip: Duration) -> Vec<Action> {
        let is_keepalive_ack = matches!(kind, Kind::KeepaliveAck(_));
        // Each keepalive gets its own acknowledgement. All other answers outdate the requests that are still under way.
        if !is_keepalive_ack {
            self.attempts.clear();
        }
        // A gateway that only challenges or refuses keepalives lets the registration expire, so it does not count as alive.
        if is_keepalive_ack || !matches!(self.state, State::Registered(_)) {
            self.liveness.answered(now.mono, round_trip);
        }

        match kind {
            Kind::Challenge(challenge) if challenge.cookie.len() <= control::MAX_COOKIE => {
                self.on_challenge(now, challenge.cookie)
            }
            Kind::Accepted(accepted) => self.on_accepted(now, &accepted),
            Kind::Refused(refused) => self.on_refused(now, &refused),
            Kind::KeepaliveAck(ack) => self.on_keepalive_ack(now, &ack, round_trip),
            Kind::DeregisterAck(_) if matches!(self.state, State::Leaving { .. }) => self.finish_leaving(true),
            _ => Vec::new(),
        }
    }

    fn on_challenge(&mut self, now: Now, cookie: Vec<u8>) -> Vec<Action> {
        self.cookie.clone_from(&cookie);
        match &mut self.state {
            State::Greeting { .. } => self.send_registration(now, cookie, 1),
            State::Registering { challenges, .. } if *challenges < MAX_CHALLENGES => {
                let challenges = *challenges + 1;
                self.send_registration(now, cookie, challenges)
            }
            // The keepalive has reached a gateway that cannot know the registration, so the router registers there.
            State::Registered(session) if !session.is_replicated(now.mono) => self.send_registration(now, cookie, 1),
            State::Registered(session) if !session.challenged => {
                session.challenged = true;
                self.send_keepalive(now, cookie)
            }
            State::Leaving { challenges, .. } if *challenges < MAX_CHALLENGES => {
                *challenges += 1;
                self.send_deregistration(now, cookie)
            }
            _ => Vec::new(),
        }
    }

    fn on_accepted(&mut self, now: Now, accepted: &Accepted) -> Vec<Action> {
        if !matches!(self.state, State::Registering { .. }) {
            return Vec::new();
        }

        let keepalive = millis(accepted.keepalive_interval_ms).clamp(MIN_KEEPALIVE, MAX_KEEPALIVE);
        let expires_after = millis(accepted.expires_after_ms).clamp(keepalive * 2, MAX_KEEPALIVE * 4);
        let gateway = gateway_id(accepted.gateway);
        let suppression = if accepted.held_ms == 0 { None } else { Some(millis(accepted.held_ms)) };
        let next_keepalive = now.mono + self.jittered(keepalive);
        self.state = State::Registered(Session {
            gateway,
            keepalive,
            expires_after,
            next_keepalive,
            challenged: false,
            rtt: None,
            suppressed_until: suppression.map(|remaining| now.mono + remaining),
            is_provisional: accepted.provisional,
        });

        self.sequence.accept(now);
        self.failures = 0;
        self.refusal = None;
        self.confirmed_until = Some(now.mono + expires_after);
        self.unconfirmed_until = None;
        self.lifetime = expires_after;
        self.liveness.patience = Patience::dead_after(expires_after);

        let mut actions = vec![Action::Tell(Event::Registered { gateway, keepalive, expires_after })];
        if let Some(remaining) = suppression {
            actions.push(Action::Tell(Event::Held { remaining }));
        }
        actions
    }

    fn on_keepalive_ack(&mut self, now: Now, ack: &KeepaliveAck, round_trip: Duration) -> Vec<Action> {
        // This names the router's CA. Keepalives repeat it, so that other gateways and restarted controllers know it.
        self.report.authority = ack.authority;
        let State::Registered(session) = &mut self.state else { return Vec::new() };
        self.sequence.accept(now);
        self.refusal = None;
        self.confirmed_until = Some(now.mono + session.expires_after);

        // Anycast may have led the keepalive to another gateway.
        let from = session.gateway;
        let to = gateway_id(ack.gateway);
        let has_moved = from != to;
        session.gateway = to;
        session.measure(round_trip, has_moved);
        if !has_moved {
            return Vec::new();
        }
        self.path_statistics.path_changed();
        vec![Action::Tell(Event::Moved { from, to })]
    }

    fn on_refused(&mut self, now: Now, refused: &Refused) -> Vec<Action> {
        let code = refused.code();
        let text = refusal_text(refused);
        self.refusal = Some(text.clone());

        if code == RefusalCode::NotRegistered {
            self.confirmed_until = None;
            self.unconfirmed_until = None;
        } else if !is_transient(code) && self.is_registering() {
            // This request has made no registration, but an earlier, confirmed one may still exist.
            self.unconfirmed_until = None;
        }

        let retry_after = match self.state {
            State::Registered(_) if code == RefusalCode::NotRegistered => {
                let mut actions = vec![Action::Tell(Event::Forgotten)];
                actions.extend(self.send_greeting(now));
                return actions;
            }
            // The next keepalive is the retry.
            State::Registered(session) if is_transient(code) => session.next_keepalive.saturating_sub(now.mono),
            State::Greeting { .. } | State::Registering { .. } if code == RefusalCode::Dampened => {
                self.wait_for_dampening(now, refused)
            }
            State::Greeting { .. } | State::Registering { .. } | State::Registered(_) => {
                if self.correct_sequence(now, refused) {
                    return self.send_greeting(now);
                }
                self.back_off(now, refused)
            }
            State::Leaving { .. } if code == RefusalCode::NotRegistered => return self.finish_leaving(true),
            _ => return Vec::new(),
        };
        vec![Action::Tell(Event::Refused { code, text, retry_after })]
    }

    /// Corrects the sequence numbers, if they are the reason for a refusal. Returns whether a new request may succeed at
    /// once.
    fn correct_sequence(&mut self, now: Now, refused: &Refused) -> bool {
        if let Some(next) = next_sequence(refused) {
            self.sequence.skip_to(next);
            return true;
        }
        refused.code() == RefusalCode::ClockSkew && self.sequence.reset_after_refusal(now)
    }

    /// Starts the pause of a suppressed router, and returns its length. Flap dampening ends by itself, so the refusal
    /// counts as no failure.
    fn wait_for_dampening(&mut self, now: Now, refused: &Refused) -> Duration {
        let pause = millis(refused.retry_after_ms).clamp(self.config.timers.first_retry, MAX_SUPPRESSED_PAUSE);
        self.failures = 0;
        self.state = State::Waiting { until: now.mono + pause, clock: None };
        pause
    }

    /// Counts a failure, starts the pause after it, and returns its length.
    fn back_off(&mut self, now: Now, refused: &Refused) -> Duration {
        let code = refused.code();
        self.failures = self.failures.saturating_add(1);

        let refused_retry = self.config.timers.refused_retry;
        let min_pause =
            if is_transient(code) { millis(refused.retry_after_ms).min(refused_retry) } else { refused_retry };
        let pause = self.retry_pause().max(min_pause);

        let clock = match code {
            RefusalCode::ClockSkew | RefusalCode::Replayed => Some(ClockWatch::new(now)),
            _ => None,
        };
        self.state = State::Waiting { until: now.mono + pause, clock };
        pause
    }
}

/// Whether a refusal may end without any change to the router.
fn is_transient(code: RefusalCode) -> bool {
    matches!(
        code,
        RefusalCode::Busy | RefusalCode::ClusterUnavailable | RefusalCode::Limit | RefusalCode::NotRegistered
    )
}

fn millis(milliseconds: u32) -> Duration {
    Duration::from_millis(milliseconds.into())
}

/// The id in an answer. One that is out of range becomes 0, which no gateway has.
fn gateway_id(raw: u32) -> GatewayId {
    GatewayId(u16::try_from(raw).unwrap_or(0))
}
