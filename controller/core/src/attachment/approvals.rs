//! Requests for metalinks that metanet owners must decide: limited in number and time.
//!
//! ```text
//!  Connect ──▶ asked ──┬─ granted ──▶ claimed ──▶ (the endpoint's repetition finds the metalink)
//!                      ├─ refused, or the claim was ──▶ refused ──▶ (the repetition is refused; removed after a while)
//!                      └─ no decision in time ────────▶ refused
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::Now;
use dmux_wire::control::RefusalCode;
use thiserror::Error;

use super::pending::{PendingRequest, Purpose, Subject};
use super::{Attachments, Effect};
use crate::admission::Refused;
use crate::model::{Claim, Command, Destination, LeaseKind, Owner};

/// Maximum number of stored requests.
pub const MAX_APPROVAL_REQUESTS: usize = 4_096;
/// Maximum number of stored requests for one metanet.
pub const MAX_APPROVAL_REQUESTS_PER_METANET: usize = 1_024;
/// Maximum number of stored requests of one endpoint.
pub const MAX_APPROVAL_REQUESTS_PER_ENDPOINT: usize = 8;
/// Time in which a metanet owner must decide.
pub const APPROVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between different requests of one endpoint to the same metanet. An endpoint that kept changing its
/// request would otherwise occupy the metanet owner.
pub const MIN_REQUEST_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a refusal is stored, to answer repetitions of the request. The endpoint may send a different request
/// after it.
const REFUSAL_TTL: Duration = Duration::from_secs(30);

/// Identifier of a request, unique at one controller since its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ApprovalRequestId(pub u64);

/// A request of an endpoint that a metanet owner must decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApprovalRequest {
    pub id: ApprovalRequestId,
    /// The claim that a grant leads to.
    pub claim: Claim,
    /// The name in the endpoint's certificate; empty without one.
    pub name: String,
}

/// The decision of a metanet owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The endpoint gets a metalink with these properties.
    Grant {
        /// The rate in each direction, bit/s.
        rate: u64,
        /// The kind of the lease.
        lease: LeaseKind,
    },
    /// The endpoint gets no metalink.
    Refuse {
        /// The reason, for the endpoint's user.
        text: String,
        /// Time after which the endpoint may repeat its request.
        retry_after: Duration,
    },
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApprovalOutcome {
    /// The endpoint has its metalink.
    Granted,
    /// A metanet owner refused the request.
    Refused,
    /// A metanet owner granted the request, and the cluster refused the claim.
    Failed(String),
    /// The endpoint has sent a different request, or no owner decided in time.
    Withdrawn,
}

/// The reason why a decision was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum DecisionError {
    /// The request is decided, withdrawn, unknown, or for another owner's metanet.
    #[error("there is no such open request: it was decided or withdrawn, or has timed out")]
    NoSuchWish,
    /// Too many claims are pending.
    #[error("the controller is overloaded; decide again")]
    Busy,
}

#[derive(Debug)]
enum State {
    Asked,
    /// Granted; the claim is pending.
    Claimed,
    Refused(Refused),
}

#[derive(Debug)]
struct Entry {
    wish: ApprovalRequest,
    asked: Duration,
    until: Duration,
    state: State,
}

#[derive(Debug, Default)]
pub(super) struct ApprovalRequests {
    entries: BTreeMap<Owner, Entry>,
    by_id: BTreeMap<ApprovalRequestId, Owner>,
    by_end: BTreeSet<(Duration, Owner)>,
    of_metanet: BTreeMap<Destination, usize>,
    last: u64,
}

impl ApprovalRequests {
    /// Adds a request or recognises its repetition. Returns effects in addition to the answer that it is pending.
    pub(super) fn wish(&mut self, now: Duration, claim: Claim, name: String) -> Result<Vec<Effect>, Refused> {
        let owner = claim.owner();
        let mut effects = Vec::new();
        if let Some(entry) = self.entries.get(&owner) {
            let known = &entry.wish.claim;
            if claim.request < known.request {
                let text = format!("request {} is older than request {}", claim.request, known.request);
                let fits = known.request.saturating_add(1);
                return Err(Refused { fits, ..Refused::new(RefusalCode::Replayed, text) });
            }
            let is_new = claim.request > known.request;
            match &entry.state {
                State::Refused(refusal) if !is_new => return Err(refusal.clone()),
                // The pending claim takes precedence.
                State::Claimed => return Ok(effects),
                State::Asked if !is_new => return Ok(effects),
                State::Asked | State::Refused(_) if now < entry.asked + MIN_REQUEST_INTERVAL => {
                    let text = "the metanet owner has just received another request of this endpoint; try again later";
                    let retry_after = entry.asked + MIN_REQUEST_INTERVAL - now;
                    return Err(Refused { retry_after, ..Refused::new(RefusalCode::Busy, text) });
                }
                State::Asked => effects.push(Effect::Close(entry.wish.clone(), ApprovalOutcome::Withdrawn)),
                State::Refused(_) => {}
            }
        }
        self.forget(&owner);
        let of_metanet = self.of_metanet.get(&owner.metanet).copied().unwrap_or(0);
        let of_endpoint = self.entries.range(least(&owner)..).take_while(|(o, _)| o.endpoint == owner.endpoint).count();
        if self.entries.len() >= MAX_APPROVAL_REQUESTS
            || of_metanet >= MAX_APPROVAL_REQUESTS_PER_METANET
            || of_endpoint >= MAX_APPROVAL_REQUESTS_PER_ENDPOINT
        {
            let text = "too many requests wait for the metanet owner; try again later";
            return Err(Refused { retry_after: REFUSAL_TTL, ..Refused::new(RefusalCode::Limit, text) });
        }
        self.last += 1;
        let wish = ApprovalRequest { id: ApprovalRequestId(self.last), claim, name };
        effects.push(Effect::Ask(wish.clone()));
        self.by_id.insert(wish.id, owner);
        *self.of_metanet.entry(owner.metanet).or_default() += 1;
        self.put(owner, Entry { wish, asked: now, until: now + APPROVAL_TIMEOUT, state: State::Asked });
        Ok(effects)
    }

