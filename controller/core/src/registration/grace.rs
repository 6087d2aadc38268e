//! The grace period of routers after an outage of the gateway's switch or controller.
//!
//! A router without answers doubles its pause between retries. So after an outage a live router may be silent for its
//! longest pause. Until then it keeps its clients, unless another router can take them, because the router may also
//! have failed during the outage. If it answers no checks either, it keeps only the clients that have no other router.

use std::collections::BTreeSet;
use std::time::Duration;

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
        let is_in_grace = !self.grace_left(now, view).is_zero();
        is_in_grace.then(|| self.sessions.unheard_since_outage()).into_iter().flatten()
    }

    /// Whether a router of this gateway has sent nothing since an outage.
    #[doc(hidden)]
    pub fn is_unheard(&self, key: &RegistrationKey) -> bool {
        !self.sessions.is_heard_since_outage(key)
    }

    fn grace_left(&self, now: Duration, view: &dyn RegistrationView) -> Duration {
        let expire = Duration::from_millis(view.config().timers.expire_after_ms.into());
        let listening = &self.sessions.reception_clock;
        (listening.outage_end() + expire + listening.last_outage()).saturating_sub(now)
    }

    /// Filters the routers that are due to expire: returns those without a grace period, or at its end.
    pub(super) fn without_grace_period(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        due: Vec<RegistrationKey>,
    ) -> Vec<RegistrationKey> {
        let left = self.grace_left(now.mono, view);
        let is_unheard =
            |key: &RegistrationKey| !self.sessions.is_heard_since_outage(key) && !self.sessions.has_lapsed(now, key);
        if left.is_zero() || !due.iter().any(is_unheard) {
            return due;
        }
        // Collected once, because all routers of a gateway may be due together.
        let served_here: BTreeSet<_> = self.sessions.heard_since_outage().flat_map(Destination::served_by).collect();
        let has_another = |destination: &Destination| {
            served_here.contains(destination) || view.is_served_elsewhere(*destination, self.gateway, &self.unreachable)
        };
        let is_needed = |key: &RegistrationKey| {
            let session = self.sessions.get(key);
            session.is_some_and(|session| !Destination::served_by(session.current()).iter().all(has_another))
        };
        let (spared, due): (Vec<_>, Vec<_>) = due.into_iter().partition(|key| is_unheard(key) && is_needed(key));
        for key in spared {
            self.sessions.set_deadline(&key, now.mono, left.min(GRACE_CHECK_INTERVAL));
        }
        due
    }
}
