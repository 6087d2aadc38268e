//! Checks a user's entry against a program's P4Info, and translates it to P4Runtime.
//!
//! Users may fill the tables, meters and multicast groups that dmux does not use itself. An entry is stored under its
//! *resource*, such as its table, and its *slot*: the key as a text that is the same for all its spellings. So two
//! entries that the switch would take for the same one have the same slot.
//!
//! P4Runtime calls all that can be written an *entity*. `EntityBody` is the enum inside its message `Entity`: a table
//! entry, a meter's cell, or a multicast group.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use dmux_p4rt::P4Info;
use dmux_p4rt::p4::v1::entity::Entity as EntityBody;
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type as ReplicationType;
use dmux_p4rt::p4::v1::replica::PortKind;
use dmux_p4rt::p4::v1::{self, table_action};
use dmux_p4rt::p4info::{Action, Field, MatchKind, Meter, Table};
use dmux_tables::internal::{TABLES, meters};
use dmux_tables::{PortId, Value};

use super::error::EntryError;
use super::value::{Pattern, ValueError, parse_value};
use crate::model::user_entries::{ActionCall, EntryKey, MeterRates, NamedValues, Replica, Resource, UserEntry};

/// The ids of users' multicast groups. Access links have lower ones, and the copies for anycast groups higher ones.
pub const USER_MULTICAST_GROUPS: RangeInclusive<u32> = 0x4000..=0x7eff;

/// dmux's tables and meters that only the Tofino program has. The bindings of `dmux_tables` know the others.
const TOFINO_OBJECTS: [&str; 8] = [
    "cpu_port",
    "discovery_meter",
    "hop_punt_meter",
    "metalink_control_meter",
    "metalink_rx_meter",
    "metalink_to_client_meter",
    "metalink_to_router_meter",
    "metalink_tx_meter",
];

fn belongs_to_dmux(name: &str) -> bool {
    TABLES.iter().any(|table| table.name == name) || name == meters::PUNT_METER.name || TOFINO_OBJECTS.contains(&name)
}

/// A key that a program can take.
#[derive(Debug, Clone, PartialEq)]
pub struct CheckedKey {
    /// With the full names of the P4Info.
    pub key: EntryKey,
    pub resource: Resource,
    /// See [`EntryId::slot`](crate::model::user_entries::EntryId::slot).
    pub slot: String,
    /// The entity with its key alone.
    entity: EntityBody,
}

/// An entry that a program can take.
#[derive(Debug, Clone, PartialEq)]
pub struct CheckedEntry {
    /// With the full names of the P4Info.
    pub entry: UserEntry,
    pub resource: Resource,
    pub slot: String,
    pub(super) entity: EntityBody,
}

/// A P4 program, as far as users may fill it.
#[derive(Debug, Clone, Copy)]
pub struct Program<'a>(pub &'a P4Info);

