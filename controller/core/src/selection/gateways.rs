//! Step 1 of selection: the gateways that serve a destination, which is a pair of protocol and provider.
//!
//! Each protocol router is registered at one gateway. [`choose_gateways`] picks the gateway whose routers get this
//! gateway's clients, and then runs again without that one to find the *backup*. The criteria are, in this order:
//!
//! | criterion | rule |
//! | --- | --- |
//! | expiry | a router of this gateway whose keepalives have stopped never counts |
//! | health of the routers | only those of the best [`Tier`] that any gateway has count |
//! | reachability | a gateway that answers no probes is chosen only if no other has a router that counts |
//! | distance | the closest gateway by the protocol's [`Policy`], but the previous one if it is nearly as close |
//! | ties | the lowest gateway id |
//!
//! The tiers are: serving, draining (keeps its clients, and gets no new ones), suppressed for flapping, and
//! answering no checks. A backup needs a router of the first two.

use dmux_wire::GatewayId;

use super::distance::{is_markedly_closer, jitter_allowance_us};
use super::tier::Tier;
use super::{Distance, Distances, LocalState, SelectionState};
use crate::model::{Destination, Model, Policy, Registered};

/// The gateways that serve a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The chosen gateway: the closest one of those in `pool`.
    pub gateway: GatewayId,
    /// The gateway does not answer, and no answering gateway has a live router.
    pub suspect: bool,
    /// All gateways with routers that share the clients, by id. Only [`Policy::Weighted`] has more than one.
    pub pool: Vec<GatewayId>,
}

/// Rank of a gateway under a policy; the lowest is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The distance that the policy compares.
    distance: Distance,
    /// The distance to the gateway itself. It decides while `distance` is unknown.
    to_gateway: Distance,
    gateway: GatewayId,
}

/// Inputs for the choice of one destination's gateways.
#[derive(Clone, Copy)]
struct Chooser<'a> {
    model: &'a Model,
    local: &'a LocalState,
    distances: &'a Distances,
    destination: Destination,
    /// A gateway to exclude.
    except: Option<GatewayId>,
    /// The worst tier whose routers count.
    worst_tier: Tier,
}

/// Step 1 of selection: chooses the gateways that serve a destination, and those that take over if they fail. `None`
/// without a live router.
pub fn choose_gateways(
    model: &Model,
    local: &LocalState,
    distances: &Distances,
    destination: Destination,
    previous: Option<&SelectionState>,
) -> Option<(Choice, Option<Choice>)> {
    let chooser = Chooser { model, local, distances, destination, except: None, worst_tier: Tier::Serving };
    let choice = chooser.choose_up_to(Tier::Unanswering, previous.map(|chosen| &chosen.choice))?;

    let without_chosen = Chooser { except: Some(choice.gateway), ..chooser };
    let backup = without_chosen.choose_up_to(Tier::Draining, previous.and_then(|chosen| chosen.backup.as_ref()));
    Some((choice, backup))
}

