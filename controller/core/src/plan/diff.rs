//! Compares the contents of a switch with the *plan*, which is what it should have, and orders the updates.
//!
//! The reconciler keeps a [`SwitchContents`], and asks it for the [`Update`] and the [`Phase`] of each *item*: a table
//! entry, the rate of packets to the controller (*punts*), or a *fixture*, which is a multicast group or a subscription
//! to digests. A *read-back* is a read of the whole switch.
//!
//! P4Runtime leaves the order within a batch to the switch (§12.1), so all updates of a batch have the same phase. The
//! phases make before they break. They use each table's *stage*: an entry refers only to tables of lower stages.
//!
//! | phase | updates |
//! | --- | --- |
//! | `FAIL_OVER` | a changed next hop, or a `demux` entry that now leads to routers which the switch has already |
//! | `INDEPENDENT` | items that refer to nothing |
//! | from `FIRST_INSERT` up | inserted and modified entries, the lowest stage first |
//! | `STANDBY_SETS` | the hash buckets that are kept ready for a failover, which nothing refers to yet |
//! | up to `LAST_DELETE` | deleted entries, the highest stage first |
//! | `UNUSED_FIXTURES` | deleted fixtures |
//!
//! A refused update does not block other updates. An entry that refers to a missing one misses there, and the switch
//! counts such misses by reason; all other entries work.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dmux_tables::internal::{BucketAction, BucketKey, DemuxAction, RouterKey};
use dmux_wire::PuntReason;

use super::sorted_maps::{compact, differing};
use super::with_view::WithView;
use super::{DigestRate, Entry, FixtureKey, Key, MeterRate, Plan, PuntRate, ReadBack, StaticEntity, UnknownEntry};

/// One update of a switch.
#[derive(Debug, Clone, PartialEq)]
pub enum Update {
    /// The switch has no entry with this key. The rate is that of the entry's meter, if it has one.
    Insert(Entry, Option<MeterRate>),
    /// The switch has the key with a different action or rate.
    Modify(Entry, Option<MeterRate>),
    /// The key is not in the plan.
    Delete(Entry),
    /// An entry that this controller cannot have written.
    DeleteForeign(Box<UnknownEntry>),
    /// A meter's rate (MODIFY only, §9.4).
    SetPuntRate(PuntReason, PuntRate),
    /// The switch lacks this multicast group, or does not send this digest.
    InsertFixture(StaticEntity),
    /// The switch has it with a different configuration.
    ModifyFixture(StaticEntity),
    /// It is not in the plan.
    DeleteFixture(StaticEntity),
}

/// Kind of difference between an item of a switch and the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// Planned, but not in the switch.
    Missing,
    /// In the switch, but not planned.
    Unexpected,
    /// In the switch with different contents.
    Different,
}

impl Difference {
    /// The difference that an update corrects.
    pub(super) fn of(update: &Update) -> Self {
        match update {
            Update::Insert(..) | Update::InsertFixture(_) => Self::Missing,
            Update::Delete(_) | Update::DeleteForeign(_) | Update::DeleteFixture(_) => Self::Unexpected,
            Update::Modify(..) | Update::SetPuntRate(..) | Update::ModifyFixture(_) => Self::Different,
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Missing => "missing",
            Self::Unexpected => "unexpected",
            Self::Different => "different",
        })
    }
}

/// Something in the switch that can differ from the plan.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    /// The `n`th foreign entry of the last read-back: an entry that this controller cannot have written.
    Foreign(usize),
    /// The meter cell of a punt reason.
    Rate(PuntReason),
    /// A multicast group, or a digest.
    Fixture(FixtureKey),
    Entry(Key),
}

impl Item {
    /// The key of the entry, if the item is one.
    pub(super) fn key(&self) -> Option<Key> {
        match self {
            Self::Entry(key) => Some(*key),
            Self::Foreign(_) | Self::Rate(_) | Self::Fixture(_) => None,
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Foreign(index) => write!(f, "foreign entry {index}"),
            Self::Rate(reason) => write!(f, "punt meter `{reason}`"),
            Self::Fixture(key) => key.fmt(f),
            Self::Entry(key) => key.fmt(f),
        }
    }
}

/// The meter of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MeterState {
    /// The rate that was written, if known.
    written_rate: Option<MeterRate>,
    /// The rate that the target reports, which may be rounded.
    reported_rate: MeterRate,
}

