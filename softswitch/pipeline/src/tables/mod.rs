//! The tables of a running program, shared between packet threads and the control plane.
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
//! contents of an entry are in its [`record`].

mod arena;
mod bits;
mod chains;
mod encode;
mod filter;
mod hash_parameters;
mod idle;
mod index;
mod indirect;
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

use self::idle::{Idle, LastHit};
use self::index::{Index, Search};
use self::profile_allocator::ProfileAllocator;
use self::profiles::{MemberRecords, SideProfile};
use self::record::Records;
use self::slab::Slab;
use self::tallies::Tallies;
use crate::digest::Digests;
use crate::entry::{ActionCall, CounterValue};
use crate::hashes::State;
use crate::info::{MAX_ENTRIES, MeterUnit, ProfileIx, TableIx};
use crate::link_states::LinkStates;
use crate::numbers::pieces;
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
pub(crate) struct Table {
    index: Index,
    /// The record of the default action.
    default: u32,
}

/// One side of all tables.
pub(crate) struct Side {
    /// The side's number, 0 or 1.
    number: usize,
    tables: Vec<Table>,
    /// The [stamp](crate::steps) of each table's contents.
    stamps: Box<[u64]>,
    profiles: Vec<SideProfile>,
}

impl Side {
    pub(crate) fn stamps(&self) -> &[u64] {
        &self.stamps
    }

    /// Whether lookups in the table miss the processor's cache, so that prefetching pays.
    pub(crate) fn exceeds_cache(&self, t: usize) -> bool {
        self.tables.get(t).is_some_and(|t| t.index.exceeds_cache())
    }

    /// Prefetches the index cell of a key of at most two words, and returns the key's hash.
    #[inline]
    pub(crate) fn prefetch_cell(&self, t: usize, key: [u64; 2]) -> Option<u64> {
        self.tables.get(t)?.index.prefetch_cell(key)
    }

    /// The first entry with the hash of this key (at most two words). The key is not compared.
    #[cfg(test)]
    pub(crate) fn first_with_hash(&self, t: usize, key: [u64; 2]) -> Option<u32> {
        let index = &self.tables.get(t)?.index;
        index.first_with_hash(index.prefetch_cell(key)?)
    }

    /// Prefetches the record and the counter of the first entry with this hash.
    #[inline]
    pub(crate) fn prefetch_record(&self, dp: &Dataplane, t: usize, hash: u64) {
        if let (Some(table), Some(shared)) = (self.tables.get(t), dp.shared.get(t))
            && let Some(record) = table.index.first_with_hash(hash)
        {
            shared.records.prefetch(record);
            if shared.counted {
                // The cell number equals the record number unless the entry was modified.
                shared.counters.get(record).iter().for_each(prefetch);
            }
        }
    }
}

/// The parts of a table that both sides share.
pub(crate) struct Shared {
    search: Search,
    keyless: bool,
    counted: bool,
    unit: Option<MeterUnit>,
    /// Last hits and idle timeouts of entries, in tables that support idle timeouts.
    last_hits: Option<Slab<LastHit>>,
    /// Whether a hit updates a counter, a meter or the time of the last hit.
    has_hit_state: bool,
    /// Whether entries have cells: for the state that hits update, or because the cell number decides between equal
    /// priorities.
    has_cells: bool,
    /// Maximum number of entries.
    capacity: usize,
    /// Its entries are part of the program and cannot be changed.
    is_const: bool,
    records: Records,
    counters: Slab<Counter>,
    meters: Slab<Meter>,
    /// All key fields, in order, with their positions in the packed key (if they are packed).
    fields: Vec<KeyPart>,
    /// Range fields, in order.
    ranges: Vec<KeyPart>,
    /// Packed fields: all except ranges.
    packed: Vec<KeyPart>,
}

impl Shared {
    /// Resets the counter and the meter of a cell, and restarts the idle time of its entry.
    fn reset(&self, cell: u32, now_us: u64) {
        if self.counted {
            self.counters.reserve(cell);
            self.counters.get(cell).iter().for_each(|c| c.write(CounterValue::default()));
        }
        if self.unit.is_some() {
            self.meters.reserve(cell);
            self.meters.get(cell).iter().for_each(Meter::reset);
        }
        if let Some(rests) = &self.last_hits {
            rests.reserve(cell);
            rests.get(cell).iter().for_each(|r| r.begin(now_us));
        }
    }
}

