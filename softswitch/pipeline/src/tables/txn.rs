//! Table writes: batches that become visible to packets atomically.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use super::encode::{check_action, encode};
use super::profiles::ProfileChange;
use super::read::check_rates;
use super::record::FullKey;
use super::{Dataplane, Meter, NO_ENTRY, Side, Writer, words_of};
use crate::LOG_TARGET;
use crate::entry::{ActionCall, CounterValue, EntrySpec, MatchValue, MeterConfig};
use crate::error::TableError;
use crate::info::TableIx;
use crate::steps::new_stamp;

/// A change made on one side, to be repeated on the other: record `old` is replaced by `new`. Either may be
/// [`NO_ENTRY`], for an insertion or a deletion.
struct Change {
    table: u32,
    old: u32,
    new: u32,
    /// Whether the change is of the default action.
    default: bool,
    /// The table's stamp after the change.
    stamp: u64,
}

/// A batch of writes; see [`Dataplane::write`].
pub struct Txn<'a> {
    pub(super) dp: &'a Dataplane,
    pub(super) writer: &'a mut Writer,
    pub(super) side: &'a mut Side,
    log: Vec<Change>,
    /// Changes of action profiles, by profile index.
    pub(super) profile_log: Vec<(usize, ProfileChange)>,
    /// Whether constant tables may be written, for the program's own entries.
    initial: bool,
}

