//! The order in which protocol routers get clients. `gateways.rs` and `pool.rs` sort the routers of a destination into
//! tiers, from this gateway's own observations.

use super::LocalState;
use crate::model::Registration;
use crate::observed::NOT_EXPIRED;

/// A destination uses the routers of the first tier that has any. So neither dampening nor a failed check takes its
/// last router away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    Serving,
    /// The router, or an operator, has asked that it gets no new clients.
    Draining,
    /// Suppressed for flapping.
    Suppressed,
    /// A router that answers no checks. The checks may be wrong, or its release may lack them.
    Unanswering,
}

impl Tier {
    /// In the order of their numbers.
    pub(super) const ALL: [Self; 4] = [Self::Serving, Self::Draining, Self::Suppressed, Self::Unanswering];

    /// The tier of a router. `None` for a router of this gateway whose keepalives have stopped.
    pub(super) fn of(local: &LocalState, registration: &Registration) -> Option<Self> {
        if local.is_dead(registration) {
            // Only the gateway that receives a router's keepalives knows for certain that they have stopped.
            let only_fails_checks = local.dead.get(&registration.key) == Some(&NOT_EXPIRED);
            let has_expired_here = registration.gateway == local.gateway && !only_fails_checks;
            if has_expired_here { None } else { Some(Self::Unanswering) }
        } else if local.dampened.contains(&registration.key) {
            Some(Self::Suppressed)
        } else if registration.draining.is_some() {
            Some(Self::Draining)
        } else {
            Some(Self::Serving)
        }
    }
}
