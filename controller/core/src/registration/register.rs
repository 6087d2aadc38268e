//! The `Register` request of a router.

use std::time::Duration;

use dmux_wire::control::{Accepted, Domain, Kind, RefusalCode, Register, RegisterBody};

use super::checks::{address_mismatch, bad_body, bad_signature, check_sequence, revoked_key};
use super::diagnosis::Server;
use super::exports::signed_request;
use super::pending::{Purpose, Requester, SlotStatus};
use super::refusal::Sender;
use super::registrar::Registrar;
use super::replies::{Proven, cookie_source, reply_effects};
use super::sessions::Session;
use super::signatures::is_signed;
use super::{Effect, MIN_KEEPALIVE, Now, RegistrationView};
use crate::admission::chain::{Claim, MAX_CHAIN};
use crate::admission::{ChainError, Refused};
use crate::model::{Command, Destination, Registration, RegistrationKey, Timers};

impl Registrar {
    pub(super) fn register(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &Register,
    ) -> Vec<Effect> {
        let body = match RegisterBody::decode(&request.body) {
            Ok(body) => body,
            Err(error) => return self.refuse(now, asker, &bad_body(&error), Proven::No),
        };
        if body.router != asker.from {
            return self.refuse(now, asker, &address_mismatch(asker, body.router), Proven::No);
        }
        if !asker.is_call() && !self.cookies.check(now.mono, &cookie_source(asker.from), &body.cookie) {
            return self.challenge(now, asker);
        }
        match self.check_registration(now, view, asker, request, &body) {
            Ok(effects) => effects,
            Err(refusal) => {
                let key = RegistrationKey { protocol: body.protocol, router: body.router };
                self.notes.on_refusal(now.mono, Server::Router(key), &refusal);
                self.refuse(now, asker, &refusal, Proven::Yes)
            }
        }
    }