impl MeterState {
    /// Whether the meter has the planned rate, apart from the target's rounding. If the written rate is unknown, the
    /// rates have to be equal: a different client may have written one that differs by no more than rounding.
    fn matches(&self, planned: &MeterRate) -> bool {
        match self.written_rate {
            Some(written) => written == *planned && self.reported_rate.rounds(planned),
            None => self.reported_rate == *planned,
        }
    }
}

/// The contents of the switch as known to the controller.
#[derive(Debug, Default)]
pub(super) struct SwitchContents {
    pub(super) entries: WithView<BTreeMap<Key, Entry>>,
    meters: BTreeMap<Key, MeterState>,
    /// Number of entries of each table, by table id.
    counts: BTreeMap<u32, u64>,
    pub(super) foreign: BTreeMap<usize, UnknownEntry>,
    pub(super) rates: BTreeMap<PuntReason, PuntRate>,
    fixtures: BTreeMap<FixtureKey, StaticEntity>,
}

/// Position in the write order. Updates of the same phase may be written in any order.
pub(super) type Phase = u8;

/// Redirects a protocol's clients to entries that are ready, or a slot of an ECMP group to a different next hop.
const FAIL_OVER: Phase = 0;
/// Items without references: meters, and the multicast groups that entries may refer to.
const INDEPENDENT: Phase = 1;
/// The first phase of inserted and modified entries; the table's stage is added.
const FIRST_INSERT: Phase = 2;
/// Standby sets, which nothing refers to yet.
const STANDBY_SETS: Phase = 128;
/// The last phase of deleted entries: the tables that other entries refer to.
const LAST_DELETE: Phase = Phase::MAX - 1;
/// Multicast groups that no entry refers to.
const UNUSED_FIXTURES: Phase = Phase::MAX;
/// Maximum stage. It keeps the phases of inserts and of deletes apart; there are few tables, so real stages are small.
const MAX_STAGE: u8 = 120;

impl SwitchContents {
    /// The contents according to a read-back.
    pub(super) fn new(read: ReadBack) -> Self {
        let mut counts = BTreeMap::new();
        for entry in read.entries.values() {
            *counts.entry(entry.table_id()).or_default() += 1;
        }

        let meter_state = |reported_rate| MeterState { written_rate: None, reported_rate };
        Self {
            entries: compact(read.entries).into(),
            meters: read.meters.into_iter().map(|(key, rate)| (key, meter_state(rate))).collect(),
            counts,
            foreign: read.foreign.into_iter().enumerate().collect(),
            rates: read.punt_rates,
            fixtures: read.fixtures,
        }
    }

    /// Copies from an earlier, correct state what a read-back lacks: the exact rates of meters, which the switch
    /// rounds, and the configuration of digests, which it may not report.
    pub(super) fn keep_unreadable_values(&mut self, earlier: &Self) {
        for (key, meter) in &mut self.meters {
            meter.written_rate = earlier.meters.get(key).and_then(|before| before.written_rate);
        }

        for (reason, rate) in &mut self.rates {
            if let Some(before) = earlier.rates.get(reason)
                && MeterRate::from(*rate).rounds(&(*before).into())
            {
                *rate = *before;
            }
        }

        for (key, fixture) in &mut self.fixtures {
            if let StaticEntity::Digest(_, config @ None) = fixture
                && let Some(StaticEntity::Digest(_, before)) = earlier.fixtures.get(key)
            {
                *config = *before;
            }
        }
    }

    /// Copies entries from an earlier state that were written after the read-back began.
    pub(super) fn keep_entries(&mut self, earlier: &Self, keys: &BTreeSet<Key>) {
        for key in keys {
            match earlier.entries.get(key) {
                Some(entry) => self.insert(*entry, earlier.meters.get(key).copied()),
                None => self.remove(key),
            }
        }
    }

    /// The item's name for messages.
    pub(super) fn name(&self, item: &Item) -> String {
        if let Item::Foreign(index) = item
            && let Some(UnknownEntry { entry, why }) = self.foreign.get(index)
        {
            return format!(
                "an entry of table {:#010x} that this controller cannot have written: {why}",
                entry.table_id
            );
        }
        item.to_string()
    }

    /// Number of entries of each table, by table id.
    pub(super) fn counts(&self) -> &BTreeMap<u32, u64> {
        &self.counts
    }

