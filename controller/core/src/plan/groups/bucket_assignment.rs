//! Assigns the hash buckets of an anycast group to its members, in proportion to their weights.
//!
//! The switch hashes each new flow to a bucket. Existing flows never move, because the switch stores the member of each
//! flow. In this file a *member*, or *target*, is whatever `choice.rs` has chosen: a backend server, or another gateway
//! that passes the flow to one of its own. `one_group.rs` calls [`BucketAssignment::assign`], which has two methods:
//!
//! | members | assignment | depends on |
//! | --- | --- | --- |
//! | up to [`MAX_STATELESS_MEMBERS`] | *stateless*, by [`by_address`] | the members' addresses and weights |
//! | more | *stateful*, by [`Members::assign_buckets`] | also the previous assignment |
//!
//! A member's *quota* is its exact share of the buckets, rounded down or up. In a stateful assignment one member can
//! [`join`](BucketAssignment::join) or [`leave`](BucketAssignment::leave) without a new assignment, which `joins.rs`
//! uses. It takes its buckets from members whose quota is rounded up, and leaves them to members whose quota is rounded
//! down.
//!
//! A member may also be a client of its own group, and must not get its own packets. So each bucket has a *fallback* on
//! another host.
//!
//! A group that sends a copy of each packet to several members ignores weights, and uses [`copy_buckets`].

mod by_address;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::net::SocketAddrV4;

use dmux_tables::ForwardingMethod;
use dmux_wire::ProtocolId;

use super::choice::{FlowTarget, FlowTargets, Receiver};
use crate::model::{RegistrationKey, RouterIndex};
use crate::selection::{BucketOwners, Member, Members};

/// Buckets for each member of a group. With 20, the shares of equal members differ by at most a twentieth.
const BUCKETS_PER_MEMBER: usize = 20;
/// Maximum buckets that are spent on even shares. In a larger group shares are less even, but each member gets at
/// least one bucket as long as there are enough.
const MAX_BUCKETS_FOR_EVEN_SHARES: usize = 4096;
/// Maximum members of a group with a [stateless assignment](by_address). Its cost is proportional to the members; in a
/// larger group it would delay other updates.
const MAX_STATELESS_MEMBERS: usize = 1000;
/// Maximum buckets that the hash selects in a group with copies. It leaves bucket numbers for the last copies.
const MAX_HASHED_COPY_BUCKETS: usize = 1 << 15;

/// The contents of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BucketTarget {
    pub to: Receiver,
    /// The receiver for a client that is on the same host as `to`.
    pub fallback: Option<Receiver>,
}

/// The buckets of a group that sends a copy of each packet to several members.
#[derive(Debug)]
pub(super) struct CopyBuckets {
    /// The number of members that get a copy.
    pub copies: u8,
    pub targets: Vec<BucketTarget>,
}

/// The owner of each bucket, and the state for a member's joining or leaving.
#[derive(Debug, Default)]
pub(super) struct BucketAssignment {
    /// The targets that share the buckets, sorted by address.
    serving: FlowTargets,
    /// The same targets, in the form that the stateful assignment needs.
    members: Members,
    /// The methods of the targets that are reached by a tunnel. For all others the switch translates the addresses
    /// (NAT).
    tunnelled: BTreeMap<SocketAddrV4, ForwardingMethod>,
    /// The owner of each bucket, as an [`owner_key`].
    pub owners: BucketOwners,
    /// The distinct weights of the members.
    weights: BTreeSet<u16>,
    /// One bucket of each member whose quota is rounded up, for members that join. Only in a stateful assignment.
    rounded_up_buckets: Vec<usize>,
    /// The members whose quota is rounded down, for the buckets of members that leave. Only in a stateful assignment.
    rounded_down: Vec<SocketAddrV4>,
}

/// A member's exact share of the buckets, rounded both ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Quota {
    min: usize,
    max: usize,
}

/// The key of a member in [`Members`] and [`BucketOwners`]. These types are made for protocol routers, so the member's
/// address is in the field `router`.
fn owner_key(address: SocketAddrV4) -> RegistrationKey {
    RegistrationKey { protocol: ProtocolId(0), router: address }
}