/// State that only the control plane uses.
pub(crate) struct Writer {
    tables: Vec<EntryAllocator>,
    profiles: Vec<ProfileAllocator>,
    ports: LinkStates,
    idle: Idle,
}

struct EntryAllocator {
    entries: usize,
    free: Vec<u32>,
    /// The first record that was never used.
    fresh: u32,
    /// Free cells. The lowest is used first, as BMv2 does with its handles.
    free_cells: BinaryHeap<Reverse<u32>>,
    fresh_cells: u32,
}

impl EntryAllocator {
    fn record(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.fresh += 1;
            self.fresh - 1
        })
    }

    fn cell(&mut self) -> u32 {
        self.free_cells.pop().map_or_else(
            || {
                self.fresh_cells += 1;
                self.fresh_cells - 1
            },
            |c| c.0,
        )
    }
}

/// A program's tables, counters, meters and registers, shared by all threads.
pub struct Dataplane {
    program: Arc<Program>,
    clock: Arc<dyn Clock>,
    sides: [RwLock<Side>; 2],
    active: AtomicUsize,
    writer: Mutex<Writer>,
    pub(crate) shared: Vec<Shared>,
    profiles: Vec<MemberRecords>,
    pub(crate) counters: Vec<Box<[Counter]>>,
    pub(crate) meters: Vec<(MeterUnit, Box<[Meter]>)>,
    pub(crate) registers: Vec<Arc<Register>>,
    /// The address of each register's first cell, for machine code.
    pub(crate) register_cells: Box<[usize]>,
    /// Held during a read-modify-write of a register.
    turn: Arc<Mutex<()>>,
    pub(crate) value_sets: Vec<ValueSet>,
    /// Run-time state by the index of the calculation.
    pub(crate) hash_states: Vec<State>,
    /// Misses and hits of each table, if the program has marks.
    pub(crate) tallies: Arc<Tallies>,
    replication: Replication,
    digests: Digests,
}

impl Dataplane {
    /// A data plane with empty tables, except for the program's constant entries.
    pub fn new(program: Arc<Program>, clock: Arc<dyn Clock>) -> Self {
        let shared: Vec<Shared> = (0..program.tables.len()).map(|t| shared(&program, t)).collect();
        let stamps: Box<[u64]> = shared.iter().map(|_| new_stamp()).collect();
        let side = |number| {
            let table =
                |s: &Shared| Table { index: Index::new(s.search, s.records.key_words(), &s.ranges), default: NO_ENTRY };
            let profiles = program.profiles.iter().map(|_| SideProfile::default()).collect();
            RwLock::new(Side { number, tables: shared.iter().map(table).collect(), stamps: stamps.clone(), profiles })
        };
        let accounts = || EntryAllocator {
            entries: 0,
            free: Vec::new(),
            fresh: NO_ENTRY + 1,
            free_cells: BinaryHeap::new(),
            fresh_cells: 1,
        };
        let cells = |n: usize| -> Box<[Counter]> { (0..n).map(|_| Counter::default()).collect() };
        let registers: Vec<_> = program.registers.iter().map(|r| Arc::new(Register::new(r.size, r.width))).collect();
        let dp = Self {
            sides: [side(0), side(1)],
            active: AtomicUsize::new(0),
            writer: Mutex::new(Writer {
                tables: (0..program.tables.len()).map(|_| accounts()).collect(),
                profiles: program.profiles.iter().map(|_| ProfileAllocator::default()).collect(),
                ports: LinkStates::default(),
                idle: Idle::default(),
            }),
            shared,
            profiles: (0..program.profiles.len()).map(|p| MemberRecords::new(&program, ProfileIx(p))).collect(),
            counters: program.counters.iter().map(|c| cells(c.size)).collect(),
            meters: program.meters.iter().map(|m| (m.unit, (0..m.size).map(|_| Meter::default()).collect())).collect(),
            turn: Arc::default(),
            register_cells: registers.iter().map(|register| register.address()).collect(),
            registers,
            hash_states: program.calcs.iter().map(|c| State::new(c.algo)).collect(),
            value_sets: program.value_sets.iter().map(|_| ValueSet::default()).collect(),
            tallies: Tallies::new(program.tables.len()),
            replication: Replication::new(),
            digests: Digests::new(&program),
            program,
            clock,
        };
        dp.insert_program_entries();
        dp
    }

