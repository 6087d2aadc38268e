//! RECONCILE_AND_COMMIT: copies the state of a pipeline to the one that replaces it (specification 1.4, §14).
//!
//! The new pipeline is filled while the old one runs, through the same reads and writes that a controller would use,
//! with ids translated by name. The caller commits it only if everything fits, so packets never see a partial state.
//! All state written by controllers (entries, default entries, members, groups, meters, multicast groups, clone
//! sessions, digests, value sets) must fit, or nothing is changed. State written by packets (counters, registers) is
//! copied where the new program has the same object. Changes by packets during the copy are lost, except in registers of
//! the same size and width: a switch gives both pipelines the same cells.

use std::collections::HashMap;

use dmux_p4rt::p4::config::v1::{P4Info, Preamble};
use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::entity::Entity;
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type as Replication;
use dmux_p4rt::p4::v1::update::Type;

use super::config::ForwardingPipeline;
use super::error::Refused;
use super::{read, write};
use crate::pipeline::internal::shares_register;

/// Maximum entities copied at once, which limits the memory for the copy.
const BATCH: usize = 1024;

/// Numbers of copied entities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// Table entries, including default entries that differ from the program's.
    pub entries: usize,
    pub others: usize,
}

/// Copies the state of `old` to `new`, which must not have been written to.
///
/// # Errors
/// INVALID_ARGUMENT with the first entity of a controller that does not fit `new`.
pub(crate) fn copy_state(old: &ForwardingPipeline, new: &ForwardingPipeline) -> Result<Kept, Refused> {
    let names = IdMap::between(&old.p4info(), &new.p4info());
    if let (Some(translation), Some(before)) = (&new.binding.translation, &old.binding.translation) {
        translation.inherit(before);
    }
    // The copied entries replace the initial entries of the new program.
    clear_initial_entries(old, new)?;
    let mut copy = StateCopier { names, new, batch: Vec::new(), kept: Kept::default(), failure: None };
    let registers = old.binding.registers.iter().filter(|r| !shares_register(&new.dataplane, &old.dataplane, r.ix));
    let registers =
        registers.map(|r| Entity::RegisterEntry(v1::RegisterEntry { register_id: r.id, ..Default::default() }));
    // In the order of references: members before groups, groups before entries.
    for wildcard in registers.chain(wildcards()) {
        let outcome = read::read(old, &v1::Entity { entity: Some(wildcard) }, &mut |entity| copy.take(entity));
        // An unsupported kind of entity has no state to copy.
        if let Err(refused) = outcome
            && refused.code != tonic::Code::Unimplemented
        {
            return Err(refused);
        }
        copy.flush();
    }
    for table in old.binding.tables().iter().filter(|t| old.has_changed_default(t.ix)) {
        let filter = v1::TableEntry {
            table_id: table.id,
            is_default_action: true,
            meter_config: Some(v1::MeterConfig::default()),
            counter_data: Some(v1::CounterData::default()),
            ..v1::TableEntry::default()
        };
        let filter = v1::Entity { entity: Some(Entity::TableEntry(filter)) };
        read::read(old, &filter, &mut |entity| copy.take(entity))?;
    }
    copy.flush();
    match copy.failure {
        Some(why) => Err(Refused::invalid(format!("the current state does not fit the new program: {why}"))),
        None => Ok(copy.kept),
    }
}

/// Wildcard reads of all entities except for default entries and registers.
fn wildcards() -> Vec<Entity> {
    let replication =
        |r#type| Entity::PacketReplicationEngineEntry(v1::PacketReplicationEngineEntry { r#type: Some(r#type) });
    vec![
        Entity::CounterEntry(v1::CounterEntry::default()),
        Entity::MeterEntry(v1::MeterEntry::default()),
        Entity::ValueSetEntry(v1::ValueSetEntry::default()),
        Entity::DigestEntry(v1::DigestEntry::default()),
        replication(Replication::MulticastGroupEntry(v1::MulticastGroupEntry::default())),
        replication(Replication::CloneSessionEntry(v1::CloneSessionEntry::default())),
        Entity::ActionProfileMember(v1::ActionProfileMember::default()),
        Entity::ActionProfileGroup(v1::ActionProfileGroup::default()),
        Entity::TableEntry(v1::TableEntry {
            meter_config: Some(v1::MeterConfig::default()),
            counter_data: Some(v1::CounterData::default()),
            ..v1::TableEntry::default()
        }),
    ]
}

