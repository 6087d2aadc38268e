//! A control plane's writes of table entries, in batches that become visible to packets atomically.
//!
//! The tables have two search indexes, the [*sides*](super), of which packets read the *active* one. Both refer to the
//! same *records*, which hold the entries' keys and actions. A batch goes through four steps:
//!
//! 1. Each write changes the inactive side, and is logged. It never changes a record, but writes a new one.
//! 2. That side becomes the active one, so new packets see the whole batch.
//! 3. Once no packet reads the other side, the log is repeated there.
//! 4. The records that the batch has replaced or deleted are freed, because no side refers to them any more.
//!
//! In private functions, `table` is an index among the program's tables, and an entry is the number of its record.
//!
//! An entry's *cell* is the index of its direct counter, meter and idle time, and stays when the entry is modified. A
//! [`Txn`] is atomic only for packets: it has no rollback, and a write that fails does not undo the earlier ones.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use super::encode::{argument_words, check_action, encode};
use super::idle::EntryId;
use super::profiles::ProfileChange;
use super::read::check_rates;
use super::record::FullKey;
use super::{Dataplane, Meter, NO_ENTRY, Side, ValueSet, Writer};
use crate::LOG_TARGET;
use crate::entry::{ActionCall, CounterValue, EntrySpec, MatchValue, MeterConfig};
use crate::error::TableError;
use crate::info::TableIx;
use crate::steps::new_stamp;

/// A change of one side of a table. The numbers are those of records.
#[derive(Clone, Copy)]
enum Change {
    Insert(u32),
    Delete(u32),
    Modify {
        old: u32,
        new: u32,
    },
    /// Either may be [`NO_ENTRY`], for no default action.
    SetDefault {
        old: u32,
        new: u32,
    },
}

/// A change made on one side, to be repeated on the other.
struct LoggedChange {
    table: u32,
    change: Change,
    /// The table's stamp after the change. A new one makes the results in flow caches out of date.
    stamp: u64,
}

/// The changes of a batch, in order.
#[derive(Default)]
pub(super) struct Log {
    tables: Vec<LoggedChange>,
    /// Changes of action profiles, each with the index of its profile.
    pub profiles: Vec<(usize, ProfileChange)>,
}

/// The origin of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Author {
    ControlPlane,
    /// The program's own entries and default actions, which may be written to constant tables.
    Program,
}

/// A batch of writes; see [`Dataplane::write`].
pub struct Txn<'a> {
    pub(super) dataplane: &'a Dataplane,
    pub(super) writer: &'a mut Writer,
    /// The inactive side.
    pub(super) side: &'a mut Side,
    pub(super) log: Log,
    author: Author,
}

