//! Requests for metalinks that a metanet's owner must decide, because the metanet does not admit the endpoint
//! automatically.
//!
//! A *metalink* is a channel with a promised rate between an *endpoint*, a station on one of the gateway's LANs, and a
//! *metanet*, the network of one protocol and provider. The *metanet owner* is an application that is connected to the
//! operator API.
//!
//! The endpoint repeats its `Connect` while it waits, and learns the outcome from the answer to a repetition. A *claim*
//! is the command by which the cluster creates the metalink.
//!
//! ```text
//!  Connect ──▶ Asked ── the owner grants ──▶ Claimed ── the cluster accepts the claim ──▶ removed; the metalink exists
//!                │                              │
//!                │ the owner refuses,           │ the cluster refuses the claim
//!                │ or does not decide in time   ▼
//!                └─────────────────────────▶ Refused ── after `REFUSAL_TTL` ──▶ removed
//! ```
//!
//! Requests are stored by [`Owner`]. That is not the metanet's owner, but the holder of the metalink: gateway, endpoint
//! and metanet. The code calls it `holder`.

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
    /// The metanet owner has not decided yet.
    Asked,
    /// Granted; the claim is pending.
    Claimed,
    /// Repetitions of the request get this refusal.
    Refused(Refused),
}

#[derive(Debug)]
struct Entry {
    request: ApprovalRequest,
    asked_at: Duration,
    /// The end of the current state.
    until: Duration,
    state: State,
}

impl Entry {
    /// Whether a further claim of the same endpoint replaces the stored one. If not, the endpoint goes on waiting.
    ///
    /// # Errors
    /// The claim is older than the stored one, repeats a refused one, or follows too soon.
    fn is_replaced_by(&self, now: Duration, claim: &Claim) -> Result<bool, Refused> {
        let stored_number = self.request.claim.request;
        if claim.request < stored_number {
            let text = format!("request {} is older than request {stored_number}", claim.request);
            let next_valid_number = stored_number.saturating_add(1);
            return Err(Refused { fits: next_valid_number, ..Refused::new(RefusalCode::Replayed, text) });
        }

        let is_repetition = claim.request == stored_number;
        match &self.state {
            // The granted claim takes precedence, also over a new one.
            State::Claimed => return Ok(false),
            State::Asked if is_repetition => return Ok(false),
            State::Refused(refusal) if is_repetition => return Err(refusal.clone()),
            State::Asked | State::Refused(_) => {}
        }

        let earliest = self.asked_at + MIN_REQUEST_INTERVAL;
        if now < earliest {
            let text = "the metanet owner has just received another request of this endpoint; try again later";
            return Err(Refused { retry_after: earliest - now, ..Refused::new(RefusalCode::Busy, text) });
        }
        Ok(true)
    }
}

/// The stored requests: at most one for each endpoint and metanet.
#[derive(Debug, Default)]
pub(super) struct ApprovalRequests {
    entries: BTreeMap<Owner, Entry>,
    holder_by_id: BTreeMap<ApprovalRequestId, Owner>,
    by_deadline: BTreeSet<(Duration, Owner)>,
    /// The number of entries for each metanet.
    of_metanet: BTreeMap<Destination, usize>,
    last_id: u64,
}

impl ApprovalRequests {
    /// Adds a request, or recognises its repetition. Returns the effects that inform the metanet owner. Unless this
    /// fails, the caller tells the endpoint that the request is pending.
    pub(super) fn submit(&mut self, now: Duration, claim: Claim, name: String) -> Result<Vec<Effect>, Refused> {
        let holder = claim.owner();
        let mut effects = Vec::new();
        if let Some(entry) = self.entries.get(&holder) {
            if !entry.is_replaced_by(now, &claim)? {
                return Ok(effects);
            }
            if matches!(entry.state, State::Asked) {
                effects.push(Effect::Close(entry.request.clone(), ApprovalOutcome::Withdrawn));
            }
        }

        self.forget(&holder);
        if !self.has_room_for(&holder) {
            let text = "too many requests wait for the metanet owner; try again later";
            return Err(Refused { retry_after: REFUSAL_TTL, ..Refused::new(RefusalCode::Limit, text) });
        }

        self.last_id += 1;
        let request = ApprovalRequest { id: ApprovalRequestId(self.last_id), claim, name };
        effects.push(Effect::Ask(request.clone()));
        self.insert(holder, Entry { request, asked_at: now, until: now + APPROVAL_TIMEOUT, state: State::Asked });
        Ok(effects)
    }

    fn has_room_for(&self, holder: &Owner) -> bool {
        let of_metanet = self.of_metanet.get(&holder.metanet).copied().unwrap_or(0);
        let from_endpoint_on = self.entries.range(first_of_endpoint(holder)..);
        let of_endpoint = from_endpoint_on.take_while(|(other, _)| other.endpoint == holder.endpoint).count();

        self.entries.len() < MAX_APPROVAL_REQUESTS
            && of_metanet < MAX_APPROVAL_REQUESTS_PER_METANET
            && of_endpoint < MAX_APPROVAL_REQUESTS_PER_ENDPOINT
    }

