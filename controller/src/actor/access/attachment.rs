//! Attachment of endpoints (hosts on an access LAN at the switch), and their requests for metalinks. A *metalink* is a
//! leased link with a guaranteed rate from an endpoint to a *metanet*: the network of one protocol and provider. The
//! actor calls this module for each frame of an endpoint, and in each run of its loop.
//!
//! The pure state machine [`Attachments`] decides. This module gives it the actor's inputs, and performs the
//! [`Effect`]s that it returns. A request for a metalink passes these steps, each of which returns here as a new input:
//!
//! ```text
//!   frame ──▶ the metanet's owner ──▶ the cluster ──▶ the switch ──▶ answer to the endpoint
//!   on_frame    on_metanet_owner      on_proposal      provision
//! ```
//!
//! The metanet's owner is a client of the operator API who approves requests. A *claim* is the command by which the
//! cluster reserves the rate. A *notice* is a frame that tells an endpoint the state of its metalink without being
//! asked. A [`Token`] identifies the request to which a later outcome belongs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::PortId;
use dmux_wire::checksum::crc32c;
use dmux_wire::{Ethernet, PuntReason};

use super::endpoint_watch::{self, EndpointWatch};
use super::metanet_owners::{MetanetOwnerId, MetanetOwners, OwnerMessage};
use super::provisioning::{Caller, Provisioning};
use super::renewals::LeaseRenewals;
use crate::actor::clock::earliest;
use crate::actor::context::Context;
use crate::actor::inbox::{Input, answer};
use crate::attachment::{Attachments, AttachmentsConfig, Effect, Token};
use crate::internal::model::{Endpoint, Reply};
use crate::internal::plan::SiteConfig;
use crate::lending::Loans;
use crate::registration::{Now, ProposalFailed};

/// Time between two comparisons of the metalinks' CAs with the cluster's record and the files.
const AUTHORITY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Executes requests of endpoints and metanet owners.
pub(crate) struct EndpointAttachment {
    /// Endpoints of the access links, and their requests.
    pub endpoints: Attachments,
    /// Connected metanet owners, which decide on requests.
    owners: MetanetOwners,
    /// Handle of the task that batches lease renewals.
    renewals: LeaseRenewals,
    /// Claims and replies that wait for the switch.
    pub provisioning: Provisioning,
    next_authority_check: Duration,
    /// Finds the endpoints whose frames get lost.
    pub watch: EndpointWatch,
    next_watch_round: Duration,
}

impl EndpointAttachment {
    pub fn new(config: AttachmentsConfig, site: &SiteConfig, renewals: LeaseRenewals) -> Self {
        Self {
            endpoints: Attachments::new(config, site),
            owners: MetanetOwners::default(),
            renewals,
            provisioning: Provisioning::default(),
            next_authority_check: Duration::ZERO,
            watch: EndpointWatch::default(),
            next_watch_round: Duration::ZERO,
        }
    }

    /// Handles a frame that an endpoint has sent to the gateway itself: a discovery, an attachment or a request.
    pub fn on_frame(&mut self, cx: &mut Context, now: Now, reason: PuntReason, port: PortId, frame: &[u8]) {
        self.endpoints.set_quorum(cx.store.has_quorum());
        let handled = cx.store.read(|replica| self.endpoints.handle(now, replica, reason, port, frame));
        match handled {
            Ok(effects) => {
                self.report_to_watch(now, reason, port, frame);
                self.perform(cx, effects);
            }
            Err(why) => tracing::debug!(%why, %port, "an endpoint's frame is not answered"),
        }
    }

    /// Tells the watch of a frame that was accepted.
    fn report_to_watch(&mut self, now: Now, reason: PuntReason, port: PortId, frame: &[u8]) {
        let Ok((Ethernet { src, .. }, _)) = Ethernet::parse(frame) else { return };
        let endpoint = Endpoint { port: port.get(), mac: src };
        if reason == PuntReason::Discovery {
            self.watch.on_discovery(now.mono, endpoint);
        } else {
            self.watch.on_request(now.mono, endpoint, crc32c(frame));
        }
    }

    /// Sends notices to quiet holders of leases. Returns when to call again.
    fn watch_endpoints(&mut self, cx: &mut Context, now: Now) -> Option<Duration> {
        if self.watch.is_idle() {
            return None;
        }
        if now.mono < self.next_watch_round {
            return Some(self.next_watch_round);
        }
        self.next_watch_round = now.mono + endpoint_watch::ROUND_INTERVAL;

        let notices = cx.store.read(|replica| {
            // A lease that yields its capacity to a long-term claim is not renewed, so no renewal can be expected.
            let renewable = replica.metalinks_of(cx.gateway()).filter(|metalink| !metalink.yields);
            let leases: BTreeMap<_, _> = renewable.map(|metalink| (metalink.endpoint, metalink)).collect();
            let due = self.watch.run_round(now.mono, |endpoint| leases.contains_key(endpoint));
            due.iter().filter_map(|endpoint| self.endpoints.reminder(now, leases.get(endpoint)?)).collect()
        });
        self.perform(cx, notices);
        Some(self.next_watch_round)
    }

    /// Handles the outcome of an endpoint's proposal, with its log index, which this replica may not have applied yet.
    pub fn on_proposal(
        &mut self,
        cx: &mut Context,
        now: Now,
        token: Token,
        outcome: Result<(u64, Reply), ProposalFailed>,
    ) {
        // A failed proposal has no log index to wait for.
        let claim_index = outcome.as_ref().map_or(0, |(claim_index, _)| *claim_index);
        let outcome = outcome.map(|(_, reply)| reply);
        let effects = cx.store.read(|replica| self.endpoints.on_committed(now, replica, token, outcome));
        self.perform_with_claim_index(cx, claim_index, effects);
    }

