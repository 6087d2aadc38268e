//! Admission control between short-term and long-term leases of bandwidth.
//!
//! A *claim* asks for a *metalink*: a virtual link with a promised rate, which it takes from the capacity of an *access
//! link*. Its *owner* is the host that asks, together with the network that it asks for. A metalink is granted for the
//! time of a *lease*, which ends unless it is renewed. Short-term leases may use the capacity that long-term ones
//! leave, but have to give it back. `metalink.rs` calls [`Model::reserve_by_yielding`] for a long-term claim that does
//! not fit. The rules are:
//!
//! 1. No claim ends another lease early.
//! 2. A long-term claim that would fit without the short-term leases is refused, and *waits*. Capacity of the access
//!    link is reserved for it: the youngest short-term leases, as many as necessary, *yield*. A lease that yields is
//!    not renewed and gets no higher rate.
//! 3. The refusal says when those leases have ended. The claimant has to repeat the claim within [`WAIT_GRACE_MS`]
//!    after that; until then no other claim gets the reserved capacity. Waiting claims are served in order of arrival.
//! 4. A lease that yields does so to its end, even if the long-term claim is never repeated. Long-term leases never
//!    yield, and an operator's adjustment of a rate makes no lease yield.
//! 5. The same holds for the capacity of the gateway's uplink, for which the leases of all its access links yield.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::access::AccessLink;
use super::capacity::LinkTotals;
use super::metalink::{Claim, Metalink, MetalinkId, Owner};
use super::uplink::UplinkUse;
use super::{LinkKey, Mli, Model};

/// Time for which capacity stays reserved for a long-term claim after the yielding leases have ended, in ms.
pub const WAIT_GRACE_MS: u64 = 10_000;
/// Maximum waiting long-term claims on an access link. Further ones are refused without a reservation.
pub const MAX_WAITING: usize = 16;

/// The kind of a metalink's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LeaseKind {
    /// Short-term, so that bandwidth can move between networks quickly. May have to yield.
    Short,
    /// Long-term. Renewable without limit.
    Long,
}

impl fmt::Display for LeaseKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Short => "short",
            Self::Long => "long",
        })
    }
}

impl FromStr for LeaseKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_lowercase().as_str() {
            "short" => Ok(Self::Short),
            "long" => Ok(Self::Long),
            _ => Err(format!("{text:?} is not a kind of lease; use short or long")),
        }
    }
}

/// A long-term claim for which short-term leases yield.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Waiting {
    pub(super) owner: Owner,
    /// The capacity reserved for it, in addition to its owner's current rate, in bit/s.
    pub(super) rate: u64,
    /// End of the yielding leases, in ms since the Unix epoch. The reservation ends [`WAIT_GRACE_MS`] later.
    pub(super) from: u64,
}

impl Model {
    /// Capacity reserved on an access link for claims that arrived before this owner's.
    pub(super) fn reserved_before(&self, link: &LinkKey, owner: &Owner) -> u64 {
        let waiting = self.state.access.waiting.get(link).into_iter().flatten();
        waiting.take_while(|claim| claim.owner != *owner).map(|claim| claim.rate).sum()
    }

    /// The waiting claims of all access links of a gateway.
    pub(super) fn waiting_at(&self, gateway: GatewayId) -> impl Iterator<Item = (&LinkKey, &Waiting)> {
        let links = self.state.access.waiting.range(LinkKey::first_of(gateway)..);
        let own = links.take_while(move |(link, _)| link.gateway == gateway);
        own.flat_map(|(link, claims)| claims.iter().map(move |waiting| (link, waiting)))
    }

    /// Capacity of the uplink that is reserved against this owner. Claims of different access links have no order, so
    /// each respects the others.
    pub(super) fn reserved_on_uplink(&self, link: &LinkKey, owner: &Owner) -> u64 {
        let elsewhere = self.waiting_at(link.gateway).filter(|(other, _)| *other != link);
        elsewhere.map(|(_, waiting)| waiting.rate).fold(self.reserved_before(link, owner), u64::saturating_add)
    }

    /// Removes claims that were not repeated in time, as far as they hold capacity that this access link needs.
    pub(super) fn drop_expired_reservations(&mut self, at: u64, link: &LinkKey) {
        let mut links = BTreeSet::from([link.clone()]);
        // With a limit on the uplink, the claims on the gateway's other access links hold such capacity too.
        if self.state.access.uplinks.contains_key(&link.gateway) {
            links.extend(self.waiting_at(link.gateway).map(|(other, _)| other.clone()));
        }
        for link in links {
            self.retain_waiting(&link, |claim| at <= claim.from.saturating_add(WAIT_GRACE_MS));
        }
    }

    /// Removes the owner's waiting claim, because it is granted.
    pub(super) fn remove_waiting(&mut self, link: &LinkKey, owner: &Owner) {
        self.retain_waiting(link, |claim| claim.owner != *owner);
    }

    fn retain_waiting(&mut self, link: &LinkKey, keep: impl Fn(&Waiting) -> bool) {
        if let Some(waiting) = self.state.access.waiting.get_mut(link) {
            waiting.retain(keep);
            if waiting.is_empty() {
                self.state.access.waiting.remove(link);
            }
        }
    }

