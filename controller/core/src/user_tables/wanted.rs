//! What one switch should have of the users' entries, and the updates that lead there.
//!
//! Users may add tables and meters to the switch's P4 program, and have dmux fill them. A *resource* is a table, its
//! default action, a meter, or the multicast groups, by name. A *target* is the same object in one program, by id. The
//! controller copies the changed resources ([`Untranslated`]), translates them ([`Wanted`]), reads their targets from
//! the switch, and writes [`Wanted::updates`].
//!
//! dmux *owns* a target only while users have entries in it, and leaves all others alone. When the last entry is
//! removed, the resource stays a *leftover* until the switch is cleared. A *revision* is the log index of a change.

use std::collections::BTreeMap;
use std::sync::Arc;

use dmux_p4rt::client::{delete, insert, modify};
use dmux_p4rt::p4::v1::entity::Entity as EntityBody;
use dmux_p4rt::p4::v1::{self, CounterData};
use dmux_wire::GatewayId;

use super::contents::{Contents, EncodedKey, Held, Target, comparable, key_of};
use super::error::EntryError;
use super::program::{Program, default_entry};
use crate::model::user_entries::{EntryId, Resource, UserEntries, UserEntry};

/// Whether a switch has an entry.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Presence {
    /// With its direct counter, if that was read.
    Installed(Option<CounterData>),
    Absent,
}

/// An update of a switch.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedUpdate {
    /// The entry that it writes. `None` for a removal.
    pub id: Option<EntryId>,
    pub update: v1::Update,
}

/// The entries of one resource at one gateway, translated for its program.
#[derive(Debug, Default)]
struct Translation {
    /// The revision of the resource. 0 if it has no entries at any gateway.
    revision: u64,
    /// `None` if the program lacks the resource.
    target: Option<Target>,
    /// The entries as P4Runtime has them.
    entities: BTreeMap<EncodedKey, (EntryId, EntityBody)>,
    /// The entries that the program cannot take.
    unfit: BTreeMap<EntryId, EntryError>,
}

impl Translation {
    fn add(&mut self, program: Program<'_>, id: &EntryId, entry: &UserEntry) -> Result<(), EntryError> {
        let checked = program.check(entry)?;
        let Some(entity) = self.target.and_then(|target| comparable(target, checked.entity)) else {
            debug_assert!(false, "a program that takes an entry has its target");
            return Ok(());
        };

        // Keys that differed in the program for which they were written may be the same in this one.
        let key = EncodedKey::of(&entity);
        if self.entities.contains_key(&key) {
            return Err(EntryError::SameKey);
        }
        self.entities.insert(key, (id.clone(), entity));
        Ok(())
    }

    fn has_entries(&self) -> bool {
        !self.entities.is_empty() || !self.unfit.is_empty()
    }

    /// The inserts and modifications, highest priority first. So an empty table that is too small lacks the lowest.
    fn writes(&self, target: Target, held: &BTreeMap<EncodedKey, Held>) -> Vec<PlannedUpdate> {
        let always_exists = matches!(target, Target::Meter { .. } | Target::DefaultAction { .. });
        let mut writes = Vec::new();
        for (key, (id, entity)) in &self.entities {
            let before = held.get(key).map(|held| &held.entity);
            if before == Some(entity) {
                continue;
            }
            let update =
                if before.is_some() || always_exists { modify(entity.clone()) } else { insert(entity.clone()) };
            for update in [update].into_iter().chain(meter_reset(before, entity)) {
                writes.push(PlannedUpdate { id: Some(id.clone()), update });
            }
        }

        if let Target::DefaultAction { id, .. } = target
            && self.entities.is_empty()
        {
            // A switch does not tell whether it has the program's own default action, so that is always restored.
            writes.push(PlannedUpdate { id: None, update: modify(default_entry(id)) });
        }
        // Within a table, the ids of entries are ordered by falling priority.
        writes.sort_by(|one, other| one.id.cmp(&other.id));
        writes
    }

    fn removals(&self, target: Target, held: &BTreeMap<EncodedKey, Held>) -> Vec<PlannedUpdate> {
        let mut removals = Vec::new();
        for (_, unwanted) in held.iter().filter(|(key, _)| !self.entities.contains_key(key)) {
            let update = match target {
                Target::MulticastGroups | Target::Table { .. } => delete(key_of(&unwanted.entity)),
                // A meter's cell cannot be deleted. Writing it without rates resets it.
                Target::Meter { .. } => modify(key_of(&unwanted.entity)),
                // `writes` restores the program's own default action.
                Target::DefaultAction { .. } => continue,
            };
            removals.push(PlannedUpdate { id: None, update });
        }
        removals
    }
}

/// The update that takes an entry's rates away. BMv2 keeps them when the entry is modified without any, against §9.1.7.
fn meter_reset(before: Option<&EntityBody>, after: &EntityBody) -> Option<v1::Update> {
    let (Some(EntityBody::TableEntry(before)), EntityBody::TableEntry(after)) = (before, after) else { return None };
    if before.meter_config.is_none() || after.meter_config.is_some() {
        return None;
    }
    let table_entry = Some(v1::TableEntry { action: None, ..after.clone() });
    Some(modify(EntityBody::DirectMeterEntry(v1::DirectMeterEntry { table_entry, ..Default::default() })))
}

/// What has changed for one gateway, copied from the replicated state, so that the translation needs no lock.
#[derive(Debug)]
pub struct Untranslated {
    /// With the translations that are still right.
    wanted: Wanted,
    changed: Vec<ChangedResource>,
}