    /// Handles the outcome of an endpoint's lease renewal.
    pub fn on_renewal(&mut self, cx: &mut Context, now: Now, token: Token, outcome: Result<Reply, ProposalFailed>) {
        // No log index, because the metalink exists already.
        self.on_proposal(cx, now, token, outcome.map(|reply| (0, reply)));
    }

    /// Handles a message from a metanet owner.
    pub fn on_metanet_owner(&mut self, cx: &mut Context, now: Now, owner: MetanetOwnerId, message: OwnerMessage) {
        match message {
            OwnerMessage::Hello { metanets, to } => {
                let open = self.endpoints.open_approval_requests(|metanet| metanets.contains(&metanet));
                self.owners.connect(owner, metanets, to, &open);
            }
            OwnerMessage::Verdict(request, verdict) => {
                let owners = &self.owners;
                let is_theirs = |metanet| owners.serves(owner, metanet);
                match self.endpoints.on_decision(now, request, is_theirs, verdict) {
                    Ok(effects) => self.perform(cx, effects),
                    Err(why) => self.owners.report_unused_decision(owner, request, why),
                }
            }
            OwnerMessage::Disconnected => self.owners.disconnect(owner),
        }
    }

    /// Notifies endpoints of metalinks that others have changed.
    pub fn replicated_changed(&mut self, cx: &mut Context, now: Now) {
        self.provisioning.mark_changed();
        let notices = cx.store.read(|replica| self.endpoints.replicated_changed(now, replica));
        self.perform(cx, notices);
    }

    /// Notifies endpoints whose metalinks are lent more or less bandwidth than before.
    pub fn lend(&mut self, cx: &mut Context, now: Now, loans: Arc<Loans>) {
        let notices = cx.store.read(|replica| self.endpoints.lend(now, replica, loans));
        self.perform(cx, notices);
    }

    /// Handles timeouts, and plans the entries of endpoints that have attached or detached. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, now: Now) -> Option<Duration> {
        let (effects, due) = cx.store.read(|replica| self.endpoints.tick(now, replica));
        self.perform(cx, effects);

        let changes = self.endpoints.take_changes();
        if !changes.is_empty() {
            cx.replan(|planner, _| planner.update_attached(changes));
        }

        self.follow_authorities(cx, now);
        let watch_due = self.watch_endpoints(cx, now);
        earliest([due, watch_due])
    }

    /// Has the cluster record the CAs of this gateway's metalinks, and release those of CAs that have left the files.
    fn follow_authorities(&mut self, cx: &Context, now: Now) {
        if now.mono < self.next_authority_check || !cx.store.has_quorum() {
            return;
        }
        self.next_authority_check = now.mono + AUTHORITY_CHECK_INTERVAL;
        for command in cx.store.read(|replica| self.endpoints.authority_commands(replica, now.unix_ms())) {
            cx.propose_detached(command, "the CA of a metalink was not followed; that is proposed again");
        }
    }

    /// Answers the endpoints and API callers whose entries the switch has, and rolls back the claims whose entries it
    /// refuses. Returns when to call again.
    ///
    /// `revoke_loans` runs first. A loan is unused bandwidth that raises a metalink's rate for a while, and if the
    /// switch refuses only that higher rate, the claim itself must stay.
    pub fn provision(
        &mut self,
        cx: &mut Context,
        now: Now,
        revoke_loans: impl FnOnce(&mut Context, &mut Self),
    ) -> Option<Duration> {
        let must_check_metalinks = self.provisioning.tick(cx, now.mono);
        if must_check_metalinks {
            revoke_loans(cx, self);
            for (caller, outcome) in self.provisioning.take_answers(cx, now.mono) {
                match caller {
                    Caller::Operator(reply) => answer(reply, outcome),
                    Caller::Endpoint(token) => {
                        let effects = cx.store.read(|replica| self.endpoints.programmed(now, replica, token, outcome));
                        self.perform(cx, effects);
                    }
                }
            }
            self.provisioning.roll_back(cx, now);
        }
        self.provisioning.programming.next_deadline()
    }

    /// Performs effects that do not stem from a proposal, so that the replica has their metalinks already.
    fn perform(&mut self, cx: &mut Context, effects: Vec<Effect>) {
        if !effects.is_empty() {
            let claim_index = cx.store.read(|replica| replica.applied());
            self.perform_with_claim_index(cx, claim_index, effects);
        }
    }

    /// Performs effects. `claim_index` is the log index at which the metalinks to wait for were claimed.
    fn perform_with_claim_index(&mut self, cx: &mut Context, claim_index: u64, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(outgoing) => cx.send(&outgoing),
                // The reply to an attachment waits until the switch accepts the endpoint's frames.
                Effect::Welcome { endpoint, frame } => {
                    self.provisioning.queue_attach_reply(cx.clock.mono(), endpoint, frame);
                }
                Effect::Propose { token, command } => {
                    let command = cx.store.read(|replica| self.endpoints.with_authority(replica, command));
                    cx.propose(command, move |outcome| Input::MetalinkProposed(token, outcome));
                }
                Effect::Renew { token, metalink } => {
                    if let Err(why) = self.renewals.queue(token, metalink) {
                        let now = cx.clock.now();
                        self.on_renewal(cx, now, token, Err(why));
                    }
                }
                // The cluster has granted the metalink, and the answer waits until the switch has it.
                Effect::Await { token, metalink } => {
                    let caller = Caller::Endpoint(token);
                    self.provisioning.await_metalink(cx.clock.mono(), metalink, claim_index, caller);
                }
                Effect::Ask(request) => self.owners.request_decision(&request),
                Effect::Close(request, outcome) => self.owners.send_outcome(&request, &outcome),
            }
        }
    }
}
