//! The commands that add and remove the entries of users' own P4 tables, for the `Tables` service and for `dmux apply`.
//! Pure.
//!
//! The cluster stores an entry under an `EntryId`: its resource (a table, a default action, a meter, or the multicast
//! groups), its slot, and a gateway unless it holds for all. The slot is the entry's key in a canonical form.
//!
//! `Program` is this gateway's P4 program. The cluster may also have entries that this program cannot take, because
//! they are for another gateway's program or for an earlier one. Those must remain removable, so a removal also
//! compares the stored texts. Users may shorten the dotted names of tables and fields.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::GatewayId;
use thiserror::Error;

use crate::api::names::{GatewayNames, UnknownGateway};
use crate::internal::model::{Command, Refusal};
use crate::internal::user_tables::{
    CheckedEntry, EntryError, EntryId, EntryKey, MAX_USER_ENTRIES, Program, Resource, UserEntries, UserEntry,
    is_short_for,
};

/// The gateways for which an entry holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(in crate::api) enum Scope {
    #[default]
    All,
    Named(BTreeSet<GatewayId>),
}

impl Scope {
    /// The gateways with these names or ids, or all if the list is empty.
    pub fn named(gateways: &[String], names: &GatewayNames) -> Result<Self, UnknownGateway> {
        if gateways.is_empty() {
            return Ok(Self::All);
        }
        gateways.iter().map(|gateway| names.id(gateway)).collect::<Result<_, _>>().map(Self::Named)
    }

    /// The gateways for which any of these entries holds.
    pub fn of_all(ids: &[EntryId]) -> Self {
        let named: Option<BTreeSet<GatewayId>> = ids.iter().map(|id| id.gateway).collect();
        named.map_or(Self::All, Self::Named)
    }

    /// Whether the entry holds at this gateway.
    pub fn contains(&self, gateway: GatewayId) -> bool {
        match self {
            Self::All => true,
            Self::Named(gateways) => gateways.contains(&gateway),
        }
    }

    /// The ids under which an entry in this slot is stored.
    pub fn ids(&self, resource: &Resource, slot: &str) -> Vec<EntryId> {
        let id = |gateway| EntryId { resource: resource.clone(), slot: slot.to_owned(), gateway };
        match self {
            Self::All => vec![id(None)],
            Self::Named(gateways) => gateways.iter().map(|gateway| id(Some(*gateway))).collect(),
        }
    }

    /// The entry, once for each of its ids.
    pub fn entries(&self, checked: CheckedEntry) -> Vec<(EntryId, UserEntry)> {
        self.ids(&checked.resource, &checked.slot).into_iter().map(|id| (id, checked.entry.clone())).collect()
    }
}

/// The reason why entries that are right one by one cannot all be stored.
#[derive(Debug, Error)]
pub(in crate::api) enum NoRoom {
    #[error("table {table} has room for {size} entries, and would have {count}; raise its `size` in the program")]
    Table { table: String, size: u64, count: u64 },
    #[error("{}", Refusal::TooManyEntries(MAX_USER_ENTRIES))]
    Cluster,
}

/// Refuses a table that outgrows its size at `gateway`. `ids` are those of all entries after the change, and `grown`
/// the resources that get new ones. The programs of other gateways are unknown here, so their switches report it.
pub(in crate::api) fn check_sizes<'a>(
    ids: impl Iterator<Item = &'a EntryId>,
    grown: &BTreeSet<&Resource>,
    program: Program<'_>,
    gateway: GatewayId,
) -> Result<(), NoRoom> {
    let mut slots: BTreeMap<&Resource, BTreeSet<&str>> = BTreeMap::new();
    for id in ids {
        if id.gateway.is_none_or(|named| named == gateway) && grown.contains(&id.resource) {
            slots.entry(&id.resource).or_default().insert(&id.slot);
        }
    }

    for (resource, slots) in slots {
        let Resource::Table(name) = resource else { continue };
        let Ok(table) = program.table(name) else { continue };
        let count = slots.len() as u64;
        if count > table.size {
            return Err(NoRoom::Table { table: name.clone(), size: table.size, count });
        }
    }
    Ok(())
}

