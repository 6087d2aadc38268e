//! The state of an endpoint for one *metanet* (a virtual network). A [`Connection`] claims a *metalink* (a link with a
//! reserved rate) at the gateway, renews its lease, and releases it at the end. `core.rs` drives one for each metanet.
//!
//! A connection has at most one request in flight. This file sends it, and `connection/answers.rs` handles the answer.
//!
//! ```text
//!            ── a request is due ──▶
//!  Resting                             Requesting(Claim, Renew or Release) ── released ──▶ Over
//!            ◀───── the answer ──────
//! ```
//!
//! | term | meaning |
//! | --- | --- |
//! | gateway | a *switch*, which forwards frames, and a *controller*, which answers requests |
//! | attachment | the controller's record of the endpoint, without which it grants no requests |
//! | MLI | the number by which frames and requests name a metalink |
//! | check | an early renewal, which shows whether the gateway still has the metalink |
//! | to yield | the gateway needs the capacity for another claim: the metalink lasts its lease, but is not renewed |
//!
//! The switch forwards without its controller, so a metalink may work while its renewals are unanswered.
//!
//! Beside its [`Step`], a connection has three further pieces of state: `held` is the metalink, if there is one;
//! `is_leaving` makes the next request a release; and [`Doubt`] decides what follows if a renewal finds no metalink.

mod answers;

use std::time::Duration;

use dmux_wire::MacAddr;
use dmux_wire::metalink::{Connect, Kind, MetanetId, Offer, Release, Renew};

use super::claim_numbers::ClaimNumbers;
use super::request::{MAX_TRANSMISSIONS, RandomSource, Request};
use super::{Action, ActiveMetalink, EndReason, Event, MetalinkRequest, Now, RetryPolicy, frames};

/// The remaining lease divided by this is the longest pause between attempts to renew it, so that many attempts fit.
const RENEWAL_RETRY_DIVISOR: u32 = 12;
/// Minimum interval between requests, however short the lease is, and however often the gateway announces changes.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Unanswered transmissions of a check after which the gateway counts as lost.
const CHECK_TRANSMISSIONS: u32 = 2;
/// While a renewal is unanswered, the endpoint keeps the end of a working metalink's lease this far in the future.
const LEASE_EXTENSION: Duration = Duration::from_secs(10);

/// Time, gateway and output of one step of a connection.
pub(super) struct StepContext<'a> {
    pub(super) now: Now,
    pub(super) timers: &'a RetryPolicy,
    pub(super) random: &'a mut RandomSource,
    /// The gateway that requests go to.
    pub(super) gateway: &'a Offer,
    /// The endpoint's own address.
    pub(super) mac: MacAddr,
    /// Receives the frames to send and the events to report.
    pub(super) out: &'a mut Vec<Action>,
}

impl StepContext<'_> {
    /// Reports an event to the user of the endpoint.
    fn report(&mut self, event: Event) {
        self.out.push(Action::Tell(event));
    }
}

/// State of a connection's gateway, as far as the connection has learned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GatewayState {
    /// The gateway answers.
    Responsive,
    /// The gateway does not answer.
    Silent,
    /// The gateway has no attachment of this endpoint.
    NotAttached,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    /// Asks for a new metalink. On the wire, this is a `Connect` message.
    Claim,
    Renew,
    Release,
}

/// The progress of the requests.
#[derive(Debug)]
enum Step {
    /// No request is in flight, and the next one is due at `until`.
    Resting { until: Duration },
    /// This request is repeated until it is answered.
    Requesting(RequestKind, Request),
    /// The endpoint has left, and sends no further requests.
    Over,
}

/// Signs since the last answer that the gateway has forgotten the metalink, as after a restore from a backup.
/// If the gateway then refuses a renewal, the connection claims a new metalink at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Doubt {
    None,
    /// A check is under way, because packets have stayed without an answer, or the endpoint may have moved.
    Checking,
    /// The endpoint had to attach again.
    Reattached,
    /// The endpoint has kept the metalink beyond its lease.
    Overdue,
}

/// A metalink of the endpoint's previous MAC address, whose lease still holds capacity.
#[derive(Debug)]
struct Abandoned {
    /// The frame that releases it. `answers.rs` sends it only if the gateway has no room for a new claim.
    release_frame: Vec<u8>,
    /// End of its lease.
    until: Duration,
}

/// A requested metalink, whether or not the gateway has granted it.
#[derive(Debug)]
pub(super) struct Connection {
    /// The metanet, rate and kind of lease that each claim asks for.
    wanted: MetalinkRequest,
    /// The metalink, while the connection has one.
    held: Option<ActiveMetalink>,
    step: Step,
    claim_numbers: ClaimNumbers,
    abandoned: Option<Abandoned>,
    /// Time at which the last renewal was first sent.
    last_renewal: Duration,
    /// Consecutive refusals for temporary reasons, for the back-off.
    temporary_refusals: u32,
    /// Consecutive refusals whose cause the endpoint has tried to remove, by a higher claim number or by releasing
    /// `abandoned`. After a few, it reports them instead.
    remedy_attempts: u32,
    /// Whether the endpoint is stopping, so that the connection releases its metalink and claims no other.
    is_leaving: bool,
    doubt: Doubt,
}