    /// Makes the entries of a table with initial entries writable. BMv2 JSON does not distinguish initial from constant
    /// entries, and limits such a table to the size of its initial entries. The P4Info has both facts.
    pub fn open(&mut self, TableIx(t): TableIx, capacity: usize) {
        if let Some(table) = self.shared.get_mut(t) {
            table.is_const = false;
            table.capacity = table.capacity.max(capacity).min(MAX_ENTRIES);
        }
    }

    /// Maximum number of entries of a table; 0 if there is no such table.
    pub fn capacity(&self, TableIx(t): TableIx) -> usize {
        self.shared.get(t).map_or(0, |table| table.capacity)
    }

    /// Hits and misses of a table since the program was loaded; `None` if they are not counted
    /// ([`Marking::None`](crate::Marking::None)).
    pub fn hits_and_misses(&self, TableIx(t): TableIx) -> Option<(u64, u64)> {
        self.tallies.read(t).filter(|_| self.program.target.marking != crate::Marking::None)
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

    #[inline]
    pub fn digests(&self) -> &Digests {
        &self.digests
    }

    /// The side that packets read, locked until the guard is dropped. Never waits for a writer.
    #[inline]
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Side> {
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

    /// Takes the very cells of `old` for each register of the same name, size and width.
    pub(crate) fn share_registers(&mut self, old: &Self) {
        self.turn = old.turn.clone();
        for (index, info) in self.program.registers.iter().enumerate() {
            if let Some(same) = old.program.registers.iter().position(|before| before == info) {
                self.registers[index] = old.registers[same].clone();
                self.register_cells[index] = old.registers[same].address();
            }
        }
    }

    /// Locks the registers for a read-modify-write.
    pub(crate) fn lock_registers(&self) -> MutexGuard<'_, ()> {
        self.turn.lock()
    }

    fn lock_side(&self, side: usize) -> RwLockWriteGuard<'_, Side> {
        self.sides[side].write()
    }
}

fn shared(program: &Program, t: usize) -> Shared {
    let (info, rt) = (&program.tables[t], &program.table_rt[t]);
    let Packing { search, words, fields, ranges, packed } = Packing::of(info, &rt.key);
    let arg_words = match info.profile {
        None => rt.actions.iter().map(|a| usize::from(a.param_words)).max().unwrap_or(0),
        // One word for the number of the member or group, or more for the arguments of the program's default action.
        Some(_) => program.defaults[t].call.as_ref().map_or(0, |c| words_of(program, c).count()).max(1),
    };
    let ternary = search == Search::Ternary;
    let unit = info.direct_meter.as_ref().map(|(_, u)| *u);
    let shared = Shared {
        search,
        keyless: rt.key.is_empty(),
        counted: info.direct_counter,
        unit,
        last_hits: info.support_timeout.then(|| Slab::new(1)),
        has_hit_state: info.direct_counter || unit.is_some() || info.support_timeout,
        has_cells: ternary || info.direct_counter || unit.is_some() || info.support_timeout,
        capacity: info.max_size,
        is_const: info.is_const,
        records: Records::new(words as usize, arg_words, ternary, ranges.len()),
        counters: Slab::new(1),
        meters: Slab::new(1),
        fields,
        ranges,
        packed,
    };
    shared.records.write(NO_ENTRY, NO_ACTION, 0, None, std::iter::empty());
    shared
}

/// The arguments of an action as 64-bit words.
fn words_of<'a>(program: &'a Program, call: &'a ActionCall) -> impl Iterator<Item = u64> + 'a {
    let mut args = &call.args[..];
    program.actions[call.action.0].params.iter().flat_map(move |p| {
        let (own, rest) = args.split_at(pieces(p.width).count().min(args.len()));
        args = rest;
        // Pieces are ordered high to low, words low to high.
        let words = own.iter().rev().flat_map(|v| [*v as u64, (*v >> 64) as u64]);
        words.take(p.width.div_ceil(64).max(1) as usize)
    })
}
