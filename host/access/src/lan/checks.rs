//! Checks whether the metalinks still carry packets.

use std::time::Duration;

use super::{Checks, Lan};
use crate::answer_timeout::AnswerTimeout;

impl Lan {
    /// Records a metaframe of a connection.
    pub(super) fn on_metaframe(&mut self, n: usize) {
        if self.checks != Checks::Periodic {
            self.answers[n].received();
            return;
        }

        // One frame must do for all connections, because a copy of each frame would undo the gain of the kernel's path.
        self.answers.iter_mut().for_each(AnswerTimeout::received);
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
    pub(super) fn follow_checks(&mut self, now: Duration) {
        for n in 0..self.answers.len() {
            // A yielding lease is not renewed, so only a packet can answer its check.
            let is_unanswered = self.core.awaits_renewal(n) || self.held(n).is_some_and(|held| held.yields);
            self.should_probe |= self.answers[n].advance(now, is_unanswered);
            if self.port.has_carrier() && !self.is_silent(n) {
                self.core.keep(now, n);
            }
        }
    }

    /// Renews the metalinks for which `is_due` holds at the next tick, to learn whether the gateway answers.
    pub(super) fn check(&mut self, is_due: impl Fn(&AnswerTimeout) -> bool) {
        let now = self.started.elapsed();
        let mut has_begun = false;
        for (n, answers) in self.answers.iter_mut().enumerate() {
            if is_due(answers) {
                answers.checked(now);
                self.core.check_one(now, n);
                has_begun = true;
            }
            if self.checks == Checks::Periodic {
                answers.may_have_sent(now);
            }
        }

        if has_begun && self.checks == Checks::Periodic {
            self.sample_metalinks(true);
        }
    }

    /// Whether a connection should leave its metalink: the port has no carrier, or nothing answers.
    pub fn is_silent(&self, n: usize) -> bool {
        let could_leave = self.checks != Checks::WithoutTunnel && self.held(n).is_some();
        could_leave && (!self.port.has_carrier() || self.answers[n].is_silent())
    }
}