impl<'a> Program<'a> {
    /// A table of the user, by its name or alias.
    pub fn table(self, name: &str) -> Result<&'a Table, EntryError> {
        let found = self.0.table_named(name);
        if belongs_to_dmux(found.map_or(name, |table| &table.name)) {
            return Err(EntryError::OwnedByDmux { kind: "table", name: name.to_owned() });
        }
        found.ok_or_else(|| not_in_program("table", name, self.0.tables().iter().map(|table| &table.name)))
    }

    /// An indirect meter of the user, by its name or alias.
    pub fn meter(self, name: &str) -> Result<&'a Meter, EntryError> {
        let found = self.0.meter_named(name);
        if belongs_to_dmux(found.map_or(name, |meter| &meter.name)) {
            return Err(EntryError::OwnedByDmux { kind: "meter", name: name.to_owned() });
        }
        found.ok_or_else(|| not_in_program("meter", name, self.0.meters().iter().map(|meter| &meter.name)))
    }

    /// A match field of a table, by its name or the end of it.
    pub fn field(table: &'a Table, name: &str) -> Result<&'a Field, EntryError> {
        find(&table.fields, |field| &field.name, name).map_err(|known| EntryError::UnknownName {
            owner: format!("table {}", table.name),
            kind: "field",
            name: name.to_owned(),
            known,
        })
    }

    /// Checks a key alone, as for a removal.
    pub fn check_key(self, key: &EntryKey) -> Result<CheckedKey, EntryError> {
        match key {
            EntryKey::Table { table, matches, priority } => table_key(self.table(table)?, matches, *priority),
            EntryKey::DefaultAction { table } => default_key(self.table(table)?),
            EntryKey::MeterCell { meter, index } => cell_key(self.meter(meter)?, *index),
            EntryKey::MulticastGroup { group } => group_key(*group),
        }
    }

    /// Checks a whole entry.
    pub fn check(self, written: &UserEntry) -> Result<CheckedEntry, EntryError> {
        let CheckedKey { key, resource, slot, mut entity } = self.check_key(&written.key)?;
        // Only the parts that this kind of entry can have are copied, so any others show in the comparison at the end.
        let mut entry = UserEntry { key, action: None, rates: None, replicas: Vec::new() };

        match (&entry.key, &mut entity) {
            (EntryKey::Table { table, .. } | EntryKey::DefaultAction { table }, EntityBody::TableEntry(encoded)) => {
                let table = self.table(table)?;
                let (call, action) = self.check_action(table, written.action.as_ref(), encoded.is_default_action)?;
                entry.action = Some(call);
                encoded.action = Some(v1::TableAction { r#type: Some(table_action::Type::Action(action)) });
                if table.direct_meter.is_some() && !encoded.is_default_action {
                    entry.rates = written.rates;
                    encoded.meter_config = written.rates.map(meter_config).transpose()?;
                }
            }
            (_, EntityBody::MeterEntry(cell)) => {
                entry.rates = written.rates;
                cell.config = Some(meter_config(written.rates.ok_or(EntryError::NeedsRates)?)?);
            }
            (EntryKey::MulticastGroup { group }, _) => {
                entry.replicas = sorted_replicas(&written.replicas)?;
                entity = multicast_group(*group, &entry.replicas);
            }
            _ => debug_assert!(false, "`check_key` gives each kind of key its kind of entity"),
        }

        refuse_unused_parts(written, &entry)?;
        Ok(CheckedEntry { entry, resource, slot, entity })
    }

    /// Checks an entry's action. Returns it with full names, and as P4Runtime has it. `is_default` says that it is the
    /// table's default action.
    fn check_action(
        self,
        table: &Table,
        call: Option<&ActionCall>,
        is_default: bool,
    ) -> Result<(ActionCall, v1::Action), EntryError> {
        let actions: Vec<&Action> = table.actions.iter().filter_map(|used| self.0.action(used.id)).collect();
        let Some(call) = call else {
            return Err(EntryError::NeedsAction { known: actions.iter().map(|action| action.name.clone()).collect() });
        };
        let action = find(&actions, |action| &action.name, &call.name).map_err(|known| EntryError::UnknownName {
            owner: format!("table {}", table.name),
            kind: "action",
            name: call.name.clone(),
            known,
        })?;

        // P4 can restrict an action to the entries of a table, or to its default.
        let use_in_table = table.actions.iter().find(|used| used.id == action.id);
        let is_allowed =
            use_in_table.is_some_and(|used| if is_default { used.as_default() } else { used.in_entries() });
        if !is_allowed {
            let place = if is_default { "as the default" } else { "in the entries" };
            return Err(EntryError::ActionNotAllowed { table: table.name.clone(), action: action.name.clone(), place });
        }
        check_arguments(action, &call.params)
    }
}

fn not_in_program<'a>(kind: &'static str, name: &str, all: impl Iterator<Item = &'a String>) -> EntryError {
    let known = all.filter(|known| !belongs_to_dmux(known)).cloned().collect();
    EntryError::NotInProgram { kind, name: name.to_owned(), known }
}

/// Whether `short` is a P4 name, or its end after a dot.
pub fn is_short_for(short: &str, name: &str) -> bool {
    name.strip_suffix(short).is_some_and(|head| head.is_empty() || head.ends_with('.'))
}

/// The item with this name, or the only one whose name ends with it after a dot. The error has the names of all.
fn find<'a, T>(items: &'a [T], name_of: impl Fn(&'a T) -> &'a String, name: &str) -> Result<&'a T, Vec<String>> {
    if let Some(same) = items.iter().find(|item| name_of(item) == name) {
        return Ok(same);
    }
    let mut ending = items.iter().filter(|item| is_short_for(name, name_of(item)));
    match (ending.next(), ending.next()) {
        (Some(only), None) => Ok(only),
        _ => Err(items.iter().map(|item| name_of(item).clone()).collect()),
    }
}

