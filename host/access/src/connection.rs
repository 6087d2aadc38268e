//! State machine of one metalink: its requests, and the effects of their answers.

mod answers;

use std::time::Duration;

use dmux_wire::MacAddr;
use dmux_wire::metalink::{Connect, Kind, MetanetId, Offer, Release, Renew};

use super::claim_numbers::ClaimNumbers;
use super::request::{MAX_TRANSMISSIONS, RandomSource, Request};
use super::{Action, ActiveMetalink, EndReason, Event, MetalinkRequest, Now, RetryPolicy, frames};

/// ... and an unanswered one is repeated at least every (remaining lease) / `RENEWALS`.
const RENEWALS: u32 = 12;
/// Minimum interval between renewals, regardless of leases and notices.
const PAUSE: Duration = Duration::from_millis(50);
/// Unanswered transmissions of a check after which the gateway counts as lost.
const CHECK_TRANSMISSIONS: u32 = 2;

/// Time for which a working metalink is kept after each step in which its renewal is unanswered.
const GRACE: Duration = Duration::from_secs(10);

/// Time, gateway and output of one step of a connection.
pub(super) struct StepContext<'a> {
    pub(super) now: Now,
    pub(super) timers: &'a RetryPolicy,
    pub(super) dice: &'a mut RandomSource,
    /// The gateway that requests go to.
    pub(super) gateway: &'a Offer,
    pub(super) mac: MacAddr,
    pub(super) out: &'a mut Vec<Action>,
}

/// State of a connection's gateway, as far as the connection has learned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GatewayState {
    /// The gateway answers.
    Fine,
    /// The gateway does not answer.
    Silent,
    /// The gateway has no attachment of this endpoint (`NotAttached`).
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Connect,
    Renew,
    Release,
}

#[derive(Debug)]
enum Step {
    /// Until the next request.
    Resting {
        until: Duration,
    },
    Asking(RequestKind, Request),
    /// No further requests.
    Over,
}

/// Signs since the last answer that the gateway has forgotten the metalink, as after a restore from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Doubt {
    None,
    /// Packets have stayed without an answer.
    Checking,
    /// The endpoint had to attach again.
    Reattached,
    /// The endpoint has kept the metalink beyond its lease.
    Overdue,
}

/// A metalink of the endpoint's previous MAC address, whose lease still holds capacity.
#[derive(Debug)]
struct Abandoned {
    /// The frame that releases it.
    release: Vec<u8>,
    until: Duration,
}

/// A requested metalink.
#[derive(Debug)]
pub(super) struct Connection {
    wanted: MetalinkRequest,
    held: Option<ActiveMetalink>,
    step: Step,
    claims: ClaimNumbers,
    abandoned: Option<Abandoned>,
    /// Time at which the last renewal was first sent.
    renewed: Duration,
    /// Consecutive refusals that will pass, for the back-off.
    failures: u32,
    /// Refusals whose cause the endpoint has tried to remove since its last metalink or its last report.
    remedies: u32,
    leaving: bool,
    doubt: Doubt,
}

impl Connection {
    pub(super) fn new(wanted: MetalinkRequest) -> Self {
        Self {
            wanted,
            held: None,
            step: Step::Resting { until: Duration::ZERO },
            claims: ClaimNumbers::default(),
            abandoned: None,
            renewed: Duration::ZERO,
            failures: 0,
            remedies: 0,
            leaving: false,
            doubt: Doubt::None,
        }
    }

    pub(super) fn metanet(&self) -> MetanetId {
        self.wanted.metanet
    }

    pub(super) fn held(&self) -> Option<&ActiveMetalink> {
        self.held.as_ref()
    }

    pub(super) fn is_over(&self) -> bool {
        matches!(self.step, Step::Over)
    }

    /// Whether the gateway may hold a metalink for this connection: an active one, or one that is being requested.
    pub(super) fn may_have_metalink(&self) -> bool {
        self.held.is_some() || matches!(self.step, Step::Asking(RequestKind::Connect, _))
    }

    /// Time of the next request or repetition.
    pub(super) fn due(&self) -> Option<Duration> {
        match &self.step {
            Step::Resting { until } => Some(*until),
            Step::Asking(_, request) => Some(request.due),
            Step::Over => None,
        }
    }

    /// Whether the pending request has this nonce.
    pub(super) fn awaits(&self, nonce: u64) -> bool {
        matches!(&self.step, Step::Asking(_, request) if request.nonce == nonce)
    }

    /// Time at which the pending request was first sent, if it had to be repeated.
    pub(super) fn unanswered(&self) -> Option<Duration> {
        match &self.step {
            Step::Asking(_, request) if request.sent > 1 => Some(request.first_sent),
            _ => None,
        }
    }

    /// Renews the metalink as soon as possible, because the gateway may have dropped it.
    pub(super) fn check(&mut self, now: Duration) {
        if self.leaving || self.held.is_none_or(|held| held.yields) {
            return;
        }

        if let Step::Resting { until } = &mut self.step {
            *until = now.max(self.renewed + PAUSE).min(*until);
        }
        if self.doubt == Doubt::None {
            self.doubt = Doubt::Checking;
        }
    }

    /// Whether packets wait for the outcome of a check.
    fn is_checking(&self) -> bool {
        matches!(self.doubt, Doubt::Checking | Doubt::Overdue) && self.held.is_some()
    }

    /// Whether the gateway owes the answer to a renewal or a check.
    pub(super) fn awaits_renewal(&self) -> bool {
        self.is_checking() || matches!(self.step, Step::Asking(RequestKind::Renew, _))
    }