impl Connection {
    /// A connection whose first claim is due at once.
    pub(super) fn new(wanted: MetalinkRequest) -> Self {
        Self {
            wanted,
            held: None,
            step: Step::Resting { until: Duration::ZERO },
            claim_numbers: ClaimNumbers::default(),
            abandoned: None,
            last_renewal: Duration::ZERO,
            temporary_refusals: 0,
            remedy_attempts: 0,
            is_leaving: false,
            doubt: Doubt::None,
        }
    }

    pub(super) fn metanet(&self) -> MetanetId {
        self.wanted.metanet
    }

    /// The metalink, while the connection has one.
    pub(super) fn held(&self) -> Option<&ActiveMetalink> {
        self.held.as_ref()
    }

    /// Whether the connection may send requests. One with a metalink renews it even if the gateway seems to have
    /// dropped the endpoint's attachment.
    pub(super) fn may_request(&self, is_attached: bool) -> bool {
        is_attached || self.held.is_some()
    }

    /// Whether the connection has nothing more to do after [`leave`](Self::leave).
    pub(super) fn is_over(&self) -> bool {
        matches!(self.step, Step::Over)
    }

    /// Whether the gateway may hold a metalink for this connection: an active one, or one that is being requested.
    pub(super) fn may_have_metalink(&self) -> bool {
        self.held.is_some() || self.is_claiming()
    }

    fn is_claiming(&self) -> bool {
        matches!(self.step, Step::Requesting(RequestKind::Claim, _))
    }

    /// Time of the next request or repetition.
    pub(super) fn due(&self) -> Option<Duration> {
        match &self.step {
            Step::Resting { until } => Some(*until),
            Step::Requesting(_, request) => Some(request.due),
            Step::Over => None,
        }
    }

    /// Whether the pending request has this nonce.
    pub(super) fn awaits(&self, nonce: u64) -> bool {
        matches!(&self.step, Step::Requesting(_, request) if request.nonce == nonce)
    }

    /// Time at which the pending request was first sent, if it had to be repeated.
    pub(super) fn unanswered(&self) -> Option<Duration> {
        match &self.step {
            Step::Requesting(_, request) if request.transmissions > 1 => Some(request.first_sent),
            _ => None,
        }
    }

    /// Renews the metalink as soon as possible, because the gateway may have dropped it.
    pub(super) fn begin_check(&mut self, now: Duration) {
        if self.is_leaving || self.held.is_none_or(|held| held.yields) {
            return;
        }

        if let Step::Resting { until } = &mut self.step {
            let earliest = now.max(self.last_renewal + MIN_REQUEST_INTERVAL);
            *until = earliest.min(*until);
        }
        if self.doubt == Doubt::None {
            self.doubt = Doubt::Checking;
        }
    }

    /// Whether the connection has a metalink that may no longer work, until a renewal is answered.
    fn is_checking(&self) -> bool {
        matches!(self.doubt, Doubt::Checking | Doubt::Overdue) && self.held.is_some()
    }

    /// Whether the gateway owes the answer to a renewal or a check.
    pub(super) fn awaits_renewal(&self) -> bool {
        self.is_checking() || matches!(self.step, Step::Requesting(RequestKind::Renew, _))
    }

    /// Keeps the metalink beyond its lease if its renewal is unanswered. Only a controller removes a metalink from the
    /// switch, and the switch accepts a metalink's frames only from its owner, so this harms no other endpoint.
    pub(super) fn extend_unanswered_lease(&mut self, now: Duration) {
        let is_unanswered = self.awaits_renewal() && self.unanswered().is_some();
        let Some(held) = &mut self.held else { return };
        let ends_soon = (now..now + LEASE_EXTENSION).contains(&held.until);
        if is_unanswered && ends_soon && !held.yields {
            held.until = now + LEASE_EXTENSION;
            self.doubt = Doubt::Overdue;
        }
    }

    /// Renews or claims the metalink at once, because the endpoint may be on another LAN or at another port.
    pub(super) fn reconnect(&mut self, context: &mut StepContext<'_>) {
        self.forget_refusals();
        if self.held.is_some() {
            self.doubt = Doubt::Checking;
            self.send(context, RequestKind::Renew);
        } else if let Step::Resting { until } = &mut self.step {
            *until = context.now.mono;
        }
    }

    /// Resets both counts of consecutive refusals.
    fn forget_refusals(&mut self) {
        self.temporary_refusals = 0;
        self.remedy_attempts = 0;
    }

