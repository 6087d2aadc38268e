//! The objects of a P4Info, and their validation.

use std::collections::HashSet;

use super::P4InfoError;
use crate::p4::config::v1;

/// The match kind of a key's field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MatchKind {
    Exact,
    Lpm,
    /// Value and mask.
    Ternary,
    /// From low to high, inclusive.
    Range,
    /// An exact value, or any value.
    Optional,
}

impl MatchKind {
    /// Whether a table with such a field has entries with priorities.
    pub const fn needs_priority(self) -> bool {
        matches!(self, Self::Ternary | Self::Range | Self::Optional)
    }
}

/// A match field of a table's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    /// Unique in the table.
    pub id: u32,
    /// The `@name` annotation, or the expression.
    pub name: String,
    /// Width in bits. 0 if the value is not a number: a string of a translated type, or an `error`.
    pub bits: u32,
    /// The match kind.
    pub kind: MatchKind,
    /// Annotations in the P4 source, verbatim.
    pub annotations: Vec<String>,
}

/// A parameter of an action, or a field of a packet header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Param {
    /// Unique in the action or header.
    pub id: u32,
    /// The name in the P4 source.
    pub name: String,
    /// Width in bits. 0 if the value is not a number: a string of a translated type, or an `error`.
    pub bits: u32,
    /// The named type, if the program uses one.
    pub type_name: Option<String>,
    /// Annotations in the P4 source, verbatim.
    pub annotations: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Action {
    /// Unique in the P4Info.
    pub id: u32,
    pub name: String,
    /// Shortest unique suffix of the name.
    pub alias: String,
    /// In declaration order.
    pub params: Vec<Param>,
}

impl Action {
    /// Finds a parameter by its id.
    pub fn param(&self, id: u32) -> Option<&Param> {
        self.params.iter().find(|p| p.id == id)
    }
}

/// The permitted uses of an action in a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Scope {
    /// In entries and as the default action.
    TableAndDefault,
    /// In entries only.
    TableOnly,
    /// As the default action only.
    DefaultOnly,
    /// In the groups of an action selector.
    GroupAction,
}

/// A table's reference to an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ActionRef {
    /// The action's id.
    pub id: u32,
    pub scope: Scope,
}

impl ActionRef {
    /// Whether an entry may have this action.
    pub const fn in_entries(self) -> bool {
        matches!(self.scope, Scope::TableAndDefault | Scope::TableOnly)
    }

    /// Whether the default entry may have this action.
    pub const fn as_default(self) -> bool {
        matches!(self.scope, Scope::TableAndDefault | Scope::DefaultOnly)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// Unique in the P4Info.
    pub id: u32,
    pub name: String,
    /// Shortest unique suffix of the name.
    pub alias: String,
    /// The match fields of the key, in declaration order.
    pub fields: Vec<Field>,
    pub actions: Vec<ActionRef>,
    /// The default action, if it is constant.
    pub const_default_action: Option<u32>,
    /// Id of the action profile or selector, for an indirect table.
    pub implementation: Option<u32>,
    /// Id of the direct counter.
    pub direct_counter: Option<u32>,
    /// Id of the direct meter.
    pub direct_meter: Option<u32>,
    /// Guaranteed number of entries.
    pub size: u64,
    /// Whether the program defines constant entries.
    pub is_const: bool,
    /// Whether entries can have an idle timeout.
    pub idle_timeout: bool,
}

impl Table {
    /// Finds a match field by its id.
    pub fn field(&self, id: u32) -> Option<&Field> {
        self.fields.iter().find(|f| f.id == id)
    }

    /// Whether entries have a priority.
    pub fn has_priority(&self) -> bool {
        self.fields.iter().any(|f| f.kind.needs_priority())
    }
}

/// The unit of a counter or meter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Unit {
    Bytes,
    Packets,
    /// Bytes and packets (counters only).
    Both,
}

