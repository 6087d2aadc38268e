//! Members that join or leave a large group. Only their own buckets are planned. All other changes plan the whole group
//! again.

use std::net::SocketAddrV4;

use dmux_tables::GroupBucketKey;

use super::{MAX_GROUP_BUCKETS, PlannedGroup, choice, member_entry, member_key};
use crate::groups::records::MemberFlags;
use crate::groups::{Share, Shares};
use crate::model::GroupAddress;
use crate::plan::Planner;

/// Maximum members that join one by one in a change. For more, planning the whole group is faster.
const MAX_JOINS: usize = 1024;
/// The same for members that leave, each of which takes a pass over the buckets.
const MAX_LEAVES: usize = 64;
/// The same for the buckets that one member visits. They are many if one host has most of the members.
const MAX_VISITED_BUCKETS: usize = 64;

/// The members that `new` has beyond `old`, if nothing else differs.
fn added(old: &Shares, new: &Shares, most: usize) -> Option<Vec<(SocketAddrV4, Share)>> {
    let count = new.len().checked_sub(old.len()).filter(|count| (1..=most).contains(count))?;
    let mut old = old.iter().map(|(member, share)| (*member, *share)).peekable();
    let unmatched =
        new.iter().map(|(member, share)| (*member, *share)).filter(|member| old.next_if_eq(member).is_none());
    let added: Vec<_> = unmatched.take(count + 1).collect();
    (added.len() == count).then_some(added)
}

impl Planner {
    /// Plans the change from the `old` members to the current ones. False if the whole group has to be planned.
    pub(in crate::plan) fn plan_joins(&mut self, group: GroupAddress, old: &Shares) -> bool {
        let Some(mut planned) = self.groups.planned.remove(&group) else { return false };
        let new = self.local.members.get(&group).filter(|_| planned.takes_joins);
        let changed = new.and_then(|new| added(old, new, MAX_JOINS).or_else(|| added(new, old, MAX_LEAVES)));
        let is_planned = changed.is_some_and(|changed| {
            changed.into_iter().all(|(member, share)| {
                self.plan_member(group, &mut planned, (member, share), old.contains_key(&member))
            })
        });
        self.groups.planned.insert(group, planned);
        is_planned
    }

    /// Plans one member, or changes nothing and returns false.
    fn plan_member(
        &mut self,
        group: GroupAddress,
        planned: &mut PlannedGroup,
        (member, share): (SocketAddrV4, Share),
        leaves: bool,
    ) -> bool {
        let is_serving =
            !share.silent && !share.backup && self.groups.flags_of(group, &member) == MemberFlags::default();
        // A member needs a record for another weight or for lack of a bucket, unless no bucket is left for records.
        let needs_no_record = share.weight == 1 && planned.clients.has_buckets_for_all();
        let keeps_records = needs_no_record || planned.buckets.len() == MAX_GROUP_BUCKETS;
        if !planned.takes_joins || !is_serving || !keeps_records {
            return false;
        }
        let (end, how) = choice::local_target(group, (&member, &share));
        let number = self.groups.number_of(group);
        let targets = match planned.members.binary_search_by_key(&end, |(end, _)| *end) {
            Err(place) if !leaves => planned.clients.join(end, how, MAX_GROUP_BUCKETS).inspect(|_| {
                planned.members.insert(place, (end, how));
                self.acquire_entry(member_entry(number, end, how));
            }),
            Ok(place) if leaves => planned.clients.leave(end, MAX_GROUP_BUCKETS).inspect(|_| {
                planned.members.remove(place);
                self.release_entry(&member_key(number, end).into());
            }),
            _ => None,
        };
        let Some(targets) = targets else { return false };

        planned.takes_joins = targets.len() <= MAX_VISITED_BUCKETS;
        for (bucket, target) in targets {
            let action = self.bucket(target);
            if planned.buckets[bucket] == action {
                continue;
            }
            planned.buckets[bucket] = action;
            let key = GroupBucketKey {
                dst: *group.address.ip(),
                protocol: group.transport.number(),
                dst_port: group.address.port(),
                bucket: bucket as u16,
            };
            self.put((key, action).into());
        }
        true
    }
}
