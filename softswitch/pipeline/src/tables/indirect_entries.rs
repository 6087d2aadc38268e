//! A control plane's writes of indirect tables' entries (P4Runtime 1.4 §9.2). Such an entry has no action, but refers
//! to a member or a group of the table's [action profile](super::indirect), or has a *one-shot action set*: a list of
//! weighted actions that is written with the entry. The writes are methods of [`Txn`], a batch that packets see as a
//! whole.
//!
//! Members and groups count the entries that refer to them, so that none is deleted while it is in use. A one-shot set
//! becomes a group of its own, which is removed with its entry. An entry's *record*, its stored form, has the kind of
//! its reference in place of an action, and the number of the member or group as its only argument.
//!
//! In private functions, `profile` and `table` are indices in the program.

use super::profile_allocator::ProgrammingMode;
use super::profiles::EntryReference;
use super::txn::Txn;
use crate::entry::{ActionSet, IndirectAction, MatchValue};
use crate::error::TableError;
use crate::info::{ProfileIx, TableIx};

impl Txn<'_> {
    /// The profile of an indirect table.
    fn profile_of(&self, table: usize) -> Result<usize, TableError> {
        let info = &self.dataplane.program.tables[table];
        info.profile.map(|profile| profile.0).ok_or_else(|| TableError::BadAction {
            table: info.name.clone(),
            what: "it is a direct table: its entries have actions, not members or groups".to_owned(),
        })
    }

    /// Takes a reference to the member or group of an entry, or adds its action set.
    fn take_reference(&mut self, profile: usize, via: &IndirectAction) -> Result<EntryReference, TableError> {
        match via {
            IndirectAction::Member(id) => {
                self.set_mode(profile, ProgrammingMode::Manual)?;
                let Some(member) = self.writer.profiles[profile].members.get_mut(id) else {
                    return Err(self.no_such_member(profile, "member", *id));
                };
                member.referring_entries += 1;
                Ok(EntryReference::Member(member.record()))
            }
            IndirectAction::Group(id) => {
                self.set_mode(profile, ProgrammingMode::Manual)?;
                let Some(group) = self.writer.profiles[profile].groups.get_mut(id) else {
                    return Err(self.no_such_member(profile, "group", *id));
                };
                group.referring_entries += 1;
                Ok(EntryReference::Group(group.number))
            }
            IndirectAction::Set(set) => self.add_set(profile, set).map(EntryReference::Group),
        }
    }

    /// Adds a one-shot action set as a group with members of its own. Returns the group's number.
    fn add_set(&mut self, profile: usize, set: &ActionSet) -> Result<u32, TableError> {
        if !self.dataplane.program.profiles[profile].selector {
            return Err(self.bad_profile(profile, "it has no selector: its tables take members, not action sets"));
        }
        for action in &set.actions {
            self.check_call(profile, &action.call)?;
            self.check_watch(profile, action.watch)?;
        }

        self.set_mode(profile, ProgrammingMode::OneShot)?;
        let added = self.writer.profiles[profile].add_set(set);
        let (number, records) = added.map_err(|error| self.profile_error(profile, error))?;

        for (record, action) in records.into_iter().zip(&set.actions) {
            self.write_member(profile, record, 0, &action.call);
        }
        self.write_set(profile, number);
        Ok(number)
    }

    /// Releases the reference of an entry.
    fn release_reference(&mut self, profile: usize, reference: EntryReference) {
        let via = self.side.profiles[profile].to_indirect_action(reference);
        let allocator = &mut self.writer.profiles[profile];
        match (via, reference) {
            (Some(IndirectAction::Member(id)), _) => {
                if let Some(member) = allocator.members.get_mut(&id) {
                    member.referring_entries -= 1;
                }
            }
            (Some(IndirectAction::Group(id)), _) => {
                if let Some(group) = allocator.groups.get_mut(&id) {
                    group.referring_entries -= 1;
                }
            }
            (Some(IndirectAction::Set(_)), EntryReference::Group(number)) => {
                // The set belongs to this entry alone.
                allocator.remove_set(number);
                self.erase_group(profile, number);
            }
            _ => {}
        }
    }

    /// Releases the reference of an entry, of any table, that is about to be removed or changed.
    pub(super) fn release_entry_reference(&mut self, table: usize, entry: u32) {
        if let Some(ProfileIx(profile)) = self.dataplane.program.tables[table].profile {
            let reference = self.dataplane.reference_of(table, entry);
            self.release_reference(profile, reference);
        }
    }

    /// Adds an entry to an indirect table; see [`insert`](Self::insert).
    ///
    /// # Errors
    /// As [`insert`](Self::insert), or the member or group does not exist, or the action set does not match the
    /// profile.
    pub fn insert_via(
        &mut self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        via: &IndirectAction,
    ) -> Result<(), TableError> {
        let table = self.dataplane.table_index(table)?;
        let profile = self.profile_of(table)?;
        let key = self.encode_new_key(table, key, priority)?;

        let (action, number) = self.take_reference(profile, via)?.encode();
        self.add_entry(table, &key, action, std::iter::once(number));
        Ok(())
    }

    /// Changes the member, group or action set of an indirect table's entry; see [`modify`](Self::modify).
    ///
    /// # Errors
    /// As [`modify`](Self::modify), or the member or group does not exist, or the action set does not match the
    /// profile.
    pub fn modify_via(
        &mut self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        via: &IndirectAction,
    ) -> Result<(), TableError> {
        let table = self.dataplane.table_index(table)?;
        let profile = self.profile_of(table)?;
        self.check_writable(table)?;
        let (key, old) = self.find_entry(table, key, priority)?;

        // The new reference is taken before the old one is released, as in BMv2's P4Runtime server. The order decides
        // which numbers the members of an action set get, and so which member a hash selects.
        let (action, number) = self.take_reference(profile, via)?.encode();
        self.release_entry_reference(table, old);
        self.replace_record(table, &key, old, action, std::iter::once(number));
        Ok(())
    }

    /// Sets the default member, group or action set of an indirect table, as BMv2 allows.
    ///
    /// # Errors
    /// As [`set_default`](Self::set_default), or the member or group does not exist, or the action set does not match
    /// the profile.
    pub fn set_default_via(&mut self, table: TableIx, via: &IndirectAction) -> Result<(), TableError> {
        let table = self.dataplane.table_index(table)?;
        let profile = self.profile_of(table)?;
        let info = &self.dataplane.program.tables[table];
        if info.const_default {
            return Err(TableError::Constant { table: info.name.clone(), what: "its default action" });
        }

        let (action, number) = self.take_reference(profile, via)?.encode();
        self.release_entry_reference(table, self.side.tables[table].default);
        self.replace_default_record(table, action, std::iter::once(number));
        Ok(())
    }
}