    /// Checks a registration from a proven source.
    fn check_registration(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &Register,
        body: &RegisterBody,
    ) -> Result<Vec<Effect>, Refused> {
        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        let config = view.config();
        if config.dmux_prefix.contains(*body.router.ip()) {
            let text = format!(
                "{} lies in the dmux-prefix {}, which belongs to the gateways; give the router's own address",
                body.router.ip(),
                config.dmux_prefix
            );
            return Err(Refused::new(RefusalCode::BadAddress, text));
        }
        if request.chain.is_empty() || request.chain.len() > MAX_CHAIN {
            return Err(ChainError::Length(request.chain.len()).into());
        }
        let session = self.sessions.get(&key);
        let known = session.map(|s| s.current()).or_else(|| view.registration(&key));
        self.check_clock(now, view, &key, known.is_some(), body.sequence)?;
        let keepalive_ms = keepalive_interval(body.keepalive_interval_ms, config.timers);
        let expire_ms = config.timers.expire_after_ms;
        let accepted = Accepted {
            keepalive_interval_ms: keepalive_ms,
            expires_after_ms: expire_ms,
            gateway: self.gateway.0.into(),
            sequence: body.sequence,
            held_ms: 0,
            provisional: self.has_provisional,
        };
        if !asker.is_call() && self.throttle.is_on_probation(now.mono, asker.from) {
            return Ok(Vec::new());
        }
        if let Some(known) = known {
            // The session's number also counts, because a registration with unchanged attributes is not written to the
            // cluster.
            let heard = known.sequence == body.sequence || session.is_some_and(|s| s.last_sequence == body.sequence);
            let repeated = heard && known.gateway == self.gateway && session.is_some();
            if repeated {
                if !self.signature_quota.admit(now.mono, asker.from, 1) {
                    return Err(Refused::busy());
                }
                if is_signed(&known.public_key, Domain::Register, &request.body, &request.signature) {
                    // The answer to this registration was lost, so it is sent again. But not while an expiry may be
                    // under way, because the registration may already be gone.
                    let doubtful = session.is_some_and(|s| s.outcome_unknown);
                    if doubtful || self.pending.slot_status(&key, body.sequence) == SlotStatus::Other {
                        return Err(Refused::busy());
                    }
                    // The router was promised a full expiry time, so its deadline starts again. A replay extends it by
                    // a cookie's maximum age at most.
                    let expire = Duration::from_millis(expire_ms.into());
                    let accepted = Accepted { held_ms: self.postponement_ms(now, view, &key), ..accepted };
                    let revived = self.sessions.record_message(now, &key, body.sequence, expire);
                    let mut effects = reply_effects(asker, Kind::Accepted(accepted), Proven::Yes);
                    effects.extend(revived.then_some(Effect::Liveness { key, alive: true }));
                    return Ok(effects);
                }
            }
            let have = session.map_or(known.sequence, |s| s.last_sequence);
            check_sequence(now, Sender::Router, have, body.sequence)?;
        }
        match self.pending.slot_status(&key, body.sequence) {
            SlotStatus::Yes => {}
            SlotStatus::Same => return Ok(Vec::new()),
            SlotStatus::Other | SlotStatus::Full => return Err(Refused::busy()),
        }
        let cost = u32::try_from(request.chain.len()).unwrap_or(u32::MAX).saturating_add(1);
        if !self.signature_quota.admit(now.mono, asker.from, cost) {
            return Err(Refused::busy());
        }
        let claim = Claim { address: *body.router.ip(), provider: body.provider, protocol: body.protocol };
        let (identity, guest_of) = self.verify_chain(now, view, &request.chain, claim)?;
        if !is_signed(&identity.public_key, Domain::Register, &request.body, &request.signature) {
            return Err(bad_signature());
        }
        if let Some(key) = view.revoked(&identity.chain) {
            return Err(revoked_key(key));
        }
        self.notes.on_verified(now.mono, Server::Router(key), &identity, guest_of.is_some());
        let destination = Destination { protocol: body.protocol, provider: body.provider };
        let signed = signed_request(view, destination, request, &identity, guest_of);
        let at = now.unix_ms();
        let registration = Registration {
            key,
            provider: body.provider,
            weight: body.weight,
            gateway: self.gateway,
            public_key: identity.public_key,
            sequence: body.sequence,
            name: identity.name,
            registered_at: at,
            not_after: identity.not_after,
            draining: (body.draining || view.is_drained(&key)).then_some(at),
            chain: identity.chain,
        };
        let expire = Duration::from_millis(expire_ms.into());
        let says_the_same = |session: &Session| {
            // Compares with the postponed change, and with the replicated registration. Equality with the latter
            // cancels the postponed change.
            (
                session.current().has_same_attributes(&registration),
                session.registration.has_same_attributes(&registration),
            )
        };
        let (same, unchanged) = self.sessions.get(&key).map_or((false, false), says_the_same);
        // An earlier expiry or deregistration may still commit, or the local copy of the state may lag behind one. Only
        // a higher sequence number overrides it, so propose again.
        let doubtful =
            self.sessions.get(&key).is_some_and(|session| session.outcome_unknown || session.last_message_at.is_none());
        let lacks_record = view.lacks_signature(&key) || self.is_authority_news(view, &key, identity.authority);
        let is_record_due = lacks_record && view.suppressed_until(&key, at).is_none();
        if (same || unchanged) && !doubtful && !is_record_due && !self.sessions.silent().contains(&key) {
            // The router restarted with the same attributes: nothing to replicate.
            if unchanged {
                self.sessions.postpone(&key, None);
            }
            let accepted = Accepted { held_ms: self.postponement_ms(now, view, &key), ..accepted };
            self.sessions.record_message(now, &key, body.sequence, expire);
            return Ok(reply_effects(asker, Kind::Accepted(accepted), Proven::Yes));
        }
        if let Some(until) = view.suppressed_until(&key, at)
            && let Some(effects) = self.register_suppressed(now, view, asker, &registration, accepted, until)?
        {
            return Ok(effects);
        }
        let command = match self.registration_at_other_gateway(view, &registration) {
            // Only the gateway differs, which is not the router's change.
            Some(known) => self.adopt_command(now, view, known, registration.sequence),
            None => {
                // An operator's draining is decided by the state to which the command is applied.
                let draining = body.draining.then_some(at);
                let registration = Registration { draining, ..registration.clone() };
                match signed {
                    Some(signed) => Command::RegisterSigned { at, registration, signed },
                    None => Command::Register { at, registration },
                }
            }
        };
        let registration = Box::new(registration);
        let purpose = Purpose::Register { asker, registration, keepalive_ms, expire_ms };
        let token = self.pending.insert(now.mono, purpose);
        Ok(vec![Effect::Propose { token, command }])
    }
}

/// The interval that the router requests, limited to [`MIN_KEEPALIVE`] and the cluster's interval.
fn keepalive_interval(wish_ms: u32, timers: Timers) -> u32 {
    let usual = timers.keepalive_ms;
    let least = u32::try_from(MIN_KEEPALIVE.as_millis()).unwrap_or(usual).min(usual);
    if wish_ms == 0 { usual } else { wish_ms.clamp(least, usual) }
}