/// The commands for those of the `wanted` entries that the cluster lacks, or has with another effect.
pub(super) fn additions(
    stored: &UserEntries,
    wanted: &[(EntryId, UserEntry)],
    program: Program<'_>,
    gateway: GatewayId,
) -> Result<Vec<Command>, NoRoom> {
    let stored = stored.all();
    let new: Vec<&EntryId> = wanted.iter().map(|(id, _)| id).filter(|id| !stored.contains_key(id)).collect();
    if stored.len() + new.len() > MAX_USER_ENTRIES {
        return Err(NoRoom::Cluster);
    }
    let grown = new.iter().map(|id| &id.resource).collect();
    check_sizes(stored.keys().chain(new.iter().copied()), &grown, program, gateway)?;

    let changed = wanted.iter().filter(|(id, entry)| stored.get(id) != Some(entry));
    Ok(changed.map(|(id, entry)| Command::PutUserEntry { id: id.clone(), entry: Box::new(entry.clone()) }).collect())
}

/// The commands that remove entries, in steps: the reverse of the order of writing. Switches follow while the commands
/// are made, so a default that denies must go before the entries that permit.
pub(in crate::api) fn removal_steps(ids: impl Iterator<Item = EntryId>) -> Vec<Vec<Command>> {
    let mut defaults = Vec::new();
    let mut entries = Vec::new();
    let mut referenced = Vec::new();
    for id in ids {
        let step = match id.resource {
            Resource::DefaultAction(_) => &mut defaults,
            Resource::Table(_) => &mut entries,
            Resource::MulticastGroups | Resource::Meter(_) => &mut referenced,
        };
        step.push(Command::RemoveUserEntry { id });
    }
    vec![defaults, entries, referenced]
}

/// A request to remove entries.
#[derive(Debug)]
pub(super) struct Removal {
    pub key: EntryKey,
    /// All entries of the key's table or meter.
    pub is_whole: bool,
    /// `All` includes the entries for named gateways.
    pub scope: Scope,
}

impl Removal {
    /// The stored entries that it means. An entry that the program cannot take is found by its stored values.
    pub fn select(&self, stored: &UserEntries, program: Program<'_>) -> Result<Vec<EntryId>, EntryError> {
        let checked = program.check_key(&self.key);
        let resources = self.resources(stored, program);
        let mut ids = Vec::new();
        for (id, entry) in resources.iter().flat_map(|resource| stored.of(resource)) {
            let is_in_scope = id.gateway.map_or(self.scope == Scope::All, |gateway| self.scope.contains(gateway));
            let has_slot = checked.as_ref().is_ok_and(|key| key.resource == id.resource && key.slot == id.slot);
            if is_in_scope && (self.is_whole || has_slot || has_same_values(&self.key, &entry.key)) {
                ids.push(id.clone());
            }
        }

        // A shortened field name may fit the fields of several stored entries.
        let is_ambiguous = !self.is_whole && checked.is_err() && ids.iter().any(|id| !id.has_same_slot(&ids[0]));
        if !ids.is_empty() && !is_ambiguous {
            return Ok(ids);
        }

        // Without a clear match, the reason why the program does not take the key helps the user most.
        match checked {
            Err(error @ (EntryError::NotInProgram { .. } | EntryError::OwnedByDmux { .. })) => Err(error),
            // The key of a whole table has no fields.
            Err(error) if !self.is_whole => Err(error),
            _ => Ok(ids),
        }
    }

