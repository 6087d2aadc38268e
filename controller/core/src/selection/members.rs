//! The routers that share a set, and the number of buckets that each gets.
//!
//! A *set* is a range of hash buckets over which the switch distributes clients, and its *members* are the routers that
//! get those buckets. A member's *quota* is its share of the buckets by weight, rounded down or up. `owners.rs` then
//! decides which buckets each member gets. Anycast groups use the same code for their servers.
//!
//! Quotas follow the method of largest remainders, with one exception: a member that has the additional bucket already
//! keeps it, so that none of its clients has to move.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use super::hash;
use crate::model::{RegistrationKey, RouterIndex};

/// A router of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Its index in the `router` table.
    pub router: RouterIndex,
    /// Relative weight; at least 1.
    pub weight: u16,
}

/// Order in which members get buckets: by descending weight, then pseudorandom by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    weight: Reverse<u16>,
    seed: u64,
    key: RegistrationKey,
}

/// A member's claim to one of the buckets that remain when all shares are rounded down. The lowest claim is served
/// first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ExtraBucketClaim {
    /// False if the member has that further bucket already, so that no client has to move.
    is_new: bool,
    /// The part of its share that was rounded away, times the sum of all weights.
    remainder: Reverse<u64>,
    member: Precedence,
}

/// The routers of one set. There may be many more routers than buckets, so the cost of a change depends on the number
/// of buckets, not of members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    by_key: HashMap<RegistrationKey, Member>,
    ranking: BTreeSet<Precedence>,
    /// Sum of the weights.
    weight: u64,
}

impl Members {
    /// Number of members.
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Sum of the weights.
    pub(crate) fn weight(&self) -> u64 {
        self.weight
    }

    /// The member with this key.
    pub fn get(&self, key: &RegistrationKey) -> Option<Member> {
        self.by_key.get(key).copied()
    }

    /// The only member; `None` if there are several or none.
    pub fn only(&self) -> Option<Member> {
        if self.len() != 1 {
            return None;
        }
        self.get(&self.ranking.first()?.key)
    }

    /// Adds or updates a member. Returns whether that changed anything.
    pub fn insert(&mut self, key: RegistrationKey, member: Member) -> bool {
        let old = self.by_key.insert(key, member);
        if old == Some(member) {
            return false;
        }
        if let Some(old) = old {
            self.remove_from_ranking(&key, old.weight);
        }
        self.ranking.insert(precedence(key, member.weight));
        self.weight += u64::from(member.weight);
        true
    }

    /// Removes a member. Returns whether it existed.
    pub fn remove(&mut self, key: &RegistrationKey) -> bool {
        let Some(old) = self.by_key.remove(key) else { return false };
        self.remove_from_ranking(key, old.weight);
        true
    }

    fn remove_from_ranking(&mut self, key: &RegistrationKey, weight: u16) {
        self.ranking.remove(&precedence(*key, weight));
        self.weight -= u64::from(weight);
    }

    /// The quota of each member, without members that get no bucket. The sum is `buckets`.
    ///
    /// `current_owners` are the members that have buckets now, and `buckets_of` gives a member's number of them.
    pub(super) fn quotas(
        &self,
        buckets: usize,
        buckets_of: impl Fn(&RegistrationKey) -> usize,
        current_owners: impl Iterator<Item = RegistrationKey>,
    ) -> HashMap<RegistrationKey, usize> {
        let mut quotas = HashMap::new();
        let mut unassigned = buckets;
        let mut claims = Vec::new();

        // Each member gets its share, rounded down, and claims a further bucket for the remainder.
        let mut below_one_bucket = 0;
        for &member in &self.ranking {
            let (whole, remainder) = self.share(buckets, member.weight.0);
            if whole > 0 {
                quotas.insert(member.key, whole);
                unassigned -= whole;
            } else {
                // At most `buckets` of these members can get one, so the rest of a long ranking is not read.
                below_one_bucket += 1;
                if below_one_bucket > buckets {
                    break;
                }
            }
            if remainder > 0 {
                claims.push(ExtraBucketClaim {
                    is_new: buckets_of(&member.key) <= whole,
                    remainder: Reverse(remainder),
                    member,
                });
            }
        }

        // The unread rest of the ranking may include members that have a bucket now. They claim to keep it.
        for key in current_owners {
            let Some(Member { weight, .. }) = self.get(&key) else { continue };
            let (whole, remainder) = self.share(buckets, weight);
            if whole == 0 {
                claims.push(ExtraBucketClaim {
                    is_new: buckets_of(&key) == 0,
                    remainder: Reverse(remainder),
                    member: precedence(key, weight),
                });
            }
        }

        claims.sort_unstable();
        // Both loops may have made the same claim.
        claims.dedup();
        for claim in claims.into_iter().take(unassigned) {
            *quotas.entry(claim.member.key).or_default() += 1;
        }
        quotas
    }

    /// The whole buckets in the share of a member with this weight, and the remainder of that division.
    fn share(&self, buckets: usize, weight: u16) -> (usize, u64) {
        let numerator = buckets as u64 * u64::from(weight);
        ((numerator / self.weight) as usize, numerator % self.weight)
    }
}

fn precedence(key: RegistrationKey, weight: u16) -> Precedence {
    Precedence { weight: Reverse(weight), seed: hash::router_seed(&key), key }
}

impl FromIterator<(RegistrationKey, Member)> for Members {
    fn from_iter<T: IntoIterator<Item = (RegistrationKey, Member)>>(members: T) -> Self {
        let by_key: HashMap<_, _> = members.into_iter().collect();
        let weight = by_key.values().map(|member| u64::from(member.weight)).sum();
        let ranking = by_key.iter().map(|(&key, member)| precedence(key, member.weight)).collect();
        Self { by_key, ranking, weight }
    }
}
