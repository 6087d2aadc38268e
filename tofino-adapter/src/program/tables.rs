//! Entries of match-action tables, with their direct counters.
//!
//! ```text
//!  P4Runtime entry ◀─ TableBinding ─▶ numbers ◀─ this module ─▶ BF Runtime entry
//! ```
//!
//! The embedded switch's `TableBinding` validates an entry, so both switches refuse the same ones.

use dmux_p4rt::p4::config::v1::action_ref::Scope;
use dmux_p4rt::p4::v1::{self, update::Type};
use dmux_p4rt::{P4Info, p4info};
use dmux_softswitch::pipeline::{ActionCall, ActionIx, MatchKind, MatchValue, Outcome, TableIx};
use dmux_softswitch::server::binding::{ActionBinding, FieldBinding, ParamBinding, TableBinding};
use dmux_softswitch::server::error::Refused;
use tonic::Code;

use super::arrays::CounterFields;
use super::unstored::UnstoredArguments;
use super::{ProgramSchema, field_id, mismatch, unreadable};
use crate::bfrt::proto::key_field::{self, MatchType};
use crate::bfrt::proto::update::Type as DriverType;
use crate::bfrt::{self, context, number, padded, proto};

/// The greatest number that the driver takes as a priority. In P4Runtime the greatest number wins, and in the driver the
/// smallest.
const MAX_PRIORITY: i32 = (1 << 24) - 1;
const PRIORITY_FIELD: &str = "$MATCH_PRIORITY";
const PRIORITY_BITS: u32 = 32;

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) binding: TableBinding,
    has_const_default: bool,
    pub(crate) driver_id: u32,
    /// The driver's id of each of `binding.fields`.
    key_ids: Vec<u32>,
    priority_id: Option<u32>,
    /// The driver's ids for each of `binding.actions`.
    action_ids: Vec<ActionIds>,
    counter: Option<CounterFields>,
}

#[derive(Debug)]
struct ActionIds {
    action: u32,
    params: Vec<u32>,
    /// For each parameter, the bits that the chip does not store.
    unstored: Vec<u128>,
}

impl Table {
    pub(super) fn bind(table: &p4info::Table, p4info: &P4Info, schema: &ProgramSchema) -> Result<Self, Refused> {
        let binding = binding_of(table, p4info)?;
        let name = &table.name;
        let target = schema.table(name)?;

        let mut key_ids = Vec::new();
        for field in &binding.fields {
            key_ids.push(field_id(name, &field.name, field.width, target.key_field(&field.name))?);
        }
        let mut priority_id = None;
        if binding.needs_priority {
            priority_id = Some(field_id(name, PRIORITY_FIELD, PRIORITY_BITS, target.key_field(PRIORITY_FIELD))?);
        }
        let action_ids =
            binding.actions.iter().map(|action| ActionIds::of(action, name, schema)).collect::<Result<_, _>>()?;

        Ok(Self {
            has_const_default: table.const_default_action.is_some(),
            driver_id: target.id,
            key_ids,
            priority_id,
            action_ids,
            counter: table.direct_counter.map(|_| CounterFields::of(target)),
            binding,
        })
    }

    /// The driver's update for an update of an entry.
    pub(crate) fn update(&self, kind: Type, entry: &v1::TableEntry) -> Result<proto::Update, Refused> {
        self.check_supported(entry)?;
        if entry.is_default_action {
            return self.update_default(kind, entry);
        }
        if self.binding.is_const {
            return Err(self.deny("its entries are part of the program"));
        }

        let key = self.key(entry)?;
        let kind = match kind {
            Type::Insert => DriverType::Insert,
            Type::Modify => DriverType::Modify,
            Type::Delete => return Ok(bfrt::update(DriverType::Delete, key)),
            Type::Unspecified => return Err(Refused::invalid("the update has no type")),
        };
        let action = entry.action.as_ref().ok_or_else(|| self.binding.refuse("the entry has no action"))?;
        let data = self.data(action, entry)?;
        Ok(bfrt::update(kind, proto::TableEntry { data: Some(data), ..key }))
    }

    fn update_default(&self, kind: Type, entry: &v1::TableEntry) -> Result<proto::Update, Refused> {
        if kind != Type::Modify {
            return Err(self.binding.refuse("the default entry can only be modified"));
        }
        if self.has_const_default {
            return Err(self.deny("its default action is constant"));
        }

        let key = self.key(entry)?;
        // Without an action, the update restores the program's default (§9.1.3).
        let Some(action) = &entry.action else { return Ok(bfrt::update(DriverType::Delete, key)) };
        let data = self.data(action, entry)?;
        Ok(bfrt::update(DriverType::Modify, proto::TableEntry { data: Some(data), ..key }))
    }