    /// Reserves capacity for a long-term claim that does not fit, and makes as many short-term leases yield as
    /// necessary. Returns when they have ended, in ms since the Unix epoch; `None` if the claim would not fit then
    /// either.
    pub(super) fn reserve_by_yielding(&mut self, at: u64, link: &AccessLink, claim: &Claim) -> Option<u64> {
        if !self.fits_without_short_leases(link, claim) {
            return None;
        }

        let owner = claim.owner();
        let own = self.metalink_of(&owner).filter(|own| own.link == link.key);
        let own_mli = own.map(|own| own.mli);
        // The owner keeps the rate of its present metalink, unless that yields. So only the rest is reserved.
        let rate = claim.rate.saturating_sub(own.map_or(0, Metalink::retained_rate));
        let from = at.saturating_add(self.longest_yield_ms(link));
        let retry_at = self.add_waiting(&link.key, Waiting { owner, rate, from })?;

        // The youngest leases yield, first for the access link and then for the uplink.
        while self.is_link_overbooked(link)
            && let Some(mli) = youngest_unyielding(self.totals.link(&link.key), own_mli)
            && let Some(metalink) = self.metalink(MetalinkId { gateway: owner.gateway, mli })
        {
            self.put_metalink(Metalink { yields: true, ..metalink.clone() });
        }
        while self.is_uplink_overbooked(owner.gateway)
            && let Some(mli) = youngest_unyielding(self.totals.links_of(owner.gateway), own_mli)
            && let Some(metalink) = self.metalink(MetalinkId { gateway: owner.gateway, mli })
        {
            self.put_metalink(Metalink { yields: true, ..metalink.clone() });
        }
        Some(retry_at)
    }

    /// Whether a claim fits beside the long-term leases and the claims that wait before it.
    fn fits_without_short_leases(&self, link: &AccessLink, claim: &Claim) -> bool {
        let owner = claim.owner();
        let own = self.metalink_of(&owner).filter(|own| own.link == link.key && own.lease == LeaseKind::Long);
        let own_rate = own.map_or(0, |own| own.rate);

        let others_on_link = self.totals.link(&link.key).map_or(0, |totals| totals.long) - own_rate;
        let taken_on_link = others_on_link.saturating_add(self.reserved_before(&link.key, &owner));
        if taken_on_link.saturating_add(claim.rate) > link.capacity {
            return false;
        }

        let Some(uplink) = UplinkUse::of(self, owner.gateway) else { return true };
        let others_on_uplink = self.total_at(owner.gateway, |totals| totals.long) - own_rate;
        let taken_on_uplink = others_on_uplink.saturating_add(self.reserved_on_uplink(&link.key, &owner));
        taken_on_uplink.saturating_add(claim.rate) <= uplink.capacity
    }

    /// The time within which all leases end that may yield to a claim on this access link, in ms.
    fn longest_yield_ms(&self, link: &AccessLink) -> u64 {
        let gateway = link.key.gateway;
        if !self.state.access.uplinks.contains_key(&gateway) {
            return link.short_lease_ms;
        }
        let with_short_leases = self.access_links_of(gateway).filter(|other| self.link_use(&other.key).short > 0);
        with_short_leases.map(|other| other.short_lease_ms).fold(link.short_lease_ms, u64::max)
    }

    /// Adds a waiting claim, or updates that of the same owner. Returns its [`Waiting::from`]; `None` if too many wait.
    fn add_waiting(&mut self, link: &LinkKey, claim: Waiting) -> Option<u64> {
        let waiting = self.state.access.waiting.entry(link.clone()).or_default();
        if let Some(known) = waiting.iter_mut().find(|known| known.owner == claim.owner) {
            // Further leases may have to yield for a higher rate, and those end later.
            if claim.rate > known.rate {
                known.from = known.from.max(claim.from);
            }
            known.rate = claim.rate;
            return Some(known.from);
        }

        if waiting.len() >= MAX_WAITING {
            return None;
        }
        let from = claim.from;
        waiting.push(claim);
        Some(from)
    }

    /// Whether the leases that do not yield leave too little of an access link for its waiting claims.
    fn is_link_overbooked(&self, link: &AccessLink) -> bool {
        let used = self.link_use(&link.key);
        used.long + used.short - used.yielding + used.waiting > link.capacity
    }

    /// Whether the leases that do not yield leave too little of a gateway's uplink for the waiting claims.
    fn is_uplink_overbooked(&self, gateway: GatewayId) -> bool {
        let Some(uplink) = UplinkUse::of(self, gateway) else { return false };
        let retained = uplink.promised - self.total_at(gateway, |totals| totals.yielding);
        retained.saturating_add(uplink.waiting) > uplink.capacity
    }
}

/// The youngest short-term lease of these access links that does not yield, other than the claimant's own.
fn youngest_unyielding<'a>(links: impl IntoIterator<Item = &'a LinkTotals>, own: Option<Mli>) -> Option<Mli> {
    let youngest = links.into_iter().filter_map(|link| link.unyielding.iter().rfind(|(_, mli)| Some(*mli) != own));
    youngest.max().map(|(_, mli)| *mli)
}
