//! Ranks protocol routers by their health, as this gateway sees it. Each rank is a [`Tier`].
//!
//! `gateways.rs` and `pool.rs` give the clients of a protocol to the routers of the best tier that has any. A router
//! shows that it is alive in two ways: it sends *keepalives* to the gateway at which it is registered, and it answers
//! *checks*, which other gateways send it too. Only expired keepalives exclude a router altogether. All other doubts
//! lower its tier, so that a wrong doubt never takes the last router of a protocol away.

use super::LocalState;
use crate::model::Registration;
use crate::observed::NOT_EXPIRED;

/// The health of a router, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    /// Nothing speaks against the router.
    Serving,
    /// The router, or an operator, has asked that it gets no new clients.
    Draining,
    /// The router has left or changed too often, and is suppressed for a while (RFC 2439).
    Suppressed,
    /// The router answers no checks, or its keepalives are late. The checks may be wrong, or its release may lack them.
    Unanswering,
}

impl Tier {
    /// In the order of their numbers.
    pub(super) const ALL: [Self; 4] = [Self::Serving, Self::Draining, Self::Suppressed, Self::Unanswering];

    /// The tier of a router. `None` for a router of this gateway whose keepalives have stopped.
    pub(super) fn of(local: &LocalState, registration: &Registration) -> Option<Self> {
        let misses_keepalives_or_checks = local.is_dead(registration);
        if misses_keepalives_or_checks {
            // Only the gateway that receives a router's keepalives knows for certain that they have stopped. It marks
            // a mere doubt with `NOT_EXPIRED`.
            let is_only_suspected = local.dead.get(&registration.key) == Some(&NOT_EXPIRED);
            let has_expired_here = registration.gateway == local.gateway && !is_only_suspected;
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
