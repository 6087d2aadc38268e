//! Authenticates the keepalives and deregistrations of routers. The handlers in `requests` call it first.
//!
//! These messages have no certificates. They are signed with the key of the router's registration, and have a rising
//! sequence number, which follows the router's clock in µs. A *session* is what this gateway knows about one of its
//! routers beyond the replicated registration, such as the last sequence number.
//!
//! Verifying a signature is costly, and a datagram's source may be forged, so the sender may have to prove its address
//! first:
//!
//! - A *cookie* is a value that the gateway has sent to the source in a *challenge*. A source that repeats it is
//!   *proven*. So is a call of the operator API, which has a connection.
//! - A router is *live* if this gateway has a session for it, and has received a message in that session. Its
//!   messages usually need no cookie, which saves a round trip.
//! - A proven source that has failed a costly check is *on probation*: it is ignored for a second, unless it is a
//!   live router.
//!
//! `signature_quota` has the limits that keep forged messages cheap.

use dmux_wire::control::{Domain, RouterReport, SessionBody};

use super::checks::{address_mismatch, bad_body, bad_signature, check_sequence, revoked_key};
use super::diagnosis::Server;
use super::pending::Requester;
use super::refusal::Sender;
use super::registrar::Registrar;
use super::replies::Proven;
use super::sessions::Session;
use super::signatures::is_signed;
use super::{Effect, Now, RegistrationView};
use crate::admission::{ChainError, Refused};
use crate::model::{Fingerprint, Registration, RegistrationKey};

/// The result of [`Registrar::authenticate`].
pub(super) enum Authentication {
    /// The message is fresh, and signed by the router of this registration.
    Valid { body: SessionBody, registration: Registration },
    /// The router that the message names has no registration.
    NotRegistered { body: SessionBody },
    /// The message does not count. The effects are a refusal, a challenge, a log line or nothing.
    Rejected(Vec<Effect>),
}

/// A keepalive or a deregistration as it was received.
#[derive(Clone, Copy)]
pub(super) struct SignedMessage<'a> {
    /// The purpose of the signature, so that a signed keepalive cannot pass as a deregistration.
    pub(super) domain: Domain,
    pub(super) body: &'a [u8],
    pub(super) signature: &'a [u8],
}

impl Registrar {
    /// Finds the registration that a message refers to, and checks that the message is from its router.
    pub(super) fn authenticate(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        message: SignedMessage<'_>,
    ) -> Authentication {
        let body = match SessionBody::decode(message.body) {
            Ok(body) => body,
            Err(error) => return Authentication::Rejected(self.refuse(now, requester, &bad_body(&error), Proven::No)),
        };
        if body.router != requester.from {
            let refusal = address_mismatch(requester, body.router);
            return Authentication::Rejected(self.refuse(now, requester, &refusal, Proven::No));
        }

        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        let Some(registration) = self.sessions.latest_registration(view, &key).cloned() else {
            return Authentication::NotRegistered { body };
        };
        if let Some(fingerprint) = view.revoked(&registration.chain) {
            // The revoked certificate may be known only to the session: the cluster has removed the registration, or it
            // is in a *postponed* change, one that is held back because the router flaps. A registration that the
            // cluster still has keeps its session, because this gateway has to expire it.
            if view.registration(&key).is_none() {
                self.sessions.revoke(key, fingerprint);
            } else {
                self.sessions.cancel_postponed(&key);
            }
            return Authentication::Rejected(self.refuse_revoked(now, requester, key, fingerprint));
        }

        match self.check_message(now, view, requester, message, &body, &registration) {
            Ok(()) => Authentication::Valid { body, registration },
            Err(effects) => Authentication::Rejected(effects),
        }
    }

