//! The data plane: the tables of a running program, shared between packet threads and the control plane.
//!
//! Every table has two copies, called sides (left-right concurrency control). Packets read the active side. A batch of
//! writes is applied to the other one, then the sides swap roles, and the batch is applied to the first side as soon as
//! no packet reads it. So a packet never waits for a write and sees a batch entirely or not at all, and a write costs
//! two insertions instead of a copy.
//!
//! ```text
//!   packets ──read──▶ side A         side B ◀──write── batch     then A and B swap roles,
//!                       ╲            ╱                           and the batch is applied to A, too
//!                        records (key, action, arguments), counters, meters: one copy
//! ```
//! A side has only the numbers of entries, indexed by hash ([`map`]), prefix ([`trie`]) or masks ([`tuple_space`]). The
//! contents of an entry are in its [`record`], and a modified entry gets a new record with a new number. Its *cell*
//! stays: that is the index of its counter, its meter and the time of its last hit.
//!
//! | caller | module |
//! | --- | --- |
//! | packets | [`lookup`], and [`profiles`] for indirect tables |
//! | a control plane's writes | [`txn`], and [`indirect`] and [`indirect_entries`] for action profiles |
//! | a control plane's reads | [`read`] |
//!
//! An *indirect* table's entries refer to an action profile instead of an action. An indirect counter or meter is an
//! array that the program indexes, and a *direct* one belongs to a table's entry.

mod arena;
mod bits;
mod chains;
mod encode;
mod filter;
mod hash_parameters;
mod idle;
mod index;
mod indirect;
mod indirect_entries;
mod lookup;
mod map;
mod memory;
mod packing;
mod profile_allocator;
mod profiles;
mod read;
mod record;
pub(crate) mod saved_page;
mod slab;
mod state;
mod tallies;
mod trie;
mod tuple_space;
mod txn;
mod value_set;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use self::encode::argument_words;
use self::idle::{IdleTimers, LastHit};
use self::index::{Index, Search};
use self::profile_allocator::ProfileAllocator;
use self::profiles::{MemberRecords, SideProfile};
use self::record::Records;
use self::slab::Slab;
use self::tallies::Tallies;
use crate::digest::Digests;
use crate::entry::CounterValue;
use crate::hashes::HashState;
use crate::info::{MAX_ENTRIES, MeterUnit, ProfileIx, TableIx};
use crate::link_states::LinkStates;
use crate::ops::KeyPart;
use crate::prefetch::prefetch;
use crate::program::Program;
use crate::replication::Replication;
use crate::steps::new_stamp;

pub(crate) use self::bits::Key;
pub use self::idle::Idled;
pub(crate) use self::lookup::LookupResult;
pub(crate) use self::memory::zeroed;
pub(crate) use self::packing::Packing;
pub(crate) use self::profiles::MemberSelection;
pub(crate) use self::record::NO_ACTION;
pub(crate) use self::state::{Counter, Meter, Register};
pub(crate) use self::tallies::WorkerTallies;
pub use self::txn::Txn;
pub(crate) use self::value_set::ValueSet;

/// Record 0 of every table has no action, for a missing default action. No entry has this number.
const NO_ENTRY: u32 = 0;

/// The clock for packet timestamps.
pub trait Clock: Send + Sync {
    /// Microseconds since the switch started.
    fn now_us(&self) -> u64;
}

/// The time since this instant.
impl Clock for std::time::Instant {
    fn now_us(&self) -> u64 {
        self.elapsed().as_micros() as u64
    }
}

/// One side of a table.
pub(crate) struct SideTable {
    index: Index,
    /// The record of the default action.
    default: u32,
}

/// One side of all tables.
pub(crate) struct Side {
    /// The side's number, 0 or 1.
    number: usize,
    tables: Vec<SideTable>,
    /// The [stamp](crate::steps) of each table: a number that changes with each write, by which the flow cache knows
    /// that a result is out of date.
    stamps: Box<[u64]>,
    profiles: Vec<SideProfile>,
}

impl Side {
    /// A side without entries.
    fn new(number: usize, program: &Program, shared: &[SharedTable], stamps: &[u64]) -> Self {
        let mut tables = Vec::with_capacity(shared.len());
        for table in shared {
            let index = Index::new(table.search, table.records.key_words(), &table.ranges);
            tables.push(SideTable { index, default: NO_ENTRY });
        }
        let profiles = program.profiles.iter().map(|_| SideProfile::default()).collect();
        Self { number, tables, stamps: stamps.into(), profiles }
    }

    /// The stamp of each table.
    pub(crate) fn stamps(&self) -> &[u64] {
        &self.stamps
    }

