//! A control plane's reads and writes of action profiles (P4Runtime 1.4 §9.2). A profile has members, each an action
//! with its arguments, and a selector also has groups of members. The [entries](super::indirect_entries) of indirect
//! tables refer to these.
//!
//! ```text
//!   write ─▶ validation ─▶ ProfileAllocator: ids, limits, references ─▶ the inactive side, and the batch's log
//! ```
//! The tables exist in two copies, the *sides*: packets read one while a control plane writes the other. A [`Txn`] is
//! one batch of writes. It changes the inactive side, and logs each change, to repeat it on the other side later. What
//! packets read is in [`profiles`](super::profiles). The [allocator](super::profile_allocator) exists once, and only
//! writers use it.
//!
//! A control plane knows members and groups by their *ids*. Packets know a member by the number of its *record*, and a
//! group by its *number*; the allocator assigns both. A *one-shot action set* is a group that is written as a part of
//! one entry. A member may *watch* a port, and is not selected while that is down. In private functions, `profile` is
//! an index in the program.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::encode::{argument_words, check_args};
use super::profile_allocator::{ProfileAllocator, ProfileError, ProgrammingMode};
use super::profiles::{Origin, ProfileChange, SideGroup};
use super::txn::Txn;
use super::{Dataplane, LinkStates};
use crate::entry::{ActionCall, GroupSpec, ProfileLimits, Watch};
use crate::error::TableError;
use crate::info::ProfileIx;

impl Dataplane {
    /// The index of a profile, if the program has it.
    fn profile_index(&self, ProfileIx(profile): ProfileIx) -> Result<usize, TableError> {
        if profile >= self.profiles.len() {
            return Err(TableError::NoSuchObject { kind: "action profile", index: profile });
        }
        Ok(profile)
    }

    /// The profile's name, for errors.
    fn profile_name(&self, profile: usize) -> String {
        self.program.profiles[profile].name.clone()
    }

    /// Updates the state of the switch's ports. Members that watch a port that is down are not selected, and replicas
    /// to it are replaced by their backups. Ports that are not listed do not exist. Before the first call, every port
    /// exists and is up.
    pub fn set_ports(&self, ports: BTreeMap<u16, bool>) {
        let ports = LinkStates::from(ports);
        self.replication.set_ports(ports.clone());
        self.write(|txn| {
            txn.writer.ports = ports;
            for profile in 0..txn.writer.profiles.len() {
                txn.update_watching_groups(profile);
            }
        });
    }

    /// Sets the size limits of a profile and its groups. Existing members and groups stay.
    pub fn set_profile_limits(&self, ProfileIx(profile): ProfileIx, limits: ProfileLimits) {
        let mut writer = self.writer.lock();
        if let Some(allocator) = writer.profiles.get_mut(profile) {
            allocator.limits = limits;
        }
    }

    fn with_allocator<R>(
        &self,
        profile: ProfileIx,
        read: impl FnOnce(&ProfileAllocator) -> R,
    ) -> Result<R, TableError> {
        let profile = self.profile_index(profile)?;
        let writer = self.writer.lock();
        Ok(read(&writer.profiles[profile]))
    }

    /// The members of a profile: ids and actions.
    ///
    /// # Errors
    /// There is no such profile.
    pub fn members(&self, profile: ProfileIx) -> Result<Vec<(u32, ActionCall)>, TableError> {
        self.with_allocator(profile, |allocator| {
            allocator.members.iter().map(|(id, member)| (*id, member.call.clone())).collect()
        })
    }

    /// The action of one member, if it exists.
    ///
    /// # Errors
    /// There is no such profile.
    pub fn member(&self, profile: ProfileIx, id: u32) -> Result<Option<ActionCall>, TableError> {
        self.with_allocator(profile, |allocator| allocator.members.get(&id).map(|member| member.call.clone()))
    }

