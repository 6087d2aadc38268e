//! `Connect`: from an endpoint's request to a provisioned metalink.
//!
//! A *metalink* is a channel with a promised rate between an *endpoint*, a station on one of the gateway's LANs, and a
//! *metanet*, the network of one protocol and provider. A metanet admits some endpoints automatically; about the others
//! its *owner*, an application, decides.
//!
//! ```text
//!  Connect ──▶ claim ──▶ Effect::Propose ── committed ──▶ Effect::Await ── provisioned ──▶ Connected
//!                └─ the metanet does not admit the endpoint ──▶ its owner decides (`approvals`); the endpoint repeats
//! ```
//!
//! A *claim* is the command by which the cluster creates a metalink, and *provisioning* writes its entries to the
//! switch. The endpoint repeats its request until it has an answer; `Connect::request` numbers its requests, so a
//! repetition has the same number. The outcomes of renewals and releases arrive in this module too.

use std::time::Duration;

use dmux_wire::Now;
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Connect, Kind, Pending};

use super::answers::{Recipient, destination, lease_kind, millis};
use super::pending::{PendingRequest, Purpose, Subject};
use super::{ApprovalOutcome, Attachments, Dropped, Effect, NotProgrammed};
use crate::admission::{ProposalFailed, Refused};
use crate::model::{Claim, Command, Metalink, MetalinkId, Model, Owner, Reply};

/// Interval at which an endpoint repeats a request while the metanet owner decides.
pub const RETRY_PENDING: Duration = Duration::from_secs(1);

impl Attachments {
    /// Handles a `Connect` request of an attached endpoint.
    pub(super) fn connect(
        &mut self,
        now: Now,
        model: &Model,
        recipient: Recipient,
        connect: Connect,
    ) -> Result<Vec<Effect>, Dropped> {
        let metanet = destination(connect.metanet);
        let subject = Subject::Metanet(metanet);
        let is_pending = self.pending.redirect_answer(&recipient, subject, |pending| repeats(&connect, pending))?;
        if is_pending {
            // The outcome of the pending request answers this repetition.
            return Ok(Vec::new());
        }

        if connect.rate == 0 {
            let text = "a rate of 0 bit/s carries nothing; release the metalink instead";
            return self.refuse(&recipient, Refused::new(RefusalCode::BadRate, text));
        }
        if let Some(at_old_port) = self.metalink_left_behind(model, &recipient, &connect) {
            return self.release_for_move(now, recipient, connect, at_old_port);
        }
        self.claim(now, model, recipient, connect)
    }

    /// Answers with the endpoint's metalink, claims one, or asks the metanet owner.
    fn claim(
        &mut self,
        now: Now,
        model: &Model,
        recipient: Recipient,
        connect: Connect,
    ) -> Result<Vec<Effect>, Dropped> {
        let metanet = destination(connect.metanet);
        // `Owner` is the holder of a metalink, not the metanet's owner.
        let owner = Owner { gateway: self.gateway, endpoint: recipient.endpoint, metanet };
        let existing = model.metalink_of(&owner);
        if let Some(metalink) = existing {
            // Without a quorum no new claim is possible. So a request for the same rate counts as a renewal, which this
            // gateway can grant alone, even if the lease ran out while it restarted.
            if !self.has_quorum && metalink.rate == connect.rate {
                return self.renew(now, model, recipient, metalink.mli.0);
            }
            // This request has already led to the metalink, so the metanet owner need not decide.
            let is_lease_running = now.unix_ms() < metalink.until;
            if metalink.request == connect.request && is_lease_running {
                let mut effects = self.await_provisioning(now, Some(recipient), metalink.clone())?;
                if let Some(request) = self.approvals.forget(&owner) {
                    effects.push(Effect::Close(request, ApprovalOutcome::Withdrawn));
                }
                return Ok(effects);
            }
        }

        let claim = Claim {
            link: self.link_of(&recipient),
            endpoint: recipient.endpoint,
            metanet,
            rate: connect.rate,
            lease: lease_kind(connect.lease),
            request: connect.request,
            by_operator: false,
            chain: self.attached.keys(&recipient.endpoint).to_vec(),
        };
        let Some(settings) = model.metanet(metanet) else {
            return self.refuse(&recipient, Refused::by_cluster(now, &crate::model::Refusal::NoSuchMetanet));
        };
        if model.access_link(&claim.link).is_none() {
            let text = "this access link has no assignable capacity; its operator must set it";
            return self.refuse(&recipient, Refused::new(RefusalCode::NoMetalinks, text));
        }

        let needs_approval = settings.admits(recipient.endpoint.mac).is_err();
        if needs_approval {
            // Reject a stale request before the metanet owner gets it, because the cluster would refuse the grant.
            let have = existing.map_or(0, |metalink| metalink.request);
            if claim.request <= have {
                let stale = crate::model::Refusal::StaleSequence { have, got: claim.request };
                return self.refuse(&recipient, Refused::by_cluster(now, &stale));
            }
            return self.request_approval(now, &recipient, claim);
        }

        let pending = PendingRequest::answering(recipient, Subject::Metanet(metanet), Purpose::Connect(connect));
        let token = self.pending.begin(now.mono, pending)?;
        let command = Command::ClaimMetalink { at: now.unix_ms(), claim };
        Ok(vec![Effect::Propose { token, command }])
    }

