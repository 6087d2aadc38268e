//! The effects of the gateway's messages on a [`Connection`], the endpoint's state for one metalink. `core.rs` passes
//! them in.
//!
//! | message | after | effect |
//! | --- | --- | --- |
//! | `Connected` | a claim (`Connect`) or a renewal | the metalink has a new lease, and is renewed after half of it |
//! | `Pending` | a claim | the metanet's owner has not decided; the claim is repeated later |
//! | `Released` | a release | the metalink ends |
//! | `Refused` | any request | depends on the code; mostly the request is repeated after a pause |
//! | `Notice` | no request | the metalink is renewed at once, to learn what has changed |
//!
//! A *metalink* is a leased link with a reserved rate to a *metanet*, a virtual network. Its number is its *MLI*.
//! A metalink that *yields* makes room for a long-term claim: it lasts until its lease ends, but is not renewed.
//!
//! The handlers schedule the next request by setting the connection's [`Step`] to `Resting` until that time.

use std::time::Duration;

use dmux_host_base::retry_policy::{backed_off, printable};
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Connected, Kind, Notice, Refused};

use super::{
    Connection, Doubt, GatewayState, MIN_REQUEST_INTERVAL, RENEWAL_RETRY_DIVISOR, RequestKind, Step, StepContext,
};
use crate::{Action, ActiveMetalink, EndReason, Event, Now};

/// Maximum accepted lease. A longer one is renewed earlier than the gateway requires.
const MAX_LEASE: Duration = Duration::from_secs(31 * 86_400);
/// The lease divided by this is the time until its renewal is due (as in RFC 2131, §4.4.5).
const FIRST_RENEWAL_DIVISOR: u32 = 2;
/// Maximum wait for a metanet owner's decision before the request is repeated.
const MAX_PENDING: Duration = Duration::from_secs(60);
/// Maximum accepted `retry_after` of a refusal.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
/// Consecutive refusals after which the endpoint no longer removes their cause by itself, and reports them.
const MAX_REMEDY_ATTEMPTS: u32 = 3;

impl Connection {
    /// Handles the answer to the pending request. Other messages are ignored and leave it pending.
    pub(crate) fn handle_answer(&mut self, context: &mut StepContext<'_>, kind: &Kind) -> GatewayState {
        let Step::Requesting(requested, request) = &self.step else { return GatewayState::Responsive };
        let requested = *requested;
        let first_sent = request.first_sent;

        match (requested, kind) {
            (RequestKind::Claim | RequestKind::Renew, Kind::Connected(connected)) => {
                self.on_connected(context, first_sent, connected);
            }
            (RequestKind::Claim, Kind::Pending(pending)) => self.on_pending(context, pending.retry_after_ms),
            (RequestKind::Release, Kind::Released(_)) => {
                self.end_metalink(EndReason::Released, context.now.mono, context.out);
            }
            // The request stays pending, and is sent again after the next attachment.
            (_, Kind::Refused(refused)) if refused.code == RefusalCode::NotAttached => {
                return GatewayState::NotAttached;
            }
            (_, Kind::Refused(refused)) => self.on_refused(context, requested, refused),
            _ => {}
        }
        GatewayState::Responsive
    }

    /// Adopts a granted or renewed metalink. `first_sent` is the time of the request.
    fn on_connected(&mut self, context: &mut StepContext<'_>, first_sent: Duration, connected: &Connected) {
        let Connected { mli, metanet, rate, lease, yields, .. } = *connected;
        if metanet != self.metanet() {
            return;
        }

        // The lease counts from the request, which was sent before the gateway computed it. So it ends here first.
        let lease_time = Duration::from_millis(connected.lease_ms).min(MAX_LEASE);
        let held = ActiveMetalink { metanet, mli, rate, lease, until: first_sent + lease_time, yields };
        let old = self.held.replace(held);
        report_grant(context, old, held);

        self.claim_numbers.granted(connected.request);
        self.abandoned = None;
        self.forget_refusals();
        self.doubt = Doubt::None;

        let renewal_due = first_sent + context.random.jittered(lease_time / FIRST_RENEWAL_DIVISOR);
        self.step = Step::Resting { until: renewal_due.max(context.now.mono + MIN_REQUEST_INTERVAL) };
        // Such a metalink is not renewed: it is released, or kept until its lease ends.
        if self.is_leaving || held.yields {
            self.request_next(context);
        }
    }

    /// Waits for the decision of the metanet's owner.
    fn on_pending(&mut self, context: &mut StepContext<'_>, retry_after_ms: u32) {
        let retry_after = Duration::from_millis(retry_after_ms.into()).clamp(context.timers.first_retry, MAX_PENDING);
        self.forget_refusals();
        self.step = if self.is_leaving { Step::Over } else { Step::Resting { until: context.now.mono + retry_after } };
        context.report(Event::Pending { metanet: self.metanet(), retry_after });
    }

    fn on_refused(&mut self, context: &mut StepContext<'_>, requested: RequestKind, refused: &Refused) {
        let doubt = std::mem::replace(&mut self.doubt, Doubt::None);
        if requested == RequestKind::Release || self.is_leaving {
            // The reason does not matter: the metalink ends with its lease at the latest.
            self.end_metalink(EndReason::Released, context.now.mono, context.out);
            return;
        }

        match (requested, refused.code) {
            (RequestKind::Renew, RefusalCode::Yields) => self.start_yielding(context),
            (RequestKind::Renew, RefusalCode::NoSuchMetalink) => self.on_metalink_missing(context, refused, doubt),
            // These are no decisions. The claim may still have been granted, so it is repeated with the same number.
            (RequestKind::Claim, RefusalCode::Busy | RefusalCode::ClusterUnavailable) => {
                self.report_and_retry(context, refused);
            }
            (RequestKind::Claim, _) => {
                self.claim_numbers.refused();
                match self.try_remedy(context, refused) {
                    Some(pause) => self.step = Step::Resting { until: context.now.mono + pause },
                    None => self.report_and_retry(context, refused),
                }
            }
            _ => self.report_and_retry(context, refused),
        }
    }

