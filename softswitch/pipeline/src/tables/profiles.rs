//! Action profiles in the packet path. An entry of an indirect table has no action, but refers to a member or a group
//! of the table's profile, and [`Dataplane::resolve`] finds the action with its arguments.
//!
//! ```text
//!   record of an entry ─┬─ member ──────────────────────────────────┬─▶ record of the member: action, arguments
//!                       └─ group ─▶ its selectable members ─ hash ──┘
//! ```
//! A *record* is the stored form of an entry or a member, and is known by its number. A member is *selectable* unless
//! it watches a port that is down. A group lists its members in the order that BMv2, P4's reference switch, has, so
//! that the same hash selects the same member. A *one-shot* entry has a group of its own, an action set.
//!
//! As tables do, a profile exists in two copies, the [*sides*](super), of which packets read one while a control plane
//! writes the other. A member's record has a *version* for each side. [`indirect`](super::indirect) has the writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::slab::Slab;
use super::{Dataplane, LookupResult, NO_ACTION, Side};
use crate::entry::{ActionSet, IndirectAction, Selection};
use crate::info::ProfileIx;
use crate::ops::IndirectRuntime;
use crate::program::Program;

/// In place of the action in an entry's record: the first argument is the number of a member's record.
const MEMBER: u64 = NO_ACTION - 1;
/// In place of the action in an entry's record: the first argument is the number of a group.
const GROUP: u64 = NO_ACTION - 2;

/// The reference in the record of an indirect table's entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryReference {
    /// The number of a member's record.
    Member(u32),
    /// The number of a group, which is not its id.
    Group(u32),
    /// The program's default action, or none.
    Plain,
}

impl EntryReference {
    #[inline]
    fn of(action: u64, args: &[AtomicU64]) -> Self {
        // Record and group numbers have 32 bits.
        let number = || args.first().map_or(0, |word| word.load(Ordering::Relaxed) as u32);
        match action {
            MEMBER => Self::Member(number()),
            GROUP => Self::Group(number()),
            _ => Self::Plain,
        }
    }

    /// The encoding in a record: the value for the action, and the first argument.
    pub(super) fn encode(self) -> (u64, u64) {
        match self {
            Self::Member(member) => (MEMBER, member.into()),
            Self::Group(group) => (GROUP, group.into()),
            Self::Plain => (NO_ACTION, 0),
        }
    }
}

/// The parts of a profile that both sides share.
pub(crate) struct MemberRecords {
    /// Words of one version of a member: its action's index in the profile, and the arguments.
    words: usize,
    records: Slab<AtomicU64>,
}

impl MemberRecords {
    /// No members yet, in records with room for the longest arguments among the profile's actions.
    pub(super) fn new(program: &Program, ProfileIx(profile): ProfileIx) -> Self {
        let mut argument_words: usize = 0;
        for action in &program.profiles[profile].actions {
            let params = &program.actions[action.0].params;
            argument_words = argument_words.max(params.iter().map(|param| param.width.div_ceil(64) as usize).sum());
        }
        let words = 1 + argument_words;
        Self { words, records: Slab::new(2 * words) }
    }

    /// The words of a member's version for a side: the action's index in the profile, and the arguments.
    #[inline]
    pub(super) fn version(&self, member: u32, side: usize) -> &[AtomicU64] {
        self.records.get(member).get(side * self.words..(side + 1) * self.words).unwrap_or(&[])
    }

    /// Writes one version of a member.
    pub(super) fn store(&self, member: u32, side: usize, action: usize, args: &[u64]) {
        self.records.reserve(member);
        if let Some((action_word, arg_words)) = self.version(member, side).split_first() {
            for (word, value) in arg_words.iter().zip(args) {
                word.store(*value, Ordering::Relaxed);
            }
            action_word.store(action as u64, Ordering::Relaxed);
        }
    }

    /// Copies the version of the side `from` to the other side.
    pub(super) fn copy_to_other_side(&self, member: u32, from: usize) {
        for (source, copy) in self.version(member, from).iter().zip(self.version(member, 1 - from)) {
            copy.store(source.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }
}

/// One side of a profile.
#[derive(Default)]
pub(crate) struct SideProfile {
    /// Groups by number.
    groups: Vec<SideGroup>,
    /// Member ids by record number.
    member_ids: Vec<u32>,
}

/// One side of a group.
#[derive(Clone)]
pub(super) struct SideGroup {
    /// Records of the selectable members, repeated by weight.
    pub selectable: Arc<[u32]>,
    pub origin: Origin,
}

/// The origin of a group.
#[derive(Clone)]
pub(super) enum Origin {
    /// A group written by a control plane, with its id.
    Id(u32),
    /// The action set of a one-shot entry.
    Set(Arc<ActionSet>),
}

/// Method by which a member is selected.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MemberSelection {
    /// By the value of this calculation, modulo the number of members.
    Hash(u16),
    /// At random, by a number from 0 to this one.
    Random(u64),
}

impl SideGroup {
    fn is_random(&self) -> bool {
        matches!(&self.origin, Origin::Set(set) if set.selection == Selection::Random)
    }