    /// Refuses a router with a revoked key, and notes that for `dmux status`.
    pub(super) fn refuse_revoked(
        &mut self,
        now: Now,
        requester: Requester,
        key: RegistrationKey,
        fingerprint: Fingerprint,
    ) -> Vec<Effect> {
        let refusal = revoked_key(fingerprint);
        self.notes.on_refusal(now.mono, Server::Router(key), &refusal);
        self.refuse(now, requester, &refusal, Proven::No)
    }

    /// Checks cookie, sequence number, expiry of the certificates and signature, the costliest last. The error has the
    /// effects that reject the message.
    fn check_message(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        message: SignedMessage<'_>,
        body: &SessionBody,
        registration: &Registration,
    ) -> Result<(), Vec<Effect>> {
        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        let live_session = self.sessions.get(&key).filter(|session| session.last_message_at.is_some());
        let is_live = live_session.is_some();
        // The sequence numbers of keepalives are not replicated, so only a gateway that has received them can recognise
        // a replay. Any other gateway relies on the cookie.
        let last_sequence = live_session.map_or(registration.sequence, |session| session.last_sequence);

        let proven = if requester.is_call() {
            Proven::Yes
        } else if self.needs_cookie(now, live_session, message) {
            if !self.is_valid_cookie(now, requester, &body.cookie) {
                return Err(self.challenge(now, requester));
            }
            // Probation holds only for proven sources, because a forged source address could otherwise silence a
            // router.
            if !is_live && self.throttle.is_on_probation(now.mono, requester.from) {
                return Err(Vec::new());
            }
            Proven::Yes
        } else {
            Proven::No
        };

        let is_registered = true;
        let freshness = check_sequence(now, Sender::Router, last_sequence, body.sequence)
            .and_then(|()| self.check_clock(now, view, &key, is_registered, body.sequence));
        if let Err(refusal) = freshness {
            if is_live && !requester.is_call() {
                // This is a duplicate or a replay. A refusal would reach the real router, for a message that was
                // already acknowledged.
                return Err(self.log_ignored(now, requester.from, refusal.code, &refusal.text));
            }
            return Err(self.refuse(now, requester, &refusal, proven));
        }

        if registration.not_after <= now.unix.as_secs() {
            let refusal = Refused::from(ChainError::Expired(now.unix.as_secs() - registration.not_after));
            self.notes.on_refusal(now.mono, Server::Router(key), &refusal);
            return Err(self.refuse(now, requester, &refusal, proven));
        }

        if !self.admit_verification(now, requester, is_live, proven) {
            return Err(self.refuse(now, requester, &Refused::busy(), proven));
        }
        if !is_signed(&registration.public_key, message.domain, message.body, message.signature) {
            if proven == Proven::No {
                self.sessions.record_forgery(now.mono, &key);
                self.signature_quota.record_forgery(now.mono);
            }
            // The refusal of a proven source puts it on probation. An eavesdropper could silence a live router that
            // way.
            let proven = if is_live { Proven::No } else { proven };
            return Err(self.refuse(now, requester, &bad_signature(), proven));
        }
        Ok(())
    }

    /// Whether a datagram counts only with a valid cookie.
    fn needs_cookie(&self, now: Now, live_session: Option<&Session>, message: SignedMessage<'_>) -> bool {
        let Some(session) = live_session else { return true };
        let may_be_forged = session.may_be_forged(now.mono) || !self.signature_quota.has_few_forgeries(now.mono);
        let router_demands_it = RouterReport::decode(message.body).is_ok_and(|report| report.requires_cookie);
        may_be_forged || router_demands_it
    }

    /// Charges one signature verification to the quota that holds for the sender. Returns whether there was room.
    fn admit_verification(&mut self, now: Now, requester: Requester, is_live: bool, proven: Proven) -> bool {
        if !is_live {
            self.signature_quota.admit(now.mono, requester.from, 1)
        } else if proven == Proven::Yes {
            self.signature_quota.admit_per_source(now.mono, requester.from)
        } else {
            // No limit, or forged messages could use up the router's. Failures make cookies mandatory instead.
            self.signature_quota.add_to_total(1);
            true
        }
    }
}