/// Compares two lists that are sorted by address. Returns the removed or changed addresses, and the added or changed
/// targets.
pub(super) fn differences(old: &FlowTargets, new: &FlowTargets) -> (Vec<SocketAddrV4>, FlowTargets) {
    let mut removed = Vec::new();
    let mut added = Vec::new();
    let mut old = old.iter().peekable();
    let mut new = new.iter().peekable();
    loop {
        match (old.peek(), new.peek()) {
            (Some(old_target), Some(new_target)) if old_target == new_target => {
                old.next();
                new.next();
            }
            (Some((address, _)), new_target) if new_target.is_none_or(|(new_address, _)| address <= new_address) => {
                removed.push(*address);
                old.next();
            }
            (_, Some(new_target)) => {
                added.push(**new_target);
                new.next();
            }
            (_, None) => return (removed, added),
        }
    }
}

/// The buckets for up to `wanted` copies of each packet. `None` if one target gets each packet, as it
/// always does if a target is another gateway.
///
/// Members take turns in the buckets, so that adjacent buckets have different members. Copy `n` uses the `n`th bucket
/// after the client's.
pub(super) fn copy_buckets(serving: &FlowTargets, wanted: u8) -> Option<CopyBuckets> {
    let members = serving.len();
    let copies = usize::from(wanted).min(members);
    let is_other_gateway = |target: &FlowTarget| target.method == ForwardingMethod::Proxy;
    if copies < 2 || serving.iter().any(|(_, target)| is_other_gateway(target)) {
        return None;
    }

    let for_even_shares = (members * BUCKETS_PER_MEMBER).next_power_of_two().min(MAX_BUCKETS_FOR_EVEN_SHARES);
    let hashed_buckets = members.next_power_of_two().max(for_even_shares).min(MAX_HASHED_COPY_BUCKETS);
    let receiver_at = |bucket: usize| {
        let (address, target) = serving[bucket % members];
        Receiver { address, method: target.method }
    };

    let mut targets = Vec::with_capacity(hashed_buckets + copies);
    for bucket in 0..hashed_buckets + copies {
        // The fallback must be a member that gets none of the client's other copies.
        let fallback = if copies < members { Some(receiver_at(bucket + copies)) } else { None };
        targets.push(BucketTarget { to: receiver_at(bucket), fallback });
    }
    Some(CopyBuckets { copies: u8::try_from(copies).ok()?, targets })
}

impl BucketAssignment {
    /// An empty assignment that continues from an earlier plan's owners.
    pub(super) fn continuing_from(owners: BucketOwners) -> Self {
        Self { owners, ..Self::default() }
    }

    /// Replaces the targets, and assigns at most `max_buckets` buckets to them.
    pub(super) fn assign(&mut self, serving: FlowTargets, max_buckets: usize) {
        let (removed, added) = differences(&self.serving, &serving);
        for address in removed {
            self.remove_member(address);
        }
        for (address, target) in added {
            self.insert_member(address, target);
        }
        self.serving = serving;
        self.weights = self.serving.iter().map(|(_, target)| target.weight).collect();

        let buckets = self.bucket_count(self.members.len(), self.members.weight(), max_buckets);
        self.rounded_up_buckets = Vec::new();
        self.rounded_down = Vec::new();
        if self.serving.len() <= MAX_STATELESS_MEMBERS {
            let weights = self.serving.iter().map(|&(address, target)| (address, target.weight));
            let owners = by_address::assign_buckets(weights, buckets);
            self.owners = owners.into_iter().map(|owner| owner.map(owner_key)).collect();
        } else {
            self.owners = self.members.assign_buckets(&mem::take(&mut self.owners), buckets);
            self.find_rounded_quotas();
        }
    }

    /// The number of buckets for this number of members: a power of two, or 0.
    fn bucket_count(&self, members: usize, total_weight: u64, max_buckets: usize) -> usize {
        if members < 2 {
            return members;
        }

        // With this many buckets, the member with the lowest weight gets one.
        let lowest_weight = self.weights.first().copied().unwrap_or(1).max(1);
        let for_lightest = total_weight as usize / usize::from(lowest_weight);
        let for_even_shares = (members * BUCKETS_PER_MEMBER).max(for_lightest).next_power_of_two();
        members.next_power_of_two().max(for_even_shares.min(MAX_BUCKETS_FOR_EVEN_SHARES)).min(max_buckets)
    }

