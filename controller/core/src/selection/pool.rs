//! The protocol routers that share the clients of a *destination*, which is a pair of protocol and provider.
//!
//! `gateways.rs` chooses the gateways for a destination. A [`Pool`] has the routers that are registered at those
//! gateways, and narrows them down to the *members*, which get the clients:
//!
//! 1. The routers are sorted by health into [tiers](Tier): serving, draining, suppressed for flapping, and answering no
//!    checks. Only the first tier that has any router counts.
//! 2. With [`Policy::ClosestRouter`], only the routers count that are about as close to their gateway as the closest
//!    one. A router without a measured round trip is then a member only if none of its tier has one.
//!
//! The planner keeps each pool, and reports changed routers one by one, so that a change needs no scan of all routers.
//! Only a change of the shortest round trip costs more: it visits each router that becomes close enough, or ceases to
//! be.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_wire::{GatewayId, ProtocolId};

use super::distance::jitter_allowance_us;
use super::tier::Tier;
use super::{BucketOwners, LocalState, Member, Members};
use crate::model::{Destination, Model, Policy, Registered, Registration, RegistrationKey};

/// Sorts before every other key.
const SMALLEST_KEY: RegistrationKey =
    RegistrationKey { protocol: ProtocolId(0), router: SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0) };

/// All live routers of a destination at some gateways, and which of them share its clients.
#[derive(Debug)]
pub struct Pool {
    destination: Destination,
    gateways: Vec<GatewayId>,
    policy: Policy,
    /// The routers of each [`Tier`].
    tiers: [Candidates; Tier::ALL.len()],
    /// Whether the members may have changed since their buckets were assigned.
    needs_assignment: bool,
}

/// The routers at these gateways that may get new clients of a destination: all live ones that do not drain, or else
/// those that drain, are suppressed, or answer no checks. With [`Policy::ClosestRouter`], only those about as close to
/// their gateway as the closest.
pub fn members(model: &Model, local: &LocalState, destination: Destination, gateways: &[GatewayId]) -> Members {
    Pool::new(model, local, destination, gateways).members().clone()
}

impl Pool {
    /// From the replicated state and this gateway's observations.
    pub fn new(model: &Model, local: &LocalState, destination: Destination, gateways: &[GatewayId]) -> Self {
        let policy = model.config().protocol(destination.protocol).policy;

        let mut routers: [Vec<(RegistrationKey, Member)>; Tier::ALL.len()] = Default::default();
        for &gateway in gateways {
            for registered in model.serving(destination, gateway) {
                let registration = &registered.registration;
                // A router whose registration has expired here is in no tier.
                let Some(tier) = Tier::of(local, registration) else { continue };
                let member = Member { router: registered.router, weight: registration.weight };
                routers[tier as usize].push((registration.key, member));
            }
        }

        let tiers = routers.map(|routers| Candidates::new(routers, |key| counted_rtt(model, policy, key)));
        Self { destination, gateways: gateways.to_vec(), policy, tiers, needs_assignment: true }
    }

    /// Whether the pool is for these gateways and this policy.
    pub fn is_of(&self, gateways: &[GatewayId], policy: Policy) -> bool {
        self.gateways == gateways && self.policy == policy
    }

    /// The gateways of the pool.
    pub fn gateways(&self) -> &[GatewayId] {
        &self.gateways
    }

    /// The routers that share the destination's clients.
    pub fn members(&self) -> &Members {
        let best_tier = self.tiers.iter().find(|tier| !tier.all.is_empty());
        // Without any router all tiers are empty, so the first is as good as any.
        best_tier.unwrap_or(&self.tiers[0]).members()
    }

    /// Assigns `buckets` buckets to the members; a client's hash picks its bucket, and so its router. `before` is their
    /// previous assignment, which stays if they have not changed.
    pub(super) fn assign_buckets(&mut self, before: &BucketOwners, buckets: usize) -> BucketOwners {
        if !self.needs_assignment && before.buckets().len() == buckets {
            return before.clone();
        }
        self.needs_assignment = false;
        self.members().assign_buckets(before, buckets)
    }

