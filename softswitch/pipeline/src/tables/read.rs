//! A control plane's reads of table entries, and its reads and writes of counters, meters and registers.
//!
//! The tables exist in two copies, the *sides*: packets read one while a control plane writes the other. Entries are
//! read from the packets' side, so a read sees only whole batches of writes. Counters, meters and registers exist only
//! once, so their writes need no batch and take effect at once. A *direct* counter or meter belongs to a table's entry,
//! and the others are arrays of *cells*.
//!
//! In private functions, `table` is an index among the program's tables, and `entry` is the number of a *record*, which
//! holds an entry's key and action. A record's `cell` is the index of its direct counter and meter.

use std::sync::atomic::{AtomicU64, Ordering};

use num_bigint::BigUint;

use super::encode::{decode, encode};
use super::{Counter, Dataplane, LastHit, Meter, Register, Side};
use crate::entry::{ActionCall, ColourCounts, CounterValue, EntryView, MatchValue, MeterConfig, Outcome};
use crate::error::TableError;
use crate::info::{ParamInfo, ProfileIx, TableIx};
use crate::numbers::pieces;

impl Dataplane {
    /// The index of a table, if the program has it.
    pub(super) fn table_index(&self, TableIx(table): TableIx) -> Result<usize, TableError> {
        if table >= self.program.tables.len() {
            return Err(TableError::NoSuchObject { kind: "table", index: table });
        }
        Ok(table)
    }

    /// The action of a record, if it has one.
    fn action_of(&self, table: usize, entry: u32) -> Option<ActionCall> {
        let stored = self.shared_tables[table].records.action(entry);
        let action = *self.program.tables[table].actions.get(stored.action as usize)?;
        Some(ActionCall { action, args: arguments_of(&self.program.actions[action.0].params, stored.args) })
    }

    /// The member, group or action of a record.
    fn outcome_of(&self, table: usize, entry: u32, side: &Side) -> Option<Outcome> {
        if let Some(ProfileIx(profile)) = self.program.tables[table].profile
            && let Some(via) = side.profiles[profile].to_indirect_action(self.reference_of(table, entry))
        {
            return Some(Outcome::Via(via));
        }
        self.action_of(table, entry).map(Outcome::Call)
    }

    fn view(&self, table: usize, entry: u32, side: &Side) -> Option<EntryView> {
        let shared = &self.shared_tables[table];
        let key = shared.records.full_key(entry);
        let cell = shared.records.cell(entry);
        Some(EntryView {
            key: decode(&self.program.tables[table], &shared.fields, &key),
            priority: key.priority,
            action: self.outcome_of(table, entry, side)?,
            counter: shared.counter(cell).map(Counter::read),
            meter: shared.meter(cell).and_then(Meter::config),
            colours: shared.meter(cell).map(Meter::colour_counts),
            idle: shared.last_hit(cell).map(LastHit::state),
            is_const: shared.is_const,
        })
    }

    /// The entry that matches a packet's slots, for a trace. Counters do not change.
    #[cold]
    pub(crate) fn matched(&self, side: &Side, table: usize, slots: &[u64]) -> Option<EntryView> {
        let shared = self.shared_tables.get(table)?;
        if shared.is_keyless {
            return None;
        }
        let index = &side.tables.get(table)?.index;
        let (entry, _) = index.lookup(&shared.records, &shared.packed, &shared.ranges, slots)?;
        self.view(table, entry, side)
    }

    /// Calls `access` with the entry of a key. The side stays locked meanwhile, so the record is not reused.
    fn with_entry<R>(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        access: impl FnOnce(u32, &Side) -> R,
    ) -> Result<R, TableError> {
        let table = self.table_index(table)?;
        let info = &self.program.tables[table];
        let shared = &self.shared_tables[table];
        let key = encode(info, &shared.fields, key, priority)?;

        let side = self.read_active_side();
        match side.tables[table].index.find(&shared.records, &key) {
            Some(entry) => Ok(access(entry, &side)),
            None => Err(TableError::NotFound { table: info.name.clone(), priority }),
        }
    }

    /// One entry, by its key.
    ///
    /// # Errors
    /// The entry does not exist, or the key does not match the table's key fields.
    pub fn get(&self, table: TableIx, key: &[MatchValue], priority: i32) -> Result<EntryView, TableError> {
        let view = self.with_entry(table, key, priority, |entry, side| self.view(table.0, entry, side))?;
        view.ok_or_else(|| TableError::NotFound { table: self.program.tables[table.0].name.clone(), priority })
    }

    /// Calls `f` with every entry of a table, in no particular order. Writes are blocked until it returns; packets are
    /// not.
    ///
    /// # Errors
    /// There is no such table.
    pub fn for_each_entry(&self, table: TableIx, f: &mut dyn FnMut(EntryView)) -> Result<(), TableError> {
        let table = self.table_index(table)?;

        // The lock excludes writers, so the active side cannot change.
        let _writer = self.writer.lock();
        let side = self.read_active_side();
        side.tables[table].index.for_each(&mut |entry| {
            if let Some(view) = self.view(table, entry, &side) {
                f(view);
            }
        });
        Ok(())
    }

