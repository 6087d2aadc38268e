//! Pending requests to the cluster or the switch: limited in number, and at most one for each metalink.
//!
//! An endpoint on a LAN requests a *metalink*, a channel with a promised rate, by naming the *metanet* that it should
//! lead to. Later it names the metalink by its number, the MLI. A request waits first for the cluster to record it, and
//! a new metalink then for the switch to be programmed.
//!
//! An endpoint repeats a request until it has an answer. A repetition starts nothing new: it only becomes the frame
//! that is answered (`redirect_answer`).

use std::time::Duration;

use dmux_wire::metalink::Connect;
use dmux_wire::{ProtocolId, ProviderId};

use super::Dropped;
use super::answers::Recipient;
use crate::admission::{PROPOSAL_DEADLINE, PendingRequests, Token};
use crate::model::{Destination, Endpoint, Metalink, Mli, Owner};

/// Maximum number of pending requests. Further ones are dropped, and the endpoint repeats them.
pub const MAX_IN_FLIGHT: usize = 1_024;
/// Maximum number of pending requests of one endpoint.
pub const MAX_IN_FLIGHT_PER_ENDPOINT: usize = 16;
/// Timeout of provisioning. The endpoint learns the outcome when it repeats the request.
pub const PROGRAM_DEADLINE: Duration = Duration::from_secs(10);

/// The object of an endpoint's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// `Connect` names a metanet.
    Metanet(Destination),
    /// `Renew` and `Release` name a metalink by its number.
    Mli(Mli),
}

impl Subject {
    /// The lowest value of the order.
    const LEAST: Self = Self::Metanet(Destination { protocol: ProtocolId(0), provider: ProviderId(0) });
}

/// The purpose of a pending request.
#[derive(Debug, Clone)]
pub(super) enum Purpose {
    /// The cluster is asked for a new metalink.
    Connect(Connect),
    /// The endpoint's metalink at another port is being released, and this request follows.
    Move(Connect),
    /// The cluster is asked to renew the lease of this metalink.
    Renew(Box<Metalink>),
    /// The cluster is asked to end the metalink.
    Release(Mli),
    /// The metanet owner granted the request. There is no answer, because the endpoint repeats its request.
    Grant(Owner),
    /// The metalink is claimed, and the switch is being programmed.
    Program(Box<Metalink>),
}

/// A pending request.
#[derive(Debug, Clone)]
pub(super) struct PendingRequest {
    /// The recipient of the answer: the sender of the last repetition. `None` after a grant of the metanet owner.
    pub(super) recipient: Option<Recipient>,
    pub(super) endpoint: Endpoint,
    pub(super) subject: Subject,
    pub(super) purpose: Purpose,
}

impl PendingRequest {
    /// A request whose outcome is sent to `recipient`.
    pub(super) fn answering(recipient: Recipient, subject: Subject, purpose: Purpose) -> Self {
        Self { endpoint: recipient.endpoint, recipient: Some(recipient), subject, purpose }
    }
}

/// The pending requests: at most one for each subject, [`MAX_IN_FLIGHT_PER_ENDPOINT`] for each endpoint, and
/// [`MAX_IN_FLIGHT`] in all.
pub(super) type PendingTable = PendingRequests<(Endpoint, Subject), PendingRequest>;

impl PendingTable {
    /// Whether a request for the subject is pending. If so, its answer goes to this repetition.
    ///
    /// # Errors
    /// [`Dropped::Busy`] if `is_repeated` rejects the pending request, because its answer would be a wrong one.
    pub(super) fn redirect_answer(
        &mut self,
        recipient: &Recipient,
        subject: Subject,
        is_repeated: impl FnOnce(&Purpose) -> bool,
    ) -> Result<bool, Dropped> {
        let Some(pending) = self.get_mut(&(recipient.endpoint, subject)) else { return Ok(false) };
        if !is_repeated(&pending.purpose) {
            return Err(Dropped::Busy);
        }
        pending.recipient = Some(recipient.clone());
        Ok(true)
    }

    /// Whether a request for the endpoint's metalink is pending.
    pub(super) fn has_request_for(&self, endpoint: Endpoint, metanet: Destination, mli: Mli) -> bool {
        [Subject::Metanet(metanet), Subject::Mli(mli)].iter().any(|s| self.get(&(endpoint, *s)).is_some())
    }

    /// Adds a pending request.
    ///
    /// # Errors
    /// [`Dropped::Busy`] if there are too many, or one for the same subject.
    pub(super) fn begin(&mut self, now: Duration, pending: PendingRequest) -> Result<Token, Dropped> {
        let key = (pending.endpoint, pending.subject);
        let from_endpoint_on = self.subjects_from((pending.endpoint, Subject::LEAST));
        let of_endpoint = from_endpoint_on.take_while(|(endpoint, _)| *endpoint == pending.endpoint).count();
        let is_full = of_endpoint >= MAX_IN_FLIGHT_PER_ENDPOINT || self.len() >= MAX_IN_FLIGHT;
        if is_full || self.get(&key).is_some() {
            return Err(Dropped::Busy);
        }

        let timeout = match pending.purpose {
            Purpose::Program(_) => PROGRAM_DEADLINE,
            _ => PROPOSAL_DEADLINE,
        };
        Ok(self.put(now + timeout, key, pending))
    }
}
