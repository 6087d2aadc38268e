//! What a switch has of the users' entries, in a form that can be compared.
//!
//! Users may add tables and meters to the switch's P4 program, and have dmux fill them. To find what to write, the
//! controller reads each [`Target`] from the switch, and adds the answers to [`Contents`]. Switches spell the same
//! entry differently, so both the read and the wanted entries are brought into one form ([`comparable`]).
//!
//! `EntityBody` is the enum inside P4Runtime's message `Entity`: a table entry, a meter's cell, or a multicast group.

use std::collections::BTreeMap;

use dmux_p4rt::bytestring;
use dmux_p4rt::p4::v1::entity::Entity as EntityBody;
use dmux_p4rt::p4::v1::field_match::FieldMatchType;
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type as ReplicationType;
use dmux_p4rt::p4::v1::replica::PortKind;
use dmux_p4rt::p4::v1::{self, CounterData, Entity, TableEntry, table_action};
use prost::Message;

use super::program::{Program, USER_MULTICAST_GROUPS, multicast_group};
use crate::model::user_entries::{EntryKey, Replica, Resource};

/// An object of one P4 program, by its id. A [`Resource`] is the same object by its name.
///
/// The variants are in the order of writing: an entry may refer to a group or a meter, and a default that denies must
/// not precede the entries that permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    MulticastGroups,
    Meter { id: u32 },
    Table { id: u32, size: u64, has_meter: bool, has_counter: bool },
    DefaultAction { id: u32, has_counter: bool },
}

/// Whether a read includes the direct counters, which takes a Tofino much longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counters {
    With,
    Without,
}

impl Target {
    /// `None` if the program lacks the resource, or users cannot write it.
    pub(super) fn of(resource: &Resource, program: Program<'_>) -> Option<Self> {
        match resource {
            Resource::MulticastGroups => Some(Self::MulticastGroups),
            Resource::Meter(name) => Some(Self::Meter { id: program.meter(name).ok()?.id }),
            Resource::Table(name) => {
                let table = program.table(name).ok().filter(|table| !table.is_const)?;
                let has_meter = table.direct_meter.is_some();
                let has_counter = table.direct_counter.is_some();
                Some(Self::Table { id: table.id, size: table.size, has_meter, has_counter })
            }
            Resource::DefaultAction(name) => {
                program.check_key(&EntryKey::DefaultAction { table: name.clone() }).ok()?;
                let table = program.table(name).ok()?;
                Some(Self::DefaultAction { id: table.id, has_counter: table.direct_counter.is_some() })
            }
        }
    }

    /// The request that reads all of it. P4Runtime asks for a direct resource by an empty message in its place.
    pub fn request(self, counters: Counters) -> Entity {
        let (mut entry, has_counter) = match self {
            // The id 0 stands for all groups.
            Self::MulticastGroups => return multicast_group(0, &[]).into(),
            Self::Meter { id } => return v1::MeterEntry { meter_id: id, ..Default::default() }.into(),
            Self::Table { id, has_meter, has_counter, .. } => {
                let meter_config = if has_meter { Some(v1::MeterConfig::default()) } else { None };
                (TableEntry { table_id: id, meter_config, ..Default::default() }, has_counter)
            }
            Self::DefaultAction { id, has_counter } => {
                (TableEntry { table_id: id, is_default_action: true, ..Default::default() }, has_counter)
            }
        };
        if has_counter && counters == Counters::With {
            entry.counter_data = Some(CounterData::default());
        }
        entry.into()
    }
}

/// Identifies an entity of one target: its encoding with the key alone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EncodedKey(Vec<u8>);

impl EncodedKey {
    /// The key of an entity in its [`comparable`] form.
    pub(super) fn of(comparable: &EntityBody) -> Self {
        Self(Entity::from(key_of(comparable)).encode_to_vec())
    }
}

/// An entity that a switch has.
#[derive(Debug)]
pub(super) struct Held {
    pub entity: EntityBody,
    pub counter: Option<CounterData>,
}

/// What a switch has in the targets that were read.
#[derive(Debug, Default)]
pub struct Contents(pub(super) BTreeMap<Target, BTreeMap<EncodedKey, Held>>);

impl Contents {
    /// Adds the answer to a target's [`request`](Target::request), or a piece of it.
    pub fn add(&mut self, target: Target, answer: Vec<Entity>) {
        let held = self.0.entry(target).or_default();
        for read in answer.into_iter().filter_map(|entity| entity.entity) {
            let counter = match &read {
                EntityBody::TableEntry(entry) => entry.counter_data,
                _ => None,
            };
            if let Some(entity) = comparable(target, read) {
                held.insert(EncodedKey::of(&entity), Held { entity, counter });
            }
        }
    }
}

