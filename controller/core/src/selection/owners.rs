//! Assigns hash buckets to the routers that share them, so that a change moves as few clients as possible.
//!
//! The switch hashes each client to one bucket of a *set*. The routers of the set are its *members*, and the member
//! that gets a bucket's clients is that bucket's *owner*. `pool.rs` and large anycast groups call
//! [`Members::assign_buckets`], which has three steps:
//!
//! 1. Each member gets a *quota*: its share of the buckets by weight, to within one bucket.
//! 2. Each member keeps its current buckets, up to its quota.
//! 3. All other buckets are assigned by consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam, SODA
//!    2018): members have points on a ring, and a bucket goes to the next point whose member has room.
//!
//! So the assignment of a new set depends on its members only, and that of a changed set also on its history. A
//! stateless assignment cannot be both balanced and consistent: plain rendezvous hashing moves no bucket needlessly,
//! but gives four equal routers 256 buckets with a standard deviation of a tenth.

use std::collections::HashMap;

use super::hash;
use super::members::Members;
use crate::model::RegistrationKey;

/// Ring points per missing bucket of a member: enough that the first point after a bucket is as good as random.
const POINTS_PER_BUCKET: usize = 4;

/// The member of each bucket of a set. `None` for a bucket that was read back from a switch and whose member is
/// unknown.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BucketOwners(Vec<Option<RegistrationKey>>);

impl BucketOwners {
    /// The member of each bucket, by bucket number.
    pub fn buckets(&self) -> &[Option<RegistrationKey>] {
        &self.0
    }

    /// The member that has the clients of a bucket, whose number may be that in a larger set. A smaller set uses fewer
    /// bits of the hash, so several buckets map to one.
    pub(super) fn owner_of(&self, bucket: usize) -> Option<RegistrationKey> {
        *self.0.get(bucket.checked_rem(self.0.len())?)?
    }

    /// Gives an existing bucket to a member.
    pub(crate) fn set(&mut self, bucket: usize, owner: RegistrationKey) {
        self.0[bucket] = Some(owner);
    }

    /// A copy in which these buckets have these owners.
    pub(crate) fn with_owners(&self, others: Vec<(&usize, &RegistrationKey)>) -> Self {
        let mut owners = self.0.clone();
        for (&bucket, &key) in others {
            if let Some(owner) = owners.get_mut(bucket) {
                *owner = Some(key);
            }
        }
        Self(owners)
    }
}

impl FromIterator<Option<RegistrationKey>> for BucketOwners {
    fn from_iter<T: IntoIterator<Item = Option<RegistrationKey>>>(owners: T) -> Self {
        Self(owners.into_iter().collect())
    }
}

impl Members {
    /// Assigns `buckets` buckets, given the previous assignment. Idempotent.
    pub fn assign_buckets(&self, before: &BucketOwners, buckets: usize) -> BucketOwners {
        if self.is_empty() {
            return BucketOwners::default();
        }

        // Buckets stay with their owners, as far as these are still members.
        let kept_owner = |bucket| before.owner_of(bucket).filter(|key| self.get(key).is_some());
        let mut owners: Vec<Option<RegistrationKey>> = (0..buckets).map(kept_owner).collect();
        let mut held: HashMap<RegistrationKey, Vec<usize>> = HashMap::new();
        for (bucket, owner) in owners.iter().enumerate() {
            if let Some(owner) = owner {
                held.entry(*owner).or_default().push(bucket);
            }
        }

        // Members below their quota get further buckets.
        let held_count = |key: &RegistrationKey| held.get(key).map_or(0, Vec::len);
        let quotas = self.quotas(buckets, held_count, held.keys().copied());
        let mut takers = Vec::new();
        for (&key, &quota) in &quotas {
            let missing = quota.saturating_sub(held_count(&key));
            if missing > 0 {
                takers.push(Taker { key, missing });
            }
        }

        // Members above their quota give some up. The choice is pseudorandom by member, so that sets with the same
        // members agree where they can.
        for (key, mut own_buckets) in held {
            let quota = quotas.get(&key).copied().unwrap_or(0);
            if own_buckets.len() > quota {
                let seed = hash::router_seed(&key);
                own_buckets.sort_unstable_by_key(|&bucket| hash::ring_point(seed, hash::bucket_position(bucket)));
                for &bucket in &own_buckets[quota..] {
                    owners[bucket] = None;
                }
            }
        }

        assign_free_buckets(&mut owners, takers);
        BucketOwners(owners)
    }
}

/// A member that has fewer buckets than its quota.
struct Taker {
    key: RegistrationKey,
    missing: usize,
}

/// A point on the ring.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Point {
    position: u64,
    /// The index of its [`Taker`].
    taker: usize,
}

/// Assigns the free buckets to the `takers`, whose missing buckets add up to the free ones.
fn assign_free_buckets(owners: &mut [Option<RegistrationKey>], mut takers: Vec<Taker>) {
    // The takers come from a hash map, whose order differs between processes.
    takers.sort_unstable_by_key(|taker| taker.key);

    let mut ring = Vec::new();
    for (taker, Taker { key, missing }) in takers.iter().enumerate() {
        let seed = hash::router_seed(key);
        let points = (0..missing * POINTS_PER_BUCKET).map(|n| hash::ring_point(seed, n as u64));
        ring.extend(points.map(|position| Point { position, taker }));
    }
    if ring.is_empty() {
        return;
    }
    ring.sort_unstable();

    // A point whose taker has its quota refers to the following point, and all others to themselves. So later searches
    // skip such points (union-find).
    let mut next: Vec<usize> = (0..ring.len()).collect();
    for (bucket, owner) in owners.iter_mut().enumerate().filter(|(_, owner)| owner.is_none()) {
        let position = hash::bucket_position(bucket);
        let mut point = ring.partition_point(|point| point.position < position) % ring.len();
        loop {
            point = find_free_point(&mut next, point);
            let taker = &mut takers[ring[point].taker];
            if taker.missing > 0 {
                taker.missing -= 1;
                *owner = Some(taker.key);
                break;
            }
            next[point] = (point + 1) % ring.len();
        }
    }
}

/// The end of the chain of references from `point`. Shortens the chain on the way.
fn find_free_point(next: &mut [usize], mut point: usize) -> usize {
    while next[point] != point {
        next[point] = next[next[point]];
        point = next[point];
    }
    point
}
