//! Values exchanged between a control plane and the [`Dataplane`](crate::Dataplane): table entries, the members and
//! groups of action profiles, and the contents of counters and meters. They follow the messages of P4Runtime, with
//! plain numbers in place of byte strings.
//!
//! ```text
//!   entry of a direct table:     key ─▶ action with arguments
//!   entry of an indirect table:  key ─┬─▶ member of the table's action profile ─▶ action with arguments
//!                                     ├─▶ group of members, of which each packet selects one
//!                                     └─▶ one-shot action set: a group that is written with the entry
//! ```
//! A profile that can have groups is a *selector*. A *cell* is one element of a counter or meter array.

use crate::info::ActionIx;

/// The match value of one key field, or of one of its [`pieces`](crate::pieces). Values are right-aligned in the 128
/// bits and must fit the width. The pieces of a wide field share its prefix, range or absence: pieces within a prefix
/// have their whole width as prefix length, those after its end 0; the bounds of a range are split as numbers are; an
/// optional field has a value in all pieces or in none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MatchValue {
    /// Equal to the value.
    Exact(u128),
    /// The upper `prefix_len` bits equal those of the value; the lower ones of the value must be 0.
    Lpm {
        value: u128,
        /// Its length in bits, 0..=width.
        prefix_len: u32,
    },
    /// Equal under the mask; bits of the value outside the mask must be 0.
    Ternary {
        value: u128,
        /// Bits that must be equal are 1.
        mask: u128,
    },
    /// Between the bounds, both included.
    Range { low: u128, high: u128 },
    /// Equal to the value, or anything for `None`.
    Optional(Option<u128>),
}

/// An action with its arguments.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ActionCall {
    pub action: ActionIx,
    /// One value for each of [`ActionInfo::params`](crate::ActionInfo::params), or several for a wide one
    /// ([`pieces`](crate::pieces)). Each fits its width.
    pub args: Vec<u128>,
}

/// The action profile member or group that an entry of an indirect table refers to (P4Runtime 1.4 §9.2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndirectAction {
    /// A member of the table's profile.
    Member(u32),
    /// A group of the table's selector.
    Group(u32),
    /// A one-shot action set.
    Set(ActionSet),
}

/// The action set of a one-shot entry (P4Runtime 1.5 §9.2.3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActionSet {
    pub actions: Vec<WeightedCall>,
    /// Method by which a packet selects an action.
    pub selection: Selection,
    /// Unit of the set's size.
    pub size: SizeBy,
}

impl From<Vec<WeightedCall>> for ActionSet {
    /// An action set with the selector's defaults.
    fn from(actions: Vec<WeightedCall>) -> Self {
        Self { actions, selection: Selection::default(), size: SizeBy::default() }
    }
}

/// Method by which a packet selects a member of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Selection {
    /// The selector's default, which is by hash.
    #[default]
    Selector,
    /// By the selector's hash.
    Hash,
    Random,
}

/// Unit of a group's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SizeBy {
    /// The selector's setting, [`ProfileLimits::by_members`].
    #[default]
    Selector,
    /// The sum of the weights.
    Weights,
    /// The number of members.
    Members,
}

/// An action of a one-shot group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WeightedCall {
    /// The action with its arguments.
    pub call: ActionCall,
    /// Relative share of packets, at least 1.
    pub weight: u32,
    /// The member is excluded from selection while this port is down.
    pub watch: Option<Watch>,
}

/// A watched port: its state decides whether a member can be selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watch {
    pub port: u16,
    /// The controller used the deprecated integer field `watch` instead of `watch_port`. A read returns the same field.
    pub by_number: bool,
}

/// A member's place in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupMember {
    /// The member's id.
    pub member: u32,
    /// Relative share of packets, at least 1.
    pub weight: u32,
    /// The member is excluded from selection while this port is down.
    pub watch: Option<Watch>,
}

/// A group of a selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupSpec {
    /// The group's id, not 0.
    pub id: u32,
    /// The largest size that the group may ever have (sum of weights, or number of members). 0 for the selector's
    /// limit.
    pub max_size: u32,
    /// The members, each once.
    pub members: Vec<GroupMember>,
}

/// Limits of a selector and its groups from the P4Info (P4Runtime 1.4 §6.4.3). 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProfileLimits {
    /// Maximum members, and maximum sum of the sizes of all groups.
    pub size: u64,
    /// Maximum size of one group.
    pub max_group_size: u32,
    /// A group's size is the number of its members instead of the sum of their weights.
    pub by_members: bool,
    /// Maximum weight of one member, where the size is a number of members.
    pub max_member_weight: u32,
}

/// The result of a match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// An action, in a direct table.
    Call(ActionCall),
    /// A member or group, in an indirect table.
    Via(IndirectAction),
}

/// The idle timeout of an entry and the time of its last hit (P4Runtime's `time_since_last_hit`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdleState {
    /// Idle timeout in nanoseconds; 0 for none.
    pub timeout_ns: u64,
    /// Time of the last hit, or of the insertion: microseconds on the data plane's clock.
    pub last_hit_us: u64,
}

/// An entry of a direct table as written by a control plane. Those of indirect tables are written with `insert_via`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntrySpec {
    /// One value for each field of the table's key ([`pieces`](crate::pieces)).
    pub key: Vec<MatchValue>,
    /// Higher wins; at least 1 where the table has priorities, 0 elsewhere.
    pub priority: i32,
    /// The action of a match.
    pub action: ActionCall,
}

/// A table entry as read by a control plane.
#[derive(Debug, Clone, PartialEq)]
pub struct EntryView {
    /// One value for each field of the table's key ([`pieces`](crate::pieces)).
    pub key: Vec<MatchValue>,
    /// The priority as written (0 where the table has none). Constant entries have priorities that preserve their order
    /// in the program.
    pub priority: i32,
    /// The result of a match.
    pub action: Outcome,
    /// The direct counter, where the table has one.
    pub counter: Option<CounterValue>,
    /// The configuration of the direct meter, where the table has one and it is configured.
    pub meter: Option<MeterConfig>,
    /// Frames and bytes that the direct meter has marked, by colour, where the table has one.
    pub colours: Option<ColourCounts>,
    /// Idle timeout and last hit, where the table supports idle timeouts.
    pub idle: Option<IdleState>,
    /// The entry is part of the program.
    pub is_const: bool,
}

/// A counter cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CounterValue {
    pub packets: u64,
    /// Bytes counted: the length of the frames as they arrived (BMv2's rule).
    pub bytes: u64,
}

/// Frames and bytes that a meter cell has marked, by colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ColourCounts {
    pub green: CounterValue,
    pub yellow: CounterValue,
    pub red: CounterValue,
}

/// The configuration of a meter cell. Rates are per second, in bytes or packets (P4Runtime 1.4 §9.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MeterConfig {
    /// Two rates and three colours (RFC 2698).
    TwoRates {
        /// Committed rate: up to it, packets are green.
        cir: u64,
        /// Committed burst.
        cburst: u64,
        /// Peak rate, not below `cir`: above it, packets are red.
        pir: u64,
        /// Peak burst.
        pburst: u64,
    },
    /// One rate and three colours (RFC 2697), or two colours without an excess burst.
    OneRate {
        cir: u64,
        cburst: u64,
        /// Excess burst: filled by tokens that exceed the committed burst.
        eburst: u64,
    },
}