    /// Keeps the metalink until its lease ends, without further renewals.
    fn start_yielding(&mut self, context: &mut StepContext<'_>) {
        if let Some(held) = &mut self.held
            && !held.yields
        {
            held.yields = true;
            context.report(Event::Adjusted(*held));
        }
        self.request_next(context);
    }

    /// Ends a metalink that the gateway no longer has. `doubt` holds the earlier signs that it has only forgotten it.
    fn on_metalink_missing(&mut self, context: &mut StepContext<'_>, refused: &Refused, doubt: Doubt) {
        let retry_after = self.back_off(context, refused);
        // Without such signs, an operator has removed the metalink, and the pause keeps the endpoint from undoing that
        // at once.
        let pause = if doubt == Doubt::None { retry_after } else { MIN_REQUEST_INTERVAL };
        let why = if doubt == Doubt::Overdue { EndReason::LeaseEnded } else { EndReason::Revoked };
        self.end_metalink(why, context.now.mono + pause, context.out);
    }

    /// Reports a refusal, and schedules the next request.
    fn report_and_retry(&mut self, context: &mut StepContext<'_>, refused: &Refused) {
        let retry_after = self.back_off(context, refused);
        context.report(Event::Refused {
            metanet: Some(self.metanet()),
            code: refused.code,
            text: printable(&refused.text),
            fits: if refused.code == RefusalCode::NoRoom { Some(refused.fits) } else { None },
            retry_after,
        });
        self.step = Step::Resting { until: context.now.mono + retry_after };
    }

    /// Removes the cause of a refused claim, if that lies in the endpoint's own past. Returns the pause before the next
    /// claim.
    fn try_remedy(&mut self, context: &mut StepContext<'_>, refused: &Refused) -> Option<Duration> {
        if self.remedy_attempts >= MAX_REMEDY_ATTEMPTS {
            return None;
        }

        let pause = match (refused.code, &self.abandoned) {
            (RefusalCode::Replayed, _) => {
                // With this code, `fits` is the lowest number of a claim that the gateway accepts.
                self.claim_numbers.skip_to(refused.fits);
                MIN_REQUEST_INTERVAL
            }
            // The metalink of the endpoint's previous MAC address holds capacity. It is released only now that the
            // capacity is needed, because another host may use the old NIC by now.
            (RefusalCode::NoRoom, Some(abandoned)) if context.now.mono < abandoned.until => {
                context.out.push(Action::Send(abandoned.release_frame.clone()));
                context.timers.first_retry
            }
            _ => return None,
        };
        self.remedy_attempts += 1;
        Some(pause)
    }

    /// Counts a refusal, and returns the pause before the next request. The gateway may demand a pause, and refuses
    /// earlier requests, too.
    fn back_off(&mut self, context: &mut StepContext<'_>, refused: &Refused) -> Duration {
        let timers = context.timers;
        let demanded = Duration::from_millis(refused.retry_after_ms.into()).min(MAX_RETRY_AFTER);
        let is_temporary = matches!(
            refused.code,
            RefusalCode::Busy | RefusalCode::ClusterUnavailable | RefusalCode::Limit | RefusalCode::NotProgrammed
        );
        if !is_temporary {
            self.forget_refusals();
            if demanded.is_zero() {
                return context.random.jittered(timers.refused_retry);
            }
            return demanded.max(timers.first_retry);
        }

        let backoff = context.random.jittered(backed_off(timers, self.temporary_refusals));
        self.temporary_refusals = self.temporary_refusals.saturating_add(1);
        // Renewals continue even if the gateway is busy, because the lease still expires.
        let longest = match &self.held {
            Some(held) => held.until.saturating_sub(context.now.mono) / RENEWAL_RETRY_DIVISOR,
            None => timers.refused_retry,
        };
        backoff.max(demanded).min(longest).max(MIN_REQUEST_INTERVAL)
    }

    /// Handles a notice. It is only a hint, because it may be late or out of order: only the answer to a renewal
    /// counts. A lower rate applies at once, however.
    pub(crate) fn handle_notice(&mut self, now: Now, notice: &Notice, out: &mut Vec<Action>) {
        let Some(held) = self.held.as_mut().filter(|held| held.mli == notice.mli) else { return };
        if notice.rate > 0 && notice.rate < held.rate {
            held.rate = notice.rate;
            out.push(Action::Tell(Event::Adjusted(*held)));
        }

        // The notice explains why packets stay without an answer, so they are no sign of a forgotten metalink.
        if self.doubt == Doubt::Checking {
            self.doubt = Doubt::None;
        }
        if !self.is_leaving && !held.yields {
            self.step = Step::Resting { until: now.mono.max(self.last_renewal + MIN_REQUEST_INTERVAL) };
        }
    }
}

/// Reports what a grant or a renewal has changed. `old` is the metalink before it.
fn report_grant(context: &mut StepContext<'_>, old: Option<ActiveMetalink>, new: ActiveMetalink) {
    let Some(old) = old else {
        context.report(Event::Connected(new));
        return;
    };

    let has_other_terms = old.rate != new.rate || old.lease != new.lease || old.yields != new.yields;
    if old.mli != new.mli {
        context.report(Event::Gone { held: old, why: EndReason::Revoked });
        context.report(Event::Connected(new));
    } else if has_other_terms {
        context.report(Event::Adjusted(new));
    } else {
        context.report(Event::Renewed(new));
    }
}