    fn quota(&self, weight: u16, total_weight: u64) -> Quota {
        let numerator = self.owners.buckets().len() as u64 * u64::from(weight);
        let denominator = total_weight.max(1);
        Quota { min: (numerator / denominator) as usize, max: numerator.div_ceil(denominator) as usize }
    }

    /// Fills `rounded_up_buckets` and `rounded_down`, which must be empty.
    fn find_rounded_quotas(&mut self) {
        let total_weight = self.members.weight();

        let mut bucket_counts: HashMap<RegistrationKey, usize> = HashMap::with_capacity(self.owners.buckets().len());
        for (bucket, owner) in self.owners.buckets().iter().enumerate() {
            let Some(owner) = owner else { continue };
            let Some(member) = self.members.get(owner) else { continue };
            let count = bucket_counts.entry(*owner).or_default();
            *count += 1;
            if *count > self.quota(member.weight, total_weight).min {
                self.rounded_up_buckets.push(bucket);
            }
        }

        for &(address, target) in &self.serving {
            let count = bucket_counts.get(&owner_key(address)).copied().unwrap_or(0);
            if count < self.quota(target.weight, total_weight).max {
                self.rounded_down.push(address);
            }
        }
    }

    /// Whether the share of each member is at least one bucket.
    pub(super) fn has_buckets_for_all(&self) -> bool {
        self.weights.first().is_some_and(|lowest| self.quota(*lowest, self.members.weight()).min > 0)
    }

    /// Adds a member to a stateful assignment, and returns the buckets whose targets may have changed. `None`, and no
    /// change, if that would change the quotas of the other members, or if none of them has the new member's weight.
    pub(super) fn join(
        &mut self,
        address: SocketAddrV4,
        target: FlowTarget,
        max_buckets: usize,
    ) -> Option<Vec<(usize, BucketTarget)>> {
        let total_weight = self.members.weight() + u64::from(target.weight);
        let is_known_weight = self.weights.contains(&target.weight);
        if !is_known_weight || !self.keeps_quotas(self.members.len() + 1, total_weight, max_buckets) {
            return None;
        }
        let Err(position) = self.position_of(address) else { return None };
        let needed = self.quota(target.weight, total_weight).min;
        if self.rounded_up_buckets.len() < needed {
            return None;
        }

        self.serving.insert(position, (address, target));
        self.insert_member(address, target);

        // The quotas of the new member, and of those that give it a bucket, are rounded down afterwards.
        let taken = self.rounded_up_buckets.split_off(self.rounded_up_buckets.len() - needed);
        for &bucket in &taken {
            if let Some(previous_owner) = self.owners.buckets()[bucket] {
                self.rounded_down.push(previous_owner.router);
            }
            self.owners.set(bucket, owner_key(address));
        }
        self.rounded_down.push(address);
        Some(self.targets_affected_by(&taken))
    }

    /// Removes a member from a stateful assignment, and returns the buckets whose targets may have changed. `None`, and
    /// no change, if that would change the quotas of the other members, or if none of them has its weight.
    pub(super) fn leave(&mut self, address: SocketAddrV4, max_buckets: usize) -> Option<Vec<(usize, BucketTarget)>> {
        let Ok(position) = self.position_of(address) else { return None };
        let (_, FlowTarget { weight, .. }) = self.serving[position];
        let keeps_weights = self.serving.iter().any(|(other, target)| *other != address && target.weight == weight);
        let total_weight = self.members.weight() - u64::from(weight);
        if !keeps_weights || !self.keeps_quotas(self.members.len() - 1, total_weight, max_buckets) {
            return None;
        }

        let leaver = Some(owner_key(address));
        let owners = self.owners.buckets().iter().enumerate();
        let freed: Vec<_> = owners.filter(|(_, owner)| **owner == leaver).map(|(bucket, _)| bucket).collect();
        // Each freed bucket needs an heir, and the leaving member may itself be in the list.
        if self.rounded_down.len() <= freed.len() {
            return None;
        }

        self.serving.remove(position);
        self.remove_member(address);
        self.rounded_down.retain(|other| *other != address);
        self.rounded_up_buckets.retain(|bucket| !freed.contains(bucket));

        // Each heir gets one bucket, so its quota is rounded up afterwards.
        let heirs = self.rounded_down.split_off(self.rounded_down.len() - freed.len());
        for (&bucket, heir) in freed.iter().zip(heirs) {
            self.owners.set(bucket, owner_key(heir));
        }
        self.rounded_up_buckets.extend(&freed);
        Some(self.targets_affected_by(&freed))
    }