macro_rules! resources {
    ($($(#[$doc:meta])* $name:ident { $(#[$fdoc:meta])* $field:ident: $type:ty })*) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Clone, PartialEq, Eq)]
            pub struct $name {
                /// Unique in the P4Info.
                pub id: u32,
                pub name: String,
                /// Shortest unique suffix of the name.
                pub alias: String,
                /// The unit of its values.
                pub unit: Unit,
                $(#[$fdoc])*
                pub $field: $type,
            }
        )*
    };
}

resources! {
    /// An indirect counter: an array of cells.
    Counter {
        /// Number of cells.
        size: u64
    }
    /// A direct counter: one in each entry of a table.
    DirectCounter {
        /// Id of the table.
        table: u32
    }
    /// An indirect meter: an array of cells.
    Meter {
        /// Number of cells.
        size: u64
    }
    /// A direct meter: one in each entry of a table.
    DirectMeter {
        /// Id of the table.
        table: u32
    }
}

/// The header of packet-ins or packet-outs (`controller_packet_metadata`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PacketHeader {
    /// Unique in the P4Info.
    pub id: u32,
    /// `packet_in` or `packet_out`.
    pub name: String,
    /// In the order in which they precede the frame.
    pub fields: Vec<Param>,
}

impl PacketHeader {
    /// Finds a field by its name.
    pub fn field_named(&self, name: &str) -> Option<&Param> {
        self.fields.iter().find(|f| f.name == name)
    }
}

type Checked<T> = Result<T, P4InfoError>;

fn preamble(kind: &'static str, of: &Option<v1::Preamble>) -> Checked<(u32, String, String)> {
    let p = of.as_ref().ok_or(P4InfoError::NoPreamble { kind })?;
    Ok((p.id, p.name.clone(), p.alias.clone()))
}

fn width(of: &str, field: &str, bits: i32) -> Checked<u32> {
    let width = u16::try_from(bits).map(u32::from);
    width.map_err(|_| P4InfoError::BadWidth { of: of.to_owned(), field: field.to_owned(), bits })
}

fn size(name: &str, size: i64) -> Checked<u64> {
    u64::try_from(size).map_err(|_| P4InfoError::BadSize { name: name.to_owned(), size })
}

fn unique_ids(of: &str, ids: impl Iterator<Item = u32>) -> Checked<()> {
    let mut seen = HashSet::from([0]);
    for id in ids {
        if !seen.insert(id) {
            return Err(P4InfoError::BadFieldId { of: of.to_owned(), id });
        }
    }
    Ok(())
}

fn type_name(name: &Option<v1::P4NamedType>) -> Option<String> {
    name.as_ref().map(|n| n.name.clone())
}

pub(super) fn actions(raw: &v1::P4Info) -> Checked<Vec<Action>> {
    raw.actions
        .iter()
        .map(|a| {
            let (id, name, alias) = preamble("action", &a.preamble)?;
            unique_ids(&name, a.params.iter().map(|p| p.id))?;
            let params = a
                .params
                .iter()
                .map(|p| {
                    Ok(Param {
                        id: p.id,
                        name: p.name.clone(),
                        bits: width(&name, &p.name, p.bitwidth)?,
                        type_name: type_name(&p.type_name),
                        annotations: p.annotations.clone(),
                    })
                })
                .collect::<Checked<_>>()?;
            Ok(Action { id, name, alias, params })
        })
        .collect()
}

pub(super) fn tables(raw: &v1::P4Info) -> Checked<Vec<Table>> {
    let direct_counters: HashSet<u32> =
        raw.direct_counters.iter().filter_map(|c| c.preamble.as_ref().map(|p| p.id)).collect();
    raw.tables
        .iter()
        .map(|t| {
            let (id, name, alias) = preamble("table", &t.preamble)?;
            unique_ids(&name, t.match_fields.iter().map(|f| f.id))?;
            let fields = t
                .match_fields
                .iter()
                .map(|f| {
                    Ok(Field {
                        id: f.id,
                        name: f.name.clone(),
                        bits: width(&name, &f.name, f.bitwidth)?,
                        kind: match_kind(&name, f)?,
                        annotations: f.annotations.clone(),
                    })
                })
                .collect::<Checked<_>>()?;
            let actions = t.action_refs.iter().map(action_ref).collect();
            // Unknown direct resources are not an error here: `check_references` validates them.
            let (counters, meters): (Vec<u32>, Vec<u32>) =
                t.direct_resource_ids.iter().partition(|id| direct_counters.contains(id));
            Ok(Table {
                fields,
                actions,
                const_default_action: some_id(t.const_default_action_id),
                implementation: some_id(t.implementation_id),
                direct_counter: counters.first().copied(),
                direct_meter: meters.first().copied(),
                size: size(&name, t.size)?,
                is_const: t.is_const_table,
                idle_timeout: t.idle_timeout_behavior == v1::table::IdleTimeoutBehavior::NotifyControl as i32,
                id,
                name,
                alias,
            })
        })
        .collect()
}

fn some_id(id: u32) -> Option<u32> {
    (id != 0).then_some(id)
}

fn match_kind(table: &str, field: &v1::MatchField) -> Checked<MatchKind> {
    use v1::match_field::{Match, MatchType};
    let bad =
        |kind: String| Err(P4InfoError::BadMatchKind { table: table.to_owned(), field: field.name.clone(), kind });
    match &field.r#match {
        Some(Match::MatchType(kind)) => match MatchType::try_from(*kind) {
            Ok(MatchType::Exact) => Ok(MatchKind::Exact),
            Ok(MatchType::Lpm) => Ok(MatchKind::Lpm),
            Ok(MatchType::Ternary) => Ok(MatchKind::Ternary),
            Ok(MatchType::Range) => Ok(MatchKind::Range),
            Ok(MatchType::Optional) => Ok(MatchKind::Optional),
            Ok(MatchType::Unspecified) | Err(_) => bad(kind.to_string()),
        },
        Some(Match::OtherMatchType(kind)) => bad(kind.clone()),
        None => bad("none".into()),
    }
}