    /// Whether lookups in the table miss the processor's cache, so that prefetching pays.
    pub(crate) fn exceeds_cache(&self, table: usize) -> bool {
        self.tables.get(table).is_some_and(|side_table| side_table.index.exceeds_cache())
    }

    /// Prefetches the hash map bin of a key of at most two words, and returns the key's hash.
    #[inline]
    pub(crate) fn prefetch_bin(&self, table: usize, key: [u64; 2]) -> Option<u64> {
        self.tables.get(table)?.index.prefetch_bin(key)
    }

    /// The first entry with the hash of this key (at most two words). The key is not compared.
    #[cfg(test)]
    pub(crate) fn first_with_hash(&self, table: usize, key: [u64; 2]) -> Option<u32> {
        let index = &self.tables.get(table)?.index;
        index.first_with_hash(index.prefetch_bin(key)?)
    }

    /// Prefetches the record and the counter of the first entry with this hash.
    #[inline]
    pub(crate) fn prefetch_record(&self, dataplane: &Dataplane, table: usize, hash: u64) {
        let Some(side_table) = self.tables.get(table) else { return };
        let Some(shared) = dataplane.shared_tables.get(table) else { return };
        let Some(record) = side_table.index.first_with_hash(hash) else { return };

        shared.records.prefetch(record);
        if shared.has_counters {
            // The cell number equals the record number unless the entry was modified.
            shared.counters.get(record).iter().for_each(prefetch);
        }
    }
}

/// The parts of a table that both sides share.
pub(crate) struct SharedTable {
    search: Search,
    /// Whether the table has no key, and so only ever runs its default action.
    is_keyless: bool,
    /// Whether each entry has a direct counter.
    has_counters: bool,
    /// The unit of the direct meters, if the entries have any.
    meter_unit: Option<MeterUnit>,
    /// Last hits and idle timeouts of entries, in tables that support idle timeouts.
    last_hits: Option<Slab<LastHit>>,
    /// Whether a hit updates a counter, a meter or the time of the last hit.
    has_hit_state: bool,
    /// Whether entries have cells. They need them for the state that hits update, and in a table with priorities, where
    /// the lowest cell wins among equal priorities.
    has_cells: bool,
    /// Maximum number of entries.
    capacity: usize,
    /// Its entries are part of the program and cannot be changed.
    is_const: bool,
    records: Records,
    /// The direct counters by cell.
    counters: Slab<Counter>,
    /// The direct meters by cell.
    meters: Slab<Meter>,
    /// All key fields, in order, with their positions in the packed key (if they are packed).
    fields: Vec<KeyPart>,
    /// Range fields, in order.
    ranges: Vec<KeyPart>,
    /// Packed fields: all except ranges.
    packed: Vec<KeyPart>,
}

impl SharedTable {
    /// The empty table with this index in the program.
    fn new(program: &Program, table: usize) -> Self {
        let info = &program.tables[table];
        let key = &program.table_runtimes[table].key;
        let Packing { search, words, fields, ranges, packed } = Packing::of(info, key);
        let is_ternary = search == Search::Ternary;

        let records = Records::new(words as usize, max_argument_words(program, table), is_ternary, ranges.len());
        records.write(NO_ENTRY, NO_ACTION, 0, None, std::iter::empty());

        let meter_unit = info.direct_meter.as_ref().map(|(_, unit)| *unit);
        let has_hit_state = info.direct_counter || meter_unit.is_some() || info.support_timeout;
        Self {
            search,
            is_keyless: key.is_empty(),
            has_counters: info.direct_counter,
            meter_unit,
            last_hits: if info.support_timeout { Some(Slab::new(1)) } else { None },
            has_hit_state,
            has_cells: is_ternary || has_hit_state,
            capacity: info.max_size,
            is_const: info.is_const,
            records,
            counters: Slab::new(1),
            meters: Slab::new(1),
            fields,
            ranges,
            packed,
        }
    }

    /// The direct counter of a cell, if the table has direct counters.
    #[inline]
    fn counter(&self, cell: u32) -> Option<&Counter> {
        if self.has_counters { self.counters.get(cell).first() } else { None }
    }

    /// The direct meter of a cell, if the table has direct meters.
    fn meter(&self, cell: u32) -> Option<&Meter> {
        if self.meter_unit.is_some() { self.meters.get(cell).first() } else { None }
    }

    /// The last hit of a cell, if the table supports idle timeouts.
    #[inline]
    fn last_hit(&self, cell: u32) -> Option<&LastHit> {
        self.last_hits.as_ref()?.get(cell).first()
    }

