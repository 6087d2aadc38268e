//! Members that join a large group. The cost of planning them does not depend on the group's size, except for the
//! comparison that finds them. All other changes plan the whole group again.

use std::net::SocketAddrV4;

use dmux_tables::GroupBucketKey;

use super::{MAX_GROUP_BUCKETS, PlannedGroup, choice, member_entry};
use crate::groups::records::MemberFlags;
use crate::groups::{Share, Shares};
use crate::model::GroupAddress;
use crate::plan::Planner;

/// Maximum members that join one by one in a change. For more, planning the whole group is faster.
const MAX_JOINS: usize = 1024;
/// The same for the buckets that one join visits. They are many if one host has most of the members.
const MAX_VISITED_BUCKETS: usize = 64;

/// The members that `new` has beyond `old`, if nothing else differs.
fn added(old: Shares, new: &Shares) -> Option<Vec<(SocketAddrV4, Share)>> {
    let count = new.len().checked_sub(old.len()).filter(|count| (1..=MAX_JOINS).contains(count))?;
    let mut old = old.into_iter().peekable();
    let unmatched =
        new.iter().map(|(member, share)| (*member, *share)).filter(|member| old.next_if_eq(member).is_none());
    let added: Vec<_> = unmatched.take(count + 1).collect();
    (added.len() == count).then_some(added)
}

impl Planner {
    /// Plans the change from the `old` members to the current ones. False if the whole group has to be planned.
    pub(in crate::plan) fn plan_joins(&mut self, group: GroupAddress, old: Shares) -> bool {
        let Some(mut planned) = self.groups.planned.remove(&group) else { return false };
        let new = self.local.members.get(&group).filter(|_| planned.takes_joins);
        let is_planned = new.and_then(|new| added(old, new)).is_some_and(|added| {
            added.into_iter().all(|(member, share)| self.plan_join(group, &mut planned, member, share))
        });
        self.groups.planned.insert(group, planned);
        is_planned
    }

    /// Plans one member, or changes nothing and returns false.
    fn plan_join(
        &mut self,
        group: GroupAddress,
        planned: &mut PlannedGroup,
        member: SocketAddrV4,
        share: Share,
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
        let Err(place) = planned.members.binary_search_by_key(&end, |(end, _)| *end) else { return false };
        let Some(targets) = planned.clients.join(end, how, MAX_GROUP_BUCKETS) else { return false };
        planned.members.insert(place, (end, how));
        self.acquire_entry(member_entry(self.groups.number_of(group), end, how));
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
