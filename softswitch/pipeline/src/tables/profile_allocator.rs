//! Members and groups of an action profile by their P4Runtime ids, with the handles that BMv2 would allocate for them.
//!
//! BMv2 selects among a group's members in the order of their handles. It gives the lowest free handle to an added
//! member. PI, its P4Runtime server, creates copies of a member (with further handles) for weights above 1, as many as
//! the largest weight in use. Handles are allocated here by the same rules, so that the same hash selects the same
//! member. Packets read one record per member, for any number of handles.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::entry::{ActionCall, ActionSet, GroupMember, GroupSpec, ProfileLimits, SizeBy, Watch};

/// Maximum handles of one profile: members, and their copies for weights.
pub(super) const MAX_HANDLES: u64 = 1 << 20;

/// An allocator of numbers, lowest free one first.
#[derive(Debug, Default)]
pub(super) struct LowestFreeAllocator {
    free: BTreeSet<u32>,
    next: u32,
}

impl LowestFreeAllocator {
    fn take(&mut self) -> u32 {
        self.free.pop_first().unwrap_or_else(|| {
            self.next += 1;
            self.next - 1
        })
    }

    fn release(&mut self, n: u32) {
        self.free.insert(n);
    }

    fn used(&self) -> u64 {
        u64::from(self.next) - self.free.len() as u64
    }
}

/// Programming mode of a profile: one-shot, or by members and groups. The two must not be mixed (§9.2.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum ProgrammingMode {
    #[default]
    Free,
    Manual,
    OneShot,
}

#[derive(Debug)]
pub(super) struct Member {
    pub call: ActionCall,
    /// BMv2's handles. The first is also the number of the record.
    handles: Vec<u32>,
    /// Number of groups that contain the member, by its weight there.
    weights: BTreeMap<u32, u32>,
    /// Number of entries that refer to it.
    pub entries: u32,
}

impl Member {
    pub(super) fn record(&self) -> u32 {
        self.handles[0]
    }

    pub(super) fn in_groups(&self) -> bool {
        !self.weights.is_empty()
    }
}

#[derive(Debug)]
pub(super) struct Group {
    pub number: u32,
    pub spec: GroupSpec,
    /// Number of entries that refer to it.
    pub entries: u32,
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
    numbers: LowestFreeAllocator,
    pub members: BTreeMap<u32, Member>,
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
    pub(super) fn set_mode(&mut self, one_shot: bool) -> Result<(), ProfileError> {
        let wanted = if one_shot { ProgrammingMode::OneShot } else { ProgrammingMode::Manual };
        if self.mode != wanted {
            let (empty, other) = match self.mode {
                ProgrammingMode::Free => (true, ""),
                ProgrammingMode::Manual => (self.members.is_empty() && self.groups.is_empty(), "members and groups"),
                ProgrammingMode::OneShot => (self.sets.is_empty(), "one-shot action sets"),
            };
            if !empty {
                return Err(ProfileError::Bad(format!(
                    "it is programmed with {other}: delete these first, because they cannot be mixed"
                )));
            }
            self.mode = wanted;
        }
        Ok(())
    }

    fn room_for_members(&self, more: usize) -> Result<(), ProfileError> {
        let have = self.members.len() + self.sets.values().map(|s| s.set.actions.len()).sum::<usize>();
        let size = self.limits.size;
        if size > 0 && (have + more) as u64 > size {
            return Err(ProfileError::Full(format!("it has {have} of at most {size} members")));
        }
        Ok(())
    }

    fn room_for_handles(&self, more: u64) -> Result<(), ProfileError> {
        if self.handles.used() + more > MAX_HANDLES {
            return Err(ProfileError::Full(format!("members and weights add up to more than {MAX_HANDLES}")));
        }
        Ok(())
    }

    /// The size of a group with these weights.
    fn size_of(&self, weights: impl Iterator<Item = u32>, by: SizeBy) -> Result<u64, ProfileError> {
        let by_members = match by {
            SizeBy::Selector => self.limits.by_members,
            SizeBy::Weights => false,
            SizeBy::Members => true,
        };
        let (mut count, mut sum) = (0, 0u64);
        for w in weights {
            if w == 0 {
                return Err(ProfileError::Bad("a member's weight must be positive".to_owned()));
            }
            let most = self.limits.max_member_weight;
            if by_members && most > 0 && w > most {
                return Err(ProfileError::Bad(format!("a weight of {w} exceeds the maximum of {most}")));
            }
            (count, sum) = (count + 1, sum + u64::from(w));
        }
        Ok(if by_members { count } else { sum })
    }

