//! The bookkeeping of one action profile for a control plane's [writes](super::indirect): its members (actions with
//! arguments) and groups of members, and their limits. Packets never read it.
//!
//! A packet's hash is to select the same member of a group as it would in BMv2, P4's reference switch. So this file
//! repeats how BMv2 numbers the members:
//!
//! | number | meaning |
//! | --- | --- |
//! | id | what the control plane calls a member or a group |
//! | handle | BMv2's number of a member: the lowest free one. A group selects in the order of the handles |
//! | record | the place of a member's action, which packets read; it is the member's first handle |
//!
//! BMv2 has no weights. PI, its P4Runtime server, emulates them by *copies* of a member, each with a further handle, as
//! many as the member's largest weight in any group:
//!
//! ```text
//!   member 7: handles 0, 2, 3 ─ weight 3 ─┐
//!   member 9: handle  1       ─ weight 1 ─┴─▶ a group selects among the records 0, 1, 0, 0
//! ```
//! A *one-shot action set* is a group that belongs to one entry, with members of its own that have no ids. Section
//! numbers are those of the P4Runtime specification.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::entry::{ActionCall, ActionSet, GroupMember, GroupSpec, ProfileLimits, SizeBy};
use crate::link_states::LinkStates;

/// Maximum handles of one profile: members, and their copies for weights.
pub(super) const MAX_HANDLES: u64 = 1 << 20;

/// An allocator of numbers, lowest free one first.
#[derive(Debug, Default)]
pub(super) struct LowestFreeAllocator {
    free: BTreeSet<u32>,
    /// The first number that was never used.
    next: u32,
}

impl LowestFreeAllocator {
    fn take(&mut self) -> u32 {
        if let Some(number) = self.free.pop_first() {
            return number;
        }
        let number = self.next;
        self.next += 1;
        number
    }

    fn release(&mut self, number: u32) {
        self.free.insert(number);
    }

    fn used(&self) -> u64 {
        u64::from(self.next) - self.free.len() as u64
    }
}

/// Programming mode of a profile: one-shot, or by members and groups. The two must not be mixed (§9.2.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ProgrammingMode {
    /// Nothing has been written yet.
    #[default]
    Undecided,
    /// Entries refer to members and groups.
    Manual,
    /// Entries have action sets.
    OneShot,
}

/// A member's weight in one group before and after a write; `None` while the group does not contain it.
#[derive(Default)]
struct WeightChange {
    old: Option<u32>,
    new: Option<u32>,
}

/// A member of a profile.
#[derive(Debug)]
pub(super) struct Member {
    pub call: ActionCall,
    /// BMv2's handles. The first is also the number of the record.
    handles: Vec<u32>,
    /// For each weight, the number of groups that contain the member with that weight.
    weights: BTreeMap<u32, u32>,
    /// Number of entries that refer to it.
    pub referring_entries: u32,
}

impl Member {
    /// The number of the record that packets read.
    pub(super) fn record(&self) -> u32 {
        self.handles[0]
    }

    /// Whether any group contains the member.
    pub(super) fn is_in_groups(&self) -> bool {
        !self.weights.is_empty()
    }

    fn count_weight(&mut self, change: &WeightChange) {
        if let Some(old) = change.old
            && let Some(groups) = self.weights.get_mut(&old)
        {
            *groups -= 1;
            if *groups == 0 {
                self.weights.remove(&old);
            }
        }
        if let Some(new) = change.new {
            *self.weights.entry(new).or_default() += 1;
        }
    }

    /// As many as the member's largest weight, and one if it is in no group.
    fn needed_handles(&self) -> usize {
        self.weights.last_key_value().map_or(1, |(weight, _)| (*weight).max(1)) as usize
    }
}

/// A group of a selector.
#[derive(Debug)]
pub(super) struct Group {
    /// The number by which packets know the group. Numbers are dense, unlike ids.
    pub number: u32,
    pub spec: GroupSpec,
    /// Number of entries that refer to it.
    pub referring_entries: u32,
}