#[derive(Debug)]
struct ChangedResource {
    resource: Resource,
    revision: u64,
    entries: Vec<(EntryId, UserEntry)>,
}

impl Untranslated {
    /// `before` must be of the same gateway and program.
    pub fn since(before: &Wanted, stored: &UserEntries, gateway: GatewayId) -> Self {
        let leftovers: Vec<Resource> = stored.leftovers_at(gateway).cloned().collect();
        let mut revisions = stored.resources().clone();
        for resource in &leftovers {
            revisions.entry(resource.clone()).or_insert(0);
        }

        let mut wanted = Wanted { revision: stored.revision(), leftovers, translations: BTreeMap::new() };
        let mut changed = Vec::new();
        for (resource, revision) in revisions {
            if let Some(same) = before.translations.get(&resource).filter(|known| known.revision == revision) {
                wanted.translations.insert(resource, same.clone());
                continue;
            }
            let entries =
                stored.at(gateway, &resource).into_iter().map(|(id, entry)| (id.clone(), entry.clone())).collect();
            changed.push(ChangedResource { resource, revision, entries });
        }
        Self { wanted, changed }
    }

    /// Translates the changed entries for a program. Those that it cannot take become [`unfit`](Wanted::unfit).
    pub fn translate(self, program: Program<'_>) -> Wanted {
        let Self { mut wanted, changed } = self;
        for ChangedResource { resource, revision, entries } in changed {
            let mut translation =
                Translation { revision, target: Target::of(&resource, program), ..Default::default() };
            for (id, entry) in entries {
                if let Err(error) = translation.add(program, &id, &entry) {
                    translation.unfit.insert(id, error);
                }
            }
            wanted.translations.insert(resource, Arc::new(translation));
        }
        wanted
    }
}

/// What one switch should have. It is cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    /// The revision of the entries that this was made from.
    pub revision: u64,
    /// The resources in which the switch may still have removed entries.
    leftovers: Vec<Resource>,
    translations: BTreeMap<Resource, Arc<Translation>>,
}

impl Wanted {
    /// Whether this was made from these entries.
    pub fn is_current(&self, stored: &UserEntries, gateway: GatewayId) -> bool {
        self.revision == stored.revision() && stored.leftovers_at(gateway).eq(&self.leftovers)
    }

    /// The same without the resources that are unchanged since `before`.
    #[must_use]
    pub fn changes_since(&self, before: &Self) -> Self {
        let mut changes = self.clone();
        changes.translations.retain(|resource, translation| {
            let is_same = before.translations.get(resource).is_some_and(|known| Arc::ptr_eq(known, translation));
            // A resource that was left alone may have got and lost an entry in between.
            !is_same || !translation.has_entries()
        });
        changes
    }

    /// The entries that the switch's program cannot take.
    pub fn unfit(&self) -> impl Iterator<Item = (&EntryId, &EntryError)> {
        self.translations.values().flat_map(|translation| &translation.unfit)
    }

    /// The resources that have lost their last entry. The cluster waits to hear that the switch has followed.
    pub fn emptied(&self) -> impl Iterator<Item = &Resource> {
        self.leftovers.iter().filter(|resource| self.translations.get(resource).is_some_and(|of| !of.has_entries()))
    }

    /// The translations whose targets belong to the cluster, in the order of writing. All others are left alone.
    fn owned(&self) -> BTreeMap<Target, &Translation> {
        let mut owned = BTreeMap::new();
        for (resource, translation) in &self.translations {
            if let Some(target) = translation.target
                && (translation.has_entries() || self.leftovers.contains(resource))
            {
                owned.insert(target, &**translation);
            }
        }
        owned
    }

    /// The targets to read.
    pub fn targets(&self) -> Vec<Target> {
        self.owned().into_keys().collect()
    }

    /// Each entry of the targets that were read, and whether the switch has it.
    pub fn presence(&self, contents: &Contents) -> Vec<(&EntryId, Presence)> {
        let mut all = Vec::new();
        for (target, translation) in self.owned() {
            let Some(held) = contents.0.get(&target) else { continue };
            for (key, (id, entity)) in &translation.entities {
                let same = held.get(key).filter(|held| held.entity == *entity);
                all.push((id, same.map_or(Presence::Absent, |held| Presence::Installed(held.counter))));
            }
        }
        all
    }

    /// The updates that make the targets that were read match, in steps. A switch may reorder the updates of one step.
    ///
    /// Removals come last, so that a replaced rule of an access list leaves no gap. Only a table without room for the
    /// old and the new entries together is cleared first.
    pub fn updates(&self, contents: &Contents) -> Vec<Vec<PlannedUpdate>> {
        let mut steps = Vec::new();
        let mut last_steps = Vec::new();
        for (target, translation) in self.owned() {
            let Some(held) = contents.0.get(&target) else { continue };
            let removals = translation.removals(target, held);
            let together = (translation.entities.len() + removals.len()) as u64;
            let lacks_room = matches!(target, Target::Table { size, .. } if together > size);
            if lacks_room {
                steps.push(removals);
            } else {
                last_steps.push(removals);
            }
            steps.push(translation.writes(target, held));
        }

        // In reverse order, so that an entry is removed before the group or meter that it refers to.
        steps.extend(last_steps.into_iter().rev());
        steps.retain(|step| !step.is_empty());
        steps
    }
}
