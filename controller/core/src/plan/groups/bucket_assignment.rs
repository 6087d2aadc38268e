//! Hash-bucket assignment of a group's members, with an alternative for packets whose client is itself the member.

mod by_address;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::net::SocketAddrV4;

use dmux_tables::ForwardingMethod;
use dmux_wire::ProtocolId;

use super::choice::{FlowTarget, FlowTargets};
use crate::model::{RegistrationKey, RouterIndex};
use crate::selection::{BucketOwners, Member, Members};

/// Buckets for each member of a group. With 20, the shares of equal members differ by at most a twentieth.
const BUCKETS_PER_MEMBER: usize = 20;
/// Maximum total under that rule. In a larger group shares are less even, but each member gets at least one bucket as
/// long as there are enough.
const EVEN_GROUP_BUCKETS: usize = 4096;
/// Maximum members of a group with a [stateless assignment](by_address). Its cost is proportional to the members; in a
/// larger group it would delay other updates.
const MAX_STATELESS_MEMBERS: usize = 1000;
/// Leaves bucket numbers for the last copies.
const MAX_BUCKETS_IN_TURN: usize = 1 << 15;

/// The target of a bucket, and the alternative if the target is the client itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BucketTarget {
    pub to: (SocketAddrV4, ForwardingMethod),
    pub fallback: Option<(SocketAddrV4, ForwardingMethod)>,
}

/// Hash-bucket assignment of group members. The assignment depends on the members' addresses
/// only; that of a group with more than [`MAX_STATELESS_MEMBERS`] also on earlier members.
#[derive(Debug, Default)]
pub(super) struct BucketAssignment {
    serving: FlowTargets,
    members: Members,
    /// Members reached by a tunnel. All others are translated.
    ways: BTreeMap<SocketAddrV4, ForwardingMethod>,
    pub owners: BucketOwners,
    /// The distinct weights of the members.
    weights: BTreeSet<u16>,
    /// One bucket of each member whose share is rounded up, for members that join. Only in a stateful assignment.
    surplus: Vec<usize>,
    /// The other members, for the buckets of members that leave.
    rounded_down: Vec<SocketAddrV4>,
}

/// The key of a member for [`Members`].
fn member_key(end: SocketAddrV4) -> RegistrationKey {
    RegistrationKey { protocol: ProtocolId(0), router: end }
}

/// Compares two sorted lists. Returns the removed or changed addresses, and the added or changed elements.
pub(super) fn differences<T: Copy + PartialEq>(
    old: &[(SocketAddrV4, T)],
    new: &[(SocketAddrV4, T)],
) -> (Vec<SocketAddrV4>, Vec<(SocketAddrV4, T)>) {
    let (mut gone, mut come) = (Vec::new(), Vec::new());
    let (mut old, mut new) = (old.iter().peekable(), new.iter().peekable());
    loop {
        match (old.peek(), new.peek()) {
            (Some(a), Some(b)) if a == b => drop((old.next(), new.next())),
            (Some(a), b) if b.is_none_or(|b| a.0 <= b.0) => {
                gone.push(a.0);
                old.next();
            }
            (_, Some(b)) => {
                come.push(**b);
                new.next();
            }
            (_, None) => return (gone, come),
        }
    }
}

/// The number of members that get a copy of each packet, and the buckets. Members take turns in the buckets, so that
/// adjacent buckets have different members; copy `n` uses the `n`th bucket after the client's. `None` if one member
/// gets each packet.
pub(super) fn copy_targets(serving: &FlowTargets, wanted: u8) -> Option<(u8, Vec<BucketTarget>)> {
    let count = serving.len();
    let copies = usize::from(wanted).min(count);
    if copies < 2 || serving.iter().any(|(_, how)| how.way == ForwardingMethod::Proxy) {
        return None;
    }
    let even = (count * BUCKETS_PER_MEMBER).next_power_of_two().min(EVEN_GROUP_BUCKETS);
    let buckets = count.next_power_of_two().max(even).min(MAX_BUCKETS_IN_TURN);
    let at = |bucket: usize| serving.get(bucket % count).map(|&(end, how)| (end, how.way));
    // A member that gets none of the client's other copies.
    let lead =
        |bucket| Some(BucketTarget { to: at(bucket)?, fallback: at(bucket + copies).filter(|_| copies < count) });
    Some((u8::try_from(copies).ok()?, (0..buckets + copies).filter_map(lead).collect()))
}

impl BucketAssignment {
    /// An empty assignment that continues from an earlier plan's owners.
    pub(super) fn continuing_from(owners: BucketOwners) -> Self {
        Self { owners, ..Self::default() }
    }