impl Dataplane {
    /// Runs a batch of writes. Packets continue meanwhile with the previous state, and see the whole batch once the
    /// closure returns. A failed update changes nothing and does not stop the other ones.
    pub fn write<R>(&self, f: impl FnOnce(&mut Txn<'_>) -> R) -> R {
        self.batch(false, f)
    }

    fn batch<R>(&self, initial: bool, f: impl FnOnce(&mut Txn<'_>) -> R) -> R {
        let mut writer = self.writer.lock();
        let old = self.active.load(Ordering::Acquire);
        let (log, profile_log, result) = {
            let mut side = self.lock_side(1 - old);
            let (log, profile_log) = (Vec::new(), Vec::new());
            let mut txn = Txn { dp: self, writer: &mut writer, side: &mut side, log, profile_log, initial };
            let result = f(&mut txn);
            (txn.log, txn.profile_log, result)
        };
        if log.is_empty() && profile_log.is_empty() {
            return result;
        }
        self.active.store(1 - old, Ordering::Release);
        // Waits for the packets that still read the old side. This takes microseconds, because packets start on the
        // active side only.
        let mut side = self.lock_side(old);
        for change in &log {
            self.apply_change(&mut side, change);
        }
        for (profile, change) in &profile_log {
            if let ProfileChange::Member { record, .. } = change {
                self.profiles[*profile].mirror(*record, 1 - old);
            }
            side.profiles[*profile].apply(change);
        }
        for Change { table, old, new, default, .. } in log {
            if old == NO_ENTRY {
                continue;
            }
            // No side refers to the old record any more.
            let (accounts, shared) = (&mut writer.tables[table as usize], &self.shared[table as usize]);
            accounts.free.push(old);
            if new == NO_ENTRY && !default && shared.has_cells {
                accounts.free_cells.push(Reverse(shared.records.cell(old)));
            }
        }
        result
    }

    /// Applies a change to one side.
    fn apply_change(&self, side: &mut Side, change: &Change) {
        let Change { table, old, new, default, stamp } = *change;
        side.stamps[table as usize] = stamp;
        let (records, table) = (&self.shared[table as usize].records, &mut side.tables[table as usize]);
        match (default, old, new) {
            (true, ..) => table.default = new,
            (_, NO_ENTRY, new) => table.index.insert(records, new),
            (_, old, NO_ENTRY) => table.index.remove(records, old),
            (_, old, new) => table.index.replace(records, old, new),
        }
    }

    /// Inserts the program's constant entries and default actions into an empty data plane.
    pub(super) fn insert_program_entries(&self) {
        self.batch(true, |txn| {
            for t in 0..self.program.tables.len() {
                // The compiler has validated both.
                let _ = txn.set_default(TableIx(t), None);
                txn.insert_initial_entries(t);
            }
        });
    }

    /// Deletes all entries written by a control plane, and resets default actions, counters, meters and registers.
    pub fn clear(&self) {
        let removable = |t: usize| !self.shared[t].is_const;
        for t in (0..self.program.tables.len()).filter(|t| removable(*t)) {
            self.write(|txn| {
                let mut all = Vec::new();
                txn.side.tables[t].index.for_each(&mut |e| all.push(e));
                all.into_iter().for_each(|e| txn.take(t, e));
            });
        }
        self.batch(true, |txn| {
            for t in 0..self.program.tables.len() {
                let _ = txn.set_default(TableIx(t), None);
            }
            txn.clear_profiles();
            for t in (0..self.program.tables.len()).filter(|t| removable(*t)) {
                txn.insert_initial_entries(t);
            }
        });
        let now_us = self.clock.now_us();
        for t in (0..self.program.tables.len()).filter(|t| !removable(*t)) {
            self.read().tables[t].index.for_each(&mut |e| self.shared[t].reset(self.shared[t].records.cell(e), now_us));
        }
        self.counters.iter().flatten().for_each(|c| c.write(CounterValue::default()));
        self.meters.iter().flat_map(|(_, m)| m).for_each(Meter::reset);
        self.registers.iter().for_each(|register| register.clear());
        self.value_sets.iter().for_each(super::ValueSet::clear);
    }

    /// Adds one entry; see [`Txn::insert`].
    pub fn insert(&self, table: TableIx, spec: &EntrySpec) -> Result<(), TableError> {
        self.write(|t| t.insert(table, spec))
    }

    /// Changes one entry; see [`Txn::modify`].
    pub fn modify(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        action: &ActionCall,
    ) -> Result<(), TableError> {
        self.write(|t| t.modify(table, key, priority, action))
    }

    /// Removes one entry; see [`Txn::delete`].
    pub fn delete(&self, table: TableIx, key: &[MatchValue], priority: i32) -> Result<(), TableError> {
        self.write(|t| t.delete(table, key, priority))
    }

    /// Sets a default action; see [`Txn::set_default`].
    pub fn set_default(&self, table: TableIx, action: Option<&ActionCall>) -> Result<(), TableError> {
        self.write(|t| t.set_default(table, action))
    }
}

impl Txn<'_> {
    fn table(&self, TableIx(t): TableIx) -> Result<usize, TableError> {
        self.dp.check_table(t)
    }

    pub(super) fn writable(&self, t: usize) -> Result<(), TableError> {
        if self.dp.shared[t].is_const && !self.initial {
            let table = self.dp.program.tables[t].name.clone();
            return Err(TableError::Constant { table, what: "the table" });
        }
        Ok(())
    }

    /// Inserts the program's entries of a table.
    fn insert_initial_entries(&mut self, t: usize) {
        let dp = self.dp;
        for e in &dp.program.const_entries[t] {
            if let Err(e) = self.insert(TableIx(t), e) {
                tracing::warn!(target: LOG_TARGET, "a constant entry of the program is ignored: {e}");
            }
        }
    }

    /// Adds an entry. Its direct counter starts at 0, and its direct meter is not configured.
    ///
    /// # Errors
    /// The entry exists, the table is full or constant, or the key, the priority or the action does not match the
    /// table.
    pub fn insert(&mut self, table: TableIx, spec: &EntrySpec) -> Result<(), TableError> {
        let (dp, t) = (self.dp, self.table(table)?);
        let key = self.encode_new_key(t, &spec.key, spec.priority)?;
        let action = check_action(&dp.program, &dp.program.tables[t], &spec.action)?;
        self.add(t, &key, action as u64, words_of(&dp.program, &spec.action));
        Ok(())
    }

    /// Validates a key that is to be added, and packs it.
    #[inline]
    pub(super) fn encode_new_key(&self, t: usize, key: &[MatchValue], priority: i32) -> Result<FullKey, TableError> {
        self.writable(t)?;
        let (info, shared) = (&self.dp.program.tables[t], &self.dp.shared[t]);
        let key = encode(&self.dp.program, t, &shared.fields, key, priority)?;
        if self.side.tables[t].index.find(&shared.records, &key).is_some() {
            return Err(TableError::Exists { table: info.name.clone(), priority });
        }
        if self.writer.tables[t].entries >= shared.capacity {
            return Err(TableError::Full { table: info.name.clone(), capacity: shared.capacity });
        }
        Ok(key)
    }

    /// Adds an entry; its key must not exist.
    #[inline]
    pub(super) fn add(&mut self, t: usize, key: &FullKey, action: u64, args: impl Iterator<Item = u64>) {
        let shared = &self.dp.shared[t];
        let accounts = &mut self.writer.tables[t];
        accounts.entries += 1;
        let new = accounts.record();
        let cell = if shared.has_cells { accounts.cell() } else { 0 };
        if shared.has_hit_state {
            shared.reset(cell, self.dp.clock.now_us());
        }
        shared.records.write(new, action, cell, Some(key), args);
        self.change(t, NO_ENTRY, new, false);
    }

    /// Replaces the record of an entry. Its counter and meter stay.
    #[inline]
    pub(super) fn replace_record(
        &mut self,
        t: usize,
        key: &FullKey,
        old: u32,
        action: u64,
        args: impl Iterator<Item = u64>,
    ) {
        let (records, new) = (&self.dp.shared[t].records, self.writer.tables[t].record());
        records.write(new, action, records.cell(old), Some(key), args);
        self.change(t, old, new, false);
    }

    /// Replaces the record of the default action; `None` removes it.
    pub(super) fn replace_default_record(&mut self, t: usize, to: Option<(u64, impl Iterator<Item = u64>)>) {
        let new = match to {
            Some((action, args)) => {
                let new = self.writer.tables[t].record();
                self.dp.shared[t].records.write(new, action, 0, None, args);
                new
            }
            None => NO_ENTRY,
        };
        let old = self.side.tables[t].default;
        self.change(t, old, new, true);
    }

    /// Applies a change to this side, and logs it for the other.
    fn change(&mut self, table: usize, old: u32, new: u32, default: bool) {
        // A program has fewer than 2³² tables.
        let change = Change { table: table as u32, old, new, default, stamp: new_stamp() };
        self.dp.apply_change(self.side, &change);
        self.log.push(change);
    }

    pub(super) fn existing(&self, t: usize, key: &[MatchValue], priority: i32) -> Result<(FullKey, u32), TableError> {
        let shared = &self.dp.shared[t];
        let key = encode(&self.dp.program, t, &shared.fields, key, priority)?;
        match self.side.tables[t].index.find(&shared.records, &key) {
            Some(e) => Ok((key, e)),
            None => Err(TableError::NotFound { table: self.dp.program.tables[t].name.clone(), priority }),
        }
    }

    /// Sets the direct counter and configures the direct meter of an entry. For an entry added by this batch, they
    /// become visible with it; for an existing one, at once.
    ///
    /// # Errors
    /// The entry does not exist, its table has no such resource, or the peak rate is below the committed rate.
    pub fn set_direct(
        &mut self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        counter: Option<CounterValue>,
        meter: Option<MeterConfig>,
    ) -> Result<(), TableError> {
        let t = self.table(table)?;
        let (_, entry) = self.existing(t, key, priority)?;
        let shared = &self.dp.shared[t];
        let cell = shared.records.cell(entry);
        if let Some(value) = counter {
            let counter = shared.counters.get(cell).first().ok_or_else(|| self.dp.no_direct(table, "counter"))?;
            counter.write(value);
        }
        if let Some(config) = meter {
            check_rates(&self.dp.program.tables[t].name, Some(config))?;
            let meter = shared.meters.get(cell).first().ok_or_else(|| self.dp.no_direct(table, "meter"))?;
            meter.configure(Some(config));
        }
        Ok(())
    }

    /// Changes the action of an entry. Its direct counter and meter stay.
    ///
    /// # Errors
    /// The entry does not exist, the table is constant, or the key or the action does not match the table.
    pub fn modify(
        &mut self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        action: &ActionCall,
    ) -> Result<(), TableError> {
        let t = self.table(table)?;
        self.writable(t)?;
        let local = check_action(&self.dp.program, &self.dp.program.tables[t], action)?;
        let (key, old) = self.existing(t, key, priority)?;
        self.replace_record(t, &key, old, local as u64, words_of(&self.dp.program, action));
        Ok(())
    }

    /// Removes an entry.
    ///
    /// # Errors
    /// The entry does not exist, the table is constant, or the key does not match the table's key fields.
    pub fn delete(&mut self, table: TableIx, key: &[MatchValue], priority: i32) -> Result<(), TableError> {
        let t = self.table(table)?;
        self.writable(t)?;
        let (_, entry) = self.existing(t, key, priority)?;
        self.take(t, entry);
        Ok(())
    }

    fn take(&mut self, t: usize, entry: u32) {
        self.release(t, entry);
        if self.dp.shared[t].last_hits.is_some() {
            self.writer.idle.forget(t, self.dp.shared[t].records.cell(entry));
        }
        self.writer.tables[t].entries -= 1;
        self.change(t, entry, NO_ENTRY, false);
    }

    /// Sets the default action; `None` restores the program's.
    ///
    /// # Errors
    /// The program declares the default action constant, or the action does not match the table.
    pub fn set_default(&mut self, table: TableIx, action: Option<&ActionCall>) -> Result<(), TableError> {
        let t = self.table(table)?;
        let info = &self.dp.program.tables[t];
        if info.const_default && !self.initial {
            return Err(TableError::Constant { table: info.name.clone(), what: "its default action" });
        }
        let own = self.dp.program.defaults[t].call.as_ref();
        let to = match (action, own) {
            (Some(c), _) => Some((check_action(&self.dp.program, info, c)?, c)),
            // An indirect table may have a default action in the program, although no control plane can set it.
            (None, Some(c)) => info.actions.iter().position(|a| *a == c.action).map(|local| (local, c)),
            (None, None) => None,
        };
        self.release(t, self.side.tables[t].default);
        self.replace_default_record(t, to.map(|(local, c)| (local as u64, words_of(&self.dp.program, c))));
        Ok(())
    }
}