    /// Whether the assignment is stateful, and would stay so with the same buckets and quotas after a change to this
    /// number of members.
    fn keeps_quotas(&self, members: usize, total_weight: u64, max_buckets: usize) -> bool {
        let stays_stateful = members.min(self.members.len()) > MAX_STATELESS_MEMBERS;
        let keeps_quota = |&weight: &u16| self.quota(weight, self.members.weight()) == self.quota(weight, total_weight);
        stays_stateful
            && self.weights.iter().all(keeps_quota)
            && self.bucket_count(members, total_weight, max_buckets) == self.owners.buckets().len()
    }

    /// The position of a target in `serving`, or else the position at which to insert it.
    fn position_of(&self, address: SocketAddrV4) -> Result<usize, usize> {
        self.serving.binary_search_by_key(&address, |(address, _)| *address)
    }

    fn insert_member(&mut self, address: SocketAddrV4, FlowTarget { method, weight }: FlowTarget) {
        // Only the weight matters here: a server has no index in the table of protocol routers.
        self.members.insert(owner_key(address), Member { router: RouterIndex(0), weight });
        if method != ForwardingMethod::Translated {
            self.tunnelled.insert(address, method);
        }
    }

    fn remove_member(&mut self, address: SocketAddrV4) {
        self.members.remove(&owner_key(address));
        self.tunnelled.remove(&address);
    }

    fn receiver(&self, owner: RegistrationKey) -> Receiver {
        let address = owner.router;
        Receiver { address, method: self.tunnelled.get(&address).copied().unwrap_or(ForwardingMethod::Translated) }
    }

    /// The target of each bucket. Its fallback is the owner of the next bucket on a different host. If one host has
    /// all buckets, it is `spare`: a receiver that gets no new flows otherwise, such as a backup server.
    pub(super) fn targets(&self, spare: Option<Receiver>) -> Vec<BucketTarget> {
        // `assign` gives each bucket an owner.
        let receivers: Vec<_> = self.owners.buckets().iter().flatten().map(|owner| self.receiver(*owner)).collect();
        let mut targets: Vec<_> = receivers.iter().map(|&to| BucketTarget { to, fallback: None }).collect();

        // The last bucket is followed by the first, so the buckets at the end get their fallback in the second round.
        let mut fallback = spare;
        for _round in 0..2 {
            for (bucket, target) in targets.iter_mut().enumerate().rev() {
                let next = receivers[(bucket + 1) % receivers.len()];
                if next.address.ip() != target.to.address.ip() {
                    fallback = Some(next);
                }
                target.fallback = fallback;
            }
        }
        targets
    }

    /// The [targets](Self::targets) that depend on the owners of these buckets.
    fn targets_affected_by(&self, buckets: &[usize]) -> Vec<(usize, BucketTarget)> {
        let count = self.owners.buckets().len();
        let mut targets = Vec::new();
        for &bucket in buckets {
            targets.extend(self.run_ending_at(bucket));
            // The run before a bucket has that bucket's owner as its fallback.
            targets.extend(self.run_ending_at((bucket + count - 1) % count));
        }
        targets
    }

    /// The targets of a run, from `last` backwards. A run consists of adjacent buckets whose owners are on one host, so
    /// they have the same fallback.
    fn run_ending_at(&self, last: usize) -> Vec<(usize, BucketTarget)> {
        let owners = self.owners.buckets();
        let host = owners[last].map(|owner| *owner.router.ip());
        let is_on_host = |receiver: &Receiver| Some(*receiver.address.ip()) == host;

        // All buckets in a circle, which starts after `last` and ends with it.
        let circle = (1..=owners.len()).map(|step| (last + step) % owners.len());
        let circle = circle.filter_map(|bucket| Some((bucket, self.receiver(owners[bucket]?))));

        let fallback = circle.clone().map(|(_, to)| to).find(|to| !is_on_host(to));
        let run = circle.rev().take_while(|(_, to)| is_on_host(to));
        run.map(|(bucket, to)| (bucket, BucketTarget { to, fallback })).collect()
    }
}

#[cfg(test)]
mod tests;
