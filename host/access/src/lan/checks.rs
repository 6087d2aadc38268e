//! The steps by which a [`Lan`] notices that a *metalink*, a leased link to the gateway, carries nothing any more, long
//! before its lease ends. `lan.rs` calls them after each wait.
//!
//! 1. When sent packets stay without an answer, or the port changes, a *check* begins: an early renewal of the lease.
//! 2. If the gateway does not answer that, the daemon that owns the `Lan` is asked for a *router probe*: a packet over
//!    the metalink that its router answers.
//! 3. If nothing comes back either, the metalink is *silent*, and the daemon should use its other path, a UDP *tunnel*.
//!
//! With [`Checks::Periodic`], the kernel moves the packets, and this process sees none of them. So checks are periodic,
//! and each one *samples*: the socket receives copies of the metalinks' frames until the first has come.
//!
//! A *connection* is the state for one requested metalink, and `n` is its index. Each has an [`AnswerTimeout`] with the
//! timers of these steps. `Lan::core` is the state machine that sends the renewals.

use std::time::Duration;

use super::{Checks, Lan};
use crate::answer_timeout::AnswerTimeout;

impl Lan {
    /// Records that a packet has arrived over the metalink of connection `n`.
    pub(super) fn on_metaframe(&mut self, n: usize) {
        if self.checks != Checks::Periodic {
            self.answer_timeouts[n].received();
            return;
        }

        // One frame must do for all connections, because a copy of each frame would undo the gain of the kernel's path.
        for timeout in &mut self.answer_timeouts {
            timeout.received();
        }
        self.set_sampling(false);
    }

    /// Begins or ends to receive copies of the frames that the kernel moves.
    fn set_sampling(&self, is_on: bool) {
        if let Some(interface) = self.port.interface()
            && let Err(error) = interface.sample_metalinks(is_on)
        {
            tracing::debug!(%error, "cannot change the packet filter");
        }
    }

    /// Advances the checks, and keeps the metalinks that are of use although no controller renews them.
    pub(super) fn advance_checks(&mut self, now: Duration) {
        for n in 0..self.answer_timeouts.len() {
            // A metalink yields when the gateway needs its capacity. It is not renewed then, so only a packet can
            // answer its check.
            let is_yielding = self.held(n).is_some_and(|held| held.yields);
            let is_unanswered = self.core.awaits_renewal(n) || is_yielding;
            let needs_probe = self.answer_timeouts[n].advance(now, is_unanswered);
            if needs_probe {
                self.needs_router_probe = true;
            }

            // Only the gateway's controller renews leases, and its switch forwards without it. So a metalink that still
            // works outlasts its lease.
            if self.port.has_carrier() && !self.is_silent(n) {
                self.core.extend_unanswered_lease(now, n);
            }
        }
    }

    /// Begins a check of each metalink.
    pub(super) fn begin_all_checks(&mut self) {
        self.begin_checks(|_| true);
    }

    /// Begins the checks that are due.
    pub(super) fn begin_due_checks(&mut self, now: Duration) {
        self.begin_checks(|timeout| timeout.next_check().is_some_and(|due| due <= now));
    }

    /// Renews the metalinks for which `is_due` holds at the core's next tick, to learn whether the gateway answers.
    fn begin_checks(&mut self, is_due: impl Fn(&AnswerTimeout) -> bool) {
        let now = self.started.elapsed();
        let mut has_begun = false;
        for (n, timeout) in self.answer_timeouts.iter_mut().enumerate() {
            if is_due(timeout) {
                timeout.begin_check(now);
                self.core.begin_check(now, n);
                has_begun = true;
            }
            if self.checks == Checks::Periodic {
                // In the other modes, the next sent packet schedules the next check.
                timeout.schedule_periodic_check(now);
            }
        }

        if has_begun && self.checks == Checks::Periodic {
            self.set_sampling(true);
        }
    }

    /// Whether a connection should leave its metalink: the port has no carrier, or nothing answers. Never true
    /// without a tunnel, because the packets then have no other path.
    pub fn is_silent(&self, n: usize) -> bool {
        let could_leave = self.checks != Checks::WithoutTunnel && self.held(n).is_some();
        could_leave && (!self.port.has_carrier() || self.answer_timeouts[n].is_silent())
    }
}
