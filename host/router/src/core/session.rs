//! An accepted registration, as the router sees it. `RouterCore` has one while it is registered.

use std::time::Duration;

use dmux_mechanisms::smoothed_rtt;
use dmux_wire::GatewayId;

/// The terms of an accepted registration, and the state of its keepalives.
#[derive(Debug, Clone, Copy)]
pub(super) struct Session {
    /// The gateway that has answered last.
    pub(super) gateway: GatewayId,
    /// Interval of keepalives.
    pub(super) keepalive: Duration,
    /// Time without keepalives after which the gateway removes the registration.
    pub(super) expires_after: Duration,
    /// Time of the next keepalive.
    pub(super) next_keepalive: Duration,
    /// Whether the last keepalive was challenged, and has been repeated with the cookie.
    pub(super) challenged: bool,
    /// Smoothed round-trip time of keepalives.
    pub(super) rtt: Option<Duration>,
    /// End of the suppression (flap dampening). Until then only the gateway that accepted the registration has it.
    pub(super) suppressed_until: Option<Duration>,
    /// Whether the gateway has accepted the registration without a quorum, so that it loses it with a restart.
    pub(super) is_provisional: bool,
}

impl Session {
    /// Updates the round-trip time after an answer. The first answer of another gateway does not count, because it may
    /// include a query to the other controllers. `is_from_new_gateway` marks such an answer.
    pub(super) fn measure(&mut self, sample: Duration, is_from_new_gateway: bool) {
        if is_from_new_gateway {
            self.rtt = None;
            return;
        }
        self.rtt = match self.rtt {
            Some(rtt) => Some(smoothed_rtt(rtt, sample)),
            None => Some(sample),
        };
    }

    /// The time for which the router is still suppressed; `None` if it is not.
    pub(super) fn remaining_suppression(&self, now: Duration) -> Option<Duration> {
        let until = self.suppressed_until?;
        if now < until { Some(until - now) } else { None }
    }

    /// Whether all gateways know the registration. A provisional or suppressed one is stored only by the gateway that
    /// has accepted it.
    pub(super) fn is_replicated(&self, now: Duration) -> bool {
        !self.is_provisional && self.remaining_suppression(now).is_none()
    }
}
