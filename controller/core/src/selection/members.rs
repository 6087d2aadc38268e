//! The routers that share a set, and the number of buckets that each gets.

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
type Precedence = (Reverse<u16>, u64, RegistrationKey);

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
        let (_, _, key) = self.ranking.first().filter(|_| self.len() == 1)?;
        self.get(key)
    }

    /// Adds or updates a member. Returns whether that changed anything.
    pub fn insert(&mut self, key: RegistrationKey, member: Member) -> bool {
        let old = self.by_key.insert(key, member);
        if old == Some(member) {
            return false;
        }
        if let Some(old) = old {
            self.unrank(&key, old.weight);
        }
        self.ranking.insert(rank(key, member.weight));
        self.weight += u64::from(member.weight);
        true
    }

    /// Removes a member. Returns whether it existed.
    pub fn remove(&mut self, key: &RegistrationKey) -> bool {
        let Some(old) = self.by_key.remove(key) else { return false };
        self.unrank(key, old.weight);
        true
    }

    fn unrank(&mut self, key: &RegistrationKey, weight: u16) {
        self.ranking.remove(&rank(*key, weight));
        self.weight -= u64::from(weight);
    }

    /// The number of buckets of each member, without members that get none. Each gets its share by weight, rounded down
    /// or up; the sum is `buckets`. The buckets that remain after rounding down go first to members that already have
    /// one more (`held`), then to those with the largest remainder.
    pub(super) fn quotas(
        &self,
        buckets: usize,
        held: impl Fn(&RegistrationKey) -> usize,
        holders: impl Iterator<Item = RegistrationKey>,
    ) -> HashMap<RegistrationKey, usize> {
        let share = |weight: u16| {
            let exact = buckets as u64 * u64::from(weight);
            ((exact / self.weight) as usize, exact % self.weight)
        };
        let claim = |(weight, seed, key): Precedence, whole: usize, rest: u64| {
            let keeps = held(&key) > whole;
            (!keeps, Reverse(rest), (weight, seed, key))
        };
        let mut quotas = HashMap::new();
        let mut left = buckets;
        let mut claims = Vec::new();
        let mut light = 0;
        for &(weight, seed, key) in &self.ranking {
            let (whole, rest) = share(weight.0);
            if whole > 0 {
                quotas.insert(key, whole);
                left -= whole;
            } else {
                // At most `buckets` members with a share below one bucket can get one.
                light += 1;
                if light > buckets {
                    break;
                }
            }
            if rest > 0 {
                claims.push(claim((weight, seed, key), whole, rest));
            }
        }
        // Members that already have a bucket may come later in the ranking.
        for key in holders {
            if let Some(member) = self.get(&key)
                && let (0, rest) = share(member.weight)
            {
                claims.push(claim(rank(key, member.weight), 0, rest));
            }
        }
        claims.sort_unstable();
        claims.dedup();
        for (_, _, (_, _, key)) in claims.into_iter().take(left) {
            *quotas.entry(key).or_default() += 1;
        }
        quotas
    }
}

fn rank(key: RegistrationKey, weight: u16) -> Precedence {
    (Reverse(weight), hash::router_seed(&key), key)
}

impl FromIterator<(RegistrationKey, Member)> for Members {
    fn from_iter<T: IntoIterator<Item = (RegistrationKey, Member)>>(members: T) -> Self {
        let by_key: HashMap<_, _> = members.into_iter().collect();
        let weight = by_key.values().map(|member| u64::from(member.weight)).sum();
        let ranking = by_key.iter().map(|(&key, member)| rank(key, member.weight)).collect();
        Self { by_key, ranking, weight }
    }
}