    /// Resets the counter and the meter of a cell, and restarts the idle time of its entry.
    fn reset(&self, cell: u32, now_us: u64) {
        if self.has_counters {
            self.counters.reserve(cell);
            self.counters.get(cell).iter().for_each(|counter| counter.write(CounterValue::default()));
        }
        if self.meter_unit.is_some() {
            self.meters.reserve(cell);
            self.meters.get(cell).iter().for_each(Meter::reset);
        }
        if let Some(last_hits) = &self.last_hits {
            last_hits.reserve(cell);
            last_hits.get(cell).iter().for_each(|last_hit| last_hit.reset(now_us));
        }
    }
}

/// The words that a table's records need for arguments.
fn max_argument_words(program: &Program, table: usize) -> usize {
    if program.tables[table].profile.is_none() {
        let actions = &program.table_runtimes[table].actions;
        return actions.iter().map(|action| usize::from(action.param_words)).max().unwrap_or(0);
    }

    // An entry of an indirect table has one word, the number of its member or group. Only the program's default action
    // may need more.
    let default = program.defaults[table].call.as_ref();
    default.map_or(0, |call| argument_words(program, call).count()).max(1)
}

/// The state that only the control plane uses: which numbers of records and cells are free, and the idle timers.
pub(crate) struct Writer {
    tables: Vec<EntryAllocator>,
    profiles: Vec<ProfileAllocator>,
    /// The ports that members of groups may watch.
    ports: LinkStates,
    idle: IdleTimers,
}

impl Writer {
    fn new(program: &Program) -> Self {
        Self {
            tables: program.tables.iter().map(|_| EntryAllocator::new()).collect(),
            profiles: program.profiles.iter().map(|_| ProfileAllocator::default()).collect(),
            ports: LinkStates::default(),
            idle: IdleTimers::default(),
        }
    }
}

/// The numbers of one table's records and cells that are not in use.
struct EntryAllocator {
    /// Number of entries in the table.
    entries: usize,
    free_records: Vec<u32>,
    /// The first record that was never used.
    next_record: u32,
    /// The lowest is used first, as BMv2 does with its handles.
    free_cells: BinaryHeap<Reverse<u32>>,
    /// The first cell that was never used.
    next_cell: u32,
}

impl EntryAllocator {
    fn new() -> Self {
        // Cells begin at the same number as records, so that a counter can be prefetched by the record's number.
        let first = NO_ENTRY + 1;
        Self {
            entries: 0,
            free_records: Vec::new(),
            next_record: first,
            free_cells: BinaryHeap::new(),
            next_cell: first,
        }
    }

    fn allocate_record(&mut self) -> u32 {
        if let Some(record) = self.free_records.pop() {
            return record;
        }
        let record = self.next_record;
        self.next_record += 1;
        record
    }

    fn allocate_cell(&mut self) -> u32 {
        if let Some(Reverse(cell)) = self.free_cells.pop() {
            return cell;
        }
        let cell = self.next_cell;
        self.next_cell += 1;
        cell
    }
}

/// A program's tables, counters, meters and registers, shared by all threads.
pub struct Dataplane {
    program: Arc<Program>,
    clock: Arc<dyn Clock>,
    /// Packets hold a read lock on the active side, and a batch of writes holds a write lock on the other.
    sides: [RwLock<Side>; 2],
    /// The number of the side that new packets read.
    active: AtomicUsize,
    /// Locked during a whole batch of writes.
    writer: Mutex<Writer>,
    /// The parts of each table that both sides share.
    pub(crate) shared_tables: Vec<SharedTable>,
    /// The same for each action profile.
    profiles: Vec<MemberRecords>,
    /// The cells of each indirect counter.
    pub(crate) counters: Vec<Box<[Counter]>>,
    /// The unit and the cells of each indirect meter.
    pub(crate) meters: Vec<(MeterUnit, Box<[Meter]>)>,
    /// The registers, which the data plane of the next program may share.
    pub(crate) registers: Vec<Arc<Register>>,
    /// The address of each register's first cell, for machine code.
    pub(crate) register_cells: Box<[usize]>,
    /// Held during a read-modify-write of a register.
    register_lock: Arc<Mutex<()>>,
    pub(crate) value_sets: Vec<ValueSet>,
    /// For each hash of the program, its parameters or its memory of earlier packets, if its algorithm has any.
    pub(crate) hash_states: Vec<HashState>,
    /// Misses and hits of each table, if the program was compiled to count them.
    pub(crate) tallies: Arc<Tallies>,
    replication: Replication,
    digests: Digests,
}

