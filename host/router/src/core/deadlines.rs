//! What a [`RouterCore`] does when the deadline of its state has passed: retransmissions, keepalives, and the end of
//! pauses. [`RouterCore::tick`] calls it.
//!
//! A registration begins with an unsigned request, the *greeting*. The gateway's *challenge* to it has a cookie, which
//! the signed registration repeats. Keepalives and deregistrations begin with an empty cookie.

use dmux_host_base::silence_reports::Silence;
use dmux_mechanisms::Verdict;
use dmux_wire::Now;

use super::session::Session;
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
                if is_corrected || now.mono >= *until { self.send_greeting(now) } else { Vec::new() }
            }

            // A registration has got no answer.
            State::Registering { bytes, sent, .. } if *sent <= RESENDS => {
                *sent += 1;
                let bytes = bytes.clone();
                self.resend_registration(now, bytes)
            }
            State::Greeting { .. } | State::Registering { .. } => {
                self.failures = self.failures.saturating_add(1);
                self.send_greeting(now)
            }

            State::Registered(session) => {
                let session = *session;
                self.on_keepalive_due(now, session)
            }

            // A deregistration has got no answer.
            State::Leaving { until, .. } if now.mono >= *until => {
                let confirmed = false;
                self.finish_leaving(confirmed)
            }
            State::Leaving { resend, .. } => {
                *resend = now.mono + self.config.timers.first_retry;
                self.send_deregistration(now, Vec::new())
            }
            State::Idle | State::Suspended | State::Stopped => Vec::new(),
        }
    }

    /// Sends the datagram of the signed registration again.
    fn resend_registration(&mut self, now: Now, bytes: Vec<u8>) -> Vec<Action> {
        // A gateway may accept this copy, and its answer may be lost.
        self.unconfirmed_until = Some(now.mono + self.lifetime);

        let pause = self.retry_pause();
        if let State::Registering { until, .. } = &mut self.state {
            *until = now.mono + pause;
        }
        vec![Action::Send { to: self.config.registration, bytes }]
    }

    /// Sends the next keepalive, or registers again if no gateway has answered for the lifetime of the registration.
    fn on_keepalive_due(&mut self, now: Now, mut session: Session) -> Vec<Action> {
        // The time by which this process is late must not count against the gateway.
        self.liveness.woke(now.mono, session.next_keepalive);
        if self.liveness.verdict(now.mono) == Verdict::Dead {
            let mut actions = vec![Action::Tell(Event::Silence)];
            actions.extend(self.send_greeting(now));
            // The silence has just been reported, so the new registration must not report it again at once.
            self.silence = Silence::reported(now.mono);
            return actions;
        }

        session.challenged = false;
        session.next_keepalive = now.mono + self.jittered(session.keepalive);
        self.state = State::Registered(session);
        self.send_keepalive(now, Vec::new())
    }
}
