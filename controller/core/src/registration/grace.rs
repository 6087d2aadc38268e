//! The grace period of routers after an outage of the gateway's switch or controller.
//!
//! A router without answers doubles its pause between retries. So after an outage a working router may send nothing for
//! up to its longest pause, and miss its deadline. But it may also have failed during the outage. The gateway cannot
//! tell which, so it calls such a router *unheard*, and decides by what is at stake:
//!
//! - If other working routers serve all its *destinations* (protocol and provider), its deadline holds as usual.
//! - Otherwise its deadline is put off, at most to the end of the grace period.
//!
//! [`Registrar::tick`] applies this before it handles the deadlines. The controller also asks for the unheard routers,
//! to judge them by its health checks.

use std::collections::BTreeSet;
use std::time::Duration;

use super::view::expiry_time;
use super::{LISTEN_EVERY, Now, Registrar, RegistrationView};
use crate::model::{Destination, RegistrationKey};

/// The longest pause between retries of a router that gets no answer (`max_retry` of `dmux_host`'s timers).
pub const MAX_ROUTER_PAUSE: Duration = Duration::from_secs(10);
/// Interval of checks whether another router can take the clients.
const GRACE_CHECK_INTERVAL: Duration = LISTEN_EVERY;

impl Registrar {
    /// The routers that have sent nothing since an outage, while their grace period lasts.
    #[doc(hidden)]
    pub fn unheard(&self, now: Duration, view: &dyn RegistrationView) -> impl Iterator<Item = RegistrationKey> {
        let is_over = self.grace_left(now, view).is_zero();
        let unheard = if is_over { None } else { Some(self.sessions.unheard_since_outage()) };
        unheard.into_iter().flatten()
    }

    /// Whether a router of this gateway has sent nothing since an outage.
    #[doc(hidden)]
    pub fn is_unheard(&self, key: &RegistrationKey) -> bool {
        !self.sessions.is_heard_since_outage(key)
    }

    /// The rest of the grace period. It lasts for an expiry time, plus the pause that routers may have backed off to.
    fn grace_left(&self, now: Duration, view: &dyn RegistrationView) -> Duration {
        let clock = &self.sessions.reception_clock;
        // Routers back off during an outage, so they may pause for as long as it has lasted, up to their longest pause.
        let possible_pause = clock.last_outage();
        let end = clock.outage_end() + expiry_time(view) + possible_pause;
        end.saturating_sub(now)
    }

    /// Returns those of the `due` routers whose deadline holds. The others get a later deadline.
    pub(super) fn apply_grace_period(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        due: Vec<RegistrationKey>,
    ) -> Vec<RegistrationKey> {
        let left = self.grace_left(now.mono, view);
        if left.is_zero() || !due.iter().any(|key| self.may_be_pausing(now, key)) {
            return due;
        }

        // Collected once, because all routers of a gateway may be due together.
        let served_here: BTreeSet<_> = self.sessions.heard_since_outage().flat_map(Destination::served_by).collect();
        let mut expiring = Vec::new();
        for key in due {
            if self.may_be_pausing(now, &key) && self.is_needed(view, &key, &served_here) {
                self.sessions.set_deadline(&key, now.mono, left.min(GRACE_CHECK_INTERVAL));
            } else {
                expiring.push(key);
            }
        }
        expiring
    }

    /// Whether the router may be overdue only because it pauses after the outage.
    fn may_be_pausing(&self, now: Now, key: &RegistrationKey) -> bool {
        self.is_unheard(key) && !self.sessions.has_expired_chain(now, key)
    }

    /// Whether one of the router's destinations has no other router. `served_here` are the destinations of the routers
    /// that this gateway has heard since the outage.
    fn is_needed(
        &self,
        view: &dyn RegistrationView,
        key: &RegistrationKey,
        served_here: &BTreeSet<Destination>,
    ) -> bool {
        let Some(session) = self.sessions.get(key) else { return false };
        Destination::served_by(session.latest_registration()).iter().any(|destination| {
            !served_here.contains(destination)
                && !view.is_served_elsewhere(*destination, self.gateway, &self.unreachable)
        })
    }
}