    /// Drops the metalink, because the endpoint gives up the MAC address of `context`.
    pub(super) fn abandon(&mut self, context: &mut StepContext<'_>) {
        if let Some(held) = &self.held {
            let kind = Kind::Release(Release { mli: held.mli });
            let release_frame = frames::request(context.gateway, context.mac, context.random.nonce(), &kind);
            self.abandoned = Some(Abandoned { release_frame, until: held.until });
        }
        self.end_after_move(context.now, context.out);
    }

    /// Ends the metalink if its lease has expired.
    pub(super) fn expire(&mut self, now: Now, timers: &RetryPolicy, random: &mut RandomSource, out: &mut Vec<Action>) {
        if self.held.as_ref().is_some_and(|held| held.until <= now.mono) {
            let pause = random.jittered(timers.first_retry);
            self.end_metalink(EndReason::LeaseEnded, now.mono + pause, out);
        }
    }

    /// Drops the metalink, because the endpoint has moved to another gateway or port.
    pub(super) fn end_after_move(&mut self, now: Now, out: &mut Vec<Action>) {
        self.end_metalink(EndReason::Moved, now.mono, out);
    }

    /// Ends the metalink. Unless the endpoint is leaving, it claims another at `next_claim`.
    fn end_metalink(&mut self, why: EndReason, next_claim: Duration, out: &mut Vec<Action>) {
        if let Some(held) = self.held.take() {
            out.push(Action::Tell(Event::Gone { held, why }));
        }
        self.doubt = Doubt::None;
        self.step = if self.is_leaving { Step::Over } else { Step::Resting { until: next_claim } };
    }

    /// Sends or repeats the request that is due. Returns `Silent` if it has been repeated too often.
    pub(super) fn tick(&mut self, context: &mut StepContext<'_>) -> GatewayState {
        let now = context.now.mono;
        match &mut self.step {
            Step::Resting { until } if *until <= now => self.request_next(context),
            Step::Requesting(_, request) if request.due <= now => {
                request.repeat(now, context.timers, context.random, context.out);

                // `Silent` makes the core look for the gateway again. A check gives up sooner, because a switch that
                // has forgotten the endpoint drops its renewals, so repeating them is of no use.
                let transmissions = request.transmissions;
                let limit = if self.is_checking() { CHECK_TRANSMISSIONS } else { MAX_TRANSMISSIONS };
                if transmissions > limit {
                    return GatewayState::Silent;
                }
            }
            _ => {}
        }
        GatewayState::Responsive
    }

    /// Sends the pending request again, because the gateway has a fresh attachment of the endpoint.
    pub(super) fn resend(&mut self, context: &mut StepContext<'_>) {
        if let Step::Requesting(kind, _) = self.step {
            // A gateway that had lost the attachment may have lost the metalink, too. `Overdue` stays, so that a
            // missing metalink is reported as expired, not as revoked.
            if self.doubt != Doubt::Overdue {
                self.doubt = Doubt::Reattached;
            }
            self.send(context, kind);
        }
    }

    /// Releases the metalink and stops.
    pub(super) fn leave(&mut self, context: &mut StepContext<'_>) {
        self.is_leaving = true;
        // A pending claim is finished first, because its answer names the metalink to release.
        if !self.is_claiming() {
            self.request_next(context);
        }
    }

    /// Sends the request that fits the connection's state, if there is one.
    fn request_next(&mut self, context: &mut StepContext<'_>) {
        match &self.held {
            None if self.is_leaving => self.step = Step::Over,
            None => self.send(context, RequestKind::Claim),
            Some(_) if self.is_leaving => self.send(context, RequestKind::Release),
            Some(held) if held.yields => self.step = Step::Resting { until: held.until },
            Some(_) => self.send(context, RequestKind::Renew),
        }
    }

    /// Sends a new request, which replaces a pending one.
    fn send(&mut self, context: &mut StepContext<'_>, kind: RequestKind) {
        let now = context.now.mono;
        // Only a claim is sent without a metalink, and it names no MLI.
        let mli = self.held.as_ref().map_or(0, |held| held.mli);
        let message = match kind {
            RequestKind::Claim => {
                let number = self.claim_numbers.choose_or_repeat(context.now.unix);
                let MetalinkRequest { metanet, rate, lease } = self.wanted;
                Kind::Connect(Connect { metanet, rate, lease, request: number })
            }
            RequestKind::Renew => {
                self.last_renewal = now;
                Kind::Renew(Renew { mli })
            }
            RequestKind::Release => Kind::Release(Release { mli }),
        };

        let max_interval = match (&self.held, kind) {
            (Some(held), RequestKind::Renew) => {
                (held.until.saturating_sub(now) / RENEWAL_RETRY_DIVISOR).max(MIN_REQUEST_INTERVAL)
            }
            _ => context.timers.max_retry,
        };

        let nonce = context.random.nonce();
        let frame = frames::request(context.gateway, context.mac, nonce, &message);
        let request = Request::send(nonce, frame, now, max_interval, context.timers, context.random, context.out);
        self.step = Step::Requesting(kind, request);
    }
}
