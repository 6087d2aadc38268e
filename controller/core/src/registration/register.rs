//! The `Register` request of a router, from the datagram to a proposal. The cheap checks come first:
//!
//! ```text
//!  source address, cookie ──▶ clock, sequence number ──▶ chain, signature ──▶ proposal to the cluster
//!             │                         │                       ├─ nothing has changed: accepted at once
//!             ▼                         ▼                       └─ the router is suppressed: see `changes`
//!         challenge        a retransmission: accepted again
//! ```
//!
//! A *challenge* carries a cookie, which the router repeats to prove its address. The sequence number of a request is
//! the router's clock in µs. A router that flaps is *suppressed* for a time. A *proposal* asks the cluster to write the
//! registration to the replicated state. `outcomes` answers the router when the cluster has decided on the proposal.

use std::net::Ipv4Addr;

use dmux_wire::control::{Domain, RefusalCode, Register, RegisterBody};

use super::checks::{address_mismatch, bad_body, bad_signature, check_sequence, revoked_key};
use super::diagnosis::Server;
use super::exports::signed_request;
use super::pending::{Purpose, Requester, SessionTimers, SlotStatus};
use super::refusal::Sender;
use super::registrar::Registrar;
use super::replies::Proven;
use super::sessions::Session;
use super::signature_quota::signatures_in;
use super::signatures::is_signed;
use super::{Effect, MIN_KEEPALIVE, Now, RegistrationView};
use crate::admission::chain::{Claim, MAX_CHAIN};
use crate::admission::{ChainError, Refused};
use crate::model::peering::SignedRegistration;
use crate::model::{Command, Config, Destination, Fingerprint, Registration, RegistrationKey, Timers};

/// A request whose chain and signature are valid.
struct VerifiedRequest {
    /// The registration that the router asks for.
    registration: Registration,
    /// The key of the CA at which the router's chain ends.
    authority: Fingerprint,
    /// The request itself, if peers need it to verify the router.
    signed: Option<Box<SignedRegistration>>,
}

impl Registrar {
    /// Handles a `Register` request. A source without a valid cookie gets a challenge.
    pub(super) fn register(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &Register,
    ) -> Vec<Effect> {
        let body = match RegisterBody::decode(&request.body) {
            Ok(body) => body,
            Err(error) => return self.refuse(now, requester, &bad_body(&error), Proven::No),
        };
        if body.router != requester.from {
            return self.refuse(now, requester, &address_mismatch(requester, body.router), Proven::No);
        }
        if !requester.is_call() && !self.is_valid_cookie(now, requester, &body.cookie) {
            return self.challenge(now, requester);
        }

        match self.check_registration(now, view, requester, request, &body) {
            Ok(effects) => effects,
            Err(refusal) => {
                let key = RegistrationKey { protocol: body.protocol, router: body.router };
                self.notes.on_refusal(now.mono, Server::Router(key), &refusal);
                self.refuse(now, requester, &refusal, Proven::Yes)
            }
        }
    }

    /// Checks a registration from a proven source.
    fn check_registration(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &Register,
        body: &RegisterBody,
    ) -> Result<Vec<Effect>, Refused> {
        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        check_address(view.config(), *body.router.ip())?;
        if request.chain.is_empty() || request.chain.len() > MAX_CHAIN {
            return Err(ChainError::Length(request.chain.len()).into());
        }
        let known = self.sessions.latest_registration(view, &key);
        self.check_clock(now, view, &key, known.is_some(), body.sequence)?;
        // A source that has just failed a costly check is ignored for a while.
        if !requester.is_call() && self.throttle.is_on_probation(now.mono, requester.from) {
            return Ok(Vec::new());
        }

        // The request of a registered router is a retransmission, or has a higher sequence number than its last
        // message.
        if let Some(known) = known {
            let session = self.sessions.get(&key);
            // The session's number also counts, because a registration with unchanged attributes is not replicated.
            let last_sequence = session.map_or(known.sequence, |session| session.last_sequence);
            let is_owned_here = session.is_some() && known.gateway == self.gateway;
            let has_known_sequence = body.sequence == known.sequence || body.sequence == last_sequence;
            if is_owned_here && has_known_sequence {
                if !self.signature_quota.admit(now.mono, requester.from, 1) {
                    return Err(Refused::busy());
                }
                if is_signed(&known.public_key, Domain::Register, &request.body, &request.signature) {
                    return self.accept_retransmission(now, view, requester, body);
                }
            }
            check_sequence(now, Sender::Router, last_sequence, body.sequence)?;
        }

        match self.pending.slot_status(&key, body.sequence) {
            SlotStatus::Free => {}
            // The outcome of the pending proposal answers the router.
            SlotStatus::SameRequest => return Ok(Vec::new()),
            SlotStatus::OtherRequest | SlotStatus::Full => return Err(Refused::busy()),
        }

        let verified = self.verify_request(now, view, requester, request, body)?;
        self.accept_or_propose(now, view, requester, body, verified)
    }

    /// Repeats an acceptance that the router has not received.
    fn accept_retransmission(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        body: &RegisterBody,
    ) -> Result<Vec<Effect>, Refused> {
        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        // While an expiry may be under way, the registration may already be gone.
        let may_be_gone = self.sessions.get(&key).is_some_and(|session| session.removal_unanswered);
        if may_be_gone || self.pending.slot_status(&key, body.sequence) == SlotStatus::OtherRequest {
            return Err(Refused::busy());
        }

        // The router is promised a full expiry time, so its deadline starts again. A replay can extend the deadline by
        // no more than a cookie's maximum age.
        let timers = granted_timers(body, view.config().timers);
        let held_ms = self.postponement_ms(now, view, &key);
        let was_silent = self.sessions.record_message(now, &key, body.sequence, timers.expire());

        let mut effects = self.accept(requester, timers, body.sequence, held_ms);
        if was_silent {
            effects.push(Effect::Liveness { key, alive: true });
        }
        Ok(effects)
    }