fn bad_value(name: &str, text: &str, source: ValueError) -> EntryError {
    /// Enough to recognise a value by.
    const SHOWN: usize = 100;
    EntryError::Value { name: name.to_owned(), text: text.chars().take(SHOWN).collect(), source }
}

fn table_key(table: &Table, matches: &NamedValues, priority: u32) -> Result<CheckedKey, EntryError> {
    let name = || table.name.clone();
    if table.is_const {
        return Err(EntryError::Constant { table: name(), what: "entries" });
    }
    if table.implementation.is_some() {
        return Err(EntryError::ActionProfile(name()));
    }
    if table.fields.is_empty() {
        return Err(EntryError::Keyless(name()));
    }

    // By the fields' full names, so that the slot does not depend on the order of the key in the program.
    let mut given = BTreeMap::new();
    for (field_name, text) in matches {
        let field = Program::field(table, field_name)?;
        let pattern = Pattern::parse(text, field.bits, field.kind).map_err(|why| bad_value(field_name, text, why))?;
        if given.insert(&field.name, (field, text, pattern)).is_some() {
            return Err(EntryError::Repeated { kind: "field", name: field.name.clone() });
        }
    }
    let is_missing = |field: &&Field| field.kind == MatchKind::Exact && !given.contains_key(&field.name);
    if let Some(field) = table.fields.iter().find(is_missing) {
        let owner = format!("table {}", table.name);
        return Err(EntryError::MissingValue { owner, kind: "exact field", name: field.name.clone() });
    }

    if !table.has_priority() && priority != 0 {
        return Err(EntryError::HasNoPriority(name()));
    }
    if table.has_priority() && priority == 0 {
        return Err(EntryError::NeedsPriority(name()));
    }
    let encoded_priority = i32::try_from(priority).map_err(|_| EntryError::NeedsPriority(name()))?;

    // The slot begins with the inverted priority, so that lists have the entries in the order in which they apply.
    let mut slot = format!("{:08x}", !priority);
    let mut entry = v1::TableEntry { table_id: table.id, priority: encoded_priority, ..Default::default() };
    let mut matches = Vec::new();
    for (field, text, pattern) in given.into_values() {
        matches.push((field.name.clone(), text.clone()));
        // P4Runtime omits a field that matches anything, and so does the slot.
        let Some(encoded) = pattern.encode(field.bits, field.kind) else { continue };
        entry.r#match.push(v1::FieldMatch { field_id: field.id, field_match_type: Some(encoded) });
        slot += &format!(" {}={}", field.name, pattern.slot());
    }

    let key = EntryKey::Table { table: name(), matches, priority };
    Ok(CheckedKey { key, resource: Resource::Table(name()), slot, entity: EntityBody::TableEntry(entry) })
}

fn default_key(table: &Table) -> Result<CheckedKey, EntryError> {
    if table.const_default_action.is_some() {
        return Err(EntryError::Constant { table: table.name.clone(), what: "default action" });
    }
    if table.implementation.is_some() {
        return Err(EntryError::ActionProfile(table.name.clone()));
    }
    Ok(CheckedKey {
        key: EntryKey::DefaultAction { table: table.name.clone() },
        resource: Resource::DefaultAction(table.name.clone()),
        slot: String::new(),
        entity: default_entry(table.id),
    })
}

fn cell_key(meter: &Meter, index: u32) -> Result<CheckedKey, EntryError> {
    if u64::from(index) >= meter.size {
        return Err(EntryError::NoSuchCell { meter: meter.name.clone(), cells: meter.size });
    }
    let cell =
        v1::MeterEntry { meter_id: meter.id, index: Some(v1::Index { index: index.into() }), ..Default::default() };
    Ok(CheckedKey {
        key: EntryKey::MeterCell { meter: meter.name.clone(), index },
        resource: Resource::Meter(meter.name.clone()),
        slot: format!("{index:08x}"),
        entity: EntityBody::MeterEntry(cell),
    })
}

fn group_key(group: u32) -> Result<CheckedKey, EntryError> {
    if !USER_MULTICAST_GROUPS.contains(&group) {
        return Err(EntryError::ReservedGroup(group));
    }
    Ok(CheckedKey {
        key: EntryKey::MulticastGroup { group },
        resource: Resource::MulticastGroups,
        slot: format!("{group:04x}"),
        entity: multicast_group(group, &[]),
    })
}