    fn insert(&mut self, entry: Entry, meter: Option<MeterState>) {
        match meter {
            Some(meter) => self.meters.insert(entry.key(), meter),
            None => self.meters.remove(&entry.key()),
        };
        if self.entries.insert(entry.key(), entry).is_none() {
            *self.counts.entry(entry.table_id()).or_default() += 1;
        }
    }

    fn remove(&mut self, key: &Key) {
        self.meters.remove(key);
        if let Some(count) = self.entries.remove(key).and_then(|entry| self.counts.get_mut(&entry.table_id())) {
            *count -= 1;
        }
    }

    /// The update that makes an item match the plan, and its phase; `None` if it matches.
    pub(super) fn needed_update(&self, plan: &Plan, item: &Item) -> Option<(Phase, Update)> {
        match item {
            Item::Foreign(index) => {
                let foreign = self.foreign.get(index)?.clone();
                Some((INDEPENDENT, Update::DeleteForeign(Box::new(foreign))))
            }
            Item::Rate(reason) => {
                let planned = *plan.punt_rates.get(reason)?;
                if self.rates.get(reason) == Some(&planned) {
                    return None;
                }
                Some((INDEPENDENT, Update::SetPuntRate(*reason, planned)))
            }
            Item::Fixture(key) => self.fixture_update(plan, key),
            Item::Entry(key) => self.entry_update(plan, key),
        }
    }

    fn fixture_update(&self, plan: &Plan, key: &FixtureKey) -> Option<(Phase, Update)> {
        match (self.fixtures.get(key), plan.fixtures.get(key)) {
            (None, None) => None,
            (None, Some(new)) => Some((INDEPENDENT, Update::InsertFixture(new.clone()))),
            (Some(old), Some(new)) if old == new => None,

            // The switch does not report whether this digest is enabled. If it is, an insert gets ALREADY_EXISTS.
            (Some(StaticEntity::Digest(_, None)), Some(new)) => Some((INDEPENDENT, Update::InsertFixture(new.clone()))),
            (Some(StaticEntity::Digest(_, None)), None) => None,

            (Some(_), Some(new)) => Some((INDEPENDENT, Update::ModifyFixture(new.clone()))),
            (Some(old), None) => Some((UNUSED_FIXTURES, Update::DeleteFixture(old.clone()))),
        }
    }

    fn entry_update(&self, plan: &Plan, key: &Key) -> Option<(Phase, Update)> {
        let stage = key.stage().min(MAX_STAGE);
        let write_phase = match key {
            Key::Bucket(key) if plan.standby_sets.contains(&key.set) => STANDBY_SETS,
            // A LAN port that changes comes after the other entries of its link. It refers to them, which the
            // stages do not show, because the P4Info cannot express it.
            Key::AccessPort(_) if self.entries.contains_key(key) => FIRST_INSERT + stage + 1,
            // A new anycast group comes after its backend servers. A switch may have kept flows through its restart,
            // and would end those whose servers have no entry yet.
            Key::Group(_) if !self.entries.contains_key(key) => FIRST_INSERT + stage + 1,
            _ => FIRST_INSERT + stage,
        };

        let meter = plan.meters.get(key).copied();
        match (self.entries.get(key), plan.entries.get(key)) {
            (None, None) => None,
            (None, Some(new)) => Some((write_phase, Update::Insert(*new, meter))),
            (Some(_), Some(_)) if self.holds(plan, key) => None,
            (Some(_), Some(new)) if self.can_fail_over(plan, new) => Some((FAIL_OVER, Update::Modify(*new, meter))),
            (Some(_), Some(new)) => Some((write_phase, Update::Modify(*new, meter))),
            (Some(old), None) => Some((LAST_DELETE - stage, Update::Delete(*old))),
        }
    }

    /// Whether the entry redirects traffic, and the switch holds everything that it refers to, as planned.
    /// A `demux` entry leads clients to one router, or to a set of `mask + 1` hash buckets, which lead to routers.
    fn can_fail_over(&self, plan: &Plan, entry: &Entry) -> bool {
        match *entry {
            Entry::Nexthop(..) => true,
            Entry::Demux(_, DemuxAction::ToRouter { router }) => self.holds(plan, &RouterKey { router }.into()),
            Entry::Demux(_, DemuxAction::ToSet { set, mask }) => {
                (0..=mask).all(|bucket| self.holds_bucket_with_routers(plan, BucketKey { set, bucket }))
            }
            _ => false,
        }
    }