impl Chooser<'_> {
    /// Chooses among the routers of the first tier that has any, down to the tier `last`.
    fn choose_up_to(self, last: Tier, previous: Option<&Choice>) -> Option<Choice> {
        Tier::ALL
            .into_iter()
            .filter(|tier| *tier <= last)
            .find_map(|tier| Self { worst_tier: tier, ..self }.choose(previous))
    }

    /// Whether a router is in one of the tiers that count.
    fn is_in_counted_tier(self, registered: &Registered) -> bool {
        Tier::of(self.local, &registered.registration).is_some_and(|tier| tier <= self.worst_tier)
    }

    /// Chooses among the gateways with a router that counts.
    fn choose(self, previous: Option<&Choice>) -> Option<Choice> {
        let config = self.model.config().protocol(self.destination.protocol);
        let Rank { gateway, to_gateway, .. } = self.closest(config.policy, previous.map(|choice| choice.gateway))?;
        let pool = match config.policy {
            Policy::Closest | Policy::ClosestRouter => vec![gateway],
            Policy::Weighted => self.gateways_within_margin(gateway, u64::from(config.margin_ms) * 1_000, previous),
        };
        Some(Choice { gateway, suspect: matches!(to_gateway, Distance::Suspect(_)), pool })
    }

    /// The gateway with the lowest rank, or the `previous` one if that is nearly as close.
    fn closest(self, policy: Policy, previous: Option<GatewayId>) -> Option<Rank> {
        let mut best: Option<Rank> = None;
        let mut of_previous: Option<Rank> = None;
        for gateway in self.gateways() {
            let to_gateway = self.distances.to(gateway);
            let is_previous = previous == Some(gateway);

            // Where only the gateway's distance counts, one that cannot win needs no search for a router, which may be
            // slow.
            let by_gateway = Rank { distance: to_gateway, to_gateway, gateway };
            let cannot_win = policy != Policy::ClosestRouter && best.is_some_and(|best| best <= by_gateway);
            if cannot_win && !is_previous {
                continue;
            }

            let Some(distance) = self.compared_distance(policy, gateway, to_gateway) else { continue };
            let candidate = Rank { distance, ..by_gateway };
            if is_previous {
                of_previous = Some(candidate);
            }
            if best.is_none_or(|best| candidate < best) {
                best = Some(candidate);
            }
        }

        let best = best?;
        match of_previous {
            Some(of_previous) if !best.is_markedly_closer(&of_previous) => Some(of_previous),
            _ => Some(best),
        }
    }

    fn gateways(self) -> impl Iterator<Item = GatewayId> {
        self.model.gateways_serving(self.destination).filter(move |&gateway| Some(gateway) != self.except)
    }

    fn has_router_that_counts(self, gateway: GatewayId) -> bool {
        // Avoids a scan of all routers if all of them drain.
        if self.worst_tier == Tier::Serving && self.model.all_drain(self.destination, gateway) {
            return false;
        }
        self.model.serving(self.destination, gateway).any(|registered| self.is_in_counted_tier(registered))
    }

    /// The distance that the policy compares: that of the gateway, or of its closest router. `None` without a router
    /// that counts.
    fn compared_distance(self, policy: Policy, gateway: GatewayId, to_gateway: Distance) -> Option<Distance> {
        if policy != Policy::ClosestRouter {
            return if self.has_router_that_counts(gateway) { Some(to_gateway) } else { None };
        }

        let mut by_rtt = self.model.closest(self.destination, gateway);
        let closest = by_rtt.find(|(_, registered)| self.is_in_counted_tier(registered));
        let rtt_us = closest.map(|(rtt_us, _)| u64::from(rtt_us));
        // The gateway may also have routers whose round trip is not measured.
        if rtt_us.is_none() && !self.has_router_that_counts(gateway) {
            return None;
        }
        Some(to_gateway.plus_router(rtt_us))
    }

    /// The gateways at most `margin_us` farther than the chosen one. A gateway of the previous pool leaves only when it
    /// exceeds the margin by the hysteresis.
    fn gateways_within_margin(self, chosen: GatewayId, margin_us: u64, previous: Option<&Choice>) -> Vec<GatewayId> {
        let max_us = self.distance_us(chosen).map(|us| us.saturating_add(margin_us));
        let mut pool = Vec::new();
        for gateway in self.gateways() {
            if gateway == chosen {
                pool.push(gateway);
                continue;
            }

            let (Some(max_us), Some(us)) = (max_us, self.distance_us(gateway)) else { continue };
            let was_in_pool = previous.is_some_and(|choice| choice.pool.contains(&gateway));
            let slack = if was_in_pool { jitter_allowance_us(us) } else { 0 };
            if us <= max_us.saturating_add(slack) && self.has_router_that_counts(gateway) {
                pool.push(gateway);
            }
        }
        pool
    }

    /// `None` for a gateway that is not measured, or does not answer.
    fn distance_us(self, gateway: GatewayId) -> Option<u64> {
        match self.distances.to(gateway) {
            Distance::Own => Some(0),
            Distance::Measured(us) => Some(us),
            Distance::Unknown | Distance::Suspect(_) => None,
        }
    }
}

impl Rank {
    fn is_markedly_closer(&self, old: &Self) -> bool {
        match (self.distance, old.distance) {
            (Distance::Unknown, Distance::Unknown) => is_markedly_closer(self.to_gateway, old.to_gateway),
            (new, old) => is_markedly_closer(new, old),
        }
    }
}