/// Checks that each parameter has one valid value. Returns the call with full names, and as P4Runtime has it.
fn check_arguments(action: &Action, written: &NamedValues) -> Result<(ActionCall, v1::Action), EntryError> {
    let owner = || format!("action {}", action.name);
    let mut given = BTreeMap::new();
    let mut params = Vec::new();
    for (name, text) in written {
        let param = find(&action.params, |param| &param.name, name).map_err(|known| EntryError::UnknownName {
            owner: owner(),
            kind: "parameter",
            name: name.clone(),
            known,
        })?;
        let value = parse_value(text, param.bits).map_err(|why| bad_value(name, text, why))?;
        if given.insert(param.name.clone(), text.clone()).is_some() {
            return Err(EntryError::Repeated { kind: "parameter", name: param.name.clone() });
        }
        params.push(v1::action::Param { param_id: param.id, value: value.to_bytes_be() });
    }

    if let Some(param) = action.params.iter().find(|param| !given.contains_key(&param.name)) {
        return Err(EntryError::MissingValue { owner: owner(), kind: "parameter", name: param.name.clone() });
    }
    let call = ActionCall { name: action.name.clone(), params: given.into_iter().collect() };
    Ok((call, v1::Action { action_id: action.id, params }))
}

fn meter_config(rates: MeterRates) -> Result<v1::MeterConfig, EntryError> {
    if rates.pir < rates.cir || rates.cburst == 0 || rates.pburst == 0 {
        return Err(EntryError::BadRates);
    }
    let signed = |number: u64| i64::try_from(number).map_err(|_| EntryError::BadRates);
    Ok(v1::MeterConfig {
        cir: signed(rates.cir)?,
        cburst: signed(rates.cburst)?,
        pir: signed(rates.pir)?,
        pburst: signed(rates.pburst)?,
        ..Default::default()
    })
}

fn sorted_replicas(written: &[Replica]) -> Result<Vec<Replica>, EntryError> {
    let mut replicas = written.to_vec();
    replicas.sort_unstable();
    if replicas.is_empty() {
        return Err(EntryError::NeedsPorts);
    }
    if let Some(pair) = replicas.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(EntryError::Repeated { kind: "port", name: pair[0].to_string() });
    }
    for &Replica { port, instance } in &replicas {
        if PortId::from_bits(port.into()).is_none() || u16::try_from(instance).is_err() {
            return Err(EntryError::BadReplica { port, instance });
        }
    }
    Ok(replicas)
}

/// Refuses what the user has written and this kind of entry cannot have, because it would be ignored.
fn refuse_unused_parts(written: &UserEntry, used: &UserEntry) -> Result<(), EntryError> {
    let has_unused_rates = written.rates.is_some() && used.rates.is_none();
    let what = match &used.key {
        EntryKey::Table { table, .. } if has_unused_rates => return Err(EntryError::NoDirectMeter(table.clone())),
        EntryKey::Table { .. } => "an entry of a table",
        EntryKey::DefaultAction { .. } => "a default action",
        EntryKey::MeterCell { .. } => "a meter",
        EntryKey::MulticastGroup { .. } => "a multicast group",
    };

    if has_unused_rates {
        return Err(EntryError::Superfluous { what, part: "rates" });
    }
    if written.action.is_some() && used.action.is_none() {
        return Err(EntryError::Superfluous { what, part: "action" });
    }
    if !written.replicas.is_empty() && used.replicas.is_empty() {
        return Err(EntryError::Superfluous { what, part: "ports" });
    }
    Ok(())
}

/// The default entry of a table, without an action.
pub(super) fn default_entry(table_id: u32) -> EntityBody {
    EntityBody::TableEntry(v1::TableEntry { table_id, is_default_action: true, ..Default::default() })
}

/// The entity of a multicast group with these replicas.
#[expect(deprecated, reason = "switches of P4Runtime 1.3 and before support port numbers only")]
pub(super) fn multicast_group(id: u32, replicas: &[Replica]) -> EntityBody {
    let encode = |replica: &Replica| v1::Replica {
        port_kind: Some(PortKind::EgressPort(replica.port)),
        instance: replica.instance,
        backup_replicas: Vec::new(),
    };
    let replicas = replicas.iter().map(encode).collect();
    let group = v1::MulticastGroupEntry { multicast_group_id: id, replicas, ..Default::default() };
    let r#type = Some(ReplicationType::MulticastGroupEntry(group));
    EntityBody::PacketReplicationEngineEntry(v1::PacketReplicationEngineEntry { r#type })
}
