//! The deadlines of a router: retransmissions, keepalives, and the end of pauses.

use dmux_host_base::silence_reports::Silence;
use dmux_mechanisms::Verdict;
use dmux_wire::Now;

use super::{RouterCore, State};
use crate::{Action, Event};

/// Retransmissions of a signed registration before the exchange starts again.
const RESENDS: u32 = 2;

impl RouterCore {
    /// Sends what is due.
    pub(super) fn handle_deadline(&mut self, now: Now) -> Vec<Action> {
        match &mut self.state {
            State::Waiting { until, clock } => {
                let is_corrected = clock.as_mut().is_some_and(|clock| clock.is_corrected(now));
                if is_corrected || now.mono >= *until { self.send_first_registration(now) } else { Vec::new() }
            }
            State::Greeting { .. } => {
                self.failures = self.failures.saturating_add(1);
                self.send_first_registration(now)
            }
            State::Registering { bytes, sent, .. } if *sent <= RESENDS => {
                *sent += 1;
                let bytes = bytes.clone();
                self.unconfirmed = Some(now.mono + self.lifetime);
                let pause = self.pause();
                if let State::Registering { until, .. } = &mut self.state {
                    *until = now.mono + pause;
                }
                vec![Action::Send { to: self.config.registration, bytes }]
            }
            State::Registering { .. } => {
                self.failures = self.failures.saturating_add(1);
                self.send_first_registration(now)
            }
            State::Registered(session) => {
                self.gateway.woke(now.mono, session.next);
                if self.gateway.verdict(now.mono) == Verdict::Dead {
                    let mut actions = vec![Action::Tell(Event::Silence)];
                    actions.extend(self.send_first_registration(now));
                    self.silence = Silence::reported(now.mono);
                    return actions;
                }
                let keepalive = session.keepalive;
                session.challenged = false;
                let pause = self.jittered(keepalive);
                if let State::Registered(session) = &mut self.state {
                    session.next = now.mono + pause;
                }
                self.send_keepalive(now, Vec::new())
            }
            State::Leaving { until, .. } if now.mono >= *until => self.left(false),
            State::Leaving { resend, .. } => {
                *resend = now.mono + self.config.timers.first_retry;
                self.send_deregistration(now, Vec::new())
            }
            State::Idle | State::Suspended | State::Stopped => Vec::new(),
        }
    }
}