    /// Refuses the parts of an entry that the driver has no place for.
    #[expect(deprecated, reason = "clients of P4Runtime 1.0 use controller_metadata")]
    pub(crate) fn check_supported(&self, entry: &v1::TableEntry) -> Result<(), Refused> {
        let unsupported = |what| Err(Refused::unimplemented(format!("table {}: {what}", self.binding.name)));
        if entry.idle_timeout_ns != 0 || entry.time_since_last_hit.is_some() {
            return unsupported("this switch has no idle timeouts");
        }
        if !entry.metadata.is_empty() || entry.controller_metadata != 0 {
            return unsupported("this switch stores no metadata with an entry");
        }
        if entry.meter_config.is_some() || entry.meter_counter_data.is_some() {
            return unsupported("this switch has no direct meters");
        }
        Ok(())
    }

    /// The driver's entry with the same key, without data.
    pub(crate) fn key(&self, entry: &v1::TableEntry) -> Result<proto::TableEntry, Refused> {
        if entry.is_default_action {
            if !entry.r#match.is_empty() || entry.priority != 0 {
                return Err(self.binding.refuse("the default entry has neither a key nor a priority"));
            }
            return Ok(proto::TableEntry { table_id: self.driver_id, is_default_entry: true, ..Default::default() });
        }

