//! The steps by which a [`Lan`] notices that a metalink carries nothing, long before its lease ends.
//!
//! A *check* is an early renewal of the lease. One begins when sent packets stay without an answer, or when the port
//! changes. If the gateway does not answer it, the daemon is asked to make its router answer. If that fails, too, the
//! metalink is *silent*, and the daemon should use its tunnel. Each connection has an [`AnswerTimeout`] with the timers
//! for this.
//!
//! With [`Checks::Periodic`], the kernel moves the packets, and this process sees none of them. So checks are periodic,
//! and each one *samples*: the socket receives copies of the metalinks' frames until the first has come.
//!
//! A *connection* is the state for one requested metalink, and `n` is its index.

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
        self.sample_metalinks(false);
    }

    /// Begins or ends to receive copies of the frames that the kernel moves.
    fn sample_metalinks(&self, is_on: bool) {
        if let Some(interface) = self.port.interface()
            && let Err(error) = interface.sample_metalinks(is_on)
        {
            tracing::debug!(%error, "cannot change the packet filter");
        }
    }

    /// Advances the checks, and keeps the metalinks that are of use although no controller renews them.
    pub(super) fn advance_checks(&mut self, now: Duration) {
        for n in 0..self.answer_timeouts.len() {
            // A lease that yields to another claim is not renewed, so only a packet can answer its check.
            let is_unanswered = self.core.awaits_renewal(n) || self.held(n).is_some_and(|held| held.yields);
            let needs_probe = self.answer_timeouts[n].advance(now, is_unanswered);
            if needs_probe {
                self.should_probe = true;
            }

            // Only the gateway's controller renews leases, and its switch forwards without it. So a metalink that still
            // works outlasts its lease.
            if self.port.has_carrier() && !self.is_silent(n) {
                self.core.keep(now, n);
            }
        }
    }

    /// Begins a check of each metalink.
    pub(super) fn check_all(&mut self) {
        self.check(|_| true);
    }

    /// Begins the checks that are due.
    pub(super) fn check_due(&mut self, now: Duration) {
        self.check(|timeout| timeout.due().is_some_and(|due| due <= now));
    }

    /// Renews the metalinks for which `is_due` holds at the core's next tick, to learn whether the gateway answers.
    fn check(&mut self, is_due: impl Fn(&AnswerTimeout) -> bool) {
        let now = self.started.elapsed();
        let mut has_begun = false;
        for (n, timeout) in self.answer_timeouts.iter_mut().enumerate() {
            if is_due(timeout) {
                timeout.checked(now);
                self.core.check_one(now, n);
                has_begun = true;
            }
            if self.checks == Checks::Periodic {
                // No sent packet is seen that would schedule the next check.
                timeout.may_have_sent(now);
            }
        }

        if has_begun && self.checks == Checks::Periodic {
            self.sample_metalinks(true);
        }
    }

    /// Whether a connection should leave its metalink: the port has no carrier, or nothing answers. Never true
    /// without a tunnel, because the packets then have no other path.
    pub fn is_silent(&self, n: usize) -> bool {
        let could_leave = self.checks != Checks::WithoutTunnel && self.held(n).is_some();
        could_leave && (!self.port.has_carrier() || self.answer_timeouts[n].is_silent())
    }
}
