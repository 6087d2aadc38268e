//! Leases, and the admission control between short-term and long-term ones.
//!
//! Every lease ends unless it is renewed. Short-term leases may use the capacity that long-term ones leave. The rules:
//!
//! 1. No claim ends another lease early.
//! 2. A long-term claim that would fit without the short-term leases is refused, and waits. Capacity of the access link is
//!    reserved for it: the youngest short-term leases, as many as necessary, *yield*. A lease that yields is not renewed and
//!    gets no higher rate.
//! 3. The refusal contains the end of the last of them. The claimant has to repeat the claim within [`WAIT_GRACE_MS`] after that;
//!    until then no other claim gets the reserved capacity. Waiting claims are served in order of arrival.
//! 4. A lease that yields does so to its end, even if the long-term claim is never repeated. Long-term leases never yield,
//!    and raising the rate of a metalink makes no lease yield.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::access::AccessLink;
use super::metalink::{Claim, Metalink, MetalinkId, Owner};
use super::{LinkKey, Model};

/// Time for which capacity stays reserved for a long-term claim after the yielding leases have ended, in ms.
pub const WAIT_GRACE_MS: u64 = 10_000;
/// Maximum waiting long-term claims on an access link. Further ones are refused without a reservation.
pub const MAX_WAITING: usize = 16;

/// The kind of a metalink's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LeaseKind {
    /// Short-term, so that bandwidth can move between metanets quickly. May have to yield.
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
        waiting.take_while(|w| w.owner != *owner).map(|w| w.rate).sum()
    }

    /// Removes claims that were not repeated in time.
    pub(super) fn drop_expired_claims(&mut self, at: u64, link: &LinkKey) {
        self.retain_waiting(link, |w| at <= w.from.saturating_add(WAIT_GRACE_MS));
    }

    /// Removes the owner's waiting claim, because it is granted.
    pub(super) fn remove_waiting(&mut self, link: &LinkKey, owner: &Owner) {
        self.retain_waiting(link, |w| w.owner != *owner);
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
    pub(super) fn reserve(&mut self, at: u64, link: &AccessLink, claim: &Claim) -> Option<u64> {
        let owner = claim.owner();
        let own = self.metalink_of(&owner).filter(|own| own.link == link.key).cloned();
        let own_long = own.as_ref().filter(|own| own.lease == LeaseKind::Long).map_or(0, |own| own.rate);
        let long = self.books.link(&link.key).map_or(0, |book| book.long) - own_long;
        let before = self.reserved_before(&link.key, &owner);
        if long.saturating_add(before).saturating_add(claim.rate) > link.capacity {
            return None;
        }
        let rate = claim.rate.saturating_sub(own.as_ref().map_or(0, Metalink::retained_rate));
        let from = at.saturating_add(link.short_lease_ms);
        let waiting = self.state.access.waiting.entry(link.key.clone()).or_default();
        let room = waiting.len() < MAX_WAITING;
        let from = match waiting.iter_mut().find(|w| w.owner == owner) {
            Some(known) => {
                if rate > known.rate {
                    known.from = known.from.max(from);
                }
                known.rate = rate;
                known.from
            }
            None if room => {
                waiting.push(Waiting { owner, rate, from });
                from
            }
            None => return None,
        };
        let kept: u64 = waiting.iter().map(|w| w.rate).sum();
        let book = self.books.link(&link.key);
        let free = link.capacity - book.map_or(0, |book| book.promised());
        let mut missing = kept.saturating_sub(free + book.map_or(0, |book| book.yielding));
        while missing > 0 {
            let own = own.as_ref().map(|own| own.mli);
            let youngest = self
                .books
                .link(&link.key)
                .and_then(|book| book.unyielding.iter().rev().map(|(_, mli)| *mli).find(|mli| Some(*mli) != own));
            let Some(mli) = youngest else { break };
            let id = MetalinkId { gateway: link.key.gateway, mli };
            let Some(mut yielding) = self.metalink(id).cloned() else { break };
            yielding.yields = true;
            missing = missing.saturating_sub(yielding.rate);
            self.put_metalink(yielding);
        }
        Some(from)
    }
}
