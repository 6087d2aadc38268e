//! Action profiles in the packet path: resolution of an entry's member or group to an action with its arguments.
//!
//! ```text
//!   record of an entry ──member──────────────────────────▶ record of the member (action, arguments; one version per side)
//!                      ╲──group──▶ selectable members ──hash──╱
//! ```
//! A group's members are in the order of BMv2's handles, so that the same hash selects the same member.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::slab::Slab;
use super::{Dataplane, LookupResult, NO_ACTION, Side};
use crate::entry::{ActionSet, IndirectAction, Selection};
use crate::info::{ParamInfo, ProfileIx};
use crate::ops::IndirectRuntime;
use crate::program::Program;

/// Instead of an action, the record of an indirect table's entry has `MEMBER`, with the number of a member's record as
/// first argument, …
const MEMBER: u64 = NO_ACTION - 1;
/// … or `GROUP`, with the number of a group. Any other value is an action, as in a direct table: the program's default,
/// or none.
const GROUP: u64 = NO_ACTION - 2;

/// The reference in the record of an indirect table's entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryReference {
    Member(u32),
    Group(u32),
    /// The program's default action, or none.
    Plain,
}

impl EntryReference {
    #[inline]
    fn of(action: u64, args: &[AtomicU64]) -> Self {
        // Record and group numbers have 32 bits.
        let number = || args.first().map_or(0, |w| w.load(Ordering::Relaxed) as u32);
        match action {
            MEMBER => Self::Member(number()),
            GROUP => Self::Group(number()),
            _ => Self::Plain,
        }
    }

    /// The encoding in a record: the value for the action, and the first argument.
    pub(super) fn words(self) -> (u64, u64) {
        match self {
            Self::Member(m) => (MEMBER, m.into()),
            Self::Group(g) => (GROUP, g.into()),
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
    pub(super) fn new(program: &Program, ProfileIx(p): ProfileIx) -> Self {
        let width = |p: &ParamInfo| p.width.div_ceil(64) as usize;
        let params = |a: usize| program.actions[a].params.iter().map(width).sum::<usize>();
        let words = 1 + program.profiles[p].actions.iter().map(|a| params(a.0)).max().unwrap_or(0);
        Self { words, records: Slab::new(2 * words) }
    }

    /// The words of one version of a member.
    #[inline]
    pub(super) fn version(&self, member: u32, side: usize) -> &[AtomicU64] {
        self.records.get(member).get(side * self.words..(side + 1) * self.words).unwrap_or(&[])
    }

    /// Writes one version of a member.
    pub(super) fn store(&self, member: u32, side: usize, action: usize, args: &[u64]) {
        self.records.reserve(member);
        if let Some((head, rest)) = self.version(member, side).split_first() {
            for (cell, v) in rest.iter().zip(args) {
                cell.store(*v, Ordering::Relaxed);
            }
            head.store(action as u64, Ordering::Relaxed);
        }
    }

    /// Copies a version to the other side.
    pub(super) fn mirror(&self, member: u32, from: usize) {
        for (a, b) in self.version(member, from).iter().zip(self.version(member, 1 - from)) {
            b.store(a.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }
}

/// One side of a profile.
#[derive(Default)]
pub(crate) struct SideProfile {
    groups: Vec<SideGroup>,
    /// Member ids by record number.
    ids: Vec<u32>,
}

/// One side of a group.
#[derive(Clone)]
pub(super) struct SideGroup {
    /// Records of the selectable members, repeated by weight.
    pub live: Arc<[u32]>,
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
    Chance(u64),
}

impl SideGroup {
    fn random(&self) -> bool {
        matches!(&self.origin, Origin::Set(set) if set.selection == Selection::Random)
    }
}

impl Default for SideGroup {
    fn default() -> Self {
        Self { live: Arc::from([]), origin: Origin::Id(0) }
    }
}

/// A change of a profile, recorded to be repeated on the other side.
pub(super) enum ProfileChange {
    /// A member was added, or its action changed.
    Member { record: u32, id: u32 },
    /// A group was added, or its members changed.
    Group { group: u32, is: SideGroup },
}

impl SideProfile {
    pub(super) fn apply(&mut self, change: &ProfileChange) {
        match change {
            ProfileChange::Member { record, id } => put(&mut self.ids, *record, *id),
            ProfileChange::Group { group, is } => put(&mut self.groups, *group, is.clone()),
        }
    }

    /// The control plane's ids for a reference.
    pub(super) fn describe(&self, named: EntryReference) -> Option<IndirectAction> {
        match named {
            EntryReference::Member(m) => self.ids.get(m as usize).map(|id| IndirectAction::Member(*id)),
            EntryReference::Group(g) => self.groups.get(g as usize).map(|g| match &g.origin {
                Origin::Id(id) => IndirectAction::Group(*id),
                Origin::Set(set) => IndirectAction::Set(ActionSet::clone(set)),
            }),
            EntryReference::Plain => None,
        }
    }
}

fn put<T: Default + Clone>(all: &mut Vec<T>, at: u32, v: T) {
    let at = at as usize;
    if all.len() <= at {
        all.resize(at + 1, T::default());
    }
    all[at] = v;
}

impl Dataplane {
    /// The reference in the record of an indirect table's entry.
    pub(super) fn named(&self, t: usize, entry: u32) -> EntryReference {
        let (action, args, _) = self.shared[t].records.action(entry);
        EntryReference::of(action, args)
    }

    /// Resolves the result of a lookup in an indirect table to one of the table's actions. A hit on an empty group runs
    /// no action, and is still a hit (P4Runtime 1.4 §9.2.4; undefined in BMv2).
    #[inline]
    pub(crate) fn resolve<'a>(
        &'a self,
        side: &Side,
        via: &IndirectRuntime,
        found: LookupResult<'a>,
        draw: impl FnOnce(MemberSelection) -> u64,
    ) -> LookupResult<'a> {
        let member = match EntryReference::of(found.action, found.args) {
            EntryReference::Plain => return found,
            EntryReference::Member(m) => m,
            EntryReference::Group(g) => {
                let Some(group) = side.profiles[via.profile].groups.get(g as usize).filter(|g| !g.live.is_empty())
                else {
                    return LookupResult { action: u64::from(via.empty), args: &[], ..found };
                };
                let live = &group.live;
                let drawn = match via.hash {
                    _ if group.random() => draw(MemberSelection::Chance(live.len() as u64 - 1)),
                    Some(hash) => draw(MemberSelection::Hash(hash)),
                    None => 0,
                };
                // BMv2 uses the low 32 bits of the hash.
                live[drawn as u32 as usize % live.len()]
            }
        };
        let version = self.profiles[via.profile].version(member, side.number);
        let (action, args) = match version.split_first() {
            Some((a, rest)) => (via.local.get(a.load(Ordering::Relaxed) as usize), rest),
            None => (None, version),
        };
        LookupResult { action: u64::from(*action.unwrap_or(&via.empty)), args, ..found }
    }
}
