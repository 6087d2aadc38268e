//! The checks of a keepalive or a deregistration.

use dmux_wire::control::{Domain, RouterReport, SessionBody};

use super::checks::{address_mismatch, bad_body, bad_signature, check_sequence, revoked_key};
use super::diagnosis::Server;
use super::pending::Requester;
use super::refusal::Sender;
use super::registrar::Registrar;
use super::replies::{Proven, cookie_source};
use super::signatures::is_signed;
use super::{Effect, Now, RegistrationView};
use crate::admission::{ChainError, Refused};
use crate::model::{Registration, RegistrationKey};

impl Registrar {
    /// The registration that a signed, fresh message refers to. `Ok(None)`: there is none. `Err`: the effects to return
    /// instead.
    pub(super) fn identify(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        asker: Requester,
        domain: Domain,
        bytes: &[u8],
        signature: &[u8],
    ) -> Result<Option<(SessionBody, Registration)>, Vec<Effect>> {
        let body = SessionBody::decode(bytes).map_err(|e| self.refuse(now, asker, &bad_body(&e), Proven::No))?;
        if body.router != asker.from {
            return Err(self.refuse(now, asker, &address_mismatch(asker, body.router), Proven::No));
        }
        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        let session = self.sessions.get(&key);
        let Some(known) = session.map(|s| s.current()).or_else(|| view.registration(&key)).cloned() else {
            return Ok(None);
        };
        if let Some(fingerprint) = view.revoked(&known.chain) {
            self.notes.on_refusal(now.mono, Server::Router(key), &revoked_key(fingerprint));
            // A registration that the cluster still has keeps its session, because this gateway has to expire it.
            if view.registration(&key).is_none() {
                self.sessions.revoke(key, fingerprint);
            } else {
                self.sessions.postpone(&key, None);
            }
            return Err(self.refuse(now, asker, &revoked_key(fingerprint), Proven::No));
        }
        // The sequence numbers of keepalives are not replicated: only a gateway that received them can reject a replay.
        let live = session.filter(|s| s.last_message_at.is_some());
        let fresh_since = live.map(|s| s.last_sequence);
        let trusted = live.is_some_and(|s| !s.may_be_forged(now.mono)) && self.signature_quota.is_calm(now.mono);
        let requires_cookie = RouterReport::decode(bytes).is_ok_and(|report| report.requires_cookie);
        let proven = if asker.is_call() || !trusted || requires_cookie { Proven::Yes } else { Proven::No };
        if proven == Proven::Yes
            && !asker.is_call()
            && !self.cookies.check(now.mono, &cookie_source(asker.from), &body.cookie)
        {
            return Err(self.challenge(now, asker));
        }
        // Only for proven sources: otherwise a forged source address would silence a router.
        if proven == Proven::Yes
            && live.is_none()
            && !asker.is_call()
            && self.throttle.is_on_probation(now.mono, asker.from)
        {
            return Err(Vec::new());
        }
        let fresh = check_sequence(now, Sender::Router, fresh_since.unwrap_or(known.sequence), body.sequence)
            .and_then(|()| self.check_clock(now, view, &key, true, body.sequence));
        match fresh {
            Ok(()) => {}
            // A duplicate or a replay. Log it only: the router itself would get a refusal of a message that was already
            // acknowledged.
            Err(refusal) if fresh_since.is_some() && !asker.is_call() => {
                return Err(self.log_ignored(now, asker.from, refusal.code, &refusal.text));
            }
            Err(refusal) => return Err(self.refuse(now, asker, &refusal, proven)),
        }
        if known.not_after <= now.unix.as_secs() {
            let late = now.unix.as_secs() - known.not_after;
            self.notes.on_refusal(now.mono, Server::Router(key), &ChainError::Expired(late).into());
            return Err(self.refuse(now, asker, &ChainError::Expired(late).into(), proven));
        }
        let admitted = match (fresh_since, proven) {
            (Some(_), Proven::No) => {
                self.signature_quota.count(1);
                true
            }
            (Some(_), Proven::Yes) => self.signature_quota.admit_live(now.mono, asker.from),
            (None, _) => self.signature_quota.admit(now.mono, asker.from, 1),
        };
        if !admitted {
            return Err(self.refuse(now, asker, &Refused::busy(), proven));
        }
        if !is_signed(&known.public_key, domain, bytes, signature) {
            if proven == Proven::No {
                self.sessions.record_forgery(now.mono, &key);
                self.signature_quota.forged(now.mono);
            }
            // A live router is never put on probation: an eavesdropper could silence it.
            let proven = if fresh_since.is_some() { Proven::No } else { proven };
            return Err(self.refuse(now, asker, &bad_signature(), proven));
        }
        Ok(Some((body, known)))
    }
}
