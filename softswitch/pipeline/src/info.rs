//! Descriptions of what a loaded P4 program offers to a control plane: its tables, actions, counters, meters, registers
//! and more. The compiler makes them from p4c's JSON for BMv2, and [`Program`](super::Program) lists them. They never
//! change; the contents are in the [`Dataplane`](super::Dataplane).
//!
//! A *direct* counter or meter belongs to a table and has a cell for each entry. An *indirect* one is an array of cells
//! that the program indexes. An indirect *table* is something else: its entries refer to an action profile.

/// Maximum capacity of a table, even if the program gives a larger size.
pub(crate) const MAX_ENTRIES: usize = 1 << 24;

/// A table of the program; its index in [`Program::tables`](super::Program::tables) is its [`TableIx`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TableIx(pub usize);

/// An action of the program; its index in [`Program::actions`](super::Program::actions).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ActionIx(pub usize);

/// An action profile or selector of the program; its index in [`Program::profiles`](super::Program::profiles).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProfileIx(pub usize);

/// The match kind of a key field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MatchKind {
    Exact,
    Lpm,
    /// Value under a mask.
    Ternary,
    /// Between two bounds, both included.
    Range,
    /// Equal to the value, or any value.
    Optional,
}

/// One field of a table's key, in the order of the program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyField {
    /// The name, as in the P4Info.
    pub name: String,
    pub kind: MatchKind,
    /// Width in bits.
    pub width: u32,
}

/// One parameter of an action that an entry supplies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParamInfo {
    pub name: String,
    /// Width in bits.
    pub width: u32,
}

/// An action of the program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActionInfo {
    /// The full name, for example "ingress.set_nexthop". Several actions may share a name, because p4c specialises
    /// some.
    pub name: String,
    /// The action's id in the JSON.
    pub json_id: u32,
    /// The parameters that an entry supplies, in order.
    pub params: Vec<ParamInfo>,
}

/// What a meter's rates count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MeterUnit {
    /// Bytes of the frame as it arrived.
    Bytes,
    Packets,
}

/// A table of the program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableInfo {
    /// The full name.
    pub name: String,
    /// The key, in order. A table without a key only ever runs its default action.
    pub key: Vec<KeyField>,
    /// The actions that the table may run.
    pub actions: Vec<ActionIx>,
    /// Maximum number of entries.
    pub max_size: usize,
    /// Its entries are part of the program and cannot be changed.
    pub is_const: bool,
    /// Its default action cannot be changed.
    pub const_default: bool,
    /// Its entries carry a priority (it has a ternary, range or optional field). Higher wins.
    pub needs_priority: bool,
    /// It counts packets and bytes per entry.
    pub direct_counter: bool,
    /// The name and the unit of the direct meter.
    pub direct_meter: Option<(String, MeterUnit)>,
    /// The program enables idle timeouts.
    pub support_timeout: bool,
    /// The profile of an indirect table: its entries refer to members or groups of this profile instead of actions.
    pub profile: Option<ProfileIx>,
}

/// An action profile, or an action selector: a profile with groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProfileInfo {
    /// The full name.
    pub name: String,
    /// The size in the program; 0 for none. BMv2 ignores it.
    pub size: u64,
    /// It is a selector: it has groups, from which a hash of the packet selects a member.
    pub selector: bool,
    /// The actions that members may have: those of the profile's tables, each name once (each table has its own copy).
    pub actions: Vec<ActionIx>,
}

/// An indirect counter array, or a direct one (then `direct_table` names its table and `size` is 0).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CounterInfo {
    /// The full name.
    pub name: String,
    /// Number of cells.
    pub size: usize,
    /// The table that it is attached to.
    pub direct_table: Option<TableIx>,
}

/// An indirect meter array, or a direct one (then `direct_table` names its table and `size` is 0).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeterInfo {
    /// The full name.
    pub name: String,
    /// Number of cells.
    pub size: usize,
    pub unit: MeterUnit,
    /// The table that it is attached to.
    pub direct_table: Option<TableIx>,
}

/// A header type of the program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderType {
    pub name: String,
    /// The name and the width in bits of each field, in order; those of variable length are left out.
    pub fields: Vec<(String, u32)>,
}

/// A register array.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterInfo {
    /// The full name.
    pub name: String,
    /// Number of cells.
    pub size: usize,
    /// Width of a cell in bits.
    pub width: u32,
}

/// A parser value set: cases of a `select` that the control plane writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueSetInfo {
    /// The full name.
    pub name: String,
    /// Width in bits of each field of a member, in the order of the `select` that it is used in.
    pub widths: Vec<u32>,
    /// Maximum number of members.
    pub max_size: usize,
}

/// The members of a digest (BMv2's learn list). Several lists may share a name: each call of `digest` in the program
/// has its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LearnList {
    /// The name, which is also the digest's in the P4Info.
    pub name: String,
    /// Width in bits of each value, in order.
    pub widths: Vec<u32>,
    pub(crate) members: Vec<DigestValue>,
}

impl LearnList {
    /// Bytes of a sample. Each value is padded to whole bytes. At the end is a validity bit for each value's header,
    /// the first one lowest in the first byte; values outside headers are always valid.
    #[must_use]
    pub fn sample_bytes(&self) -> usize {
        let members = self.widths.iter().map(|w| w.div_ceil(8) as usize);
        members.sum::<usize>() + self.widths.len().div_ceil(8)
    }
}

/// The source of a digest value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DigestValue {
    Field(super::layout::Field),
    Constant(u128),
}

impl RegisterInfo {
    /// Whether the register has cells, and each is one word.
    pub(crate) fn is_narrow(&self) -> bool {
        self.size > 0 && (1..=64).contains(&self.width)
    }
}