    /// Assigns at most `most` buckets. Only new flows move, because the switch stores the member of each existing flow.
    pub(super) fn deal(&mut self, serving: FlowTargets, most: usize) {
        let (gone, come) = differences(&self.serving, &serving);
        for end in gone {
            self.members.remove(&member_key(end));
            self.ways.remove(&end);
        }
        come.into_iter().for_each(|(end, how)| self.insert(end, how));
        self.serving = serving;
        self.weights = self.serving.iter().map(|(_, how)| how.weight).collect();
        let buckets = self.buckets_for(self.members.len(), self.members.weight(), most);
        self.owners = if self.serving.len() <= MAX_STATELESS_MEMBERS {
            let members = self.serving.iter().map(|&(end, how)| (end, how.weight));
            by_address::assign_buckets(members, buckets).into_iter().map(|owner| owner.map(member_key)).collect()
        } else {
            self.members.assign_buckets(&mem::take(&mut self.owners), buckets)
        };
        (self.surplus, self.rounded_down) =
            if self.serving.len() > MAX_STATELESS_MEMBERS { self.find_rounded() } else { Default::default() };
    }

    /// The number of buckets for members with this sum of weights.
    fn buckets_for(&self, members: usize, weight: u64, most: usize) -> usize {
        if members < 2 {
            return members;
        }
        // Of these, the member with the lowest weight has one.
        let for_lightest = weight as usize / usize::from(self.weights.first().copied().unwrap_or(1).max(1));
        let even = (members * BUCKETS_PER_MEMBER).max(for_lightest).next_power_of_two().min(EVEN_GROUP_BUCKETS);
        members.next_power_of_two().max(even).min(most)
    }

    /// A member's share of the buckets, rounded down and up, if the weights have this sum.
    fn quota(&self, weight: u16, sum: u64) -> [usize; 2] {
        let exact = self.owners.buckets().len() as u64 * u64::from(weight);
        [exact / sum.max(1), exact.div_ceil(sum.max(1))].map(|buckets| buckets as usize)
    }

    fn find_rounded(&self) -> (Vec<usize>, Vec<SocketAddrV4>) {
        let mut held: HashMap<_, usize> = HashMap::with_capacity(self.owners.buckets().len());
        let surplus = |(bucket, owner): (usize, &Option<RegistrationKey>)| {
            let [least, _] = self.quota(self.members.get(owner.as_ref()?)?.weight, self.members.weight());
            let count = held.entry(*owner).or_default();
            *count += 1;
            (*count > least).then_some(bucket)
        };
        let surplus = self.owners.buckets().iter().enumerate().filter_map(surplus).collect();

        let is_rounded_down = |(end, how): &&(SocketAddrV4, FlowTarget)| {
            let [_, most] = self.quota(how.weight, self.members.weight());
            held.get(&Some(member_key(*end))).copied().unwrap_or(0) < most
        };
        (surplus, self.serving.iter().filter(is_rounded_down).map(|(end, _)| *end).collect())
    }

    /// Whether the share of each member is at least one bucket.
    pub(super) fn has_buckets_for_all(&self) -> bool {
        self.weights.first().is_some_and(|lightest| self.quota(*lightest, self.members.weight())[0] > 0)
    }

    /// Adds a member to a stateful assignment, and returns the buckets with new targets. `None`, and no change, if that
    /// would change the rounded shares of the others, or if none of them has its weight.
    pub(super) fn join(
        &mut self,
        end: SocketAddrV4,
        how: FlowTarget,
        most: usize,
    ) -> Option<Vec<(usize, BucketTarget)>> {
        let sum = self.members.weight() + u64::from(how.weight);
        if !self.keeps_quotas(self.members.len() + 1, sum, most) || !self.weights.contains(&how.weight) {
            return None;
        }
        let place = self.serving.binary_search_by_key(&end, |(end, _)| *end).err()?;
        let [least, _] = self.quota(how.weight, sum);
        let taken = self.surplus.split_off(self.surplus.len().checked_sub(least)?);
        self.serving.insert(place, (end, how));
        self.insert(end, how);
        let donors = taken.iter().filter_map(|&bucket| Some(self.owners.buckets()[bucket]?.router));
        self.rounded_down.extend(donors.chain([end]));
        taken.iter().for_each(|&bucket| self.owners.set(bucket, member_key(end)));
        Some(self.runs_around(&taken))
    }

