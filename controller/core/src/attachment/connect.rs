//! `Connect`: from an endpoint's request to a provisioned metalink.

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
    pub(super) fn connect(
        &mut self,
        now: Now,
        model: &Model,
        asker: Recipient,
        connect: Connect,
    ) -> Result<Vec<Effect>, Dropped> {
        let metanet = destination(connect.metanet);
        let subject = Subject::Metanet(metanet);
        let is_repeated = |pending: &Purpose| match pending {
            Purpose::Connect(pending) | Purpose::Move(pending) => pending.request == connect.request,
            Purpose::Program(metalink) => metalink.request == connect.request,
            // A grant sends no answer.
            Purpose::Grant(_) => true,
            Purpose::Renew(_) | Purpose::Release(_) => false,
        };
        if self.flights.redirect_answer(&asker, subject, is_repeated)? {
            return Ok(Vec::new());
        }
        if connect.rate == 0 {
            let text = "a rate of 0 bit/s carries nothing; release the metalink instead";
            return self.refuse(&asker, Refused::new(RefusalCode::BadRate, text));
        }
        if let Some(left) = self.metalink_left_behind(model, &asker, &connect) {
            return self.release_for_move(now, asker, connect, left);
        }
        self.claim(now, model, asker, connect)
    }

    /// Answers with the endpoint's metalink, claims one, or asks the metanet owner.
    fn claim(&mut self, now: Now, model: &Model, asker: Recipient, connect: Connect) -> Result<Vec<Effect>, Dropped> {
        let metanet = destination(connect.metanet);
        let subject = Subject::Metanet(metanet);
        let owner = Owner { gateway: self.gateway, endpoint: asker.endpoint, metanet };
        // The endpoint's lease may have run out while this controller restarted, and only a quorum can make a claim.
        if let Some(kept) = model.metalink_of(&owner).filter(|kept| !self.has_quorum && kept.rate == connect.rate) {
            return self.renew(now, model, asker, kept.mli.0);
        }
        let in_time = |metalink: &&Metalink| metalink.request == connect.request && now.unix_ms() < metalink.until;
        if let Some(metalink) = model.metalink_of(&owner).filter(in_time).cloned() {
            // The metalink was claimed for the endpoint, so the metanet owner need not decide.
            let mut effects = self.await_provisioning(now, Some(asker), metalink)?;
            effects.extend(self.wishes.forget(&owner).map(|wish| Effect::Close(wish, ApprovalOutcome::Withdrawn)));
            return Ok(effects);
        }
        let claim = Claim {
            link: self.link_of(&asker),
            endpoint: asker.endpoint,
            metanet,
            rate: connect.rate,
            lease: lease_kind(connect.lease),
            request: connect.request,
            by_operator: false,
            chain: self.members.keys(&asker.endpoint).to_vec(),
        };
        let Some(known) = model.metanet(metanet) else {
            return self.refuse(&asker, Refused::by_cluster(now, &crate::model::Refusal::NoSuchMetanet));
        };
        if model.access_link(&claim.link).is_none() {
            let text = "this access link has no assignable capacity; its operator must set it";
            return self.refuse(&asker, Refused::new(RefusalCode::NoMetalinks, text));
        }
        if known.admits(asker.endpoint.mac).is_err() {
            // Reject a stale request before the metanet owner gets it, because the cluster would refuse the grant.
            let have = model.metalink_of(&owner).map_or(0, |metalink| metalink.request);
            if claim.request <= have {
                let stale = crate::model::Refusal::StaleSequence { have, got: claim.request };
                return self.refuse(&asker, Refused::by_cluster(now, &stale));
            }
            return self.request_approval(now, &asker, claim);
        }
        let (endpoint, purpose) = (asker.endpoint, Purpose::Connect(connect));
        let token = self.flights.begin(now.mono, PendingRequest { asker: Some(asker), endpoint, subject, purpose })?;
        let command = Command::ClaimMetalink { at: now.unix_ms(), claim };
        Ok(vec![Effect::Propose { token, command }])
    }

    /// Passes the request to the metanet owner, because the metanet does not admit the endpoint automatically.
    fn request_approval(&mut self, now: Now, asker: &Recipient, claim: Claim) -> Result<Vec<Effect>, Dropped> {
        let name = self.members.name(&asker.endpoint).unwrap_or_default().to_owned();
        match self.wishes.wish(now.mono, claim, name) {
            Ok(mut effects) => {
                let pending = Kind::Pending(Pending { retry_after_ms: millis(RETRY_PENDING) });
                effects.extend(asker.answer(&pending));
                Ok(effects)
            }
            Err(refusal) => self.refuse(asker, refusal),
        }
    }

    /// Waits until the switch has the claimed metalink. The endpoint gets its answer only then.
    pub(super) fn await_provisioning(
        &mut self,
        now: Now,
        asker: Option<Recipient>,
        metalink: Metalink,
    ) -> Result<Vec<Effect>, Dropped> {
        let (endpoint, subject) = (metalink.endpoint, Subject::Metanet(metalink.metanet));
        let id = metalink.id();
        let purpose = Purpose::Program(Box::new(metalink));
        let token = self.flights.begin(now.mono, PendingRequest { asker, endpoint, subject, purpose })?;
        Ok(vec![Effect::Await { token, metalink: id }])
    }

    /// Handles the outcome of a proposal.
    pub(super) fn on_proposal_outcome(
        &mut self,
        now: Now,
        model: &Model,
        flight: PendingRequest,
        outcome: Result<Reply, ProposalFailed>,
    ) -> Vec<Effect> {
        let refusal = match &outcome {
            Err(unavailable) => Some(Refused::retry(RefusalCode::ClusterUnavailable, unavailable.to_string())),
            Ok(Reply::Refused(why)) => Some(Refused::by_cluster(now, why)),
            Ok(_) => None,
        };
        let PendingRequest { asker, endpoint, purpose, .. } = flight;
        if let (Purpose::Grant(owner), Some(refusal)) = (&purpose, &refusal) {
            let closing = ApprovalOutcome::Failed(refusal.text.clone());
            let wish = self.wishes.failed(now.mono, owner, refusal.clone());
            return wish.map(|wish| Effect::Close(wish, closing)).into_iter().collect();
        }
        if let (Some(asker), Some(refusal)) = (&asker, refusal) {
            return self.refuse_late(asker, refusal);
        }
        let Ok(reply) = outcome else { return Vec::new() };
        match (purpose, reply) {
            (Purpose::Connect(connect), Reply::Metalink { mli, cell, rate, until }) => {
                let Some(asker) = asker else { return Vec::new() };
                // This replica may not have applied the claim yet.
                let metalink = Metalink {
                    mli,
                    cell,
                    link: self.link_of(&asker),
                    endpoint,
                    metanet: destination(connect.metanet),
                    rate,
                    lease: lease_kind(connect.lease),
                    until,
                    granted_at: now.unix_ms(),
                    request: connect.request,
                    yields: false,
                    chain: Vec::new(),
                };
                // If too many requests are pending, the endpoint repeats its own.
                self.await_provisioning(now, Some(asker), metalink).unwrap_or_default()
            }
            (Purpose::Move(connect), Reply::Done) => {
                let Some(asker) = asker else { return Vec::new() };
                // If too many requests are pending, the endpoint repeats its own.
                self.claim(now, model, asker, connect).unwrap_or_default()
            }
            (Purpose::Renew(metalink), Reply::Metalink { rate, until, .. }) => {
                let metalink = Metalink { rate, until, ..*metalink };
                asker.map(|asker| self.send_connected(now, &asker, &metalink)).unwrap_or_default()
            }
            (Purpose::Release(mli), Reply::Done) => {
                asker.map(|asker| self.send_released(model, &asker, mli)).unwrap_or_default()
            }
            (Purpose::Grant(owner), Reply::Metalink { .. }) => self
                .wishes
                .granted(&owner)
                .map(|wish| Effect::Close(wish, ApprovalOutcome::Granted))
                .into_iter()
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Handles the outcome of provisioning.
    pub(super) fn on_provisioning_outcome(
        &mut self,
        now: Now,
        model: &Model,
        flight: PendingRequest,
        outcome: Result<(), NotProgrammed>,
    ) -> Vec<Effect> {
        let PendingRequest { asker: Some(asker), purpose: Purpose::Program(metalink), .. } = flight else {
            return Vec::new();
        };
        match outcome {
            Ok(()) => {
                // Its rate may have been adjusted, or its lease renewed, meanwhile.
                let id = MetalinkId { gateway: self.gateway, mli: metalink.mli };
                let current = model.metalink(id).filter(|m| m.request == metalink.request).cloned();
                let metalink = current.unwrap_or(*metalink);
                self.send_connected(now, &asker, &metalink)
            }
            Err(why) => self.refuse_late(&asker, Refused::retry(RefusalCode::NotProgrammed, why.to_string())),
        }
    }
}
