//! State machine of one metalink: its requests, and the effects of their answers.

use std::time::Duration;

use dmux_host_base::retry_policy::{backed_off, printable};
use dmux_wire::MacAddr;
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Connect, Connected, Kind, MetanetId, Notice, Offer, Refused, Release, Renew};

use super::claim_numbers::ClaimNumbers;
use super::request::{MAX_TRANSMISSIONS, RandomSource, Request};
use super::{Action, ActiveMetalink, EndReason, Event, MetalinkRequest, Now, RetryPolicy, frames};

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

/// Time for which a working metalink is kept after each step in which its renewal is unanswered.
const GRACE: Duration = Duration::from_secs(10);
/// Consecutive refusals after which the endpoint no longer removes their cause by itself, and reports them.
const MAX_REMEDIES: u32 = 3;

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

    /// Handles the answer to the pending request. Other messages are ignored and leave it pending.
    pub(super) fn handle_answer(&mut self, desk: &mut StepContext<'_>, kind: &Kind) -> GatewayState {
        let Step::Asking(ask, request) = &self.step else { return GatewayState::Fine };
        let (ask, asked) = (*ask, request.first_sent);
        match (ask, kind) {
            (RequestKind::Connect | RequestKind::Renew, Kind::Connected(connected)) => {
                self.connected(desk, asked, connected)
            }
            (RequestKind::Connect, Kind::Pending(pending)) => {
                let wish = Duration::from_millis(pending.retry_after_ms.into());
                let retry_after = wish.clamp(desk.timers.first_retry, MAX_PENDING);
                self.failures = 0;
                self.remedies = 0;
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

    fn connected(&mut self, desk: &mut StepContext<'_>, asked: Duration, connected: &Connected) {
        let Connected { mli, metanet, rate, lease, yields, .. } = *connected;
        if metanet != self.metanet() {
            return;
        }
        // Counted from when the request was first sent, which was before the gateway computed the lease.
        let until = asked + Duration::from_millis(connected.lease_ms).min(MAX_LEASE);
        let held = ActiveMetalink { metanet, mli, rate, lease, until, yields };
        let old = self.held.replace(held);
        self.claims.granted(connected.request);
        self.abandoned = None;
        self.failures = 0;
        self.remedies = 0;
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

        // Without a decision the claim may still have been granted, so the same claim is repeated.
        if ask == RequestKind::Connect && !matches!(code, RefusalCode::Busy | RefusalCode::ClusterUnavailable) {
            self.claims.refused();
            if let Some(pause) = self.remedy(desk, refused) {
                self.step = Step::Resting { until: now + pause };
                return GatewayState::Fine;
            }
        }

        let retry_after = self.retry_after(desk, code, refused.retry_after_ms);
        if ask == RequestKind::Renew && code == RefusalCode::NoSuchMetalink {
            // The pause keeps an endpoint from undoing an operator's removal at once.
            let pause = if doubt == Doubt::None { retry_after } else { PAUSE };
            let why = if doubt == Doubt::Overdue { EndReason::LeaseEnded } else { EndReason::Revoked };
            self.end_metalink(why, now + pause, desk.out);
            return GatewayState::Fine;
        }

        let fits = (code == RefusalCode::NoRoom).then_some(refused.fits);
        let (metanet, text) = (Some(self.metanet()), printable(&refused.text));
        desk.out.push(Action::Tell(Event::Refused { metanet, code, text, fits, retry_after }));
        self.step = Step::Resting { until: now + retry_after };
        GatewayState::Fine
    }

    /// Removes the cause of a refused claim, if that lies in the endpoint's own past. Returns the pause before the next
    /// claim.
    fn remedy(&mut self, desk: &mut StepContext<'_>, refused: &Refused) -> Option<Duration> {
        if self.remedies >= MAX_REMEDIES {
            return None;
        }

        let pause = match (refused.code, &self.abandoned) {
            (RefusalCode::Replayed, _) => {
                // With this code, `fits` is the lowest number of a claim that the gateway accepts.
                self.claims.skip_to(refused.fits);
                PAUSE
            }
            // Only if the capacity is needed, because another host may use the old adapter by now.
            (RefusalCode::NoRoom, Some(abandoned)) if desk.now.mono < abandoned.until => {
                desk.out.push(Action::Send(abandoned.release.clone()));
                desk.timers.first_retry
            }
            _ => return None,
        };
        self.remedies += 1;
        Some(pause)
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
        self.remedies = 0;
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
        // The notice explains why packets stay without an answer.
        if self.doubt == Doubt::Checking {
            self.doubt = Doubt::None;
        }
        if !self.leaving && !held.yields {
            self.step = Step::Resting { until: now.mono.max(self.renewed + PAUSE) };
        }
    }
}