/// The action set of a one-shot entry.
#[derive(Debug)]
pub(super) struct OneShotSet {
    pub set: Arc<ActionSet>,
    /// The handles of each action's copies. The first is also the number of its record.
    handles: Vec<Vec<u32>>,
}

/// The members, groups and limits of one profile.
#[derive(Debug, Default)]
pub(crate) struct ProfileAllocator {
    mode: ProgrammingMode,
    pub limits: ProfileLimits,
    handles: LowestFreeAllocator,
    group_numbers: LowestFreeAllocator,
    /// Members by id.
    pub members: BTreeMap<u32, Member>,
    /// Groups by id.
    pub groups: BTreeMap<u32, Group>,
    /// One-shot action sets by group number.
    pub sets: BTreeMap<u32, OneShotSet>,
    /// The sum of the sizes of all groups.
    size: u64,
}

/// Reason for the rejection of a profile's change.
#[derive(Debug)]
pub(super) enum ProfileError {
    /// The request is inconsistent, or does not match the program.
    Bad(String),
    /// A size limit of the profile is exceeded.
    Full(String),
}

impl ProfileAllocator {
    /// Removes everything except the limits.
    pub(super) fn clear(&mut self) {
        *self = Self { limits: self.limits, ..Self::default() };
    }

    /// Selects the programming mode. An error if the profile has entries of the other mode.
    pub(super) fn set_mode(&mut self, wanted: ProgrammingMode) -> Result<(), ProfileError> {
        if self.mode == wanted {
            return Ok(());
        }

        let has_members_or_groups = !self.members.is_empty() || !self.groups.is_empty();
        let contents = match self.mode {
            ProgrammingMode::Manual if has_members_or_groups => "members and groups",
            ProgrammingMode::OneShot if !self.sets.is_empty() => "one-shot action sets",
            _ => {
                self.mode = wanted;
                return Ok(());
            }
        };
        let what = format!("it is programmed with {contents}: delete these first, because they cannot be mixed");
        Err(ProfileError::Bad(what))
    }

    fn check_room_for_members(&self, more: usize) -> Result<(), ProfileError> {
        let have = self.members.len() + self.sets.values().map(|one_shot| one_shot.set.actions.len()).sum::<usize>();
        let size = self.limits.size;
        if size > 0 && (have + more) as u64 > size {
            return Err(ProfileError::Full(format!("it has {have} of at most {size} members")));
        }
        Ok(())
    }

    fn check_room_for_handles(&self, more: u64) -> Result<(), ProfileError> {
        if self.handles.used() + more > MAX_HANDLES {
            return Err(ProfileError::Full(format!("members and weights add up to more than {MAX_HANDLES}")));
        }
        Ok(())
    }

    /// The size of a group with these weights. An error if a weight is not allowed.
    fn group_size(&self, weights: impl Iterator<Item = u32>, by: SizeBy) -> Result<u64, ProfileError> {
        let by_members = match by {
            SizeBy::Selector => self.limits.by_members,
            SizeBy::Weights => false,
            SizeBy::Members => true,
        };
        let max_weight = self.limits.max_member_weight;
        let limits_weights = by_members && max_weight > 0;

        let mut size = 0;
        for weight in weights {
            if weight == 0 {
                return Err(ProfileError::Bad("a member's weight must be positive".to_owned()));
            }
            if limits_weights && weight > max_weight {
                return Err(ProfileError::Bad(format!("a weight of {weight} exceeds the maximum of {max_weight}")));
            }
            size += if by_members { 1 } else { u64::from(weight) };
        }
        Ok(size)
    }

    fn size_of_spec(&self, spec: &GroupSpec) -> Result<u64, ProfileError> {
        self.group_size(spec.members.iter().map(|member| member.weight), SizeBy::Selector)
    }

    /// Checks the sum of all group sizes against the selector's size, if one group's changes from `old` to `new`.
    fn check_room_for_size(&self, old: u64, new: u64) -> Result<(), ProfileError> {
        let size = self.limits.size;
        let rest = self.size - old;
        if size > 0 && rest + new > size {
            return Err(ProfileError::Full(format!(
                "the maximum sum of group sizes is {size}: the other groups have {rest}, and this one has {new}"
            )));
        }
        Ok(())
    }

