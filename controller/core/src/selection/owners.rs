//! Assignment of a set's hash buckets to members: balanced to within one bucket, and stateful, so that a change moves
//! as few clients as possible.
//!
//! Each member gets its share by weight, to within one bucket, and keeps its current buckets up to that share. All
//! other buckets are assigned by consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam, SODA 2018):
//! members have points on a ring, and a bucket goes to the next point whose member has room. So the assignment of a new
//! set depends on its members only, and that of a changed set also on its history. A stateless assignment cannot be
//! both balanced and consistent: plain rendezvous hashing moves no bucket needlessly, but gives four equal routers 256
//! buckets with a standard deviation of a tenth.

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

    /// The member of a bucket in a set of a different size. A smaller set uses fewer bits of the hash, so several
    /// buckets map to one.
    pub(super) fn owner_of(&self, bucket: usize) -> Option<RegistrationKey> {
        *self.0.get(bucket.checked_rem(self.0.len())?)?
    }

    /// Gives an existing bucket to a member.
    pub(crate) fn set(&mut self, bucket: usize, owner: RegistrationKey) {
        self.0[bucket] = Some(owner);
    }

    /// A copy with these buckets replaced.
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
        let keep = |bucket| before.owner_of(bucket).filter(|key| self.get(key).is_some());
        let mut owners: Vec<Option<RegistrationKey>> = (0..buckets).map(keep).collect();
        let mut held: HashMap<RegistrationKey, Vec<usize>> = HashMap::new();
        for (bucket, owner) in owners.iter().enumerate() {
            if let Some(owner) = owner {
                held.entry(*owner).or_default().push(bucket);
            }
        }
        let count = |key: &RegistrationKey| held.get(key).map_or(0, Vec::len);
        let quotas = self.quotas(buckets, count, held.keys().copied());
        let mut room: Vec<(RegistrationKey, usize)> = Vec::new();
        for (&key, &quota) in &quotas {
            if let Some(missing) = quota.checked_sub(count(&key)).filter(|&missing| missing > 0) {
                room.push((key, missing));
            }
        }
        for (key, mut has) in held {
            let quota = quotas.get(&key).copied().unwrap_or(0);
            if has.len() > quota {
                // The choice is pseudorandom by member, so that sets with the same members agree where they can.
                let seed = hash::router_seed(&key);
                has.sort_unstable_by_key(|&bucket| hash::ring_point(seed, hash::bucket_position(bucket)));
                has.drain(quota..).for_each(|bucket| owners[bucket] = None);
            }
        }
        assign_free_buckets(&mut owners, room);
        BucketOwners(owners)
    }
}

/// Assigns the free buckets to the members in `room`, whose missing buckets add up to the free ones.
fn assign_free_buckets(owners: &mut [Option<RegistrationKey>], mut room: Vec<(RegistrationKey, usize)>) {
    let mut points: Vec<(u64, usize)> = Vec::new();
    // A hash map's order differs between processes.
    room.sort_unstable_by_key(|(key, _)| *key);
    for (member, (key, missing)) in room.iter().enumerate() {
        let seed = hash::router_seed(key);
        points.extend((0..missing * POINTS_PER_BUCKET).map(|n| (hash::ring_point(seed, n as u64), member)));
    }
    if points.is_empty() {
        return;
    }
    points.sort_unstable();
    // Union-find: the next point whose member may have room, from each point.
    let mut next: Vec<usize> = (0..points.len()).collect();
    for (bucket, owner) in owners.iter_mut().enumerate().filter(|(_, owner)| owner.is_none()) {
        let place = hash::bucket_position(bucket);
        let mut at = points.partition_point(|&(point, _)| point < place) % points.len();
        *owner = loop {
            at = find_free_point(&mut next, at);
            let (key, missing) = &mut room[points[at].1];
            if *missing > 0 {
                *missing -= 1;
                break Some(*key);
            }
            next[at] = (at + 1) % points.len();
        };
    }
}

/// The end of the chain from `at`, with path compression.
fn find_free_point(next: &mut [usize], mut at: usize) -> usize {
    while next[at] != at {
        next[at] = next[next[at]];
        at = next[at];
    }
    at
}
