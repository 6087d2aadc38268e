//! The packets' view of tables: lookups, and the state that a hit updates (counter, meter, time of the last hit). The
//! two are separate calls, because a packet may reuse the lookup of an earlier one from its flow cache, and must still
//! count the hit.
//!
//! | term | meaning |
//! | --- | --- |
//! | `side` | the one of the two copies of the tables' indexes that packets read; a control plane writes the other |
//! | `shared` | the parts of a table that exist once: its records, counters and meters |
//! | record | an entry's key, action and arguments; an index gives its number |
//! | `cell` | the index of an entry's counter, meter and time of the last hit |
//! | `slots` | the 64-bit words that hold a packet's fields |
//! | `table` | an index among the program's tables |

use std::sync::atomic::AtomicU64;

use super::index::Entry;
use super::record::RecordAction;
use super::{Counter, Dataplane, SharedTable, Side, SideTable};
use crate::prefetch::prefetch;

/// Number of direct counters that fit the processor's cache, so that they need no prefetch.
const CACHED_COUNTERS: u32 = 16_384;

/// The result of a table lookup: the action of the matching entry, or the default action.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LookupResult<'a> {
    pub hit: bool,
    /// Index among the table's actions. A larger value means no action.
    pub action: u64,
    /// The words of the action's arguments.
    pub args: &'a [AtomicU64],
    /// Index of the entry's counter and meter.
    pub cell: u32,
}

impl Dataplane {
    /// Looks up the key in a packet's slots. Changes nothing; see [`count_hit`](Self::count_hit).
    #[inline]
    pub(crate) fn lookup(&self, side: &Side, table: usize, slots: &[u64]) -> LookupResult<'_> {
        let shared = &self.shared_tables[table];
        let side_table = &side.tables[table];
        let found = if shared.is_keyless {
            None
        } else {
            side_table.index.lookup(&shared.records, &shared.packed, &shared.ranges, slots)
        };
        shared.result(side_table, found)
    }

    /// As [`lookup`](Self::lookup), by a packed key of one or two words, in a table without range fields.
    #[inline]
    pub(crate) fn lookup_packed(&self, side: &Side, table: usize, key: [u64; 2]) -> LookupResult<'_> {
        let shared = &self.shared_tables[table];
        let side_table = &side.tables[table];
        shared.result(side_table, side_table.index.lookup_packed(&shared.records, key))
    }

    /// Updates the counter, the meter and the last hit of the entry with this cell, and returns the meter's colour. The
    /// default entry has none of these, because BMv2 counts, meters and times hits only.
    #[inline]
    pub(crate) fn count_hit(&self, table: usize, cell: u32, frame_len: u64, now_us: u64) -> Option<u64> {
        self.count_hits(table, cell, 1, frame_len, now_us);

        let shared = &self.shared_tables[table];
        let unit = shared.meter_unit?;
        let meter = shared.meters.get(cell).first()?;
        Some(meter.execute(unit, frame_len, now_us))
    }

    /// Updates the counter and the last hit of an entry, for frames of one length.
    #[inline]
    pub(crate) fn count_hits(&self, table: usize, cell: u32, frames: u64, frame_len: u64, now_us: u64) {
        let shared = &self.shared_tables[table];
        if let Some(counter) = shared.counter(cell) {
            counter.count_many(frames, frame_len);
        }
        if let Some(last_hit) = shared.last_hit(cell) {
            last_hit.hit(now_us);
        }
    }

    /// The direct counter with this cell, if the table has direct counters.
    #[inline]
    pub(crate) fn entry_counter(&self, table: usize, cell: u32) -> Option<&Counter> {
        self.shared_tables[table].counters.get(cell).first()
    }

    /// The address of the direct counter with this cell, valid as long as the data plane; 0 if there is none.
    #[inline]
    pub(crate) fn counter_address(&self, table: usize, cell: u32) -> usize {
        self.entry_counter(table, cell).map_or(0, |counter| std::ptr::from_ref(counter).expose_provenance())
    }
}

impl SharedTable {
    /// The result for the entry that an index has found, or for the default action.
    #[inline]
    fn result<'s>(&'s self, side_table: &SideTable, found: Option<Entry<'s>>) -> LookupResult<'s> {
        let (number, record) = found.unwrap_or_else(|| (side_table.default, self.records.record(side_table.default)));

        // The counter's cell equals the record's number unless the entry was modified. So its prefetch need not wait
        // for the record.
        let is_counter_uncached = self.has_counters && number > CACHED_COUNTERS;
        if is_counter_uncached && let Some(counter) = self.counters.get(number).first() {
            prefetch(counter);
        }

        let RecordAction { action, args, cell } = self.records.action_of(record);
        LookupResult { hit: found.is_some(), action, args, cell }
    }
}
