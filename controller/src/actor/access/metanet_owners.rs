//! The metanet owners that are connected to this controller.
//!
//! A metanet is the network of one protocol and provider. Its *owner* is a client of the operator API with an open
//! stream, who grants or refuses the requests of endpoints for links to that metanet. This module keeps the streams and
//! sends the requests and their outcomes; `attachment` handles the decisions.

use std::collections::{BTreeMap, BTreeSet};

use dmux_api::v1::to_operator::What as To;
use dmux_api::v1::{self, ToOperator};
use tokio::sync::mpsc;
use tonic::Status;

use crate::attachment::{ApprovalOutcome, ApprovalRequest, ApprovalRequestId, DecisionError, Verdict};
use crate::internal::model::Destination;
use crate::messages::metanet_name;

/// Maximum number of connected metanet owners.
pub(crate) const MAX_METANET_OWNERS: usize = 64;

type Sender = mpsc::Sender<Result<ToOperator, Status>>;

/// Identifier of a metanet owner's stream at this controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct MetanetOwnerId(pub(crate) u64);

/// A message from a metanet owner.
#[derive(Debug)]
pub(crate) enum OwnerMessage {
    /// The first message of a stream.
    Hello {
        metanets: BTreeSet<Destination>,
        /// The queue of messages to the owner.
        to: Sender,
    },
    /// The decision on an endpoint's request.
    Verdict(ApprovalRequestId, Verdict),
    /// The stream has ended.
    Disconnected,
}

/// Connected metanet owners. Sends never block; an owner with a full queue is disconnected and may reconnect.
#[derive(Debug, Default)]
pub(crate) struct MetanetOwners {
    streams: BTreeMap<MetanetOwnerId, OwnerStream>,
}

#[derive(Debug)]
struct OwnerStream {
    /// The metanets for which the owner decides.
    metanets: BTreeSet<Destination>,
    to: Sender,
}

impl MetanetOwners {
    /// Adds a metanet owner and sends it the open requests.
    pub(crate) fn connect(
        &mut self,
        id: MetanetOwnerId,
        metanets: BTreeSet<Destination>,
        to: Sender,
        open: &[ApprovalRequest],
    ) {
        if self.streams.len() >= MAX_METANET_OWNERS {
            // The queue is still empty, so there is room.
            let why = format!("{MAX_METANET_OWNERS} metanet owners are connected already; disconnect one");
            let _ = to.try_send(Err(Status::resource_exhausted(why)));
            return;
        }
        tracing::info!(operator = id.0, metanets = metanets.len(), open = open.len(), "a metanet owner has connected");
        self.streams.insert(id, OwnerStream { metanets, to });
        for approval in open {
            self.send(id, To::Request(to_connect_request(approval)));
        }
    }

    /// Forgets an owner whose stream has ended.
    pub(crate) fn disconnect(&mut self, id: MetanetOwnerId) {
        self.streams.remove(&id);
    }

    /// Whether this owner serves the metanet.
    pub(crate) fn serves(&self, id: MetanetOwnerId, metanet: Destination) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.metanets.contains(&metanet))
    }

    /// Sends an endpoint's request to all owners of its metanet.
    pub(crate) fn request_decision(&mut self, approval: &ApprovalRequest) {
        self.send_to_owners(approval, &To::Request(to_connect_request(approval)));
    }

    /// Tells the same owners how the request has ended.
    pub(crate) fn send_outcome(&mut self, approval: &ApprovalRequest, outcome: &ApprovalOutcome) {
        let (state, text) = match outcome {
            ApprovalOutcome::Granted => ("granted", ""),
            ApprovalOutcome::Refused => ("refused", ""),
            ApprovalOutcome::Failed(why) => ("failed", why.as_str()),
            ApprovalOutcome::Withdrawn => ("withdrawn", ""),
        };
        self.send_to_owners(
            approval,
            &To::Closed(v1::Closed { id: approval.id.0, state: state.into(), text: text.into() }),
        );
    }

    /// Tells an owner why its decision has had no effect.
    pub(crate) fn report_unused_decision(
        &mut self,
        id: MetanetOwnerId,
        approval: ApprovalRequestId,
        why: DecisionError,
    ) {
        let closed = v1::Closed { id: approval.0, state: "unknown".into(), text: why.to_string() };
        self.send(id, To::Closed(closed));
    }

    fn send_to_owners(&mut self, approval: &ApprovalRequest, what: &To) {
        let metanet = approval.claim.metanet;
        let owners: Vec<_> = self.streams.keys().copied().filter(|id| self.serves(*id, metanet)).collect();
        for id in owners {
            self.send(id, what.clone());
        }
    }

    fn send(&mut self, id: MetanetOwnerId, what: To) {
        let Some(stream) = self.streams.get(&id) else { return };
        if stream.to.try_send(Ok(ToOperator { what: Some(what) })).is_err() {
            // Its queue is full, or it has disconnected. Dropping the sender ends its stream.
            tracing::warn!(operator = id.0, "a metanet owner reads too slowly or has left, and is disconnected");
            self.streams.remove(&id);
        }
    }
}

/// An endpoint's request as a message of the API.
fn to_connect_request(approval: &ApprovalRequest) -> v1::ConnectRequest {
    let claim = &approval.claim;
    v1::ConnectRequest {
        id: approval.id.0,
        metanet: Some(metanet_name(claim.metanet)),
        link: Some(v1::AccessLinkName { gateway: claim.link.gateway.0.into(), name: claim.link.name.clone() }),
        port: claim.endpoint.port.into(),
        mac: claim.endpoint.mac.to_string(),
        name: approval.name.clone(),
        rate: claim.rate,
        lease: claim.lease.to_string(),
    }
}