    /// Checks the sum of all group sizes against the selector's size.
    fn room_for_size(&self, old: u64, new: u64) -> Result<(), ProfileError> {
        let (size, rest) = (self.limits.size, self.size - old);
        if size > 0 && rest + new > size {
            return Err(ProfileError::Full(format!(
                "the maximum sum of group sizes is {size}: the other groups have {rest}, and this one has {new}"
            )));
        }
        Ok(())
    }

    /// Adds a member. Its id must be free. Returns its record.
    pub(super) fn add_member(&mut self, id: u32, call: ActionCall) -> Result<u32, ProfileError> {
        self.room_for_members(1)?;
        self.room_for_handles(1)?;
        let record = self.handles.take();
        self.members.insert(id, Member { call, handles: vec![record], weights: BTreeMap::new(), entries: 0 });
        Ok(record)
    }

    pub(super) fn remove_member(&mut self, id: u32) {
        for h in self.members.remove(&id).into_iter().flat_map(|m| m.handles) {
            self.handles.release(h);
        }
    }

    /// Checks the members of a group, which must exist, against the limits. `old` is the group's current size.
    fn check_group(&self, spec: &GroupSpec, old: u64) -> Result<u64, ProfileError> {
        let size = self.size_of(spec.members.iter().map(|m| m.weight), SizeBy::Selector)?;
        let most = if spec.max_size == 0 { self.limits.max_group_size } else { spec.max_size };
        if most > 0 && size > u64::from(most) {
            return Err(ProfileError::Full(format!(
                "group {} exceeds the maximum size of {most}: it has {size}",
                spec.id
            )));
        }
        self.room_for_size(old, size)?;
        let copies = |m: &GroupMember| {
            let have = self.members.get(&m.member).map_or(0, |m| m.handles.len());
            u64::from(m.weight).saturating_sub(have as u64)
        };
        self.room_for_handles(spec.members.iter().map(copies).sum())?;
        Ok(size)
    }

    /// Adds a group. Its id must be free and its members must exist. Returns its number.
    pub(super) fn add_group(&mut self, spec: GroupSpec) -> Result<u32, ProfileError> {
        let limit = self.limits.max_group_size;
        if limit > 0 && spec.max_size > limit {
            return Err(ProfileError::Bad(format!("a max_size of {} is above the selector's {limit}", spec.max_size)));
        }
        let size = self.check_group(&spec, 0)?;
        let number = self.numbers.take();
        self.size += size;
        self.change_weights(&[], &spec.members);
        self.groups.insert(spec.id, Group { number, spec, entries: 0 });
        Ok(number)
    }

    /// Replaces the members of an existing group; they must exist. Returns the group's number.
    pub(super) fn change_group(&mut self, spec: GroupSpec) -> Result<Option<u32>, ProfileError> {
        let Some(group) = self.groups.get(&spec.id) else { return Ok(None) };
        let had = group.spec.max_size;
        if spec.max_size != had {
            return Err(ProfileError::Bad(format!("the max_size of group {} is {had} and cannot change", spec.id)));
        }
        let old = self.size_of(group.spec.members.iter().map(|m| m.weight), SizeBy::Selector)?;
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
        self.size -= self.size_of(group.spec.members.iter().map(|m| m.weight), SizeBy::Selector).unwrap_or(0);
        self.change_weights(&group.spec.members, &[]);
        self.numbers.release(group.number);
        Some(group.number)
    }