    /// Updates the pool for a registration that was added, changed or removed.
    pub fn update_router(&mut self, model: &Model, local: &LocalState, key: &RegistrationKey) {
        let registered = model.registration(key).filter(|registered| self.includes(&registered.registration));
        let own_tier = registered.and_then(|registered| Tier::of(local, &registered.registration));
        let rtt = counted_rtt(model, self.policy, key);

        // The router is in its own tier, if it has one, and leaves all others.
        for (tier, candidates) in Tier::ALL.into_iter().zip(&mut self.tiers) {
            let entry = match registered {
                Some(Registered { router, registration }) if own_tier == Some(tier) => {
                    Some((Member { router: *router, weight: registration.weight }, rtt))
                }
                _ => None,
            };
            self.needs_assignment |= candidates.set(*key, entry);
        }
    }

    fn includes(&self, registration: &Registration) -> bool {
        self.gateways.contains(&registration.gateway)
            && Destination::served_by(registration).contains(&self.destination)
    }
}

/// The round trip between a router and its gateway in µs, if it is measured and the policy uses it.
fn counted_rtt(model: &Model, policy: Policy, key: &RegistrationKey) -> Option<u64> {
    if policy != Policy::ClosestRouter {
        return None;
    }
    model.router_rtt(key).map(u64::from)
}

/// The routers of one tier, and which of them are close enough to be members.
#[derive(Debug, Default)]
struct Candidates {
    all: Members,
    /// Round trips from the gateway in µs, where measured and used by the policy.
    rtts: HashMap<RegistrationKey, u64>,
    by_rtt: BTreeSet<(u64, RegistrationKey)>,
    /// Maximum round trip of a member; `None` if none is known, or if the policy does not use it.
    max_rtt_us: Option<u64>,
    /// The routers whose round trip is at most `max_rtt_us`.
    close: Members,
}

impl Candidates {
    /// The same as [`set`](Self::set) for each router, but sorts them once instead of searching the place of each.
    fn new(routers: Vec<(RegistrationKey, Member)>, rtt_of: impl Fn(&RegistrationKey) -> Option<u64>) -> Self {
        let rtts: HashMap<_, _> = routers.iter().filter_map(|(key, _)| Some((*key, rtt_of(key)?))).collect();
        let by_rtt = rtts.iter().map(|(key, rtt)| (*rtt, *key)).collect();
        let mut candidates = Self { all: routers.into_iter().collect(), rtts, by_rtt, ..Self::default() };
        candidates.update_max_rtt();
        candidates
    }

    fn members(&self) -> &Members {
        if self.max_rtt_us.is_some() { &self.close } else { &self.all }
    }

    /// Adds or updates a router with its round trip, or removes it. Returns whether the members may have changed.
    fn set(&mut self, key: RegistrationKey, new: Option<(Member, Option<u64>)>) -> bool {
        let Some((member, rtt)) = new else {
            let was_known = self.all.remove(&key);
            let has_max_changed = self.set_rtt(key, None);
            let was_close = self.close.remove(&key);
            return was_known || has_max_changed || was_close;
        };

        let has_member_changed = self.all.insert(key, member);
        let has_max_changed = self.set_rtt(key, rtt);
        let is_close = rtt.zip(self.max_rtt_us).is_some_and(|(rtt, max_rtt_us)| rtt <= max_rtt_us);
        let has_close_changed = if is_close { self.close.insert(key, member) } else { self.close.remove(&key) };
        has_member_changed || has_max_changed || has_close_changed
    }

