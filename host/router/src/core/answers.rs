//! The answers of gateways to a router's requests.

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
const KEEPALIVE_BOUNDS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3600));
/// Maximum pause of a suppressed router (flap dampening, RFC 2439) before it registers again, because an operator may
/// have cleared its penalty.
const MAX_SUPPRESSED_PAUSE: Duration = Duration::from_secs(60);

impl RouterCore {
    /// Handles an answer to a recent request.
    pub(super) fn handle_answer(&mut self, now: Now, kind: Kind, round_trip: Duration) -> Vec<Action> {
        // Each keepalive gets its own acknowledgement. All other answers outdate the requests that are still under way.
        if !matches!(kind, Kind::KeepaliveAck(_)) {
            self.attempts.clear();
        }
        // A gateway that only challenges or refuses keepalives lets the registration expire.
        if matches!(kind, Kind::KeepaliveAck(_)) || !matches!(self.state, State::Registered(_)) {
            self.gateway.answered(now.mono, round_trip);
        }

        match kind {
            Kind::Challenge(challenge) if challenge.cookie.len() <= control::MAX_COOKIE => {
                self.challenged(now, challenge.cookie)
            }
            Kind::Accepted(accepted) => self.accepted(now, &accepted),
            Kind::Refused(refused) => self.refused(now, &refused),
            Kind::KeepaliveAck(ack) => self.acknowledged(now, &ack, round_trip),
            Kind::DeregisterAck(_) if matches!(self.state, State::Leaving { .. }) => self.left(true),
            _ => Vec::new(),
        }
    }

    fn challenged(&mut self, now: Now, cookie: Vec<u8>) -> Vec<Action> {
        self.cookie.clone_from(&cookie);
        match &mut self.state {
            State::Greeting { .. } => self.send_registration(now, cookie, 1),
            State::Registering { challenges, .. } if *challenges < MAX_CHALLENGES => {
                let challenges = *challenges + 1;
                self.send_registration(now, cookie, challenges)
            }
            // This gateway has no registration of the router yet, because only the one that accepted it stores a
            // suppressed or provisional one.
            State::Registered(session)
                if session.is_provisional || session.held.is_some_and(|until| now.mono < until) =>
            {
                self.send_registration(now, cookie, 1)
            }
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

    fn accepted(&mut self, now: Now, accepted: &Accepted) -> Vec<Action> {
        if !matches!(self.state, State::Registering { .. }) {
            return Vec::new();
        }
        let (least, most) = KEEPALIVE_BOUNDS;
        let keepalive = Duration::from_millis(accepted.keepalive_interval_ms.into()).clamp(least, most);
        let expires_after = Duration::from_millis(accepted.expires_after_ms.into()).clamp(keepalive * 2, most * 4);
        self.sequence.accept(now);
        let gateway = GatewayId(u16::try_from(accepted.gateway).unwrap_or(0));
        (self.failures, self.refusal) = (0, None);
        let next = now.mono + self.jittered(keepalive);
        let held = Some(Duration::from_millis(accepted.held_ms.into())).filter(|held| !held.is_zero());
        let session = Session {
            gateway,
            keepalive,
            expires_after,
            next,
            challenged: false,
            rtt: None,
            held: held.map(|held| now.mono + held),
            is_provisional: accepted.provisional,
        };
        self.state = State::Registered(session);
        self.confirmed = Some(now.mono + expires_after);
        self.unconfirmed = None;
        self.lifetime = expires_after;
        self.gateway.patience = Patience::dead_after(expires_after);

        let mut actions = vec![Action::Tell(Event::Registered { gateway, keepalive, expires_after })];
        actions.extend(held.map(|remaining| Action::Tell(Event::Held { remaining })));
        actions
    }

    fn acknowledged(&mut self, now: Now, ack: &KeepaliveAck, round_trip: Duration) -> Vec<Action> {
        self.report.authority = ack.authority;
        let State::Registered(session) = &mut self.state else { return Vec::new() };
        self.sequence.accept(now);
        let to = GatewayId(u16::try_from(ack.gateway).unwrap_or(0));
        let from = std::mem::replace(&mut session.gateway, to);
        session.measure(round_trip, from != to);
        self.refusal = None;
        if from != to {
            self.path.path_changed();
        }
        self.confirmed = Some(now.mono + session.expires_after);
        if from == to { Vec::new() } else { vec![Action::Tell(Event::Moved { from, to })] }
    }

    fn refused(&mut self, now: Now, refused: &Refused) -> Vec<Action> {
        let code = refused.code();
        let passing = matches!(
            code,
            RefusalCode::Busy | RefusalCode::ClusterUnavailable | RefusalCode::Limit | RefusalCode::NotRegistered
        );
        let text = refusal_text(refused);
        self.refusal = Some(text.clone());
        if code == RefusalCode::NotRegistered {
            (self.confirmed, self.unconfirmed) = (None, None);
        } else if !passing && matches!(self.state, State::Greeting { .. } | State::Registering { .. }) {
            // An earlier registration may still exist.
            self.unconfirmed = None;
        }
        match self.state {
            State::Registered(_) if code == RefusalCode::NotRegistered => {
                let mut actions = vec![Action::Tell(Event::Forgotten)];
                actions.extend(self.send_first_registration(now));
                actions
            }
            // The next keepalive is the retry.
            State::Registered(session) if passing => {
                let retry_after = session.next.saturating_sub(now.mono);
                vec![Action::Tell(Event::Refused { code, text, retry_after })]
            }
            // Flap dampening ends by itself, so the pause is shorter than after other refusals.
            State::Greeting { .. } | State::Registering { .. } if code == RefusalCode::Dampened => {
                let asked = Duration::from_millis(refused.retry_after_ms.into());
                let retry_after = asked.clamp(self.config.timers.first_retry, MAX_SUPPRESSED_PAUSE);
                self.failures = 0;
                self.state = State::Waiting { until: now.mono + retry_after, clock: None };
                vec![Action::Tell(Event::Refused { code, text, retry_after })]
            }
            State::Greeting { .. } | State::Registering { .. } | State::Registered(_) => {
                if let Some(next) = next_sequence(refused) {
                    self.sequence.skip_to(next);
                    return self.send_first_registration(now);
                }
                if code == RefusalCode::ClockSkew && self.sequence.refuse(now) {
                    return self.send_first_registration(now);
                }
                self.failures = self.failures.saturating_add(1);
                let pause = self.pause();
                let retry_after = if passing {
                    let asked = Duration::from_millis(refused.retry_after_ms.into());
                    pause.max(asked.min(self.config.timers.refused_retry))
                } else {
                    pause.max(self.config.timers.refused_retry)
                };
                let is_clock = matches!(code, RefusalCode::ClockSkew | RefusalCode::Replayed);
                let clock = is_clock.then(|| ClockWatch::new(now));
                self.state = State::Waiting { until: now.mono + retry_after, clock };
                vec![Action::Tell(Event::Refused { code, text, retry_after })]
            }
            State::Leaving { .. } if code == RefusalCode::NotRegistered => self.left(true),
            _ => Vec::new(),
        }
    }
}