    /// The groups of a selector.
    ///
    /// # Errors
    /// There is no such profile.
    pub fn groups(&self, profile: ProfileIx) -> Result<Vec<GroupSpec>, TableError> {
        self.with_allocator(profile, |allocator| allocator.groups.values().map(|group| group.spec.clone()).collect())
    }

    /// One group, if it exists.
    ///
    /// # Errors
    /// There is no such profile.
    pub fn group(&self, profile: ProfileIx, id: u32) -> Result<Option<GroupSpec>, TableError> {
        self.with_allocator(profile, |allocator| allocator.groups.get(&id).map(|group| group.spec.clone()))
    }
}

/// The index of an action in the profile. Actions are compared by name, because each table has its own copy.
fn action_index(dataplane: &Dataplane, profile: usize, call: &ActionCall) -> Option<usize> {
    let actions = &dataplane.program.actions;
    let name = &actions.get(call.action.0)?.name;
    dataplane.program.profiles[profile].actions.iter().position(|action| actions[action.0].name == *name)
}

impl Txn<'_> {
    /// The allocator's error, with the profile's name.
    pub(super) fn profile_error(&self, profile: usize, error: ProfileError) -> TableError {
        match error {
            ProfileError::Bad(what) => TableError::BadProfile { profile: self.dataplane.profile_name(profile), what },
            ProfileError::Full(what) => TableError::ProfileFull { profile: self.dataplane.profile_name(profile), what },
        }
    }

    /// The error for a write that is inconsistent, or does not match the program.
    pub(super) fn bad_profile(&self, profile: usize, what: impl Into<String>) -> TableError {
        self.profile_error(profile, ProfileError::Bad(what.into()))
    }

    /// The error for an unknown id. `what` is "member" or "group".
    pub(super) fn no_such_member(&self, profile: usize, what: &'static str, id: u32) -> TableError {
        TableError::NoSuchMember { profile: self.dataplane.profile_name(profile), what, id }
    }

    /// Selects one-shot sets, or members and groups. An error while the profile has contents of the other kind.
    pub(super) fn set_mode(&mut self, profile: usize, mode: ProgrammingMode) -> Result<(), TableError> {
        self.writer.profiles[profile].set_mode(mode).map_err(|error| self.profile_error(profile, error))
    }

    /// Refuses an action that is not the profile's, and wrong arguments.
    pub(super) fn check_call(&self, profile: usize, call: &ActionCall) -> Result<(), TableError> {
        if action_index(self.dataplane, profile, call).is_none() {
            return Err(self.bad_profile(profile, "the action is not one of its tables'"));
        }
        check_args(&self.dataplane.program, call).map_err(|error| self.bad_profile(profile, error.to_string()))
    }

    /// Refuses a watched port that does not exist.
    pub(super) fn check_watch(&self, profile: usize, watch: Option<Watch>) -> Result<(), TableError> {
        if let Some(Watch { port, .. }) = watch
            && !self.writer.ports.can_watch(port)
        {
            let what = format!("a member watches port {port}, and the switch has no such port");
            return Err(self.bad_profile(profile, what));
        }
        Ok(())
    }

    /// Applies a change to this side, and logs it for the other.
    fn change_profile(&mut self, profile: usize, change: ProfileChange) {
        self.side.profiles[profile].apply(&change);
        self.log.profiles.push((profile, change));
    }

    /// Writes a member's action for packets. A member of a one-shot set has the id 0.
    pub(super) fn write_member(&mut self, profile: usize, record: u32, id: u32, call: &ActionCall) {
        let words: Vec<u64> = argument_words(&self.dataplane.program, call).collect();
        // The caller has validated the action.
        let action = action_index(self.dataplane, profile, call).unwrap_or(0);
        self.dataplane.profiles[profile].store(record, self.side.number, action, &words);
        self.change_profile(profile, ProfileChange::Member { record, id });
    }

    /// Writes the selectable members of a group for packets, which know it by its `number`.
    fn write_group(&mut self, profile: usize, id: u32, number: u32) {
        let selectable = self.writer.profiles[profile].selectable_in_group(id, &self.writer.ports);
        let group = SideGroup { selectable, origin: Origin::Id(id) };
        self.change_profile(profile, ProfileChange::Group { number, group });
    }

    /// As [`write_group`](Self::write_group), for a one-shot action set.
    pub(super) fn write_set(&mut self, profile: usize, number: u32) {
        let allocator = &self.writer.profiles[profile];
        let Some(one_shot) = allocator.sets.get(&number) else { return };
        let selectable = allocator.selectable_in_set(number, &self.writer.ports);
        let group = SideGroup { selectable, origin: Origin::Set(Arc::clone(&one_shot.set)) };
        self.change_profile(profile, ProfileChange::Group { number, group });
    }

    /// Empties a group for packets, after no entry refers to it any more.
    pub(super) fn erase_group(&mut self, profile: usize, number: u32) {
        self.change_profile(profile, ProfileChange::Group { number, group: SideGroup::default() });
    }

    /// Updates the selectable members of all groups that watch ports.
    fn update_watching_groups(&mut self, profile: usize) {
        let allocator = &self.writer.profiles[profile];
        let mut groups = Vec::new();
        for (id, group) in &allocator.groups {
            if group.spec.members.iter().any(|member| member.watch.is_some()) {
                groups.push((*id, group.number));
            }
        }
        let mut sets = Vec::new();
        for (number, one_shot) in &allocator.sets {
            if one_shot.set.actions.iter().any(|action| action.watch.is_some()) {
                sets.push(*number);
            }
        }

        for (id, number) in groups {
            self.write_group(profile, id, number);
        }
        for number in sets {
            self.write_set(profile, number);
        }
    }

    /// Adds a member to a profile.
    ///
    /// # Errors
    /// The id is 0 or in use, the action is not one of the profile's, a size limit is exceeded, or the profile is
    /// programmed with one-shot action sets.
    pub fn insert_member(&mut self, profile: ProfileIx, id: u32, call: &ActionCall) -> Result<(), TableError> {
        let profile = self.dataplane.profile_index(profile)?;
        if id == 0 {
            return Err(self.bad_profile(profile, "a member's id cannot be 0"));
        }
        self.check_call(profile, call)?;
        self.set_mode(profile, ProgrammingMode::Manual)?;
        if self.writer.profiles[profile].members.contains_key(&id) {
            return Err(TableError::MemberExists { profile: self.dataplane.profile_name(profile), what: "member", id });
        }

        let added = self.writer.profiles[profile].add_member(id, call.clone());
        let record = added.map_err(|error| self.profile_error(profile, error))?;
        self.write_member(profile, record, id, call);
        Ok(())
    }

    /// Changes the action of a member, in all groups and entries that refer to it.
    ///
    /// # Errors
    /// The member does not exist, or the action is not one of the profile's.
    pub fn modify_member(&mut self, profile: ProfileIx, id: u32, call: &ActionCall) -> Result<(), TableError> {
        let profile = self.dataplane.profile_index(profile)?;
        self.check_call(profile, call)?;
        let Some(member) = self.writer.profiles[profile].members.get_mut(&id) else {
            return Err(self.no_such_member(profile, "member", id));
        };

        member.call = call.clone();
        let record = member.record();
        self.write_member(profile, record, id, call);
        Ok(())
    }

    /// Removes a member.
    ///
    /// # Errors
    /// The member does not exist, or a group or an entry refers to it.
    pub fn delete_member(&mut self, profile: ProfileIx, id: u32) -> Result<(), TableError> {
        let profile = self.dataplane.profile_index(profile)?;
        let Some(member) = self.writer.profiles[profile].members.get(&id) else {
            return Err(self.no_such_member(profile, "member", id));
        };
        if member.is_in_groups() || member.referring_entries > 0 {
            let by = if member.is_in_groups() { "a group" } else { "an entry" };
            return Err(TableError::InUse { profile: self.dataplane.profile_name(profile), what: "member", id, by });
        }

        self.writer.profiles[profile].remove_member(id);
        Ok(())
    }

    /// Checks a group against the program and the existing members. The allocator checks the limits.
    fn check_group(&self, profile: usize, spec: &GroupSpec) -> Result<(), TableError> {
        if !self.dataplane.program.profiles[profile].selector {
            return Err(self.bad_profile(profile, "it has no selector, so it cannot have groups"));
        }
        if spec.id == 0 {
            return Err(self.bad_profile(profile, "a group's id cannot be 0"));
        }

        let mut seen = BTreeSet::new();
        for listed in &spec.members {
            if !self.writer.profiles[profile].members.contains_key(&listed.member) {
                return Err(self.no_such_member(profile, "member", listed.member));
            }
            if !seen.insert(listed.member) {
                return Err(self.bad_profile(
                    profile,
                    format!("member {} is in the group twice: give it a weight", listed.member),
                ));
            }
            self.check_watch(profile, listed.watch)?;
        }
        Ok(())
    }

    /// Adds a group to a selector.
    ///
    /// # Errors
    /// The id is 0 or in use, a member does not exist or is listed twice, a weight is 0, a size limit is exceeded, the
    /// profile has no selector, or it is programmed with one-shot action sets.
    pub fn insert_group(&mut self, profile: ProfileIx, spec: &GroupSpec) -> Result<(), TableError> {
        let profile = self.dataplane.profile_index(profile)?;
        self.set_mode(profile, ProgrammingMode::Manual)?;
        if self.writer.profiles[profile].groups.contains_key(&spec.id) {
            return Err(TableError::MemberExists {
                profile: self.dataplane.profile_name(profile),
                what: "group",
                id: spec.id,
            });
        }
        self.check_group(profile, spec)?;

        let added = self.writer.profiles[profile].add_group(spec.clone());
        let number = added.map_err(|error| self.profile_error(profile, error))?;
        self.write_group(profile, spec.id, number);
        Ok(())
    }

    /// Replaces the members of a group.
    ///
    /// # Errors
    /// As [`insert_group`](Self::insert_group), or the group does not exist, or its `max_size` differs.
    pub fn modify_group(&mut self, profile: ProfileIx, spec: &GroupSpec) -> Result<(), TableError> {
        let profile = self.dataplane.profile_index(profile)?;
        if !self.writer.profiles[profile].groups.contains_key(&spec.id) {
            return Err(self.no_such_member(profile, "group", spec.id));
        }
        self.check_group(profile, spec)?;

        let changed = self.writer.profiles[profile].change_group(spec.clone());
        if let Some(number) = changed.map_err(|error| self.profile_error(profile, error))? {
            self.write_group(profile, spec.id, number);
        }
        Ok(())
    }

    /// Removes a group; its members stay.
    ///
    /// # Errors
    /// The group does not exist, or an entry refers to it.
    pub fn delete_group(&mut self, profile: ProfileIx, id: u32) -> Result<(), TableError> {
        let profile = self.dataplane.profile_index(profile)?;
        let Some(group) = self.writer.profiles[profile].groups.get(&id) else {
            return Err(self.no_such_member(profile, "group", id));
        };
        if group.referring_entries > 0 {
            return Err(TableError::InUse {
                profile: self.dataplane.profile_name(profile),
                what: "group",
                id,
                by: "an entry",
            });
        }

        if let Some(number) = self.writer.profiles[profile].remove_group(id) {
            self.erase_group(profile, number);
        }
        Ok(())
    }

    /// Removes all members and groups of all profiles. No entry may refer to them.
    pub(super) fn clear_profiles(&mut self) {
        for allocator in &mut self.writer.profiles {
            allocator.clear();
        }
    }
}
