//! The effects of the gateway's answers on a connection.

use std::time::Duration;

use dmux_host_base::retry_policy::{backed_off, printable};
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Connected, Kind, Notice, Refused};

use super::{Connection, Doubt, GatewayState, PAUSE, RENEWALS, RequestKind, Step, StepContext};
use crate::{Action, ActiveMetalink, EndReason, Event, Now};

/// Maximum accepted lease. A longer one is renewed earlier than the gateway requires.
const MAX_LEASE: Duration = Duration::from_secs(31 * 86_400);
/// The first renewal is due after lease / `RENEW_AFTER` (as in RFC 2131, §4.4.5), ...
const RENEW_AFTER: u32 = 2;
/// Maximum wait for a metanet owner's decision before the request is repeated.
const MAX_PENDING: Duration = Duration::from_secs(60);
/// Maximum accepted `retry_after` of a refusal.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
/// Consecutive refusals after which the endpoint no longer removes their cause by itself, and reports them.
const MAX_REMEDIES: u32 = 3;

impl Connection {
    /// Handles the answer to the pending request. Other messages are ignored and leave it pending.
    pub(crate) fn handle_answer(&mut self, desk: &mut StepContext<'_>, kind: &Kind) -> GatewayState {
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
    pub(crate) fn handle_notice(&mut self, now: Now, notice: &Notice, out: &mut Vec<Action>) {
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