    /// Number of entries of a table, including constant ones. 0 if there is no such table.
    pub fn entry_count(&self, TableIx(table): TableIx) -> usize {
        let writer = self.writer.lock();
        writer.tables.get(table).map_or(0, |allocator| allocator.entries)
    }

    /// The default action of a table: the result of a miss.
    ///
    /// # Errors
    /// There is no such table.
    pub fn default_entry(&self, table: TableIx) -> Result<Option<Outcome>, TableError> {
        let table = self.table_index(table)?;
        let side = self.read_active_side();
        Ok(self.outcome_of(table, side.tables[table].default, &side))
    }

    /// The error for a table without a direct "counter" or "meter".
    pub(super) fn missing_direct_resource(&self, table: usize, what: &'static str) -> TableError {
        TableError::NoDirect { table: self.program.tables[table].name.clone(), what }
    }

    fn with_counter<R>(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        access: impl FnOnce(&Counter) -> R,
    ) -> Result<R, TableError> {
        let found = self.with_entry(table, key, priority, |entry, _| {
            let shared = &self.shared_tables[table.0];
            shared.counter(shared.records.cell(entry)).map(access)
        })?;
        found.ok_or_else(|| self.missing_direct_resource(table.0, "counter"))
    }

    fn with_meter<R>(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        access: impl FnOnce(&Meter) -> R,
    ) -> Result<R, TableError> {
        let found = self.with_entry(table, key, priority, |entry, _| {
            let shared = &self.shared_tables[table.0];
            shared.meter(shared.records.cell(entry)).map(access)
        })?;
        found.ok_or_else(|| self.missing_direct_resource(table.0, "meter"))
    }

    /// The direct counter of an entry.
    ///
    /// # Errors
    /// The entry does not exist, or the table has no direct counter.
    pub fn direct_counter(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
    ) -> Result<CounterValue, TableError> {
        self.with_counter(table, key, priority, Counter::read)
    }

    /// Sets the direct counter of an entry.
    ///
    /// # Errors
    /// As [`direct_counter`](Self::direct_counter).
    pub fn set_direct_counter(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        value: CounterValue,
    ) -> Result<(), TableError> {
        self.with_counter(table, key, priority, |cell| cell.write(value))
    }

    /// The configuration of an entry's direct meter; `None` if it is not configured, so that all packets are green.
    ///
    /// # Errors
    /// The entry does not exist, or the table has no direct meter.
    pub fn direct_meter(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
    ) -> Result<Option<MeterConfig>, TableError> {
        self.with_meter(table, key, priority, Meter::config)
    }

    /// Configures the direct meter of an entry, or resets it.
    ///
    /// # Errors
    /// As [`direct_meter`](Self::direct_meter), or the peak rate is below the committed rate.
    pub fn set_direct_meter(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        config: Option<MeterConfig>,
    ) -> Result<(), TableError> {
        if let Some(info) = self.program.tables.get(table.0) {
            check_rates(&info.name, config)?;
        }
        self.with_meter(table, key, priority, |cell| cell.configure(config))
    }

    /// Resets the colour counts of an entry's direct meter.
    ///
    /// # Errors
    /// As [`direct_meter`](Self::direct_meter).
    pub fn reset_direct_colours(&self, table: TableIx, key: &[MatchValue], priority: i32) -> Result<(), TableError> {
        self.set_direct_colours(table, key, priority, ColourCounts::default())
    }

    /// Sets the colour counts of an entry's direct meter.
    ///
    /// # Errors
    /// As [`direct_meter`](Self::direct_meter).
    pub fn set_direct_colours(
        &self,
        table: TableIx,
        key: &[MatchValue],
        priority: i32,
        counts: ColourCounts,
    ) -> Result<(), TableError> {
        self.with_meter(table, key, priority, |cell| cell.set_colour_counts(counts))
    }

    /// A cell of the counter with this index in [`Program::counters`](crate::Program::counters).
    ///
    /// # Errors
    /// There is no such counter or cell.
    pub fn counter(&self, counter: usize, index: usize) -> Result<CounterValue, TableError> {
        self.counter_cell(counter, index).map(Counter::read)
    }

    /// Sets a cell of a counter.
    ///
    /// # Errors
    /// As [`counter`](Self::counter).
    pub fn set_counter(&self, counter: usize, index: usize, value: CounterValue) -> Result<(), TableError> {
        self.counter_cell(counter, index).map(|cell| cell.write(value))
    }

