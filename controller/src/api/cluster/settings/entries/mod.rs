//! The entries of users' own P4 tables in the files of `dmux apply` (docs/reference/entries.md). Pure.
//!
//! ```text
//!   TOML ──────────┬─▶ EntryReader, which checks each against the program ─▶ WantedEntries ─▶ commands
//!   runtime_json ──┘
//!   TOML ◀─ export ◀─ the state
//! ```
//!
//! The cluster stores an entry under an `EntryId`: its resource (a table, a meter, or the multicast groups), its slot,
//! and a gateway unless it holds for all. The slot is the entry's key in a canonical form, so that two spellings of a
//! key are one entry.
//!
//! A `Scope` is the set of gateways for which an entry holds. To prune is to remove the stored entries that the files
//! omit. Each entry is checked against the P4 program of the controller that reads the files; other gateways may run
//! other programs.

mod export;
mod runtime_json;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use dmux_api::v1;
use dmux_wire::GatewayId;

pub(super) use self::export::export;
pub(super) use self::runtime_json::is_runtime_json;
use super::error::{Fault, SettingsError};
use super::file::{Flag, Rates, SettingsFile, TableEntry, Value};
use super::place::{Objects, Place, Placed, insert};
use crate::api::names::GatewayNames;
use crate::api::user_tables::changes::{NoRoom, Scope, check_sizes, removal_steps};
use crate::internal::model::{Command, Model};
use crate::internal::user_tables::{
    ActionCall, EntryId, EntryKey, MAX_USER_ENTRIES, MeterRates, Program, Resource, UserEntries, UserEntry,
    user_entries,
};

/// The controller that reads the files, and the command's options for entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target<'t> {
    pub program: Program<'t>,
    pub gateway: GatewayId,
    /// For the entries that name no gateways. Empty: all.
    pub default_gateways: &'t [String],
}

/// Collects the entries of files.
pub(super) struct EntryReader<'a, 't> {
    target: Target<'t>,
    names: &'t GatewayNames,
    default_scope: Scope,
    stored: &'t UserEntries,
    /// The stored entries by their spelling. Built only if the files have entries.
    by_key: OnceCell<BTreeMap<&'t EntryKey, &'t EntryId>>,
    wanted: Objects<'a, EntryId, UserEntry>,
}

impl<'a, 't> EntryReader<'a, 't> {
    pub fn new(model: &'t Model, names: &'t GatewayNames, target: Target<'t>) -> Result<Self, SettingsError> {
        let default_scope = Scope::named(target.default_gateways, names).map_err(SettingsError::GatewayOption)?;
        let stored = user_entries(model);
        Ok(Self { target, names, default_scope, stored, by_key: OnceCell::new(), wanted: Objects::new() })
    }

    /// Adds the entries in a piece of a TOML file.
    pub fn add_toml(&mut self, start: Place<'a>, piece: &SettingsFile) -> Result<(), SettingsError> {
        for written in &piece.entries {
            let place = start.of(&written.table);
            let entry = table_entry(written).map_err(|why| place.error(why))?;
            self.add(place, entry, written.gateways.as_deref())?;
        }
        for written in &piece.meters {
            let key = EntryKey::MeterCell { meter: written.meter.get_ref().0.clone(), index: written.index.0 };
            let entry = UserEntry { key, action: None, rates: Some(rates(written.rates)), replicas: Vec::new() };
            self.add(start.of(&written.meter), entry, written.gateways.as_deref())?;
        }
        for written in &piece.multicast_groups {
            let key = EntryKey::MulticastGroup { group: written.id.get_ref().0 };
            let replicas = written.ports.iter().map(|port| port.0).collect();
            let entry = UserEntry { key, action: None, rates: None, replicas };
            self.add(start.of(&written.id), entry, written.gateways.as_deref())?;
        }
        Ok(())
    }

    /// Checks an entry, and adds it once for each of its gateways.
    fn add(
        &mut self,
        place: Place<'a>,
        entry: UserEntry,
        gateways: Option<&[Value<String>]>,
    ) -> Result<(), SettingsError> {
        let scope = match gateways {
            None => self.default_scope.clone(),
            // A template that has produced no names must not mean all gateways.
            Some([]) => return Err(place.error(Fault::EmptyGateways)),
            Some(names) => {
                let names: Vec<String> = names.iter().map(|name| name.0.clone()).collect();
                Scope::named(&names, self.names).map_err(|why| place.error(why))?
            }
        };

        let entries = match self.target.program.check(&entry) {
            Ok(mut checked) => {
                // An earlier program may have given the same key another slot.
                if let Some(id) = self.stored_id(&checked.entry.key) {
                    checked.slot.clone_from(&id.slot);
                }
                scope.entries(checked)
            }
            Err(error) => self.unchanged(&entry, &scope).ok_or_else(|| place.error(Fault::other(error)))?,
        };
        for (id, entry) in entries {
            insert(&mut self.wanted, place, id, entry)?;
        }
        if self.wanted.len() > MAX_USER_ENTRIES {
            return Err(place.error(NoRoom::Cluster));
        }
        Ok(())
    }

