//! The outcomes of proposals.

use std::time::Duration;

use dmux_wire::control::{Accepted, DeregisterAck, KeepaliveAck, Kind, RefusalCode};

use super::changes::POSTPONED_CHECK_INTERVAL;
use super::checks::stale_sequence;
use super::pending::Purpose;
use super::refusal::Sender;
use super::registrar::Registrar;
use super::replies::{Proven, reply_effects};
use super::{EXPIRE_RETRY, Effect, Level, Now, describe};
use crate::admission::{ProposalFailed, Refused};
use crate::model::{self, Reply};

impl Registrar {
    pub(super) fn on_proposal_result(
        &mut self,
        now: Now,
        purpose: Purpose,
        outcome: Result<Reply, ProposalFailed>,
    ) -> Vec<Effect> {
        let purpose = match purpose {
            Purpose::Release { registration } => {
                return self.on_postponed_result(now, *registration, outcome).into_iter().collect();
            }
            purpose => purpose,
        };
        let refusal = match &outcome {
            Err(unavailable) => Some(Refused::retry(
                RefusalCode::ClusterUnavailable,
                format!("{unavailable}; the router retries automatically"),
            )),
            // A message of the router itself, with a lower number than another gateway or an earlier registration
            // recorded.
            Ok(Reply::Refused(model::Refusal::StaleSequence { have, got }))
                if !matches!(purpose, Purpose::Expire { .. }) =>
            {
                Some(stale_sequence(now, Sender::Router, *have, *got))
            }
            Ok(Reply::Refused(why)) => Some(Refused::by_cluster(now, why)),
            Ok(_) => None,
        };
        let gateway = self.gateway;
        let mut effects = Vec::new();
        if let (Err(_), Purpose::Expire { key, .. } | Purpose::Deregister { key, .. }) = (&outcome, &purpose) {
            self.sessions.mark_outcome_unknown(key);
        }
        match purpose {
            Purpose::Expire { key, why } => {
                if let Some(refusal) = refusal {
                    // A message may have arrived since, which set a later deadline.
                    if self.sessions.silent().contains(&key) {
                        self.sessions.set_deadline(&key, now.mono, EXPIRE_RETRY);
                    }
                    let text = format!("router {} could not be expired yet: {}", key.router, refusal.text);
                    effects.extend(self.throttle.log_rarely(now.mono, key.router, refusal.code, Level::Warn, text));
                } else if let Some(session) = self.sessions.end(&key, 0) {
                    let text = format!("router {} is no longer registered: {why}", describe(&session.registration));
                    effects.push(Effect::Log { level: Level::Warn, text });
                }
            }
            Purpose::Register { asker, registration, keepalive_ms, expire_ms } => {
                if let Some(refusal) = refusal {
                    return self.refuse(now, asker, &refusal, Proven::Yes);
                }
                let accepted = Accepted {
                    keepalive_interval_ms: keepalive_ms,
                    expires_after_ms: expire_ms,
                    gateway: gateway.0.into(),
                    sequence: registration.sequence,
                    held_ms: 0,
                    provisional: self.has_provisional,
                };
                let text = format!("registered router {}", describe(&registration));
                self.throttle.forget(registration.key.router);
                self.sessions.committed(now, *registration, Duration::from_millis(expire_ms.into()));
                effects.extend(reply_effects(asker, Kind::Accepted(accepted), Proven::Yes));
                effects.push(Effect::Log { level: Level::Info, text });
            }
            Purpose::Adopt { asker, registration, sequence, expire_ms } => {
                if let Some(refusal) = refusal {
                    return self.refuse(now, asker, &refusal, Proven::Yes);
                }
                let text = format!("adopted router {} from gateway {}", describe(&registration), registration.gateway);
                let adopted = model::Registration { gateway, sequence, ..*registration };
                self.foreign_keepalives.forget(&adopted.key);
                let authority = self.notes.authority_of(&adopted.key);
                self.sessions.committed(now, adopted, Duration::from_millis(expire_ms.into()));
                let ack = KeepaliveAck { sequence, gateway: gateway.0.into(), authority };
                effects.extend(reply_effects(asker, Kind::KeepaliveAck(ack), Proven::Yes));
                effects.push(Effect::Log { level: Level::Info, text });
            }
            Purpose::Move { asker, registration, wanted, due, keepalive_ms, expire_ms } => {
                if let Some(refusal) = refusal {
                    return self.refuse(now, asker, &refusal, Proven::Yes);
                }
                let text = format!("adopted router {} from gateway {}", describe(&registration), registration.gateway);
                let (key, sequence) = (wanted.key, wanted.sequence);
                let adopted = model::Registration { gateway, sequence, ..*registration };
                let held_ms = u32::try_from(due.saturating_sub(now.mono).as_millis()).unwrap_or(u32::MAX);
                self.sessions.committed(now, adopted, Duration::from_millis(expire_ms.into()));
                self.sessions.postpone(&key, Some((*wanted, due.min(now.mono + POSTPONED_CHECK_INTERVAL))));
                let accepted = Accepted {
                    keepalive_interval_ms: keepalive_ms,
                    expires_after_ms: expire_ms,
                    gateway: gateway.0.into(),
                    sequence,
                    held_ms,
                    provisional: self.has_provisional,
                };
                effects.extend(reply_effects(asker, Kind::Accepted(accepted), Proven::Yes));
                effects.push(Effect::Log { level: Level::Info, text });
            }
            // Handled above.
            Purpose::Release { .. } => {}
            Purpose::Deregister { asker, key, sequence } => {
                if let Some(refusal) = refusal {
                    return self.refuse(now, asker, &refusal, Proven::Yes);
                }
                self.sessions.end(&key, sequence);
                effects.extend(reply_effects(asker, Kind::DeregisterAck(DeregisterAck { sequence }), Proven::Yes));
                let text = format!("router {} of protocol {} deregistered", key.router, key.protocol);
                effects.push(Effect::Log { level: Level::Info, text });
            }
        }
        effects
    }
}