    /// Adds a member. Its id must be free. Returns its record.
    pub(super) fn add_member(&mut self, id: u32, call: ActionCall) -> Result<u32, ProfileError> {
        self.check_room_for_members(1)?;
        self.check_room_for_handles(1)?;
        let record = self.handles.take();
        self.members.insert(id, Member { call, handles: vec![record], weights: BTreeMap::new(), referring_entries: 0 });
        Ok(record)
    }

    /// Removes a member, to which nothing may refer.
    pub(super) fn remove_member(&mut self, id: u32) {
        for handle in self.members.remove(&id).into_iter().flat_map(|member| member.handles) {
            self.handles.release(handle);
        }
    }

    /// Checks the members of a group, which must exist, against the limits. `old` is the group's current size. Returns
    /// its new size.
    fn check_group(&self, spec: &GroupSpec, old: u64) -> Result<u64, ProfileError> {
        let size = self.size_of_spec(spec)?;
        let max = if spec.max_size == 0 { self.limits.max_group_size } else { spec.max_size };
        if max > 0 && size > u64::from(max) {
            return Err(ProfileError::Full(format!(
                "group {} exceeds the maximum size of {max}: it has {size}",
                spec.id
            )));
        }
        self.check_room_for_size(old, size)?;

        let mut new_handles = 0;
        for wanted in &spec.members {
            let have = self.members.get(&wanted.member).map_or(0, |member| member.handles.len());
            new_handles += u64::from(wanted.weight).saturating_sub(have as u64);
        }
        self.check_room_for_handles(new_handles)?;
        Ok(size)
    }

    /// Adds a group. Its id must be free and its members must exist. Returns its number.
    pub(super) fn add_group(&mut self, spec: GroupSpec) -> Result<u32, ProfileError> {
        let limit = self.limits.max_group_size;
        if limit > 0 && spec.max_size > limit {
            return Err(ProfileError::Bad(format!("a max_size of {} is above the selector's {limit}", spec.max_size)));
        }
        let size = self.check_group(&spec, 0)?;

        let number = self.group_numbers.take();
        self.size += size;
        self.change_weights(&[], &spec.members);
        self.groups.insert(spec.id, Group { number, spec, referring_entries: 0 });
        Ok(number)
    }

    /// Replaces the members of an existing group; they must exist. Returns the group's number, or `None` if there is no
    /// such group.
    pub(super) fn change_group(&mut self, spec: GroupSpec) -> Result<Option<u32>, ProfileError> {
        let Some(group) = self.groups.get(&spec.id) else { return Ok(None) };
        let max_size = group.spec.max_size;
        if spec.max_size != max_size {
            return Err(ProfileError::Bad(format!(
                "the max_size of group {} is {max_size} and cannot change",
                spec.id
            )));
        }

        let old = self.size_of_spec(&group.spec)?;
        let new = self.check_group(&spec, old)?;
        self.size = self.size - old + new;

        let Some(group) = self.groups.get_mut(&spec.id) else { return Ok(None) };
        let number = group.number;
        let before = std::mem::replace(&mut group.spec, spec.clone());
        self.change_weights(&before.members, &spec.members);
        Ok(Some(number))
    }

    /// Removes a group. Returns its number.
    pub(super) fn remove_group(&mut self, id: u32) -> Option<u32> {
        let group = self.groups.remove(&id)?;
        self.size -= self.size_of_spec(&group.spec).unwrap_or(0);
        self.change_weights(&group.spec.members, &[]);
        self.group_numbers.release(group.number);
        Some(group.number)
    }

