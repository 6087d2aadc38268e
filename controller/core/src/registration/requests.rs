//! Requests of registered routers: keepalive and deregister.

use std::time::Duration;

use dmux_wire::control::{Deregister, DeregisterAck, Domain, Keepalive, KeepaliveAck, Kind, RefusalCode, SessionBody};

use super::changes::recently_moved;
use super::checks::revoked_key;
use super::diagnosis::Server;
use super::pending::{Purpose, Requester, SlotStatus};
use super::registrar::Registrar;
use super::replies::{Proven, reply_effects};
use super::{Effect, Now, RegistrationView};
use crate::admission::Refused;
use crate::model::{Command, RegistrationKey};

impl Registrar {
    pub(super) fn keepalive(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &Keepalive,
    ) -> Vec<Effect> {
        let (body, known) = match self.identify(now, view, asker, Domain::Keepalive, &request.body, &request.signature)
        {
            Ok(Some(identified)) => identified,
            Ok(None) => {
                let key = SessionBody::decode(&request.body)
                    .map(|body| RegistrationKey { protocol: body.protocol, router: body.router });
                let key = key.ok();
                let revoked = key.and_then(|key| self.sessions.revoked(&key));
                // The revocation may have been undone.
                if let Some((key, fingerprint)) = key.zip(revoked.and_then(|fingerprint| view.revoked(&[fingerprint])))
                {
                    self.notes.on_refusal(now.mono, Server::Router(key), &revoked_key(fingerprint));
                    return self.refuse(now, asker, &revoked_key(fingerprint), Proven::No);
                }
                let text = "the router is not registered; it registers again automatically";
                let refusal = Refused::new(RefusalCode::NotRegistered, text);
                return self.refuse(now, asker, &refusal, Proven::No);
            }
            Err(effects) => return effects,
        };
        let timers = view.config().timers;
        let key = known.key;
        self.notes.on_keepalive(now.mono, key, &request.body);
        let authority = self.authority_of(view, &key);
        if self.notes.is_doubted(&key) && self.lacks_authority(view, &key) {
            return self.refuse(now, asker, &Refused::new(RefusalCode::NotRegistered, "register again"), Proven::No);
        }
        if authority != 0 && !self.authorities.has(authority) {
            // The router registers again, which succeeds if it has a new certificate. Otherwise it expires.
            return self.refuse(
                now,
                asker,
                &Refused::new(RefusalCode::NotRegistered, "its authority is removed"),
                Proven::No,
            );
        }
        let expire = Duration::from_millis(timers.expire_after_ms.into());
        if self.sessions.get(&key).is_some() {
            let revived = self.sessions.record_message(now, &key, body.sequence, expire);
            self.rtts.record(view, key, body.rtt_us);
            let ack = KeepaliveAck { sequence: body.sequence, gateway: self.gateway.0.into(), authority };
            // Programs that call the API may not register again by themselves.
            let renewal = if asker.is_call() { None } else { self.renewal_request(now, view, &key) };
            let mut effects = reply_effects(asker, renewal.unwrap_or(Kind::KeepaliveAck(ack)), Proven::No);
            if revived {
                effects.push(Effect::Liveness { key, alive: true });
            }
            return effects;
        }
        match self.pending.slot_status(&key, body.sequence) {
            SlotStatus::Yes => {}
            SlotStatus::Same => return Vec::new(),
            SlotStatus::Other | SlotStatus::Full => return self.refuse(now, asker, &Refused::busy(), Proven::Yes),
        }
        if !self.may_adopt(now, view, &known, body.sequence) {
            return self.refuse(now, asker, &recently_moved(&known), Proven::Yes);
        }
        let (sequence, expire_ms) = (body.sequence, timers.expire_after_ms);
        let command = self.adopt_command(now, view, &known, sequence);
        let purpose = Purpose::Adopt { asker, registration: Box::new(known), sequence, expire_ms };
        let token = self.pending.insert(now.mono, purpose);
        vec![Effect::Propose { token, command }]
    }

    pub(super) fn deregister(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        request: &Deregister,
    ) -> Vec<Effect> {
        let (body, known) = match self.identify(now, view, asker, Domain::Deregister, &request.body, &request.signature)
        {
            Ok(Some(identified)) => identified,
            Ok(None) => {
                // Already deregistered; the answer to the first deregistration was lost.
                let sequence = SessionBody::decode(&request.body).map_or(0, |b| b.sequence);
                return reply_effects(asker, Kind::DeregisterAck(DeregisterAck { sequence }), Proven::No);
            }
            Err(effects) => return effects,
        };
        let (key, sequence) = (known.key, body.sequence);
        match self.pending.slot_status(&key, sequence) {
            SlotStatus::Yes => {}
            SlotStatus::Same => return Vec::new(),
            SlotStatus::Other | SlotStatus::Full => return self.refuse(now, asker, &Refused::busy(), Proven::Yes),
        }
        let token = self.pending.insert(now.mono, Purpose::Deregister { asker, key, sequence });
        let command = Command::Deregister { at: now.unix_ms(), key, sequence };
        vec![Effect::Propose { token, command }]
    }
}