    /// The same for a member that leaves.
    pub(super) fn leave(&mut self, end: SocketAddrV4, most: usize) -> Option<Vec<(usize, BucketTarget)>> {
        let place = self.serving.binary_search_by_key(&end, |(end, _)| *end).ok()?;
        let weight = self.serving[place].1.weight;
        let keeps_weights = self.serving.iter().any(|(other, how)| *other != end && how.weight == weight);
        let sum = self.members.weight() - u64::from(weight);
        if !keeps_weights || !self.keeps_quotas(self.members.len() - 1, sum, most) {
            return None;
        }

        let owners = self.owners.buckets().iter().enumerate();
        let freed: Vec<_> =
            owners.filter(|(_, owner)| **owner == Some(member_key(end))).map(|(bucket, _)| bucket).collect();
        if self.rounded_down.len() <= freed.len() {
            return None;
        }

        self.serving.remove(place);
        self.members.remove(&member_key(end));
        self.ways.remove(&end);
        self.rounded_down.retain(|other| *other != end);
        self.surplus.retain(|bucket| !freed.contains(bucket));

        let heirs = self.rounded_down.split_off(self.rounded_down.len() - freed.len());
        freed.iter().zip(heirs).for_each(|(&bucket, heir)| self.owners.set(bucket, member_key(heir)));
        self.surplus.extend(&freed);
        Some(self.runs_around(&freed))
    }

    /// Whether the assignment is and stays stateful, with the same rounded shares, for members with this sum of weights.
    fn keeps_quotas(&self, members: usize, sum: u64, most: usize) -> bool {
        members.min(self.members.len()) > MAX_STATELESS_MEMBERS
            && self.weights.iter().all(|&weight| self.quota(weight, self.members.weight()) == self.quota(weight, sum))
            && self.buckets_for(members, sum, most) == self.owners.buckets().len()
    }

    /// The buckets whose targets depend on the owners of these.
    fn runs_around(&self, buckets: &[usize]) -> Vec<(usize, BucketTarget)> {
        // The run before a bucket has its owner as the alternative.
        let count = self.owners.buckets().len();
        let runs = buckets.iter().flat_map(|&bucket| [bucket, (bucket + count - 1) % count]);
        runs.flat_map(|last| self.run_up_to(last)).collect()
    }

    fn insert(&mut self, end: SocketAddrV4, FlowTarget { way, weight }: FlowTarget) {
        self.members.insert(member_key(end), Member { router: RouterIndex(0), weight });
        if way != ForwardingMethod::Translated {
            self.ways.insert(end, way);
        }
    }

    fn with_way(&self, end: SocketAddrV4) -> (SocketAddrV4, ForwardingMethod) {
        (end, self.ways.get(&end).copied().unwrap_or(ForwardingMethod::Translated))
    }

    /// The [targets](Self::targets) of a bucket, and of those directly before it whose owners have the same address.
    fn run_up_to(&self, last: usize) -> Vec<(usize, BucketTarget)> {
        let owners = self.owners.buckets();
        let around = (1..=owners.len()).map(|step| (last + step) % owners.len());
        let around = around.filter_map(|bucket| Some((bucket, self.with_way(owners[bucket]?.router))));
        let is_same_host = |end: SocketAddrV4| owners[last].is_some_and(|owner| owner.router.ip() == end.ip());
        let fallback = around.clone().map(|(_, to)| to).find(|to| !is_same_host(to.0));
        let run = around.rev().take_while(|(_, to)| is_same_host(to.0));
        run.map(|(bucket, to)| (bucket, BucketTarget { to, fallback })).collect()
    }

    /// The target of each bucket. `spare` gets the packets of a client that is the only member.
    pub(super) fn targets(&self, spare: Option<(SocketAddrV4, ForwardingMethod)>) -> Vec<BucketTarget> {
        // `deal` gives each bucket an owner.
        let ends: Vec<_> = self.owners.buckets().iter().flatten().map(|owner| self.with_way(owner.router)).collect();
        let mut or = spare;
        // The alternative is the owner of the next bucket with a different address. Two rounds, because the last bucket
        // is followed by the first.
        let mut leads = Vec::with_capacity(ends.len());
        for (n, &to) in ends.iter().enumerate().rev().cycle().take(2 * ends.len()) {
            let next = ends[(n + 1) % ends.len()];
            if next.0.ip() != to.0.ip() {
                or = Some(next);
            }
            leads.push(BucketTarget { to, fallback: or });
        }
        leads.drain(..ends.len());
        leads.reverse();
        leads
    }
}

#[cfg(test)]
mod tests;