        let key = self.binding.decode_key(entry)?;
        let mut fields = Vec::new();
        for ((value, field), &field_id) in key.fields.iter().zip(&self.binding.fields).zip(&self.key_ids) {
            fields.push(proto::KeyField { field_id, match_type: Some(driver_match(*value, field.width)) });
        }
        if let Some(field_id) = self.priority_id {
            let Ok(priority) = u128::try_from(MAX_PRIORITY - key.priority) else {
                return Err(self.binding.refuse(format!("a priority is at most {MAX_PRIORITY} on this switch")));
            };
            fields.push(bfrt::exact(field_id, padded(priority, PRIORITY_BITS)));
        }
        Ok(proto::TableEntry { table_id: self.driver_id, key: Some(proto::TableKey { fields }), ..Default::default() })
    }

    fn data(&self, action: &v1::TableAction, entry: &v1::TableEntry) -> Result<proto::TableData, Refused> {
        let Outcome::Call(call) = self.binding.decode_outcome(action, entry.is_default_action)? else {
            return Err(Refused::unimplemented("this switch has no action profiles"));
        };
        let ids = &self.action_ids[call.action.0];
        let params = &self.binding.actions[call.action.0].params;

        let mut fields = Vec::new();
        for ((&value, param), &id) in call.args.iter().zip(params).zip(&ids.params) {
            fields.push(bfrt::number_field(id, value, param.width));
        }
        if let Some(counts) = &entry.counter_data {
            fields.extend(self.counter()?.encode(counts)?);
        }
        Ok(proto::TableData { action_id: ids.action, fields })
    }

    pub(crate) fn has_counter(&self) -> bool {
        self.counter.is_some()
    }

    pub(crate) fn counter(&self) -> Result<&CounterFields, Refused> {
        self.counter.as_ref().ok_or_else(|| self.binding.refuse("it has no direct counter"))
    }

    /// The key of an entry from the driver, in P4Runtime's canonical form.
    pub(crate) fn decode_key(&self, entry: &proto::TableEntry) -> Result<v1::TableEntry, Refused> {
        let table_id = self.binding.id;
        if entry.is_default_entry {
            return Ok(v1::TableEntry { table_id, is_default_action: true, ..Default::default() });
        }

        let unreadable = || unreadable(&self.binding.name);
        let mut values = Vec::new();
        for &id in &self.key_ids {
            values.push(entry.key_field(id).and_then(match_value).ok_or_else(unreadable)?);
        }
        let mut priority = 0;
        if let Some(id) = self.priority_id {
            let inverse = entry.key_number(id).and_then(|number| i32::try_from(number).ok());
            priority = MAX_PRIORITY - inverse.ok_or_else(unreadable)?;
        }
        Ok(v1::TableEntry { table_id, r#match: self.binding.encode_key(&values), priority, ..Default::default() })
    }

    /// An entry from the driver with its action, but without its counter.
    pub(crate) fn decode(
        &self,
        entry: &proto::TableEntry,
        memory: &UnstoredArguments,
    ) -> Result<v1::TableEntry, Refused> {
        let key = self.decode_key(entry)?;
        let mut call = self.decode_action(entry).ok_or_else(|| unreadable(&self.binding.name))?;
        let unstored = &self.action_ids[call.action.0].unstored;
        memory.complete(&key, &mut call, unstored);

        let action = self.binding.encode_outcome(&Outcome::Call(call));
        let is_const = if entry.is_default_entry { self.has_const_default } else { self.binding.is_const };
        Ok(v1::TableEntry { action, is_const, ..key })
    }

    fn decode_action(&self, entry: &proto::TableEntry) -> Option<ActionCall> {
        let action_id = entry.data.as_ref()?.action_id;
        let index = self.action_ids.iter().position(|ids| ids.action == action_id)?;
        let args = self.action_ids[index].params.iter().map(|&id| entry.data_number(id)).collect::<Option<_>>()?;
        Some(ActionCall { action: ActionIx(index), args })
    }

    /// Records an update of [`update`](Self::update) that the driver has accepted.
    pub(crate) fn remember(&self, update: &proto::Update, memory: &mut UnstoredArguments) -> Result<(), Refused> {
        let Some(entry) = update.entry() else { return Ok(()) };
        let call = self.decode_action(entry).filter(|call| self.action_ids[call.action.0].has_unstored());
        memory.set(&self.decode_key(entry)?, call);
        Ok(())
    }

    fn deny(&self, why: &str) -> Refused {
        Refused::new(Code::PermissionDenied, format!("table {}: {why}", self.binding.name))
    }
}

impl ActionIds {
    fn of(action: &ActionBinding, table: &str, schema: &ProgramSchema) -> Result<Self, Refused> {
        let target =
            schema.table(table)?.action(&action.name).ok_or_else(|| mismatch(&action.name, "it is missing"))?;
        let mut ids = Self { action: target.id, params: Vec::new(), unstored: Vec::new() };
        for param in &action.params {
            ids.params.push(field_id(&action.name, &param.name, param.width, target.param(&param.name))?);
            let stored = schema.context.stored_bits(table, &action.name, &param.name);
            ids.unstored.push(context::mask(0, param.width) & !stored);
        }
        Ok(ids)
    }

    fn has_unstored(&self) -> bool {
        self.unstored.iter().any(|&bits| bits != 0)
    }
}

/// The validator of a table's entries. An action's index is its position in the table's list.
fn binding_of(table: &p4info::Table, p4info: &P4Info) -> Result<TableBinding, Refused> {
    let mut fields = Vec::new();
    for field in &table.fields {
        let kind = match field.kind {
            p4info::MatchKind::Exact => MatchKind::Exact,
            p4info::MatchKind::Lpm => MatchKind::Lpm,
            p4info::MatchKind::Ternary => MatchKind::Ternary,
            p4info::MatchKind::Range => MatchKind::Range,
            p4info::MatchKind::Optional => MatchKind::Optional,
        };
        fields.push(FieldBinding { id: field.id, name: field.name.clone(), width: field.bits, kind, compiled: kind });
    }

    let mut actions = Vec::new();
    for (index, reference) in table.actions.iter().enumerate() {
        let Some(action) = p4info.action(reference.id) else {
            return Err(Refused::invalid(format!("the P4Info has no action with id {}", reference.id)));
        };
        let scope = match (reference.in_entries(), reference.as_default()) {
            (true, true) => Scope::TableAndDefault,
            (true, false) => Scope::TableOnly,
            (false, true) => Scope::DefaultOnly,
            (false, false) => Scope::GroupAction,
        };
        let params = action.params.iter().map(|p| ParamBinding { id: p.id, name: p.name.clone(), width: p.bits });
        let name = action.name.clone();
        actions.push(ActionBinding { id: action.id, name, ix: ActionIx(index), scope, params: params.collect() });
    }

    Ok(TableBinding {
        id: table.id,
        name: table.name.clone(),
        // Only the embedded switch has tables by index.
        ix: TableIx(0),
        fields,
        actions,
        needs_priority: table.has_priority(),
        direct_counter: table.direct_counter.is_some(),
        direct_meter: None,
        is_const: table.is_const,
        profile: None,
        weightless: false,
        idle_timeouts: false,
    })
}

fn driver_match(value: MatchValue, bits: u32) -> MatchType {
    let bytes = |number| padded(number, bits);
    match value {
        MatchValue::Exact(value) => MatchType::Exact(key_field::Exact { value: bytes(value) }),
        MatchValue::Lpm { value, prefix_len } => {
            MatchType::Lpm(key_field::Lpm { value: bytes(value), prefix_len: prefix_len.cast_signed() })
        }
        MatchValue::Ternary { value, mask } => {
            MatchType::Ternary(key_field::Ternary { value: bytes(value), mask: bytes(mask) })
        }
        MatchValue::Range { low, high } => MatchType::Range(key_field::Range { low: bytes(low), high: bytes(high) }),
        MatchValue::Optional(value) => {
            MatchType::Optional(key_field::Optional { value: bytes(value.unwrap_or(0)), is_valid: value.is_some() })
        }
    }
}

fn match_value(matched: &MatchType) -> Option<MatchValue> {
    Some(match matched {
        MatchType::Exact(exact) => MatchValue::Exact(number(&exact.value)),
        MatchType::Lpm(lpm) => {
            MatchValue::Lpm { value: number(&lpm.value), prefix_len: lpm.prefix_len.try_into().ok()? }
        }
        MatchType::Ternary(ternary) => {
            MatchValue::Ternary { value: number(&ternary.value), mask: number(&ternary.mask) }
        }
        MatchType::Range(range) => MatchValue::Range { low: number(&range.low), high: number(&range.high) },
        MatchType::Optional(optional) if optional.is_valid => MatchValue::Optional(Some(number(&optional.value))),
        MatchType::Optional(_) => MatchValue::Optional(None),
    })
}