    fn put(&mut self, owner: Owner, entry: Entry) {
        self.by_end.insert((entry.until, owner));
        self.entries.insert(owner, entry);
    }

    pub(super) fn forget(&mut self, owner: &Owner) -> Option<ApprovalRequest> {
        let Entry { wish, until, .. } = self.entries.remove(owner)?;
        self.by_id.remove(&wish.id);
        self.by_end.remove(&(until, *owner));
        if let Some(count) = self.of_metanet.get_mut(&owner.metanet) {
            *count -= 1;
            if *count == 0 {
                self.of_metanet.remove(&owner.metanet);
            }
        }
        Some(wish)
    }

    /// Removes and returns the request after its claim has succeeded.
    pub(super) fn granted(&mut self, owner: &Owner) -> Option<ApprovalRequest> {
        self.forget(owner)
    }

    /// Marks the request as refused after its claim has failed, and returns it.
    pub(super) fn failed(&mut self, now: Duration, owner: &Owner, refusal: Refused) -> Option<ApprovalRequest> {
        self.settle(now, owner, State::Refused(refusal));
        self.entries.get(owner).map(|entry| entry.wish.clone())
    }

    fn settle(&mut self, now: Duration, owner: &Owner, state: State) {
        let Some(entry) = self.entries.get_mut(owner) else { return };
        self.by_end.remove(&(entry.until, *owner));
        entry.until = now + REFUSAL_TTL;
        entry.state = state;
        self.by_end.insert((entry.until, *owner));
    }

    /// Refuses and returns requests without a decision in time, and removes old refusals.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<ApprovalRequest> {
        let mut undecided = Vec::new();
        while let Some(&(_, owner)) = self.by_end.first().filter(|(until, _)| *until <= now) {
            match self.entries.get(&owner) {
                Some(Entry { wish, state: State::Asked, .. }) => {
                    undecided.push(wish.clone());
                    let text = "the metanet owner has not decided in time; try again later";
                    let refusal = Refused { retry_after: REFUSAL_TTL, ..Refused::new(RefusalCode::NotAdmitted, text) };
                    self.settle(now, &owner, State::Refused(refusal));
                }
                _ => {
                    self.forget(&owner);
                }
            }
        }
        undecided
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.by_end.first().map(|(until, _)| *until)
    }
}

/// The lowest value among the owners with the same endpoint.
fn least(owner: &Owner) -> Owner {
    let metanet = Destination { protocol: dmux_wire::ProtocolId(0), provider: dmux_wire::ProviderId(0) };
    Owner { metanet, ..*owner }
}

impl Attachments {
    /// The undecided requests to these metanets, by metanet and endpoint.
    pub fn open_approval_requests(&self, mine: impl Fn(Destination) -> bool) -> Vec<ApprovalRequest> {
        let open = self.wishes.entries.values().filter(|entry| matches!(entry.state, State::Asked));
        open.filter(|entry| mine(entry.wish.claim.metanet)).map(|entry| entry.wish.clone()).collect()
    }

    /// Handles a decision of the owner of the metanets that are `mine`.
    ///
    /// # Errors
    /// The request is not open, belongs to another owner, or the decision must be repeated.
    pub fn on_decision(
        &mut self,
        now: Now,
        id: ApprovalRequestId,
        mine: impl Fn(Destination) -> bool,
        verdict: Verdict,
    ) -> Result<Vec<Effect>, DecisionError> {
        let owner = *self.wishes.by_id.get(&id).ok_or(DecisionError::NoSuchWish)?;
        let entry = self.wishes.entries.get(&owner).ok_or(DecisionError::NoSuchWish)?;
        if !matches!(entry.state, State::Asked) || !mine(owner.metanet) {
            return Err(DecisionError::NoSuchWish);
        }
        let wish = entry.wish.clone();
        match verdict {
            Verdict::Refuse { text, retry_after } => {
                let refusal = Refused { retry_after, ..Refused::new(RefusalCode::NotAdmitted, text) };
                self.wishes.settle(now.mono, &owner, State::Refused(refusal));
                Ok(vec![Effect::Close(wish, ApprovalOutcome::Refused)])
            }
            Verdict::Grant { rate, lease } => {
                let claim = Claim { rate, lease, by_operator: true, ..wish.claim };
                let (endpoint, subject) = (owner.endpoint, Subject::Metanet(owner.metanet));
                let flight = PendingRequest { asker: None, endpoint, subject, purpose: Purpose::Grant(owner) };
                let token = self.flights.begin(now.mono, flight).map_err(|_| DecisionError::Busy)?;
                self.wishes.settle(now.mono, &owner, State::Claimed);
                let command = Command::ClaimMetalink { at: now.unix_ms(), claim };
                Ok(vec![Effect::Propose { token, command }])
            }
        }
    }
}
