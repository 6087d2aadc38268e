//! The requests of routers that are registered: keepalive and deregister.
//!
//! Routers send both to an anycast address, so any gateway may receive them. `authentication` checks them first.
//!
//! | request | action | answer |
//! | --- | --- | --- |
//! | keepalive of a router that this gateway owns (has a *session* for) | restarts the router's deadline | at once |
//! | keepalive of another gateway's router | proposes to the cluster that this gateway *adopts* it | by `outcomes` |
//! | deregistration | proposes the removal to the cluster | by `outcomes` |

use dmux_wire::control::{Deregister, DeregisterAck, Domain, Keepalive, KeepaliveAck, Kind, RefusalCode, SessionBody};

use super::authentication::{Authentication, SignedMessage};
use super::changes::recently_moved;
use super::pending::{Purpose, Requester, SlotStatus};
use super::registrar::Registrar;
use super::replies::{Proven, reply_effects};
use super::view::expiry_time;
use super::{Effect, Now, RegistrationView};
use crate::admission::Refused;
use crate::model::{Command, Registration, RegistrationKey};

impl Registrar {
    /// Handles a keepalive.
    pub(super) fn keepalive(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &Keepalive,
    ) -> Vec<Effect> {
        let message = SignedMessage { domain: Domain::Keepalive, body: &request.body, signature: &request.signature };
        let (body, registration) = match self.authenticate(now, view, requester, message) {
            Authentication::Valid { body, registration } => (body, registration),
            Authentication::NotRegistered { body } => return self.refuse_unregistered(now, view, requester, &body),
            Authentication::Rejected(effects) => return effects,
        };
        let key = registration.key;
        self.notes.on_keepalive(now.mono, key, &request.body);

        // A router registers again when it is refused as not registered, and so shows its chain. That is needed if the
        // cluster has no record of the router's CA, its *authority*.
        let authority = self.authority_of(view, &key);
        if self.notes.is_asked_for_chain(&key) && self.lacks_authority(view, &key) {
            let refusal = Refused::new(RefusalCode::NotRegistered, "register again");
            return self.refuse(now, requester, &refusal, Proven::No);
        }
        if self.is_authority_removed(authority) {
            // The new registration succeeds if the router has a certificate of another CA. Otherwise the router
            // expires.
            let refusal = Refused::new(RefusalCode::NotRegistered, "its CA is removed");
            return self.refuse(now, requester, &refusal, Proven::No);
        }

        let is_owned_here = self.sessions.get(&key).is_some();
        if !is_owned_here {
            return self.propose_adoption(now, view, requester, registration, body.sequence);
        }

        let was_silent = self.sessions.record_message(now, &key, body.sequence, expiry_time(view));
        self.rtts.record(view, key, body.rtt_us);

        let ack = KeepaliveAck { sequence: body.sequence, gateway: self.gateway.0.into(), authority };
        // Applications that call the API may not register again by themselves.
        let register_again = if requester.is_call() { None } else { self.request_to_register_again(now, view, &key) };
        let mut effects = reply_effects(requester, register_again.unwrap_or(Kind::KeepaliveAck(ack)), Proven::No);
        if was_silent {
            effects.push(Effect::Liveness { key, alive: true });
        }
        effects
    }

    /// Refuses the keepalive of a router without a registration. If a revocation has ended it, the refusal says so.
    fn refuse_unregistered(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        body: &SessionBody,
    ) -> Vec<Effect> {
        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        // The view is asked too, because the revocation may have been undone.
        if let Some(ended_by) = self.sessions.revoked(&key)
            && let Some(fingerprint) = view.revoked(&[ended_by])
        {
            return self.refuse_revoked(now, requester, key, fingerprint);
        }

        let text = "the router is not registered; it registers again automatically";
        self.refuse(now, requester, &Refused::new(RefusalCode::NotRegistered, text), Proven::No)
    }

    /// Proposes that this gateway becomes the owner of a router whose keepalive it has received.
    fn propose_adoption(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        registration: Registration,
        sequence: u64,
    ) -> Vec<Effect> {
        match self.pending.slot_status(&registration.key, sequence) {
            SlotStatus::Free => {}
            SlotStatus::SameRequest => return Vec::new(),
            SlotStatus::OtherRequest | SlotStatus::Full => {
                return self.refuse(now, requester, &Refused::busy(), Proven::Yes);
            }
        }
        if !self.may_adopt(now, view, &registration, sequence) {
            return self.refuse(now, requester, &recently_moved(&registration), Proven::Yes);
        }

        let command = self.adopt_command(now, view, &registration, sequence);
        let expire_ms = view.config().timers.expire_after_ms;
        let purpose = Purpose::Adopt { requester, registration: Box::new(registration), sequence, expire_ms };
        let token = self.pending.insert(now.mono, purpose);
        vec![Effect::Propose { token, command }]
    }

    /// Handles a deregistration.
    pub(super) fn deregister(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &Deregister,
    ) -> Vec<Effect> {
        let message = SignedMessage { domain: Domain::Deregister, body: &request.body, signature: &request.signature };
        let (key, sequence) = match self.authenticate(now, view, requester, message) {
            Authentication::Valid { body, registration } => (registration.key, body.sequence),
            Authentication::NotRegistered { body } => {
                // The router repeats its request, because the first answer was lost.
                let ack = DeregisterAck { sequence: body.sequence };
                return reply_effects(requester, Kind::DeregisterAck(ack), Proven::No);
            }
            Authentication::Rejected(effects) => return effects,
        };

        match self.pending.slot_status(&key, sequence) {
            SlotStatus::Free => {}
            SlotStatus::SameRequest => return Vec::new(),
            SlotStatus::OtherRequest | SlotStatus::Full => {
                return self.refuse(now, requester, &Refused::busy(), Proven::Yes);
            }
        }
        let token = self.pending.insert(now.mono, Purpose::Deregister { requester, key, sequence });
        let command = Command::Deregister { at: now.unix_ms(), key, sequence };
        vec![Effect::Propose { token, command }]
    }
}
