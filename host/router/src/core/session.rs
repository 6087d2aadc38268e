//! An accepted registration, as the router sees it.

use std::time::Duration;

use dmux_mechanisms::smoothed_rtt;
use dmux_wire::GatewayId;

#[derive(Debug, Clone, Copy)]
pub(super) struct Session {
    pub(super) gateway: GatewayId,
    pub(super) keepalive: Duration,
    pub(super) expires_after: Duration,
    /// Time of the next keepalive.
    pub(super) next: Duration,
    /// The last keepalive was already answered with a cookie.
    pub(super) challenged: bool,
    /// Smoothed round-trip time of keepalives.
    pub(super) rtt: Option<Duration>,
    /// End of the suppression (flap dampening). Until then only the gateway that accepted the registration has it.
    pub(super) held: Option<Duration>,
    /// The gateway has accepted the registration without a quorum, and loses it with a restart.
    pub(super) is_provisional: bool,
}

impl Session {
    /// Updates the round-trip time after an answer. The first answer of another gateway does not count, because it may
    /// include a query to the other controllers.
    pub(super) fn measure(&mut self, sample: Duration, moved: bool) {
        self.rtt = match self.rtt {
            _ if moved => None,
            Some(rtt) => Some(smoothed_rtt(rtt, sample)),
            None => Some(sample),
        };
    }
}