    /// The resources of the key's table or meter. Empty if its name fits none, or several.
    fn resources(&self, stored: &UserEntries, program: Program<'_>) -> Vec<Resource> {
        let mut tables = BTreeSet::new();
        let mut meters = BTreeSet::new();
        for resource in stored.resources().keys() {
            match resource {
                Resource::Table(name) | Resource::DefaultAction(name) => tables.insert(name),
                Resource::Meter(name) => meters.insert(name),
                Resource::MulticastGroups => continue,
            };
        }

        match &self.key {
            EntryKey::Table { table, .. } | EntryKey::DefaultAction { table } => {
                let in_program = program.0.table_named(table).map(|known| &known.name);
                let Some(name) = in_program.or_else(|| full_name(table, &tables)) else { return Vec::new() };
                vec![Resource::Table(name.clone()), Resource::DefaultAction(name.clone())]
            }
            EntryKey::MeterCell { meter, .. } => {
                let in_program = program.0.meter_named(meter).map(|known| &known.name);
                Vec::from_iter(in_program.or_else(|| full_name(meter, &meters)).cloned().map(Resource::Meter))
            }
            EntryKey::MulticastGroup { .. } => vec![Resource::MulticastGroups],
        }
    }
}

/// The one stored name that `written` stands for.
fn full_name<'a>(written: &String, stored: &BTreeSet<&'a String>) -> Option<&'a String> {
    if let Some(same) = stored.get(written) {
        return Some(same);
    }
    let mut fitting = stored.iter().filter(|name| is_short_for(written, name));
    match (fitting.next(), fitting.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    }
}

/// Whether two keys of one table or meter are spelt alike, apart from short names of fields.
fn has_same_values(written: &EntryKey, stored: &EntryKey) -> bool {
    match (written, stored) {
        (EntryKey::Table { matches, priority, .. }, EntryKey::Table { matches: fields, priority: stored, .. }) => {
            let is_stored = |(short, value): &(String, String)| {
                fields.iter().any(|(name, stored)| is_short_for(short, name) && stored == value)
            };
            priority == stored && matches.len() == fields.len() && matches.iter().all(is_stored)
        }
        (EntryKey::DefaultAction { .. }, EntryKey::DefaultAction { .. }) => true,
        (EntryKey::MeterCell { index, .. }, EntryKey::MeterCell { index: stored, .. }) => index == stored,
        _ => written == stored,
    }
}

#[cfg(test)]
mod tests {
    use dmux_p4rt::P4Info;

    use super::*;
    use crate::internal::model::{Level, Model};
    use crate::internal::user_tables::user_entries;

    fn key(table: &str, field: &str) -> EntryKey {
        EntryKey::Table { table: table.into(), matches: vec![(field.into(), "1".into())], priority: 0 }
    }

    #[test]
    fn a_short_name_that_fits_several_removes_nothing() {
        let mut model = Model::new();
        model.apply_command(1, &Command::RaiseLevel { level: Level::NEWEST });
        for (table, field) in [("v4.acl", "inner.dst"), ("v4.acl", "outer.dst"), ("v6.acl", "dst")] {
            let id = EntryId { resource: Resource::Table(table.into()), slot: field.into(), gateway: None };
            let entry = Box::new(UserEntry { key: key(table, field), action: None, rates: None, replicas: Vec::new() });
            model.apply_command(model.applied() + 1, &Command::PutUserEntry { id, entry });
        }
        let without_these_tables = P4Info::from_text(dmux_tables::P4INFO_TEXT).unwrap();
        let count = |key, is_whole| {
            let removal = Removal { key, is_whole, scope: Scope::All };
            removal.select(user_entries(&model), Program(&without_these_tables)).map(|ids| ids.len()).ok()
        };

        assert_eq!(count(key("acl", "dst"), true), None);
        assert_eq!(count(key("v4.acl", "dst"), true), Some(2));
        assert_eq!(count(key("v4.acl", "dst"), false), None);
        assert_eq!(count(key("v4.acl", "inner.dst"), false), Some(1));
    }
}