    /// Records or removes a router's round trip. Returns whether `max_rtt_us` has changed.
    fn set_rtt(&mut self, key: RegistrationKey, rtt: Option<u64>) -> bool {
        let old = match rtt {
            Some(rtt) => self.rtts.insert(key, rtt),
            None => self.rtts.remove(&key),
        };
        if old == rtt {
            return false;
        }

        if let Some(old) = old {
            self.by_rtt.remove(&(old, key));
        }
        if let Some(rtt) = rtt {
            self.by_rtt.insert((rtt, key));
        }
        self.update_max_rtt()
    }

    /// Derives `max_rtt_us` from the shortest round trip, and adds to `close` or removes from it the routers between
    /// the old maximum and the new one. Returns whether the maximum has changed.
    fn update_max_rtt(&mut self) -> bool {
        // Routers whose round trips differ by no more than jitter count as equally close.
        let new = self.by_rtt.first().map(|&(shortest, _)| shortest.saturating_add(jitter_allowance_us(shortest)));
        let old = std::mem::replace(&mut self.max_rtt_us, new);
        match (old, new) {
            (_, None) => self.close = Members::default(),
            // The maximum has fallen.
            (Some(old), Some(new)) if new < old => {
                for key in routers_within(&self.by_rtt, new + 1, old) {
                    self.close.remove(&key);
                }
            }
            // The maximum has risen, is the first one, or is unchanged.
            (old, Some(new)) => {
                let above_old = old.map_or(0, |old| old.saturating_add(1));
                for key in routers_within(&self.by_rtt, above_old, new) {
                    if let Some(member) = self.all.get(&key) {
                        self.close.insert(key, member);
                    }
                }
            }
        }
        old != new
    }
}

/// The routers with a round trip from `min` to `max`, inclusive.
fn routers_within(
    by_rtt: &BTreeSet<(u64, RegistrationKey)>,
    min: u64,
    max: u64,
) -> impl Iterator<Item = RegistrationKey> {
    by_rtt.range((min, SMALLEST_KEY)..).take_while(move |(rtt, _)| *rtt <= max).map(|(_, key)| *key)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::RouterIndex;

    fn key(n: u8) -> RegistrationKey {
        RegistrationKey { protocol: ProtocolId(41), router: SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, n), 4000) }
    }

    proptest! {
        #[test]
        fn incremental_members_equal_those_computed_from_scratch(
            steps in prop::collection::vec((0..12_u8, prop::option::of((1..3_u16, prop::option::of(0..40_000_u64)))), 0..60),
        ) {
            let mut group = Candidates::default();
            let mut all = std::collections::BTreeMap::new();
            for (n, new) in steps {
                let before: Vec<_> = (0..12).map(|n| group.members().get(&key(n))).collect();
                let new = new.map(|(weight, rtt)| (Member { router: RouterIndex(n.into()), weight }, rtt));
                let changed = group.set(key(n), new);
                match new {
                    Some(new) => all.insert(n, new),
                    None => all.remove(&n),
                };
                let least = all.values().filter_map(|(_, rtt)| *rtt).min();
                let expected = |n: u8| {
                    let (member, rtt) = *all.get(&n)?;
                    let close = least.is_none_or(|least| rtt.is_some_and(|rtt| rtt <= least + jitter_allowance_us(least)));
                    close.then_some(member)
                };
                let after: Vec<_> = (0..12).map(|n| group.members().get(&key(n))).collect();
                prop_assert_eq!(&after, &(0..12).map(expected).collect::<Vec<_>>());
                prop_assert!(changed || before == after);

                let routers = all.iter().map(|(n, (member, _))| (key(*n), *member)).collect();
                let rtts: HashMap<_, _> = all.iter().map(|(n, (_, rtt))| (key(*n), *rtt)).collect();
                let at_once = Candidates::new(routers, |key| rtts[key]);
                prop_assert_eq!(at_once.members(), group.members());
                prop_assert_eq!(&at_once.all, &group.all);
                prop_assert_eq!(&at_once.by_rtt, &group.by_rtt);
            }
        }
    }
}
