//! State machine of one metalink: its requests, and the effects of their answers.

use std::time::Duration;

use dmux_wire::MacAddr;
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Connect, Connected, Kind, MetanetId, Notice, Offer, Refused, Release, Renew};

use super::request::{MAX_TRANSMISSIONS, RandomSource, Request};
use super::{Action, ActiveMetalink, EndReason, Event, MetalinkRequest, Now, RetryPolicy, frames};
use crate::retry_policy::{backed_off, printable};

/// Maximum accepted lease. A longer one is renewed earlier than the gateway requires.
const MAX_LEASE: Duration = Duration::from_secs(31 * 86_400);
/// The first renewal is due after lease / `RENEW_AFTER` (as in RFC 2131, §4.4.5), ...
const RENEW_AFTER: u32 = 2;
/// ... and an unanswered one is repeated at least every (remaining lease) / `RENEWALS`.
const RENEWALS: u32 = 12;
/// Minimum interval between renewals, regardless of leases and notices.
const PAUSE: Duration = Duration::from_millis(50);
/// Unanswered transmissions of a check after which the gateway counts as lost.
const CHECK_TRANSMISSIONS: u32 = 2;
/// Maximum wait for a metanet owner's decision before the request is repeated.
const MAX_PENDING: Duration = Duration::from_secs(60);
/// Maximum accepted `retry_after` of a refusal.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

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
}

/// A requested metalink.
#[derive(Debug)]
pub(super) struct Connection {
    wanted: MetalinkRequest,
    held: Option<ActiveMetalink>,
    step: Step,
    /// Number of the pending claim. Repetitions keep it until the gateway decides.
    claim: Option<u64>,
    /// Number of the last claim.
    last_claim: u64,
    /// Time at which the last renewal was first sent.
    renewed: Duration,
    /// Consecutive refusals.
    failures: u32,
    leaving: bool,
    doubt: Doubt,
}