    fn insert(&mut self, holder: Owner, entry: Entry) {
        self.holder_by_id.insert(entry.request.id, holder);
        *self.of_metanet.entry(holder.metanet).or_default() += 1;
        self.by_deadline.insert((entry.until, holder));
        self.entries.insert(holder, entry);
    }

    /// Removes and returns a request, whatever its state.
    pub(super) fn forget(&mut self, holder: &Owner) -> Option<ApprovalRequest> {
        let Entry { request, until, .. } = self.entries.remove(holder)?;
        self.holder_by_id.remove(&request.id);
        self.by_deadline.remove(&(until, *holder));
        if let Some(count) = self.of_metanet.get_mut(&holder.metanet) {
            *count -= 1;
            if *count == 0 {
                self.of_metanet.remove(&holder.metanet);
            }
        }
        Some(request)
    }

    /// Removes and returns the request after its claim has succeeded.
    pub(super) fn remove_granted(&mut self, holder: &Owner) -> Option<ApprovalRequest> {
        self.forget(holder)
    }

    /// Marks the request as refused after its claim has failed, and returns it.
    pub(super) fn mark_failed(&mut self, now: Duration, holder: &Owner, refusal: Refused) -> Option<ApprovalRequest> {
        self.set_state(now, holder, State::Refused(refusal));
        self.entries.get(holder).map(|entry| entry.request.clone())
    }

    /// Changes the state of a request. The new state lasts for [`REFUSAL_TTL`].
    fn set_state(&mut self, now: Duration, holder: &Owner, state: State) {
        let Some(entry) = self.entries.get_mut(holder) else { return };
        self.by_deadline.remove(&(entry.until, *holder));
        entry.until = now + REFUSAL_TTL;
        entry.state = state;
        self.by_deadline.insert((entry.until, *holder));
    }

    /// Refuses and returns requests without a decision in time, and removes old refusals.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<ApprovalRequest> {
        let mut undecided = Vec::new();
        while let Some(&(until, holder)) = self.by_deadline.first()
            && until <= now
        {
            match self.entries.get(&holder) {
                Some(Entry { request, state: State::Asked, .. }) => {
                    undecided.push(request.clone());
                    let text = "the metanet owner has not decided in time; try again later";
                    let refusal = Refused { retry_after: REFUSAL_TTL, ..Refused::new(RefusalCode::NotAdmitted, text) };
                    self.set_state(now, &holder, State::Refused(refusal));
                }
                _ => {
                    self.forget(&holder);
                }
            }
        }
        undecided
    }

    /// The time at which [`expire`](Self::expire) next has work.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.by_deadline.first().map(|(until, _)| *until)
    }
}

/// The lowest key of `entries` that has the same endpoint.
fn first_of_endpoint(holder: &Owner) -> Owner {
    let metanet = Destination { protocol: dmux_wire::ProtocolId(0), provider: dmux_wire::ProviderId(0) };
    Owner { metanet, ..*holder }
}

impl Attachments {
    /// The undecided requests to these metanets, by metanet and endpoint.
    pub fn open_approval_requests(&self, mine: impl Fn(Destination) -> bool) -> Vec<ApprovalRequest> {
        let open = self.approvals.entries.values().filter(|entry| matches!(entry.state, State::Asked));
        open.filter(|entry| mine(entry.request.claim.metanet)).map(|entry| entry.request.clone()).collect()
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
        let holder = *self.approvals.holder_by_id.get(&id).ok_or(DecisionError::NoSuchWish)?;
        let entry = self.approvals.entries.get(&holder).ok_or(DecisionError::NoSuchWish)?;
        if !matches!(entry.state, State::Asked) || !mine(holder.metanet) {
            return Err(DecisionError::NoSuchWish);
        }

        let request = entry.request.clone();
        match verdict {
            Verdict::Refuse { text, retry_after } => {
                let refusal = Refused { retry_after, ..Refused::new(RefusalCode::NotAdmitted, text) };
                self.approvals.set_state(now.mono, &holder, State::Refused(refusal));
                Ok(vec![Effect::Close(request, ApprovalOutcome::Refused)])
            }
            Verdict::Grant { rate, lease } => {
                let pending = PendingRequest {
                    recipient: None,
                    endpoint: holder.endpoint,
                    subject: Subject::Metanet(holder.metanet),
                    purpose: Purpose::Grant(holder),
                };
                let token = self.pending.begin(now.mono, pending).map_err(|_| DecisionError::Busy)?;
                self.approvals.set_state(now.mono, &holder, State::Claimed);

                let claim = Claim { rate, lease, by_operator: true, ..request.claim };
                let command = Command::ClaimMetalink { at: now.unix_ms(), claim };
                Ok(vec![Effect::Propose { token, command }])
            }
        }
    }
}
