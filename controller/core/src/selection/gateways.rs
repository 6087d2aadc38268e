//! Step 1 of selection: the gateways that serve a destination.
//!
//! Criteria, in this order:
//!
//! | criterion | rule |
//! | --- | --- |
//! | this gateway's failed routers | do not count |
//! | draining routers; then suppressed ones; then those that answer no checks | count only if no gateway has others ([`Tier`]) |
//! | reachability | a gateway that does not answer is chosen only if no other has a router that counts |
//! | distance | the closest gateway by the protocol's [`Policy`], but the previous one if it is nearly as close |
//! | ties | the lowest gateway id |

use dmux_wire::GatewayId;

use super::distance::{hysteresis, is_markedly_closer};
use super::tier::Tier;
use super::{Distance, Distances, LocalState, SelectionState};
use crate::model::{Destination, Model, Policy, Registered};

/// The gateways that serve a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The chosen gateway: the closest one of the pool.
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
    /// Decides while `distance` is unknown.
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
    /// The last tier whose routers count.
    tier: Tier,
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
    let chooser = Chooser { model, local, distances, destination, except: None, tier: Tier::Serving };
    let choice = chooser.choose_up_to(Tier::Unanswering, previous.map(|chosen| &chosen.choice))?;
    let next = Chooser { except: Some(choice.gateway), ..chooser };
    let backup = next.choose_up_to(Tier::Draining, previous.and_then(|chosen| chosen.backup.as_ref()));
    Some((choice, backup))
}

impl Chooser<'_> {
    /// Chooses among the routers of the first tier that has any.
    fn choose_up_to(self, last: Tier, previous: Option<&Choice>) -> Option<Choice> {
        Tier::ALL.into_iter().filter(|tier| *tier <= last).find_map(|tier| Self { tier, ..self }.choose(previous))
    }

    fn takes(self, registered: &Registered) -> bool {
        Tier::of(self.local, &registered.registration).is_some_and(|tier| tier <= self.tier)
    }

    fn choose(self, previous: Option<&Choice>) -> Option<Choice> {
        let config = self.model.config().protocol(self.destination.protocol);
        let mut best: Option<Rank> = None;
        let mut stay: Option<Rank> = None;
        for gateway in self.gateways() {
            let to_gateway = self.distances.to(gateway);
            let was_chosen = previous.is_some_and(|choice| choice.gateway == gateway);
            // A router is at least as far as its gateway, so a gateway that is too far needs no search for its closest
            // router, which may be slow.
            let least = Rank { distance: to_gateway, to_gateway, gateway };
            if !was_chosen && config.policy != Policy::ClosestRouter && best.is_some_and(|best| best <= least) {
                continue;
            }
            let distance = match config.policy {
                Policy::Closest | Policy::Weighted => self.is_served(gateway).then_some(to_gateway),
                Policy::ClosestRouter => self.distance_to_router(gateway, to_gateway),
            };
            let Some(distance) = distance else { continue };
            let candidate = Rank { distance, ..least };
            if was_chosen {
                stay = Some(candidate);
            }
            if best.is_none_or(|best| candidate < best) {
                best = Some(candidate);
            }
        }
        let best = best?;
        let Rank { gateway, to_gateway, .. } = match stay {
            Some(stay) if !best.is_markedly_closer(&stay) => stay,
            _ => best,
        };
        let pool = match config.policy {
            Policy::Closest | Policy::ClosestRouter => vec![gateway],
            Policy::Weighted => self.pool(gateway, u64::from(config.margin_ms) * 1_000, previous),
        };
        Some(Choice { gateway, suspect: matches!(to_gateway, Distance::Suspect(_)), pool })
    }

    fn gateways(self) -> impl Iterator<Item = GatewayId> {
        self.model.gateways_serving(self.destination).filter(move |&gateway| Some(gateway) != self.except)
    }

    fn is_served(self, gateway: GatewayId) -> bool {
        // Avoids a scan of all routers if all of them drain.
        let may_take = self.tier > Tier::Serving || !self.model.all_drain(self.destination, gateway);
        may_take && self.model.serving(self.destination, gateway).any(|registered| self.takes(registered))
    }

    /// The distance to the closest live router at a gateway; unknown if none of them is measured. `None` without a live
    /// router.
    fn distance_to_router(self, gateway: GatewayId, to_gateway: Distance) -> Option<Distance> {
        let mut by_rtt = self.model.closest(self.destination, gateway);
        let least = by_rtt.find(|(_, registered)| self.takes(registered)).map(|(rtt, _)| u64::from(rtt));
        let served = least.is_some() || self.is_served(gateway);
        served.then(|| match (to_gateway, least) {
            (Distance::Own, Some(rtt)) => Distance::Measured(rtt),
            (Distance::Measured(way), Some(rtt)) => Distance::Measured(way.saturating_add(rtt)),
            (Distance::Suspect(way), rtt) => Distance::Suspect(way.saturating_add(rtt.unwrap_or(0))),
            (Distance::Unknown, _) | (_, None) => Distance::Unknown,
        })
    }

    /// The gateways at most `margin` µs farther than the chosen one. A gateway of the previous pool leaves only when it
    /// exceeds the margin by the hysteresis.
    fn pool(self, closest: GatewayId, margin: u64, previous: Option<&Choice>) -> Vec<GatewayId> {
        let figure = |gateway| match self.distances.to(gateway) {
            Distance::Own => Some(0),
            Distance::Measured(rtt) => Some(rtt),
            Distance::Unknown | Distance::Suspect(_) => None,
        };
        let belongs = |gateway: GatewayId| {
            let Some((least, rtt)) = figure(closest).zip(figure(gateway)) else { return false };
            let stays = previous.is_some_and(|choice| choice.pool.contains(&gateway));
            let slack = if stays { hysteresis(rtt) } else { 0 };
            rtt <= least.saturating_add(margin).saturating_add(slack) && self.is_served(gateway)
        };
        self.gateways().filter(|&gateway| gateway == closest || belongs(gateway)).collect()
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