/// The entity with its key alone.
pub(super) fn key_of(entity: &EntityBody) -> EntityBody {
    match entity {
        EntityBody::TableEntry(entry) => {
            EntityBody::TableEntry(TableEntry { action: None, meter_config: None, ..entry.clone() })
        }
        EntityBody::MeterEntry(cell) => EntityBody::MeterEntry(v1::MeterEntry { config: None, ..*cell }),
        other => multicast_group(group_in(other).map_or(0, |group| group.multicast_group_id), &[]),
    }
}

fn group_in(entity: &EntityBody) -> Option<&v1::MulticastGroupEntry> {
    let EntityBody::PacketReplicationEngineEntry(entry) = entity else { return None };
    match entry.r#type.as_ref()? {
        ReplicationType::MulticastGroupEntry(group) => Some(group),
        ReplicationType::CloneSessionEntry(_) => None,
    }
}

/// The entity in the one form that is equal for all switches. `None` if it is not a content of the target.
pub(super) fn comparable(target: Target, entity: EntityBody) -> Option<EntityBody> {
    match (target, entity) {
        // Some switches add the default entry to the answer about a whole table.
        (Target::Table { .. }, EntityBody::TableEntry(entry)) if !entry.is_default_action && !entry.is_const => {
            Some(EntityBody::TableEntry(comparable_entry(entry)))
        }
        (Target::DefaultAction { .. }, EntityBody::TableEntry(entry)) if entry.is_default_action => {
            Some(EntityBody::TableEntry(TableEntry { meter_config: None, ..comparable_entry(entry) }))
        }
        // A cell without rates counts as absent.
        (Target::Meter { .. }, EntityBody::MeterEntry(cell)) if cell.config.is_some() => {
            Some(EntityBody::MeterEntry(v1::MeterEntry { counter_data: None, ..cell }))
        }
        (Target::MulticastGroups, entity) => {
            let group = group_in(&entity).filter(|group| USER_MULTICAST_GROUPS.contains(&group.multicast_group_id))?;
            let mut replicas: Vec<Replica> = group.replicas.iter().map(decode_replica).collect();
            replicas.sort_unstable();
            Some(multicast_group(group.multicast_group_id, &replicas))
        }
        _ => None,
    }
}

/// Switches differ in the order of fields and parameters, and in leading zeros (P4Runtime §8.3).
fn comparable_entry(entry: TableEntry) -> TableEntry {
    let TableEntry { table_id, mut r#match, mut action, priority, meter_config, is_default_action, .. } = entry;
    let trim = |bytes: &mut Vec<u8>| *bytes = bytestring::canonical(bytes).to_vec();

    r#match.sort_by_key(|field| field.field_id);
    for field in r#match.iter_mut().filter_map(|field| field.field_match_type.as_mut()) {
        match field {
            FieldMatchType::Exact(exact) => trim(&mut exact.value),
            FieldMatchType::Optional(optional) => trim(&mut optional.value),
            FieldMatchType::Lpm(prefix) => trim(&mut prefix.value),
            FieldMatchType::Ternary(ternary) => {
                trim(&mut ternary.value);
                trim(&mut ternary.mask);
            }
            FieldMatchType::Range(range) => {
                trim(&mut range.low);
                trim(&mut range.high);
            }
            FieldMatchType::Other(_) => {}
        }
    }

    if let Some(table_action::Type::Action(call)) = action.as_mut().and_then(|action| action.r#type.as_mut()) {
        call.params.sort_by_key(|param| param.param_id);
        call.params.iter_mut().for_each(|param| trim(&mut param.value));
    }
    TableEntry { table_id, r#match, action, priority, meter_config, is_default_action, ..Default::default() }
}

#[expect(deprecated, reason = "a switch returns the port as it was written")]
fn decode_replica(replica: &v1::Replica) -> Replica {
    /// No entry has it, so the group is written again.
    const UNKNOWN_PORT: u32 = u32::MAX;

    let port = match &replica.port_kind {
        Some(PortKind::EgressPort(port)) => *port,
        Some(PortKind::Port(bytes)) => bytestring::decode(bytes, u32::BITS).map_or(UNKNOWN_PORT, |port| port as u32),
        None => UNKNOWN_PORT,
    };
    Replica { port, instance: replica.instance }
}