    fn holds_bucket_with_routers(&self, plan: &Plan, bucket: BucketKey) -> bool {
        let key = Key::from(bucket);
        let holds_router = |router| self.holds(plan, &RouterKey { router }.into());
        let holds_routers = match plan.entries.get(&key) {
            Some(Entry::Bucket(_, BucketAction::ToRouter { router })) => holds_router(*router),
            Some(Entry::Bucket(_, BucketAction::ToDraining { leaving, router, .. })) => {
                holds_router(*leaving) && holds_router(*router)
            }
            _ => false,
        };
        holds_routers && self.holds(plan, &key)
    }

    /// Whether the switch has the entry and its meter as planned.
    pub(super) fn holds(&self, plan: &Plan, key: &Key) -> bool {
        plan.entries.get(key).is_some_and(|planned| self.entries.get(key) == Some(planned))
            && self.has_planned_rate(plan, key)
    }

    /// The rate written to an entry's meter, or the rate read from the target if the written one is unknown.
    pub(super) fn rate(&self, key: &Key) -> Option<MeterRate> {
        self.meters.get(key).map(|meter| meter.written_rate.unwrap_or(meter.reported_rate))
    }

    /// Whether an entry's meter has the planned rate. True if the plan has no meter for the entry.
    fn has_planned_rate(&self, plan: &Plan, key: &Key) -> bool {
        plan.meters.get(key).is_none_or(|planned| self.meters.get(key).is_some_and(|meter| meter.matches(planned)))
    }

    /// All items that differ from the plan, in the order of writing.
    pub(super) fn differing_items(&self, plan: &Plan) -> BTreeSet<(Phase, Item)> {
        let with_other_rate = plan.meters.keys().filter(|key| !self.has_planned_rate(plan, key));
        let keys: BTreeSet<_> = differing(&self.entries, &plan.entries).chain(with_other_rate).copied().collect();

        let foreign = self.foreign.keys().copied().map(Item::Foreign);
        let rates = plan.punt_rates.keys().copied().map(Item::Rate);
        let fixtures = differing(&self.fixtures, &plan.fixtures).copied().map(Item::Fixture);
        let candidates = foreign.chain(rates).chain(fixtures).chain(keys.into_iter().map(Item::Entry));

        candidates.filter_map(|item| self.needed_update(plan, &item).map(|(phase, _)| (phase, item))).collect()
    }

    /// To be called when an insert has failed with ALREADY_EXISTS. If the item is a digest that the switch did not
    /// report, records it as enabled with an unknown configuration, and returns true.
    pub(super) fn note_unreported_digest(&mut self, item: &Item) -> bool {
        let Item::Fixture(key) = item else { return false };
        let Some(StaticEntity::Digest(_, config @ None)) = self.fixtures.get_mut(key) else { return false };
        *config = Some(DigestRate::UNKNOWN);
        true
    }

    /// Records that the switch accepted an update.
    pub(super) fn record_accepted(&mut self, item: &Item, update: Update) {
        match (item, update) {
            (Item::Foreign(index), _) => {
                self.foreign.remove(index);
            }
            (_, Update::SetPuntRate(reason, rate)) => {
                self.rates.insert(reason, rate);
            }
            (Item::Fixture(key), Update::InsertFixture(fixture) | Update::ModifyFixture(fixture)) => {
                self.fixtures.insert(*key, fixture);
            }
            (Item::Fixture(key), Update::DeleteFixture(_)) => {
                self.fixtures.remove(key);
            }
            (Item::Entry(_), Update::Insert(entry, meter) | Update::Modify(entry, meter)) => {
                self.insert(entry, meter.map(|rate| MeterState { written_rate: Some(rate), reported_rate: rate }));
            }
            (Item::Entry(key), Update::Delete(_)) => self.remove(key),
            _ => {}
        }
    }
}

/// The batches, of at most `batch` updates each, that turn the read-back contents into the plan. Write them in this
/// order, each after the answer to the previous one.
pub fn diff(read: ReadBack, plan: &Plan, batch: usize) -> Vec<Vec<Update>> {
    let actual = SwitchContents::new(read);
    let mut batches: Vec<(Phase, Vec<Update>)> = Vec::new();
    for (phase, item) in actual.differing_items(plan) {
        let Some((_, update)) = actual.needed_update(plan, &item) else { continue };
        match batches.last_mut() {
            Some((last, updates)) if *last == phase && updates.len() < batch.max(1) => updates.push(update),
            _ => batches.push((phase, vec![update])),
        }
    }
    batches.into_iter().map(|(_, updates)| updates).collect()
}