    /// Creates the copies that the new weights need, then removes those that no group needs, by ascending id as in PI.
    fn change_weights(&mut self, old: &[GroupMember], new: &[GroupMember]) {
        let weight = |of: &[GroupMember], id: u32| of.iter().find(|m| m.member == id).map(|m| m.weight);
        let ids: BTreeSet<u32> = old.iter().chain(new).map(|m| m.member).collect();
        let mut changes = Vec::with_capacity(ids.len());
        if ids.len() > 16 {
            // Maps for large groups, because the search above is quadratic.
            let map = |of: &[GroupMember]| of.iter().map(|m| (m.member, m.weight)).collect::<BTreeMap<_, _>>();
            let (old, new) = (map(old), map(new));
            changes.extend(ids.iter().map(|id| (*id, old.get(id).copied(), new.get(id).copied())));
        } else {
            changes.extend(ids.iter().map(|id| (*id, weight(old, *id), weight(new, *id))));
        }
        for (id, was, is) in &changes {
            let Some(m) = self.members.get_mut(id) else { continue };
            while (m.handles.len() as u64) < u64::from(is.unwrap_or(0)) {
                m.handles.push(self.handles.take());
            }
            if let Some(was) = was
                && let Some(n) = m.weights.get_mut(was)
            {
                *n -= 1;
                if *n == 0 {
                    m.weights.remove(was);
                }
            }
            if let Some(is) = is {
                *m.weights.entry(*is).or_default() += 1;
            }
        }
        for (id, _, _) in &changes {
            let Some(m) = self.members.get_mut(id) else { continue };
            let needed = m.weights.last_key_value().map_or(1, |(w, _)| (*w).max(1)) as usize;
            for h in m.handles.drain(needed.min(m.handles.len())..) {
                self.handles.release(h);
            }
        }
    }

    /// Adds a one-shot action set. Returns its group number and the records of its actions.
    pub(super) fn add_set(&mut self, set: &ActionSet) -> Result<(u32, Vec<u32>), ProfileError> {
        let actions = &set.actions;
        let size = self.size_of(actions.iter().map(|a| a.weight), set.size)?;
        let most = self.limits.max_group_size;
        if most > 0 && size > u64::from(most) {
            return Err(ProfileError::Bad(format!("an action set exceeds the maximum size of {most}: it has {size}")));
        }
        self.room_for_members(actions.len())?;
        self.room_for_size(0, size)?;
        self.room_for_handles(actions.iter().map(|a| u64::from(a.weight)).sum())?;
        let mut take = |n: u32| (0..n).map(|_| self.handles.take()).collect::<Vec<_>>();
        let handles: Vec<Vec<u32>> = actions.iter().map(|a| take(a.weight)).collect();
        let records = handles.iter().map(|h| h[0]).collect();
        let number = self.numbers.take();
        self.size += size;
        self.sets.insert(number, OneShotSet { set: Arc::new(set.clone()), handles });
        Ok((number, records))
    }

    pub(super) fn remove_set(&mut self, number: u32) {
        let Some(set) = self.sets.remove(&number) else { return };
        self.size -= self.size_of(set.set.actions.iter().map(|a| a.weight), set.set.size).unwrap_or(0);
        set.handles.into_iter().flatten().for_each(|h| self.handles.release(h));
        self.numbers.release(number);
    }

    /// The records of a group's selectable members, in BMv2's order.
    pub(super) fn selectable_in_group(&self, id: u32, up: &dyn Fn(Option<Watch>) -> bool) -> Arc<[u32]> {
        let members = self.groups.get(&id).map_or(&[][..], |g| &g.spec.members);
        let members = members.iter().filter(|m| up(m.watch)).filter_map(|m| {
            let handles = &self.members.get(&m.member)?.handles;
            Some(&handles[..handles.len().min(m.weight as usize)])
        });
        ordered(members)
    }

    /// As [`selectable_in_group`](Self::selectable_in_group), for a one-shot action set.
    pub(super) fn selectable_in_set(&self, number: u32, up: &dyn Fn(Option<Watch>) -> bool) -> Arc<[u32]> {
        let Some(set) = self.sets.get(&number) else { return Arc::from([]) };
        ordered(set.set.actions.iter().zip(&set.handles).filter(|(a, _)| up(a.watch)).map(|(_, h)| h.as_slice()))
    }
}

/// Converts each member's handles to member records, in the order of the handles.
fn ordered<'a>(members: impl Iterator<Item = &'a [u32]>) -> Arc<[u32]> {
    let mut all: Vec<(u32, u32)> = members.flat_map(|h| h.iter().map(|n| (*n, h[0]))).collect();
    all.sort_unstable();
    all.into_iter().map(|(_, record)| record).collect()
}