fn default_cells<T: Default>(len: usize) -> Box<[T]> {
    (0..len).map(|_| T::default()).collect()
}

impl Dataplane {
    /// A data plane with empty tables, except for the program's constant entries.
    pub fn new(program: Arc<Program>, clock: Arc<dyn Clock>) -> Self {
        let shared: Vec<_> = (0..program.tables.len()).map(|table| SharedTable::new(&program, table)).collect();
        let stamps: Vec<u64> = shared.iter().map(|_| new_stamp()).collect();
        let sides = [0, 1].map(|number| RwLock::new(Side::new(number, &program, &shared, &stamps)));
        let registers: Vec<_> =
            program.registers.iter().map(|info| Arc::new(Register::new(info.size, info.width))).collect();

        let dataplane = Self {
            sides,
            active: AtomicUsize::new(0),
            writer: Mutex::new(Writer::new(&program)),
            shared_tables: shared,
            profiles: (0..program.profiles.len()).map(|index| MemberRecords::new(&program, ProfileIx(index))).collect(),
            counters: program.counters.iter().map(|info| default_cells(info.size)).collect(),
            meters: program.meters.iter().map(|info| (info.unit, default_cells(info.size))).collect(),
            register_lock: Arc::default(),
            register_cells: registers.iter().map(|register| register.address()).collect(),
            registers,
            hash_states: program.calcs.iter().map(|calc| HashState::new(calc.algo)).collect(),
            value_sets: program.value_sets.iter().map(|_| ValueSet::default()).collect(),
            tallies: Tallies::new(program.tables.len()),
            replication: Replication::new(),
            digests: Digests::new(&program),
            program,
            clock,
        };

        dataplane.insert_program_entries();
        dataplane
    }

    /// Makes the entries of a table with initial entries writable. BMv2 JSON does not distinguish initial from constant
    /// entries, and limits such a table to the size of its initial entries. The P4Info has both facts.
    pub fn open(&mut self, TableIx(table): TableIx, capacity: usize) {
        if let Some(shared) = self.shared_tables.get_mut(table) {
            shared.is_const = false;
            shared.capacity = shared.capacity.max(capacity).min(MAX_ENTRIES);
        }
    }

    /// Maximum number of entries of a table; 0 if there is no such table.
    pub fn capacity(&self, TableIx(table): TableIx) -> usize {
        self.shared_tables.get(table).map_or(0, |shared| shared.capacity)
    }

    /// Hits and misses of a table since the program was loaded; `None` if they are not counted
    /// ([`Marking::None`](crate::Marking::None)).
    pub fn hits_and_misses(&self, TableIx(table): TableIx) -> Option<(u64, u64)> {
        if self.program.target.marking == crate::Marking::None {
            return None;
        }
        self.tallies.read(table)
    }

    /// The program that the data plane runs.
    #[inline]
    pub fn program(&self) -> &Arc<Program> {
        &self.program
    }

    /// The clock for packet timestamps.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// The multicast groups and clone sessions.
    pub fn replication(&self) -> &Replication {
        &self.replication
    }

    /// The digests that packets have sent.
    #[inline]
    pub fn digests(&self) -> &Digests {
        &self.digests
    }

    /// The side that packets read, locked until the guard is dropped. Never waits for a writer.
    #[inline]
    pub(crate) fn read_active_side(&self) -> RwLockReadGuard<'_, Side> {
        loop {
            // A side is locked for writing only while it is inactive or has just become inactive. In both cases the
            // other side is free.
            let active = self.active.load(Ordering::Acquire);
            if let Some(side) = self.sides[active].try_read()
                // The side may have become inactive since, and have a batch that is not published yet. The next packet
                // would then see older entries than this one.
                && self.active.load(Ordering::Acquire) == active
            {
                return side;
            }
            std::hint::spin_loop();
        }
    }

    /// Shares the cells of `old`, without a copy, for each register of the same name, size and width.
    pub(crate) fn share_registers(&mut self, old: &Self) {
        self.register_lock = old.register_lock.clone();
        for (index, info) in self.program.registers.iter().enumerate() {
            if let Some(same) = old.program.registers.iter().position(|before| before == info) {
                self.registers[index] = old.registers[same].clone();
                self.register_cells[index] = old.registers[same].address();
            }
        }
    }

    /// Locks the registers for a read-modify-write.
    pub(crate) fn lock_registers(&self) -> MutexGuard<'_, ()> {
        self.register_lock.lock()
    }

    fn lock_side_for_writing(&self, side: usize) -> RwLockWriteGuard<'_, Side> {
        self.sides[side].write()
    }
}