    /// The record of a packet's member. The group must have selectable members.
    #[inline]
    fn select(&self, hash: Option<u16>, draw: impl FnOnce(MemberSelection) -> u64) -> u32 {
        let count = self.selectable.len();
        let drawn = if self.is_random() {
            draw(MemberSelection::Random(count as u64 - 1))
        } else {
            hash.map_or(0, |calc| draw(MemberSelection::Hash(calc)))
        };
        // BMv2 uses the low 32 bits of the hash.
        self.selectable[drawn as u32 as usize % count]
    }
}

impl Default for SideGroup {
    fn default() -> Self {
        Self { selectable: Arc::from([]), origin: Origin::Id(0) }
    }
}

/// A change of a profile, recorded to be repeated on the other side.
pub(super) enum ProfileChange {
    /// A member was added, or its action changed.
    Member { record: u32, id: u32 },
    /// The group with this number was added, changed or emptied.
    Group { number: u32, group: SideGroup },
}

impl SideProfile {
    /// Makes a change on this side. The caller writes the records of members.
    pub(super) fn apply(&mut self, change: &ProfileChange) {
        match change {
            ProfileChange::Member { record, id } => set_growing(&mut self.member_ids, *record, *id),
            ProfileChange::Group { number, group } => set_growing(&mut self.groups, *number, group.clone()),
        }
    }

    /// The control plane's ids for a reference.
    pub(super) fn to_indirect_action(&self, reference: EntryReference) -> Option<IndirectAction> {
        match reference {
            EntryReference::Member(member) => {
                self.member_ids.get(member as usize).map(|id| IndirectAction::Member(*id))
            }
            EntryReference::Group(group) => self.groups.get(group as usize).map(|group| match &group.origin {
                Origin::Id(id) => IndirectAction::Group(*id),
                Origin::Set(set) => IndirectAction::Set(ActionSet::clone(set)),
            }),
            EntryReference::Plain => None,
        }
    }
}

/// Sets an element, and lengthens the array if it is too short.
fn set_growing<T: Default + Clone>(all: &mut Vec<T>, at: u32, value: T) {
    let at = at as usize;
    if all.len() <= at {
        all.resize(at + 1, T::default());
    }
    all[at] = value;
}

impl Dataplane {
    /// The reference in the record of an indirect table's entry.
    pub(super) fn reference_of(&self, table: usize, entry: u32) -> EntryReference {
        let stored = self.shared_tables[table].records.action(entry);
        EntryReference::of(stored.action, stored.args)
    }

    /// Resolves the result of a lookup in an indirect table to one of the table's actions. A hit on an empty group runs
    /// no action, and is still a hit (P4Runtime 1.4 §9.2.4; undefined in BMv2). `draw` computes the packet's hash or a
    /// random number.
    #[inline]
    pub(crate) fn resolve<'a>(
        &'a self,
        side: &Side,
        indirect: &IndirectRuntime,
        found: LookupResult<'a>,
        draw: impl FnOnce(MemberSelection) -> u64,
    ) -> LookupResult<'a> {
        let no_action = LookupResult { action: u64::from(indirect.no_op), args: &[], ..found };
        let member = match EntryReference::of(found.action, found.args) {
            EntryReference::Plain => return found,
            EntryReference::Member(member) => member,
            EntryReference::Group(number) => match side.profiles[indirect.profile].groups.get(number as usize) {
                Some(group) if !group.selectable.is_empty() => group.select(indirect.hash, draw),
                _ => return no_action,
            },
        };

        let version = self.profiles[indirect.profile].version(member, side.number);
        let Some((action, args)) = version.split_first() else { return no_action };
        // The member has the action's index in the profile, and the result needs that in the table.
        let action = indirect.index_in_table.get(action.load(Ordering::Relaxed) as usize).unwrap_or(&indirect.no_op);
        LookupResult { action: u64::from(*action), args, ..found }
    }
}
