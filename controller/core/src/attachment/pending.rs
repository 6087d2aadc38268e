//! Pending requests to the cluster or the switch: limited in number, and at most one for each metalink.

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
    Metanet(Destination),
    Mli(Mli),
}

impl Subject {
    /// The lowest value of the order.
    const LEAST: Self = Self::Metanet(Destination { protocol: ProtocolId(0), provider: ProviderId(0) });
}

/// The purpose of a pending request.
#[derive(Debug, Clone)]
pub(super) enum Purpose {
    Connect(Connect),
    /// The endpoint's metalink at another port is being released, and this request follows.
    Move(Connect),
    Renew(Box<Metalink>),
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
    pub(super) asker: Option<Recipient>,
    pub(super) endpoint: Endpoint,
    pub(super) subject: Subject,
    pub(super) purpose: Purpose,
}

/// The pending requests: at most one for each subject, [`MAX_IN_FLIGHT_PER_ENDPOINT`] for each endpoint, and
/// [`MAX_IN_FLIGHT`] in all.
pub(super) type Flights = PendingRequests<(Endpoint, Subject), PendingRequest>;

impl Flights {
    /// Whether a request for the subject is pending. If so, its answer goes to this repetition.
    ///
    /// # Errors
    /// [`Dropped::Busy`] if `is_repeated` rejects the pending request, because its answer would be a wrong one.
    pub(super) fn redirect_answer(
        &mut self,
        asker: &Recipient,
        subject: Subject,
        is_repeated: impl FnOnce(&Purpose) -> bool,
    ) -> Result<bool, Dropped> {
        let Some(flight) = self.get_mut(&(asker.endpoint, subject)) else { return Ok(false) };
        if !is_repeated(&flight.purpose) {
            return Err(Dropped::Busy);
        }
        flight.asker = Some(asker.clone());
        Ok(true)
    }

    /// Whether a request for the endpoint's metalink is pending.
    pub(super) fn is_busy(&self, endpoint: Endpoint, metanet: Destination, mli: Mli) -> bool {
        [Subject::Metanet(metanet), Subject::Mli(mli)].iter().any(|s| self.get(&(endpoint, *s)).is_some())
    }

    /// Adds a pending request.
    ///
    /// # Errors
    /// [`Dropped::Busy`] if there are too many, or one for the same subject.
    pub(super) fn begin(&mut self, now: Duration, flight: PendingRequest) -> Result<Token, Dropped> {
        let subject = (flight.endpoint, flight.subject);
        let theirs = self.subjects_from((flight.endpoint, Subject::LEAST)).take_while(|(e, _)| *e == flight.endpoint);
        let is_full = theirs.count() >= MAX_IN_FLIGHT_PER_ENDPOINT || self.len() >= MAX_IN_FLIGHT;
        if is_full || self.get(&subject).is_some() {
            return Err(Dropped::Busy);
        }
        let patience = match flight.purpose {
            Purpose::Program(_) => PROGRAM_DEADLINE,
            _ => PROPOSAL_DEADLINE,
        };
        Ok(self.put(now + patience, subject, flight))
    }
}