/// Calls `found` with all entities that may contain translated values, in the program's representation.
pub(super) fn for_each_translated_entity(pipeline: &ForwardingPipeline, found: &mut dyn FnMut(v1::Entity)) {
    let defaults = Entity::TableEntry(v1::TableEntry { is_default_action: true, ..v1::TableEntry::default() });
    for wildcard in wildcards().into_iter().chain([defaults, Entity::RegisterEntry(v1::RegisterEntry::default())]) {
        // An unsupported kind of entity has no values.
        let _ = read::read(pipeline, &v1::Entity { entity: Some(wildcard) }, found);
    }
}

/// Deletes the new program's initial entries from tables that the old one has, too.
fn clear_initial_entries(old: &ForwardingPipeline, new: &ForwardingPipeline) -> Result<(), Refused> {
    let mut initial = Vec::new();
    let known = |name: &str| old.binding.tables().iter().any(|t| t.name == name);
    for table in new.binding.tables().iter().filter(|t| !t.is_const && known(&t.name)) {
        let all = Entity::TableEntry(v1::TableEntry { table_id: table.id, ..v1::TableEntry::default() });
        read::read(new, &v1::Entity { entity: Some(all) }, &mut |entity| {
            initial.push(v1::Update { r#type: Type::Delete.into(), entity: Some(entity) });
        })?;
    }
    write::apply(new, &initial).into_iter().collect()
}

struct StateCopier<'a> {
    names: IdMap,
    new: &'a ForwardingPipeline,
    batch: Vec<v1::Update>,
    kept: Kept,
    failure: Option<String>,
}

impl StateCopier<'_> {
    fn take(&mut self, entity: v1::Entity) {
        if self.failure.is_some() {
            return;
        }
        match entity.entity.map(|entity| self.names.translate(entity)) {
            Some(Ok(Some((kind, entity)))) => {
                let entity = Some(v1::Entity { entity: Some(entity) });
                self.batch.push(v1::Update { r#type: kind.into(), entity });
                if self.batch.len() >= BATCH {
                    self.flush();
                }
            }
            Some(Err(why)) => self.failure = Some(why),
            Some(Ok(None)) | None => {}
        }
    }

    fn flush(&mut self) {
        let results = write::apply(self.new, &self.batch);
        for (update, result) in self.batch.drain(..).zip(results) {
            let entity = update.entity.and_then(|e| e.entity);
            let from_packets = match &entity {
                Some(Entity::CounterEntry(_) | Entity::RegisterEntry(_)) => true,
                Some(Entity::TableEntry(entry)) => is_counter_only(entry),
                _ => false,
            };
            match result {
                Err(_) if from_packets => {}
                Err(refused) => drop(self.failure.get_or_insert(refused.message)),
                Ok(()) if matches!(entity, Some(Entity::TableEntry(_))) && !from_packets => self.kept.entries += 1,
                Ok(()) => self.kept.others += 1,
            }
        }
    }
}

/// Whether an update sets only an entry's counter. For a constant entry, that is the state written by packets.
fn is_counter_only(entry: &v1::TableEntry) -> bool {
    #[expect(deprecated, reason = "controller_metadata is deprecated, but must still be kept")]
    let attached = entry.controller_metadata != 0 || !entry.metadata.is_empty();
    entry.action.is_none() && entry.meter_config.is_none() && !entry.is_default_action && !attached
}

/// Mapping of ids between two P4Infos, by name.
struct IdMap {
    tables: Ids,
    actions: Ids,
    profiles: Ids,
    counters: Ids,
    meters: Ids,
    registers: Ids,
    value_sets: Ids,
    digests: Ids,
    /// Match fields, by table and field.
    fields: HashMap<(u32, u32), MappedId>,
    /// Parameters, by action and parameter.
    params: HashMap<(u32, u32), MappedId>,
}

type Ids = HashMap<u32, MappedId>;

/// The name for an old id, and the new id if it exists.
struct MappedId {
    name: String,
    new: Option<u32>,
}

fn ids<'a>(old: impl Iterator<Item = Option<&'a Preamble>>, new: impl Iterator<Item = Option<&'a Preamble>>) -> Ids {
    let new: HashMap<&str, u32> = new.flatten().map(|p| (p.name.as_str(), p.id)).collect();
    let id = |p: &Preamble| (p.id, MappedId { name: p.name.clone(), new: new.get(p.name.as_str()).copied() });
    old.flatten().map(id).collect()
}

macro_rules! ids {
    ($old:expr, $new:expr, $kind:ident) => {
        ids($old.$kind.iter().map(|o| o.preamble.as_ref()), $new.$kind.iter().map(|o| o.preamble.as_ref()))
    };
}

/// Maps the parts (match fields, parameters) of objects that both P4Infos have.
macro_rules! part_ids {
    ($old:expr, $new:expr, $kind:ident, $parts:ident) => {{
        let mut found = HashMap::new();
        for object in &$old.$kind {
            let Some(preamble) = &object.preamble else { continue };
            let same = $new.$kind.iter().find(|n| n.preamble.as_ref().is_some_and(|p| p.name == preamble.name));
            for part in &object.$parts {
                let new = same.and_then(|s| s.$parts.iter().find(|p| p.name == part.name)).map(|p| p.id);
                found.insert((preamble.id, part.id), MappedId { name: part.name.clone(), new });
            }
        }
        found
    }};
}

impl IdMap {
    fn between(old: &P4Info, new: &P4Info) -> Self {
        Self {
            tables: ids!(old, new, tables),
            actions: ids!(old, new, actions),
            profiles: ids!(old, new, action_profiles),
            counters: ids!(old, new, counters),
            meters: ids!(old, new, meters),
            registers: ids!(old, new, registers),
            value_sets: ids!(old, new, value_sets),
            digests: ids!(old, new, digests),
            fields: part_ids!(old, new, tables, match_fields),
            params: part_ids!(old, new, actions, params),
        }
    }

    /// The update that creates an old pipeline's entity in the new one. `None` if nothing is needed, `Err` with the
    /// reason if the entity does not fit.
    fn translate(&self, entity: Entity) -> Result<Option<(Type, Entity)>, String> {
        Ok(Some(match entity {
            Entity::TableEntry(entry) if entry.is_const => {
                return Ok(self.constant_entry(entry)?.map(|entry| (Type::Modify, Entity::TableEntry(entry))));
            }
            Entity::TableEntry(entry) => {
                let kind = if entry.is_default_action { Type::Modify } else { Type::Insert };
                (kind, Entity::TableEntry(self.table_entry(entry)?))
            }
            // Copied with their entries.
            Entity::DirectMeterEntry(_) | Entity::DirectCounterEntry(_) => return Ok(None),
            Entity::ActionProfileMember(mut member) => {
                member.action_profile_id = new_id(&self.profiles, member.action_profile_id, "action profile")?;
                member.action = member.action.map(|action| self.action(action)).transpose()?;
                (Type::Insert, Entity::ActionProfileMember(member))
            }
            Entity::ActionProfileGroup(mut group) => {
                group.action_profile_id = new_id(&self.profiles, group.action_profile_id, "action profile")?;
                (Type::Insert, Entity::ActionProfileGroup(group))
            }
            Entity::MeterEntry(mut meter) => {
                if meter.config.is_none() {
                    return Ok(None);
                }
                meter.meter_id = new_id(&self.meters, meter.meter_id, "meter")?;
                meter.counter_data = None;
                (Type::Modify, Entity::MeterEntry(meter))
            }
            Entity::CounterEntry(mut counter) => {
                if counter.data == Some(v1::CounterData::default()) {
                    return Ok(None);
                }
                let Ok(id) = new_id(&self.counters, counter.counter_id, "counter") else { return Ok(None) };
                counter.counter_id = id;
                (Type::Modify, Entity::CounterEntry(counter))
            }
            Entity::RegisterEntry(mut register) => {
                let Ok(id) = new_id(&self.registers, register.register_id, "register") else { return Ok(None) };
                register.register_id = id;
                (Type::Modify, Entity::RegisterEntry(register))
            }
            Entity::ValueSetEntry(mut set) => {
                if set.members.is_empty() {
                    return Ok(None);
                }
                set.value_set_id = new_id(&self.value_sets, set.value_set_id, "value set")?;
                (Type::Modify, Entity::ValueSetEntry(set))
            }
            Entity::DigestEntry(mut digest) => {
                digest.digest_id = new_id(&self.digests, digest.digest_id, "digest")?;
                (Type::Insert, Entity::DigestEntry(digest))
            }
            entity @ Entity::PacketReplicationEngineEntry(_) => (Type::Insert, entity),
            Entity::ExternEntry(_) => return Ok(None),
        }))
    }

    /// A constant entry's state that controllers and packets have written. The entry itself is part of the program.
    fn constant_entry(&self, entry: v1::TableEntry) -> Result<Option<v1::TableEntry>, String> {
        let entry = v1::TableEntry { action: None, is_const: false, ..entry };
        let counted = entry.counter_data.is_some_and(|c| c != v1::CounterData::default());
        if is_counter_only(&entry) && !counted {
            return Ok(None);
        }
        match self.table_entry(entry.clone()) {
            Err(_) if is_counter_only(&entry) => Ok(None),
            entry => entry.map(Some),
        }
    }

    fn table_entry(&self, mut entry: v1::TableEntry) -> Result<v1::TableEntry, String> {
        let table = entry.table_id;
        entry.table_id = new_id(&self.tables, table, "table")?;
        for field in &mut entry.r#match {
            let id = self.fields.get(&(table, field.field_id));
            field.field_id = id.and_then(|id| id.new).ok_or_else(|| {
                let name = id.map_or("", |id| id.name.as_str());
                format!(
                    "table {} has entries that match \"{name}\", which is not in the new program's key",
                    self.table_name(table)
                )
            })?;
        }
        entry.action = entry.action.map(|action| self.table_action(action)).transpose()?;
        // The switch sets it, and restarts it.
        entry.time_since_last_hit = None;
        entry.meter_counter_data = None;
        Ok(entry)
    }

    fn table_name(&self, id: u32) -> &str {
        self.tables.get(&id).map_or("", |id| &id.name)
    }

    fn table_action(&self, action: v1::TableAction) -> Result<v1::TableAction, String> {
        use v1::table_action::Type as Kind;
        let r#type = match action.r#type {
            Some(Kind::Action(action)) => Some(Kind::Action(self.action(action)?)),
            Some(Kind::ActionProfileActionSet(mut set)) => {
                for one in &mut set.action_profile_actions {
                    one.action = one.action.take().map(|action| self.action(action)).transpose()?;
                }
                Some(Kind::ActionProfileActionSet(set))
            }
            // Members and groups keep their ids.
            other => other,
        };
        Ok(v1::TableAction { r#type })
    }

    fn action(&self, mut action: v1::Action) -> Result<v1::Action, String> {
        let old = action.action_id;
        action.action_id = new_id(&self.actions, old, "action")?;
        for param in &mut action.params {
            let id = self.params.get(&(old, param.param_id));
            param.param_id = id.and_then(|id| id.new).ok_or_else(|| {
                let of = |ids: &Ids| ids.get(&old).map_or(String::new(), |id| id.name.clone());
                let name = id.map_or("", |id| id.name.as_str());
                format!("action {} is in use, and the new program lacks its parameter \"{name}\"", of(&self.actions))
            })?;
        }
        Ok(action)
    }
}

/// The new id of an object.
fn new_id(ids: &Ids, old: u32, kind: &str) -> Result<u32, String> {
    match ids.get(&old) {
        Some(MappedId { new: Some(new), .. }) => Ok(*new),
        Some(MappedId { name, .. }) => Err(format!("the {kind} \"{name}\" is in use, and the new program lacks it")),
        None => Err(format!("a {kind} with id {old} is in use, and the old P4Info lacks it")),
    }
}