    /// Verifies the request's chain and signature, within the quota of signature verifications.
    fn verify_request(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        request: &Register,
        body: &RegisterBody,
    ) -> Result<VerifiedRequest, Refused> {
        if !self.signature_quota.admit(now.mono, requester.from, signatures_in(&request.chain)) {
            return Err(Refused::busy());
        }
        let claim = Claim { address: *body.router.ip(), provider: body.provider, protocol: body.protocol };
        let (identity, guest_of) = self.verify_chain(now, view, &request.chain, claim)?;
        if !is_signed(&identity.public_key, Domain::Register, &request.body, &request.signature) {
            return Err(bad_signature());
        }
        if let Some(fingerprint) = view.revoked(&identity.chain) {
            return Err(revoked_key(fingerprint));
        }

        let key = RegistrationKey { protocol: body.protocol, router: body.router };
        // A guest has the certificates of a peer cluster.
        let is_guest = guest_of.is_some();
        self.notes.on_verified(now.mono, Server::Router(key), &identity, is_guest);

        let destination = Destination { protocol: body.protocol, provider: body.provider };
        let signed = signed_request(view, destination, request, &identity, guest_of);
        let at = now.unix_ms();
        let is_draining = body.draining || view.is_drained(&key);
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
            draining: is_draining.then_some(at),
            chain: identity.chain,
        };
        Ok(VerifiedRequest { registration, authority: identity.authority, signed })
    }

    /// Accepts a verified request at once if the cluster need not learn of it now. Otherwise proposes it.
    fn accept_or_propose(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        body: &RegisterBody,
        verified: VerifiedRequest,
    ) -> Result<Vec<Effect>, Refused> {
        let VerifiedRequest { registration, authority, signed } = verified;
        let key = registration.key;
        let at = now.unix_ms();
        let timers = granted_timers(body, view.config().timers);
        let suppressed_until = view.suppressed_until(&key, at);

        // Even with unchanged attributes, the cluster may lack the router's CA, or the signed request that it passes on
        // to peer clusters.
        let lacks_record = view.lacks_signature(&key) || self.is_authority_unrecorded(view, &key, authority);
        // The records of a suppressed router wait, like its changes.
        let is_record_due = lacks_record && suppressed_until.is_none();
        if !is_record_due && let Some(session) = self.surely_registered_session(&key) {
            let equals_replicated = session.registration.has_same_attributes(&registration);
            let equals_latest = session.latest_registration().has_same_attributes(&registration);
            if equals_replicated {
                // The router takes back its postponed change, if it has one.
                self.sessions.cancel_postponed(&key);
            }
            if equals_replicated || equals_latest {
                // The router has restarted with the same attributes, so there is nothing to replicate.
                let held_ms = self.postponement_ms(now, view, &key);
                self.sessions.record_message(now, &key, body.sequence, timers.expire());
                return Ok(self.accept(requester, timers, body.sequence, held_ms));
            }
        }

        if let Some(until) = suppressed_until
            && let Some(effects) = self.register_suppressed(now, view, requester, &registration, timers, until)?
        {
            return Ok(effects);
        }

        let command = if let Some(known) = self.registration_at_other_gateway(view, &registration) {
            // Only the gateway differs, which does not count as a change by the router.
            self.adopt_command(now, view, known, registration.sequence)
        } else {
            // The command says only whether the router itself asks to drain. The cluster adds an operator's drain when
            // it applies the command, because this copy of the state may lag.
            let registration = Registration { draining: body.draining.then_some(at), ..registration.clone() };
            match signed {
                Some(signed) => Command::RegisterSigned { at, registration, signed },
                None => Command::Register { at, registration },
            }
        };
        let purpose = Purpose::Register { requester, registration: Box::new(registration), timers };
        let token = self.pending.insert(now.mono, purpose);
        Ok(vec![Effect::Propose { token, command }])
    }

    /// The router's session, if the cluster surely still has its registration.
    ///
    /// An earlier expiry or deregistration may still commit, or the local copy of the state may lag behind one. Only a
    /// higher sequence number overrides it, so the registration has to be proposed again in those cases.
    fn surely_registered_session(&self, key: &RegistrationKey) -> Option<&Session> {
        let session = self.sessions.get(key)?;
        let may_be_gone =
            session.removal_unanswered || session.last_message_at.is_none() || self.sessions.silent().contains(key);
        if may_be_gone { None } else { Some(session) }
    }
}

/// Refuses a router with an address of the gateways.
fn check_address(config: &Config, router: Ipv4Addr) -> Result<(), Refused> {
    if config.dmux_prefix.contains(router) {
        let text = format!(
            "{router} lies in the anycast prefix {}, which belongs to the gateways; give the router's own address",
            config.dmux_prefix
        );
        return Err(Refused::new(RefusalCode::BadAddress, text));
    }
    Ok(())
}

/// The timers for a router. It may request a keepalive interval between [`MIN_KEEPALIVE`] and that of the cluster.
fn granted_timers(body: &RegisterBody, cluster: Timers) -> SessionTimers {
    let longest = cluster.keepalive_ms;
    let shortest = u32::try_from(MIN_KEEPALIVE.as_millis()).unwrap_or(longest).min(longest);
    let keepalive_ms = match body.keepalive_interval_ms {
        // The router has no preference.
        0 => longest,
        requested => requested.clamp(shortest, longest),
    };
    SessionTimers { keepalive_ms, expire_ms: cluster.expire_after_ms }
}