    /// Creates the copies that the new weights need, then removes those that no group needs, by ascending id as in PI.
    fn change_weights(&mut self, old: &[GroupMember], new: &[GroupMember]) {
        // A member is in each list at most once.
        let mut changes: BTreeMap<u32, WeightChange> = BTreeMap::new();
        for member in old {
            changes.entry(member.member).or_default().old = Some(member.weight);
        }
        for member in new {
            changes.entry(member.member).or_default().new = Some(member.weight);
        }

        for (id, change) in &changes {
            let Some(member) = self.members.get_mut(id) else { continue };
            while member.handles.len() < change.new.unwrap_or(0) as usize {
                member.handles.push(self.handles.take());
            }
            member.count_weight(change);
        }

        for id in changes.keys() {
            let Some(member) = self.members.get_mut(id) else { continue };
            let needed = member.needed_handles().min(member.handles.len());
            for handle in member.handles.drain(needed..) {
                self.handles.release(handle);
            }
        }
    }

    /// Adds a one-shot action set. Returns its group number and the records of its actions.
    pub(super) fn add_set(&mut self, set: &ActionSet) -> Result<(u32, Vec<u32>), ProfileError> {
        let actions = &set.actions;
        let size = self.group_size(actions.iter().map(|action| action.weight), set.size)?;
        let max = self.limits.max_group_size;
        if max > 0 && size > u64::from(max) {
            return Err(ProfileError::Bad(format!("an action set exceeds the maximum size of {max}: it has {size}")));
        }
        self.check_room_for_members(actions.len())?;
        self.check_room_for_size(0, size)?;
        self.check_room_for_handles(actions.iter().map(|action| u64::from(action.weight)).sum())?;

        let mut handles: Vec<Vec<u32>> = Vec::with_capacity(actions.len());
        for action in actions {
            handles.push((0..action.weight).map(|_| self.handles.take()).collect());
        }
        let records = handles.iter().map(|copies| copies[0]).collect();

        let number = self.group_numbers.take();
        self.size += size;
        self.sets.insert(number, OneShotSet { set: Arc::new(set.clone()), handles });
        Ok((number, records))
    }

    /// Removes the one-shot action set with this group number.
    pub(super) fn remove_set(&mut self, number: u32) {
        let Some(set) = self.sets.remove(&number) else { return };
        self.size -= self.group_size(set.set.actions.iter().map(|action| action.weight), set.set.size).unwrap_or(0);
        set.handles.into_iter().flatten().for_each(|handle| self.handles.release(handle));
        self.group_numbers.release(number);
    }

    /// The records of a group's selectable members, in BMv2's order.
    pub(super) fn selectable_in_group(&self, id: u32, ports: &LinkStates) -> Arc<[u32]> {
        let Some(group) = self.groups.get(&id) else { return Arc::from([]) };
        let mut selectable = Vec::new();
        for listed in &group.spec.members {
            if ports.is_selectable(listed.watch)
                && let Some(member) = self.members.get(&listed.member)
            {
                let copies = member.handles.len().min(listed.weight as usize);
                selectable.extend(copies_of(&member.handles[..copies]));
            }
        }
        records_by_handle(selectable)
    }

    /// As [`selectable_in_group`](Self::selectable_in_group), for a one-shot action set.
    pub(super) fn selectable_in_set(&self, number: u32, ports: &LinkStates) -> Arc<[u32]> {
        let Some(one_shot) = self.sets.get(&number) else { return Arc::from([]) };
        let mut selectable = Vec::new();
        for (action, handles) in one_shot.set.actions.iter().zip(&one_shot.handles) {
            if ports.is_selectable(action.watch) {
                selectable.extend(copies_of(handles));
            }
        }
        records_by_handle(selectable)
    }
}

/// One handle of a member, and the record that all its handles share.
struct MemberCopy {
    handle: u32,
    record: u32,
}

/// The copies of a member with these handles, the first of which is the number of its record.
fn copies_of(handles: &[u32]) -> impl Iterator<Item = MemberCopy> {
    handles.iter().map(|handle| MemberCopy { handle: *handle, record: handles[0] })
}

/// The records of the copies, in the order of their handles.
fn records_by_handle(mut copies: Vec<MemberCopy>) -> Arc<[u32]> {
    copies.sort_unstable_by_key(|copy| copy.handle);
    copies.into_iter().map(|copy| copy.record).collect()
}