fn action_ref(r: &v1::ActionRef) -> ActionRef {
    let scope = match r.scope() {
        v1::action_ref::Scope::TableAndDefault => Scope::TableAndDefault,
        v1::action_ref::Scope::TableOnly => Scope::TableOnly,
        v1::action_ref::Scope::DefaultOnly => Scope::DefaultOnly,
        v1::action_ref::Scope::GroupAction => Scope::GroupAction,
    };
    ActionRef { id: r.id, scope }
}

fn counter_unit(spec: &Option<v1::CounterSpec>) -> Unit {
    match spec.as_ref().map(v1::CounterSpec::unit) {
        Some(v1::counter_spec::Unit::Bytes) => Unit::Bytes,
        Some(v1::counter_spec::Unit::Packets) => Unit::Packets,
        _ => Unit::Both,
    }
}

fn meter_unit(spec: &Option<v1::MeterSpec>) -> Unit {
    match spec.as_ref().map(v1::MeterSpec::unit) {
        Some(v1::meter_spec::Unit::Packets) => Unit::Packets,
        _ => Unit::Bytes,
    }
}

macro_rules! read_resources {
    ($($function:ident, $from:ident, $kind:literal, $unit:ident, $type:ident { $field:ident: $get:expr };)*) => {
        $(
            pub(super) fn $function(raw: &v1::P4Info) -> Checked<Vec<$type>> {
                raw.$from
                    .iter()
                    .map(|object| {
                        let (id, name, alias) = preamble($kind, &object.preamble)?;
                        let unit = $unit(&object.spec);
                        let read: Checked<_> = ($get)(&name, object);
                        let $field = read?;
                        Ok($type { id, name, alias, unit, $field })
                    })
                    .collect()
            }
        )*
    };
}

read_resources! {
    counters, counters, "counter", counter_unit,
        Counter { size: |name: &str, o: &v1::Counter| size(name, o.size) };
    direct_counters, direct_counters, "direct counter", counter_unit,
        DirectCounter { table: |_: &str, o: &v1::DirectCounter| Ok(o.direct_table_id) };
    meters, meters, "meter", meter_unit,
        Meter { size: |name: &str, o: &v1::Meter| size(name, o.size) };
    direct_meters, direct_meters, "direct meter", meter_unit,
        DirectMeter { table: |_: &str, o: &v1::DirectMeter| Ok(o.direct_table_id) };
}

pub(super) fn headers(raw: &v1::P4Info) -> Checked<Vec<PacketHeader>> {
    raw.controller_packet_metadata
        .iter()
        .map(|h| {
            let (id, name, _) = preamble("controller packet metadata", &h.preamble)?;
            unique_ids(&name, h.metadata.iter().map(|m| m.id))?;
            let fields = h
                .metadata
                .iter()
                .map(|m| {
                    Ok(Param {
                        id: m.id,
                        name: m.name.clone(),
                        bits: width(&name, &m.name, m.bitwidth)?,
                        type_name: type_name(&m.type_name),
                        annotations: m.annotations.clone(),
                    })
                })
                .collect::<Checked<_>>()?;
            Ok(PacketHeader { id, name, fields })
        })
        .collect()
}