    /// Keeps the metalink beyond its lease if its renewal is unanswered. Only a controller removes a metalink from the
    /// switch, and the switch accepts an MLI only from its owner, so this harms no other endpoint.
    pub(super) fn keep(&mut self, now: Duration) {
        let is_unanswered = self.awaits_renewal() && self.unanswered().is_some();
        let Some(held) = &mut self.held else { return };
        let ends_soon = (now..now + GRACE).contains(&held.until);
        if is_unanswered && ends_soon && !held.yields {
            held.until = now + GRACE;
            self.doubt = Doubt::Overdue;
        }
    }

    /// Asks at once, because the endpoint may be on another LAN or at another port.
    pub(super) fn reconnect(&mut self, desk: &mut StepContext<'_>) {
        self.failures = 0;
        self.remedies = 0;
        if self.held.is_some() {
            self.doubt = Doubt::Checking;
            self.send(desk, RequestKind::Renew);
        } else if let Step::Resting { until } = &mut self.step {
            *until = desk.now.mono;
        }
    }

    /// Drops the metalink, because the endpoint gives up the MAC address of `desk`.
    pub(super) fn abandon(&mut self, desk: &mut StepContext<'_>) {
        if let Some(held) = &self.held {
            let kind = Kind::Release(Release { mli: held.mli });
            let release = frames::request(desk.gateway, desk.mac, desk.dice.nonce(), &kind);
            self.abandoned = Some(Abandoned { release, until: held.until });
        }
        self.moved(desk.now, desk.out);
    }

    /// Ends the metalink if its lease has expired.
    pub(super) fn expire(&mut self, now: Now, timers: &RetryPolicy, dice: &mut RandomSource, out: &mut Vec<Action>) {
        if self.held.as_ref().is_some_and(|held| held.until <= now.mono) {
            let pause = dice.jittered(timers.first_retry);
            self.end_metalink(EndReason::LeaseEnded, now.mono + pause, out);
        }
    }

    /// Drops the metalink, because the endpoint has moved to another gateway or port.
    pub(super) fn moved(&mut self, now: Now, out: &mut Vec<Action>) {
        self.end_metalink(EndReason::Moved, now.mono, out);
    }

    /// Ends the metalink. Unless the endpoint is leaving, it connects again, not before `again`.
    fn end_metalink(&mut self, why: EndReason, again: Duration, out: &mut Vec<Action>) {
        if let Some(held) = self.held.take() {
            out.push(Action::Tell(Event::Gone { held, why }));
        }
        self.doubt = Doubt::None;
        self.step = if self.leaving { Step::Over } else { Step::Resting { until: again } };
    }

    /// Sends what is due, while attached or with an active metalink.
    pub(super) fn tick(&mut self, desk: &mut StepContext<'_>) -> GatewayState {
        let now = desk.now.mono;
        match &mut self.step {
            Step::Resting { until } if *until <= now => self.ask(desk),
            Step::Asking(_, request) if request.due <= now => {
                request.repeat(now, desk.timers, desk.dice, desk.out);
                // A switch that has forgotten the endpoint drops its renewals, so only a discovery gets an answer.
                if request.sent > MAX_TRANSMISSIONS || request.sent > CHECK_TRANSMISSIONS && self.is_checking() {
                    return GatewayState::Silent;
                }
            }
            _ => {}
        }
        GatewayState::Fine
    }

    /// Sends the pending request again, because the gateway has a fresh attachment of the endpoint.
    pub(super) fn resend(&mut self, desk: &mut StepContext<'_>) {
        if let Step::Asking(ask, _) = self.step {
            if self.doubt != Doubt::Overdue {
                self.doubt = Doubt::Reattached;
            }
            self.send(desk, ask);
        }
    }

    /// Releases the metalink and stops.
    pub(super) fn leave(&mut self, desk: &mut StepContext<'_>) {
        self.leaving = true;
        // A pending claim is finished first, because its answer names the metalink to release.
        if !matches!(self.step, Step::Asking(RequestKind::Connect, _)) {
            self.ask(desk);
        }
    }

    fn ask(&mut self, desk: &mut StepContext<'_>) {
        match (&self.held, self.leaving) {
            (None, true) => self.step = Step::Over,
            (Some(_), true) => self.send(desk, RequestKind::Release),
            (None, false) => self.send(desk, RequestKind::Connect),
            (Some(held), false) if held.yields => self.step = Step::Resting { until: held.until },
            (Some(_), false) => self.send(desk, RequestKind::Renew),
        }
    }

    fn send(&mut self, desk: &mut StepContext<'_>, ask: RequestKind) {
        let now = desk.now.mono;
        let mli = self.held.as_ref().map_or(0, |held| held.mli);
        let kind = match ask {
            RequestKind::Connect => {
                let number = self.claims.pending(desk.now.unix);
                let MetalinkRequest { metanet, rate, lease } = self.wanted;
                Kind::Connect(Connect { metanet, rate, lease, request: number })
            }
            RequestKind::Renew => {
                self.renewed = now;
                Kind::Renew(Renew { mli })
            }
            RequestKind::Release => Kind::Release(Release { mli }),
        };
        let at_most = match (&self.held, ask) {
            (Some(held), RequestKind::Renew) => (held.until.saturating_sub(now) / RENEWALS).max(PAUSE),
            _ => desk.timers.max_retry,
        };
        let nonce = desk.dice.nonce();
        let frame = frames::request(desk.gateway, desk.mac, nonce, &kind);
        let request = Request::send(nonce, frame, now, at_most, (desk.timers, desk.dice), desk.out);
        self.step = Step::Asking(ask, request);
    }
}