impl Dataplane {
    /// Runs a batch of writes. Packets continue meanwhile with the previous state, and see the whole batch once the
    /// closure returns. A failed update changes nothing and does not stop the other ones.
    pub fn write<R>(&self, f: impl FnOnce(&mut Txn<'_>) -> R) -> R {
        self.batch(Author::ControlPlane, f)
    }

    fn batch<R>(&self, author: Author, write: impl FnOnce(&mut Txn<'_>) -> R) -> R {
        let mut writer = self.writer.lock();
        let previous = self.active.load(Ordering::Acquire);
        let next = 1 - previous;

        let mut side = self.lock_side_for_writing(next);
        let mut txn = Txn { dataplane: self, writer: &mut writer, side: &mut side, log: Log::default(), author };
        let result = write(&mut txn);
        let log = txn.log;
        drop(side);
        if log.tables.is_empty() && log.profiles.is_empty() {
            return result;
        }

        self.active.store(next, Ordering::Release);

        // Waits for the packets that still read the previous side. This takes microseconds, because packets start on
        // the active side only.
        let mut side = self.lock_side_for_writing(previous);
        self.repeat_log(&mut side, &log);
        self.free_old_records(&mut writer, &log);
        result
    }

    /// Brings a side up to date with the changes of the other.
    fn repeat_log(&self, side: &mut Side, log: &Log) {
        for change in &log.tables {
            self.apply_change(side, change);
        }

        let other_side = 1 - side.number;
        for (profile, change) in &log.profiles {
            if let ProfileChange::Member { record, .. } = change {
                self.profiles[*profile].copy_to_other_side(*record, other_side);
            }
            side.profiles[*profile].apply(change);
        }
    }

    /// Frees the records and cells that no side refers to after a batch.
    fn free_old_records(&self, writer: &mut Writer, log: &Log) {
        for logged in &log.tables {
            let allocator = &mut writer.tables[logged.table as usize];
            let shared = &self.shared_tables[logged.table as usize];
            match logged.change {
                Change::Insert(_) | Change::SetDefault { old: NO_ENTRY, .. } => {}
                Change::Modify { old, .. } | Change::SetDefault { old, .. } => allocator.free_records.push(old),
                Change::Delete(old) => {
                    allocator.free_records.push(old);
                    if shared.has_cells {
                        allocator.free_cells.push(Reverse(shared.records.cell(old)));
                    }
                }
            }
        }
    }

    /// Applies a change to one side.
    fn apply_change(&self, side: &mut Side, logged: &LoggedChange) {
        let table = logged.table as usize;
        side.stamps[table] = logged.stamp;

        let records = &self.shared_tables[table].records;
        let side_table = &mut side.tables[table];
        match logged.change {
            Change::Insert(new) => side_table.index.insert(records, new),
            Change::Delete(old) => side_table.index.remove(records, old),
            Change::Modify { old, new } => side_table.index.replace(records, old, new),
            Change::SetDefault { new, .. } => side_table.default = new,
        }
    }

    /// Inserts the program's constant entries and default actions into an empty data plane.
    pub(super) fn insert_program_entries(&self) {
        self.batch(Author::Program, |txn| {
            for table in 0..self.program.tables.len() {
                // The compiler has validated both.
                let _ = txn.set_default(TableIx(table), None);
                txn.insert_initial_entries(table);
            }
        });
    }

    /// Deletes all entries written by a control plane, and resets default actions, counters, meters and registers.
    pub fn clear(&self) {
        let tables = 0..self.program.tables.len();
        let (constant, writable): (Vec<_>, Vec<_>) =
            tables.clone().partition(|table| self.shared_tables[*table].is_const);
        for table in &writable {
            self.write(|txn| txn.delete_all(*table));
        }

        self.batch(Author::Program, |txn| {
            for table in tables {
                // The compiler has validated the default actions.
                let _ = txn.set_default(TableIx(table), None);
            }
            txn.clear_profiles();
            for table in writable {
                txn.insert_initial_entries(table);
            }
        });

        // Constant entries stay, but their counters, meters and idle times start again.
        let now_us = self.clock.now_us();
        for table in constant {
            let shared = &self.shared_tables[table];
            self.read_active_side().tables[table]
                .index
                .for_each(&mut |entry| shared.reset(shared.records.cell(entry), now_us));
        }

        self.counters.iter().flatten().for_each(|counter| counter.write(CounterValue::default()));
        self.meters.iter().flat_map(|(_, cells)| cells).for_each(Meter::reset);
        self.registers.iter().for_each(|register| register.clear());
        self.value_sets.iter().for_each(ValueSet::clear);
    }

    /// Adds one entry; see [`Txn::insert`].
    pub fn insert(&self, table: TableIx, spec: &EntrySpec) -> Result<(), TableError> {
        self.write(|txn| txn.insert(table, spec))
    }

    /// Changes one entry; see [`Txn::modify`].
    pub fn modify(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        action: &ActionCall,
    ) -> Result<(), TableError> {
        self.write(|txn| txn.modify(table, key, priority, action))
    }

    /// Removes one entry; see [`Txn::delete`].
    pub fn delete(&self, table: TableIx, key: &[MatchValue], priority: i32) -> Result<(), TableError> {
        self.write(|txn| txn.delete(table, key, priority))
    }

    /// Sets a default action; see [`Txn::set_default`].
    pub fn set_default(&self, table: TableIx, action: Option<&ActionCall>) -> Result<(), TableError> {
        self.write(|txn| txn.set_default(table, action))
    }
}

impl Txn<'_> {
    /// Refuses a control plane's write to a constant table.
    pub(super) fn check_writable(&self, table: usize) -> Result<(), TableError> {
        if self.dataplane.shared_tables[table].is_const && self.author == Author::ControlPlane {
            let table = self.dataplane.program.tables[table].name.clone();
            return Err(TableError::Constant { table, what: "the table" });
        }
        Ok(())
    }

    /// Inserts the program's entries of a table.
    fn insert_initial_entries(&mut self, table: usize) {
        let dataplane = self.dataplane;
        for entry in &dataplane.program.const_entries[table] {
            if let Err(error) = self.insert(TableIx(table), entry) {
                tracing::warn!(target: LOG_TARGET, "a constant entry of the program is ignored: {error}");
            }
        }
    }

    /// Adds an entry. Its direct counter starts at 0, and its direct meter is not configured.
    ///
    /// # Errors
    /// The entry exists, the table is full or constant, or the key, the priority or the action does not match the
    /// table.
    pub fn insert(&mut self, table: TableIx, spec: &EntrySpec) -> Result<(), TableError> {
        let program = &self.dataplane.program;
        let table = self.dataplane.table_index(table)?;
        let key = self.encode_new_key(table, &spec.key, spec.priority)?;
        let action = check_action(program, &program.tables[table], &spec.action)?;

        self.add_entry(table, &key, action as u64, argument_words(program, &spec.action));
        Ok(())
    }

    /// Validates a key that is to be added, and packs it.
    #[inline]
    pub(super) fn encode_new_key(
        &self,
        table: usize,
        key: &[MatchValue],
        priority: i32,
    ) -> Result<FullKey, TableError> {
        self.check_writable(table)?;
        let info = &self.dataplane.program.tables[table];
        let shared = &self.dataplane.shared_tables[table];

        let key = encode(info, &shared.fields, key, priority)?;
        if self.side.tables[table].index.find(&shared.records, &key).is_some() {
            return Err(TableError::Exists { table: info.name.clone(), priority });
        }
        if self.writer.tables[table].entries >= shared.capacity {
            return Err(TableError::Full { table: info.name.clone(), capacity: shared.capacity });
        }
        Ok(key)
    }

    /// Adds an entry; its key must not exist.
    #[inline]
    pub(super) fn add_entry(&mut self, table: usize, key: &FullKey, action: u64, args: impl Iterator<Item = u64>) {
        let shared = &self.dataplane.shared_tables[table];
        let allocator = &mut self.writer.tables[table];
        allocator.entries += 1;
        let record = allocator.allocate_record();
        let cell = if shared.has_cells { allocator.allocate_cell() } else { 0 };

        if shared.has_hit_state {
            shared.reset(cell, self.dataplane.clock.now_us());
        }
        shared.records.write(record, action, cell, Some(key), args);
        self.change(table, Change::Insert(record));
    }

    /// Replaces the record of an entry. Its counter and meter stay.
    #[inline]
    pub(super) fn replace_record(
        &mut self,
        table: usize,
        key: &FullKey,
        old: u32,
        action: u64,
        args: impl Iterator<Item = u64>,
    ) {
        let records = &self.dataplane.shared_tables[table].records;
        let new = self.writer.tables[table].allocate_record();
        records.write(new, action, records.cell(old), Some(key), args);
        self.change(table, Change::Modify { old, new });
    }

    /// Gives the table a new record for its default action.
    pub(super) fn replace_default_record(&mut self, table: usize, action: u64, args: impl Iterator<Item = u64>) {
        let new = self.writer.tables[table].allocate_record();
        self.dataplane.shared_tables[table].records.write(new, action, 0, None, args);
        self.change(table, Change::SetDefault { old: self.side.tables[table].default, new });
    }

    /// Applies a change to this side, and logs it for the other.
    fn change(&mut self, table: usize, change: Change) {
        // A program has fewer than 2³² tables.
        let logged = LoggedChange { table: table as u32, change, stamp: new_stamp() };
        self.dataplane.apply_change(self.side, &logged);
        self.log.tables.push(logged);
    }

    /// The packed key and the record of an existing entry, with the earlier writes of this batch.
    pub(super) fn find_entry(
        &self,
        table: usize,
        key: &[MatchValue],
        priority: i32,
    ) -> Result<(FullKey, u32), TableError> {
        let shared = &self.dataplane.shared_tables[table];
        let key = encode(&self.dataplane.program.tables[table], &shared.fields, key, priority)?;
        match self.side.tables[table].index.find(&shared.records, &key) {
            Some(record) => Ok((key, record)),
            None => Err(TableError::NotFound { table: self.dataplane.program.tables[table].name.clone(), priority }),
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
        let table = self.dataplane.table_index(table)?;
        let (_, entry) = self.find_entry(table, key, priority)?;
        let shared = &self.dataplane.shared_tables[table];
        let cell = shared.records.cell(entry);

        if let Some(value) = counter {
            let counter =
                shared.counter(cell).ok_or_else(|| self.dataplane.missing_direct_resource(table, "counter"))?;
            counter.write(value);
        }
        if let Some(config) = meter {
            check_rates(&self.dataplane.program.tables[table].name, Some(config))?;
            let meter = shared.meter(cell).ok_or_else(|| self.dataplane.missing_direct_resource(table, "meter"))?;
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
        let table = self.dataplane.table_index(table)?;
        self.check_writable(table)?;
        let action_index = check_action(&self.dataplane.program, &self.dataplane.program.tables[table], action)?;
        let (key, old) = self.find_entry(table, key, priority)?;

        self.replace_record(table, &key, old, action_index as u64, argument_words(&self.dataplane.program, action));
        Ok(())
    }

    /// Removes an entry.
    ///
    /// # Errors
    /// The entry does not exist, the table is constant, or the key does not match the table's key fields.
    pub fn delete(&mut self, table: TableIx, key: &[MatchValue], priority: i32) -> Result<(), TableError> {
        let table = self.dataplane.table_index(table)?;
        self.check_writable(table)?;
        let (_, entry) = self.find_entry(table, key, priority)?;
        self.delete_entry(table, entry);
        Ok(())
    }

    fn delete_entry(&mut self, table: usize, entry: u32) {
        self.release_entry_reference(table, entry);
        let shared = &self.dataplane.shared_tables[table];
        if shared.last_hits.is_some() {
            self.writer.idle.stop(EntryId { table, cell: shared.records.cell(entry) });
        }

        self.writer.tables[table].entries -= 1;
        self.change(table, Change::Delete(entry));
    }

    fn delete_all(&mut self, table: usize) {
        let mut entries = Vec::new();
        self.side.tables[table].index.for_each(&mut |entry| entries.push(entry));
        for entry in entries {
            self.delete_entry(table, entry);
        }
    }

    /// Sets the default action; `None` restores the program's.
    ///
    /// # Errors
    /// The program declares the default action constant, or the action does not match the table.
    pub fn set_default(&mut self, table: TableIx, action: Option<&ActionCall>) -> Result<(), TableError> {
        let program = &self.dataplane.program;
        let table = self.dataplane.table_index(table)?;
        let info = &program.tables[table];
        if info.const_default && self.author == Author::ControlPlane {
            return Err(TableError::Constant { table: info.name.clone(), what: "its default action" });
        }

        let programs_default = program.defaults[table].call.as_ref();
        let action_index = match action {
            Some(call) => Some(check_action(program, info, call)?),
            // An indirect table may have a default action in the program, although `check_action` would refuse it.
            None => programs_default.and_then(|call| info.actions.iter().position(|own| *own == call.action)),
        };

        let old = self.side.tables[table].default;
        self.release_entry_reference(table, old);
        if let Some(index) = action_index
            && let Some(call) = action.or(programs_default)
        {
            self.replace_default_record(table, index as u64, argument_words(program, call));
        } else {
            self.change(table, Change::SetDefault { old, new: NO_ENTRY });
        }
        Ok(())
    }
}