    /// The id of a stored entry whose key has exactly this spelling, for any gateway.
    fn stored_id(&self, key: &EntryKey) -> Option<&'t EntryId> {
        let by_key = self.by_key.get_or_init(|| self.stored.all().iter().map(|(id, entry)| (&entry.key, id)).collect());
        by_key.get(key).copied()
    }

    /// For an entry that this gateway's program refuses: its stored copies, if the cluster has exactly this entry. So
    /// an export can be applied again, although it has entries for another gateway's program, or for an earlier one.
    fn unchanged(&self, entry: &UserEntry, scope: &Scope) -> Option<Vec<(EntryId, UserEntry)>> {
        let stored = self.stored.all();
        let EntryId { resource, slot, .. } = self.stored_id(&entry.key)?;

        let ids = scope.ids(resource, slot);
        if ids.iter().any(|id| stored.get(id) != Some(entry)) {
            return None;
        }
        Some(ids.into_iter().map(|id| (id, entry.clone())).collect())
    }

    /// Adds the entries of the files in JSON, and checks that the tables have room for all.
    pub fn finish(mut self, files: &'a [v1::SettingsFile], prune: bool) -> Result<WantedEntries<'a>, SettingsError> {
        let are_all_json = !files.is_empty() && files.iter().all(is_runtime_json);
        if prune && are_all_json {
            return Err(SettingsError::PruneWithOnlyJson);
        }

        for file in files.iter().filter(|file| is_runtime_json(file)) {
            runtime_json::read(file, self.target.program, |place, entry| self.add(place, entry, None))?;
        }
        if self.wanted.is_empty() && self.default_scope != Scope::All {
            return Err(SettingsError::GatewayOptionWithoutEntries);
        }

        self.check_sizes(prune)?;
        Ok(WantedEntries(self.wanted))
    }

    /// Refuses a table that would outgrow its size. The error names the last entry that is added to it.
    fn check_sizes(&self, prune: bool) -> Result<(), SettingsError> {
        let stored = self.stored.all();
        let mut last_additions: BTreeMap<&Resource, Place<'_>> = BTreeMap::new();
        for (id, (place, _)) in self.wanted.iter().filter(|(id, _)| !stored.contains_key(id)) {
            last_additions.insert(&id.resource, *place);
        }

        let Target { program, gateway, .. } = self.target;
        for (resource, place) in last_additions {
            let kept = if prune { None } else { Some(stored.keys()) };
            let ids_afterwards = kept.into_iter().flatten().chain(self.wanted.keys());
            check_sizes(ids_afterwards, &BTreeSet::from([resource]), program, gateway)
                .map_err(|why| place.error(why))?;
        }
        Ok(())
    }
}

fn table_entry(written: &TableEntry) -> Result<UserEntry, Fault> {
    let table = written.table.get_ref().0.clone();
    let matches = written.matches.0.clone();
    let priority = written.priority.map_or(0, |priority| priority.0);
    let is_default = written.default.is_some_and(|Value(Flag(is_set))| is_set);
    if is_default && (!matches.is_empty() || priority != 0) {
        return Err(Fault::DefaultWithKeyInToml);
    }

    let key = if is_default { EntryKey::DefaultAction { table } } else { EntryKey::Table { table, matches, priority } };
    let action = ActionCall { name: written.action.clone(), params: written.params.0.clone() };
    Ok(UserEntry { key, action: Some(action), rates: written.rates.map(rates), replicas: Vec::new() })
}

fn rates(Rates { cir, cburst, pir, pburst }: Rates) -> MeterRates {
    MeterRates { cir: cir.0, cburst: cburst.0, pir: pir.unwrap_or(cir).0, pburst: pburst.unwrap_or(cburst).0 }
}

/// The entries that the files ask for.
#[derive(Debug, Default)]
pub(super) struct WantedEntries<'a>(Objects<'a, EntryId, UserEntry>);

impl<'a> WantedEntries<'a> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The commands in steps, each with the place that asks for it.
    ///
    /// Switches follow while the commands are made. So groups and meters precede the entries that use them, a default
    /// that denies follows the entries that permit, and old entries stay until the new ones are there.
    pub fn steps(&self, model: &Model, prune: bool) -> Vec<Vec<Placed<'a>>> {
        let stored = user_entries(model).all();
        let mut referenced = Vec::new();
        let mut entries = Vec::new();
        let mut defaults = Vec::new();
        for (id, (place, entry)) in self.0.iter().filter(|(id, (_, entry))| stored.get(id) != Some(entry)) {
            let step = match id.resource {
                Resource::MulticastGroups | Resource::Meter(_) => &mut referenced,
                Resource::Table(_) => &mut entries,
                Resource::DefaultAction(_) => &mut defaults,
            };
            step.push((Some(*place), Command::PutUserEntry { id: id.clone(), entry: Box::new(entry.clone()) }));
        }
        let additions = [referenced, entries, defaults];

        let pruned = stored.keys().filter(|id| prune && !self.0.contains_key(id)).cloned();
        let unplaced = |step: Vec<Command>| step.into_iter().map(|command| (None, command)).collect();
        let removals = removal_steps(pruned).into_iter().map(unplaced);

        // Only if the cluster has no room for the old and the new entries together do the removals come first.
        let new = self.0.keys().filter(|id| !stored.contains_key(id)).count();
        if stored.len() + new > MAX_USER_ENTRIES {
            return removals.chain(additions).collect();
        }
        additions.into_iter().chain(removals).collect()
    }
}