    fn counter_cell(&self, counter: usize, index: usize) -> Result<&Counter, TableError> {
        let cells = self.counters.get(counter).ok_or(TableError::NoSuchObject { kind: "counter", index: counter })?;
        let name = &self.program.counters[counter].name;
        cells.get(index).ok_or_else(|| TableError::BadIndex { name: name.clone(), size: cells.len(), index })
    }

    fn meter_cell(&self, meter: usize, index: usize) -> Result<&Meter, TableError> {
        let (_, cells) = self.meters.get(meter).ok_or(TableError::NoSuchObject { kind: "meter", index: meter })?;
        let name = &self.program.meters[meter].name;
        cells.get(index).ok_or_else(|| TableError::BadIndex { name: name.clone(), size: cells.len(), index })
    }

    /// The configuration of a cell of the meter with this index in [`Program::meters`](crate::Program::meters).
    ///
    /// # Errors
    /// There is no such meter or cell.
    pub fn meter(&self, meter: usize, index: usize) -> Result<Option<MeterConfig>, TableError> {
        self.meter_cell(meter, index).map(Meter::config)
    }

    /// Configures a cell of a meter, or resets it.
    ///
    /// # Errors
    /// As [`meter`](Self::meter), or the peak rate is below the committed rate.
    pub fn set_meter(&self, meter: usize, index: usize, config: Option<MeterConfig>) -> Result<(), TableError> {
        let cell = self.meter_cell(meter, index)?;
        check_rates(&self.program.meters[meter].name, config)?;
        cell.configure(config);
        Ok(())
    }

    /// The colour counts of a meter cell.
    ///
    /// # Errors
    /// As [`meter`](Self::meter).
    pub fn meter_colours(&self, meter: usize, index: usize) -> Result<ColourCounts, TableError> {
        self.meter_cell(meter, index).map(Meter::colour_counts)
    }

    /// Resets the colour counts of a meter cell.
    ///
    /// # Errors
    /// As [`meter`](Self::meter).
    pub fn reset_meter_colours(&self, meter: usize, index: usize) -> Result<(), TableError> {
        self.set_meter_colours(meter, index, ColourCounts::default())
    }

    /// Sets the colour counts of a meter cell.
    ///
    /// # Errors
    /// As [`meter`](Self::meter).
    pub fn set_meter_colours(&self, meter: usize, index: usize, counts: ColourCounts) -> Result<(), TableError> {
        self.meter_cell(meter, index).map(|cell| cell.set_colour_counts(counts))
    }

    fn register_array(&self, register: usize) -> Result<&Register, TableError> {
        self.registers
            .get(register)
            .map(AsRef::as_ref)
            .ok_or(TableError::NoSuchObject { kind: "register", index: register })
    }

    fn missing_register_cell(&self, register: usize, index: usize) -> TableError {
        let info = &self.program.registers[register];
        TableError::BadIndex { name: info.name.clone(), size: info.size, index }
    }

    /// A cell of the register with this index in [`Program::registers`](crate::Program::registers).
    ///
    /// # Errors
    /// There is no such register or cell.
    pub fn register(&self, register: usize, index: usize) -> Result<BigUint, TableError> {
        self.register_array(register)?.read(index).ok_or_else(|| self.missing_register_cell(register, index))
    }

    /// Sets a cell of a register. The value is truncated to the cell's width.
    ///
    /// # Errors
    /// As [`register`](Self::register).
    pub fn set_register(&self, register: usize, index: usize, value: &BigUint) -> Result<(), TableError> {
        let register_array = self.register_array(register)?;
        let _between_packets = self.lock_registers();
        if register_array.write(index, value) { Ok(()) } else { Err(self.missing_register_cell(register, index)) }
    }
}

/// The arguments of an action with these parameters, from the words of a record.
fn arguments_of(params: &[ParamInfo], words: &[AtomicU64]) -> Vec<u128> {
    let mut words = words.iter().map(|word| u128::from(word.load(Ordering::Relaxed)));
    let mut args = Vec::new();
    for param in params {
        // Words are ordered low to high, and the 128-bit pieces of a wide argument high to low.
        let widths: Vec<u32> = pieces(param.width).collect();
        let first = args.len();
        for width in widths.into_iter().rev() {
            let low = words.next().unwrap_or(0);
            let high = if width > 64 { words.next().unwrap_or(0) } else { 0 };
            args.push(low | high << 64);
        }
        args[first..].reverse();
    }
    args
}

/// Refuses a configuration whose peak rate is below its committed rate. `name` is the meter's or its table's.
pub(super) fn check_rates(name: &str, config: Option<MeterConfig>) -> Result<(), TableError> {
    if let Some(MeterConfig::TwoRates { cir, pir, .. }) = config
        && pir < cir
    {
        let what = format!("a peak rate of {pir} is below the committed rate of {cir}");
        return Err(TableError::BadMeter { name: name.to_owned(), what });
    }
    Ok(())
}