    /// Passes the request to the metanet owner, because the metanet does not admit the endpoint automatically.
    fn request_approval(&mut self, now: Now, recipient: &Recipient, claim: Claim) -> Result<Vec<Effect>, Dropped> {
        let name = self.attached.name(&recipient.endpoint).unwrap_or_default().to_owned();
        match self.approvals.submit(now.mono, claim, name) {
            Ok(mut effects) => {
                let pending = Kind::Pending(Pending { retry_after_ms: millis(RETRY_PENDING) });
                effects.extend(recipient.answer(&pending));
                Ok(effects)
            }
            Err(refusal) => self.refuse(recipient, refusal),
        }
    }

    /// Waits until the switch has the claimed metalink. The endpoint gets its answer only then.
    pub(super) fn await_provisioning(
        &mut self,
        now: Now,
        recipient: Option<Recipient>,
        metalink: Metalink,
    ) -> Result<Vec<Effect>, Dropped> {
        let endpoint = metalink.endpoint;
        let subject = Subject::Metanet(metalink.metanet);
        let id = metalink.id();
        let purpose = Purpose::Program(Box::new(metalink));
        let token = self.pending.begin(now.mono, PendingRequest { recipient, endpoint, subject, purpose })?;
        Ok(vec![Effect::Await { token, metalink: id }])
    }

    /// Handles the outcome of a proposal: answers the endpoint, or takes the next step of its request.
    pub(super) fn on_proposal_outcome(
        &mut self,
        now: Now,
        model: &Model,
        pending: PendingRequest,
        outcome: Result<Reply, ProposalFailed>,
    ) -> Vec<Effect> {
        let result = match outcome {
            Err(unavailable) => Err(Refused::retry(RefusalCode::ClusterUnavailable, unavailable.to_string())),
            Ok(Reply::Refused(why)) => Err(Refused::by_cluster(now, &why)),
            Ok(reply) => Ok(reply),
        };
        if let Purpose::Grant(owner) = &pending.purpose {
            return self.on_grant_outcome(now, owner, result).into_iter().collect();
        }

        let Some(recipient) = pending.recipient else { return Vec::new() };
        let reply = match result {
            Ok(reply) => reply,
            Err(refusal) => return self.refuse_late(&recipient, refusal),
        };

        // A next step fails only if too many requests are pending. The endpoint then repeats its request.
        match (pending.purpose, reply) {
            (Purpose::Connect(connect), Reply::Metalink { mli, cell, rate, until }) => {
                // The metalink is built from the reply, because this replica may not have applied the claim yet.
                let metalink = Metalink {
                    mli,
                    cell,
                    link: self.link_of(&recipient),
                    endpoint: pending.endpoint,
                    metanet: destination(connect.metanet),
                    rate,
                    lease: lease_kind(connect.lease),
                    until,
                    granted_at: now.unix_ms(),
                    request: connect.request,
                    yields: false,
                    chain: Vec::new(),
                };
                self.await_provisioning(now, Some(recipient), metalink).unwrap_or_default()
            }
            (Purpose::Move(connect), Reply::Done) => self.claim(now, model, recipient, connect).unwrap_or_default(),
            (Purpose::Renew(metalink), Reply::Metalink { rate, until, .. }) => {
                self.send_connected(now, &recipient, &Metalink { rate, until, ..*metalink })
            }
            (Purpose::Release(mli), Reply::Done) => self.send_released(model, &recipient, mli),
            _ => Vec::new(),
        }
    }

    /// Tells the metanet owner the outcome of the claim that it has granted.
    fn on_grant_outcome(&mut self, now: Now, owner: &Owner, result: Result<Reply, Refused>) -> Option<Effect> {
        match result {
            Ok(Reply::Metalink { .. }) => {
                let request = self.approvals.remove_granted(owner)?;
                Some(Effect::Close(request, ApprovalOutcome::Granted))
            }
            Ok(_) => None,
            Err(refusal) => {
                let outcome = ApprovalOutcome::Failed(refusal.text.clone());
                let request = self.approvals.mark_failed(now.mono, owner, refusal)?;
                Some(Effect::Close(request, outcome))
            }
        }
    }

    /// Handles the outcome of provisioning.
    pub(super) fn on_provisioning_outcome(
        &mut self,
        now: Now,
        model: &Model,
        pending: PendingRequest,
        outcome: Result<(), NotProgrammed>,
    ) -> Vec<Effect> {
        let PendingRequest { recipient: Some(recipient), purpose: Purpose::Program(metalink), .. } = pending else {
            return Vec::new();
        };
        match outcome {
            Ok(()) => {
                // Its rate may have been adjusted, or its lease renewed, meanwhile.
                let id = MetalinkId { gateway: self.gateway, mli: metalink.mli };
                let current = model.metalink(id).filter(|m| m.request == metalink.request).cloned();
                let metalink = current.unwrap_or(*metalink);
                self.send_connected(now, &recipient, &metalink)
            }
            Err(why) => self.refuse_late(&recipient, Refused::retry(RefusalCode::NotProgrammed, why.to_string())),
        }
    }
}

/// Whether a `Connect` repeats the request that is pending for its metanet.
fn repeats(connect: &Connect, pending: &Purpose) -> bool {
    match pending {
        Purpose::Connect(pending) | Purpose::Move(pending) => pending.request == connect.request,
        Purpose::Program(metalink) => metalink.request == connect.request,
        // A grant sends no answer, so it cannot send a wrong one.
        Purpose::Grant(_) => true,
        Purpose::Renew(_) | Purpose::Release(_) => false,
    }
}