impl Connection {
    pub(super) fn new(wanted: MetalinkRequest) -> Self {
        Self {
            wanted,
            held: None,
            step: Step::Resting { until: Duration::ZERO },
            claim: None,
            last_claim: 0,
            renewed: Duration::ZERO,
            failures: 0,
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
        if let (Some(held), Step::Resting { until }) = (&self.held, &mut self.step)
            && !self.leaving
            && !held.yields
        {
            *until = now.max(self.renewed + PAUSE).min(*until);
            self.doubt = Doubt::Checking;
        }
    }

    /// Whether packets wait for the outcome of a check.
    pub(super) fn is_checking(&self) -> bool {
        self.doubt == Doubt::Checking && self.held.is_some()
    }

    /// Ends the metalink if its lease has expired.
    pub(super) fn expire(&mut self, now: Now, timers: &RetryPolicy, dice: &mut RandomSource, out: &mut Vec<Action>) {
        if self.held.as_ref().is_some_and(|held| held.until <= now.mono) {
            let pause = dice.jittered(timers.first_retry);
            self.end_metalink(EndReason::LeaseEnded, now.mono + pause, out);
        }
    }

    /// Drops the metalink, because the endpoint has moved to another gateway.
    pub(super) fn moved(&mut self, now: Now, out: &mut Vec<Action>) {
        self.claim = None;
        self.end_metalink(EndReason::Moved, now.mono, out);
    }

    /// Ends the metalink. Unless the endpoint is leaving, it connects again, not before `again`.
    fn end_metalink(&mut self, why: EndReason, again: Duration, out: &mut Vec<Action>) {
        if let Some(held) = self.held.take() {
            out.push(Action::Tell(Event::Gone { held, why }));
            self.claim = None;
        }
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
            self.doubt = Doubt::Reattached;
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
                let number = self.claim_number(desk.now);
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

    /// Number of the pending claim: the time in µs, or the last number plus one if the clock did not advance.
    fn claim_number(&mut self, now: Now) -> u64 {
        let time = u64::try_from(now.unix.as_micros()).unwrap_or(u64::MAX);
        let next = time.max(self.last_claim.saturating_add(1));
        let number = *self.claim.get_or_insert(next);
        self.last_claim = self.last_claim.max(number);
        number
    }

    /// Handles the answer to the pending request. Other messages are ignored and leave it pending.
    pub(super) fn handle_answer(&mut self, desk: &mut StepContext<'_>, kind: &Kind) -> GatewayState {
        let Step::Asking(ask, request) = &self.step else { return GatewayState::Fine };
        let (ask, asked) = (*ask, request.first_sent);
        match (ask, kind) {
            (RequestKind::Connect | RequestKind::Renew, Kind::Connected(connected)) => {
                self.connected(desk, ask, asked, connected)
            }
            (RequestKind::Connect, Kind::Pending(pending)) => {
                let wish = Duration::from_millis(pending.retry_after_ms.into());
                let retry_after = wish.clamp(desk.timers.first_retry, MAX_PENDING);
                self.failures = 0;
                self.step = Step::Resting { until: desk.now.mono + retry_after };
                let event = Event::Pending { metanet: self.metanet(), retry_after };
                desk.out.push(Action::Tell(event));
                if self.leaving {
                    self.step = Step::Over;
                }
            }
            (RequestKind::Release, Kind::Released(_)) => {
                self.end_metalink(EndReason::Released, desk.now.mono, desk.out)
            }
            (_, Kind::Refused(refused)) => return self.refused(desk, ask, refused),
            _ => {}
        }
        GatewayState::Fine
    }

    fn connected(&mut self, desk: &mut StepContext<'_>, ask: RequestKind, asked: Duration, connected: &Connected) {
        let Connected { mli, metanet, rate, lease, yields, .. } = *connected;
        if metanet != self.metanet() {
            return;
        }
        // Counted from when the request was first sent, which was before the gateway computed the lease.
        let until = asked + Duration::from_millis(connected.lease_ms).min(MAX_LEASE);
        let held = ActiveMetalink { metanet, mli, rate, lease, until, yields };
        let old = self.held.replace(held);
        if ask == RequestKind::Connect {
            self.claim = None;
        }
        self.failures = 0;
        self.doubt = Doubt::None;
        let event = match old {
            Some(old) if old.mli != held.mli => {
                desk.out.push(Action::Tell(Event::Gone { held: old, why: EndReason::Revoked }));
                Event::Connected(held)
            }
            Some(old) if (old.rate, old.lease, old.yields) != (held.rate, held.lease, held.yields) => {
                Event::Adjusted(held)
            }
            Some(_) => Event::Renewed(held),
            None => Event::Connected(held),
        };
        desk.out.push(Action::Tell(event));
        let lease = held.until.saturating_sub(asked);
        let at = asked + desk.dice.jittered(lease / RENEW_AFTER);
        self.step = Step::Resting { until: at.max(desk.now.mono + PAUSE) };
        if self.leaving || held.yields {
            self.ask(desk);
        }
    }

    fn refused(&mut self, desk: &mut StepContext<'_>, ask: RequestKind, refused: &Refused) -> GatewayState {
        let now = desk.now.mono;
        let code = refused.code;
        if code == RefusalCode::NotAttached {
            return GatewayState::Unknown;
        }
        let doubt = std::mem::replace(&mut self.doubt, Doubt::None);
        if ask == RequestKind::Release || self.leaving {
            // The reason does not matter: the metalink ends with its lease at the latest.
            self.end_metalink(EndReason::Released, now, desk.out);
            return GatewayState::Fine;
        }
        if ask == RequestKind::Renew && code == RefusalCode::Yields {
            if let Some(held) = self.held.as_mut().filter(|held| !held.yields) {
                held.yields = true;
                desk.out.push(Action::Tell(Event::Adjusted(*held)));
            }
            self.ask(desk);
            return GatewayState::Fine;
        }
        let retry_after = self.retry_after(desk, code, refused.retry_after_ms);
        if ask == RequestKind::Renew && code == RefusalCode::NoSuchMetalink {
            // The pause keeps an endpoint from undoing an operator's removal at once.
            let pause = if doubt == Doubt::Reattached { PAUSE } else { retry_after };
            self.end_metalink(EndReason::Revoked, now + pause, desk.out);
            return GatewayState::Fine;
        }
        // Without a decision the claim may still have been granted, so the same claim is repeated.
        if ask == RequestKind::Connect && !matches!(code, RefusalCode::Busy | RefusalCode::ClusterUnavailable) {
            self.claim = None;
        }
        let fits = (code == RefusalCode::NoRoom).then_some(refused.fits);
        let (metanet, text) = (Some(self.metanet()), printable(&refused.text));
        desk.out.push(Action::Tell(Event::Refused { metanet, code, text, fits, retry_after }));
        self.step = Step::Resting { until: now + retry_after };
        GatewayState::Fine
    }

    /// Pause before the next request, not shorter than the gateway requires: earlier ones are refused too.
    fn retry_after(&mut self, desk: &mut StepContext<'_>, code: RefusalCode, asked_ms: u32) -> Duration {
        use RefusalCode as C;
        let asked = Duration::from_millis(asked_ms.into()).min(MAX_RETRY_AFTER);
        let passing = matches!(code, C::Busy | C::ClusterUnavailable | C::Limit | C::NotProgrammed);
        if passing {
            let pause = desk.dice.jittered(backed_off(desk.timers, self.failures));
            self.failures = self.failures.saturating_add(1);
            // Renewals continue even if the gateway is busy, because the lease still expires.
            let lease = self.held.as_ref().map(|held| held.until.saturating_sub(desk.now.mono) / RENEWALS);
            return pause.max(asked).min(lease.unwrap_or(desk.timers.refused_retry)).max(PAUSE);
        }
        self.failures = 0;
        if asked.is_zero() { desk.dice.jittered(desk.timers.refused_retry) } else { asked.max(desk.timers.first_retry) }
    }

    /// Handles a notice. It is only a hint, because it may be late or out of order: only the answer to a renewal
    /// counts. A lower rate applies at once, however.
    pub(super) fn handle_notice(&mut self, now: Now, notice: &Notice, out: &mut Vec<Action>) {
        let Some(held) = self.held.as_mut().filter(|held| held.mli == notice.mli) else { return };
        if notice.rate > 0 && notice.rate < held.rate {
            held.rate = notice.rate;
            out.push(Action::Tell(Event::Adjusted(*held)));
        }
        if !self.leaving && !held.yields {
            self.step = Step::Resting { until: now.mono.max(self.renewed + PAUSE) };
        }
    }
}
