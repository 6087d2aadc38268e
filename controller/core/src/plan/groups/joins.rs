//! A shortcut for backend servers (*members*) that join or leave a large anycast group: only the hash buckets that they
//! take or give up are planned again.
//!
//! [`Planner::update_members`] calls [`Planner::try_join_shortcut`] first, and plans the whole group if that returns
//! false. The shortcut applies only if all of this holds:
//!
//! - Members have only joined, or only left, and not too many.
//! - Each of them is an ordinary member: healthy, no backup, and without *flags*, which mark states such as stopping.
//! - None of them changes a *record*, the further entry that keeps a member's unusual state in the switch.
//! - The other members keep their shares of the buckets.

use std::net::SocketAddrV4;

use super::bucket_assignment::BucketTarget;
use super::shared_entries::{member_entry, member_key};
use super::{MAX_GROUP_BUCKETS, PlannedGroup, bucket_key, choice};
use crate::groups::records::MemberFlags;
use crate::groups::{Share, Shares};
use crate::model::GroupAddress;
use crate::plan::Planner;

/// Maximum members that join one by one in a change. For more, planning the whole group is faster.
const MAX_JOINS: usize = 1024;
/// Maximum members that leave one by one in a change. Each takes a pass over the buckets.
const MAX_LEAVES: usize = 64;
/// Maximum buckets that one member may affect before the shortcut is given up. They are many if one host has most of
/// the members.
const MAX_VISITED_BUCKETS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Join,
    Leave,
}

/// The members that `larger` has beyond `smaller`. `None` if these are more than `max`, or if anything else differs.
fn extra_members(smaller: &Shares, larger: &Shares, max: usize) -> Option<Vec<(SocketAddrV4, Share)>> {
    let expected = larger.len().saturating_sub(smaller.len());
    if expected == 0 || expected > max {
        return None;
    }

    // Both maps are sorted, so one pass finds the members without a counterpart.
    let mut extra = Vec::new();
    let mut counterparts = smaller.iter().peekable();
    for (member, share) in larger {
        if counterparts.next_if_eq(&(member, share)).is_some() {
            continue;
        }
        if extra.len() == expected {
            return None;
        }
        extra.push((*member, *share));
    }
    Some(extra)
}

impl Planner {
    /// Plans the change from the `old` members to the current ones. False if the whole group has to be planned; that
    /// also completes a change of which only a part was planned here.
    pub(in crate::plan) fn try_join_shortcut(&mut self, group: GroupAddress, old: &Shares) -> bool {
        let Some(mut planned) = self.groups.planned.remove(&group) else { return false };
        let is_planned = planned.allows_join_shortcut && self.plan_moves(group, &mut planned, old);
        self.groups.planned.insert(group, planned);
        is_planned
    }

    /// Plans each member that has joined or left. Returns false at the first one for which the shortcut fails.
    fn plan_moves(&mut self, group: GroupAddress, planned: &mut PlannedGroup, old: &Shares) -> bool {
        let Some(new) = self.local.members.get(&group) else { return false };
        let (direction, members) = if let Some(joined) = extra_members(old, new, MAX_JOINS) {
            (Direction::Join, joined)
        } else if let Some(left) = extra_members(new, old, MAX_LEAVES) {
            (Direction::Leave, left)
        } else {
            return false;
        };

        for (member, share) in members {
            if !self.affects_only_buckets(group, planned, member, share) {
                return false;
            }
            let Some(targets) = self.move_member(group, planned, member, share, direction) else { return false };
            planned.allows_join_shortcut = targets.len() <= MAX_VISITED_BUCKETS;
            self.put_changed_buckets(group, planned, targets);
        }
        true
    }

    /// Whether a member's joining or leaving changes nothing but its own entry and the owners of buckets.
    fn affects_only_buckets(
        &self,
        group: GroupAddress,
        planned: &PlannedGroup,
        member: SocketAddrV4,
        share: Share,
    ) -> bool {
        let has_unusual_state = self.groups.flags_of(group, &member) != MemberFlags::default();
        let is_healthy = !share.silent;
        let is_ordinary = is_healthy && !share.backup && !has_unusual_state;
        // The buckets show all about a member that has one of them and the default weight, 1. Records are stored in
        // the bucket numbers that flows do not use.
        let needs_no_record = share.weight == 1 && planned.client_buckets.has_buckets_for_all();
        let has_no_room_for_records = planned.buckets.len() == MAX_GROUP_BUCKETS;
        let keeps_records = needs_no_record || has_no_room_for_records;
        planned.allows_join_shortcut && is_ordinary && keeps_records
    }

    /// Adds or removes a member and its entry. Returns the buckets whose targets may have changed; `None`, and no
    /// change, if the assignment cannot take the member alone.
    fn move_member(
        &mut self,
        group: GroupAddress,
        planned: &mut PlannedGroup,
        member: SocketAddrV4,
        share: Share,
        direction: Direction,
    ) -> Option<Vec<(usize, BucketTarget)>> {
        let (address, target) = choice::local_target(group, member, &share);
        let group_number = self.groups.number_of(group);
        let position = planned.members.binary_search_by_key(&address, |(address, _)| *address);
        match (direction, position) {
            (Direction::Join, Err(position)) => {
                let targets = planned.client_buckets.join(address, target, MAX_GROUP_BUCKETS)?;
                planned.members.insert(position, (address, target));
                // Several groups may share a member's entry, so it is counted by reference.
                self.acquire_entry(member_entry(group_number, address, target.method));
                Some(targets)
            }
            (Direction::Leave, Ok(position)) => {
                let targets = planned.client_buckets.leave(address, MAX_GROUP_BUCKETS)?;
                planned.members.remove(position);
                self.release_entry(&member_key(group_number, address).into());
                Some(targets)
            }
            (Direction::Join, Ok(_)) | (Direction::Leave, Err(_)) => None,
        }
    }

    fn put_changed_buckets(
        &mut self,
        group: GroupAddress,
        planned: &mut PlannedGroup,
        targets: Vec<(usize, BucketTarget)>,
    ) {
        for (bucket, target) in targets {
            let action = self.bucket_action(target);
            if planned.buckets[bucket] != action {
                planned.buckets[bucket] = action;
                self.put((bucket_key(group, bucket), action).into());
            }
        }
    }
}
