//! Lookups of packets, and the state that their hits update.

use std::sync::atomic::AtomicU64;

use super::index::Entry;
use super::{Dataplane, Shared, Side, Table};
use crate::prefetch::prefetch;

/// Maximum entries with counters that fit the processor's cache, so that they need no prefetch.
const CACHED: u32 = 16_384;

/// The result of a table lookup.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LookupResult<'a> {
    pub hit: bool,
    /// Index among the table's actions. A larger value means no action.
    pub action: u64,
    pub args: &'a [AtomicU64],
    /// Index of the entry's counter and meter.
    pub cell: u32,
}

impl Dataplane {
    /// Looks up a packet's slots in a table. Changes nothing; see [`count_hit`](Self::count_hit).
    #[inline]
    pub(crate) fn lookup(&self, side: &Side, t: usize, s: &[u64]) -> LookupResult<'_> {
        let (shared, table) = (&self.shared[t], &side.tables[t]);
        let found =
            if shared.keyless { None } else { table.index.lookup(&shared.records, &shared.packed, &shared.ranges, s) };
        shared.result(table, found)
    }

    /// As [`lookup`](Self::lookup), by a packed key of one or two words, in a table without range fields.
    #[inline]
    pub(crate) fn lookup_packed(&self, side: &Side, t: usize, key: [u64; 2]) -> LookupResult<'_> {
        let (shared, table) = (&self.shared[t], &side.tables[t]);
        shared.result(table, table.index.lookup_packed(&shared.records, key))
    }

    /// Updates the counter, the meter and the last hit of the entry with this cell, and returns the meter's colour. The
    /// default entry has none of these, because BMv2 counts, meters and times hits only.
    #[inline]
    pub(crate) fn count_hit(&self, t: usize, cell: u32, frame_len: u64, now_us: u64) -> Option<u64> {
        self.count_hits(t, cell, 1, frame_len, now_us);
        let shared = &self.shared[t];
        let unit = shared.unit?;
        shared.meters.get(cell).first().map(|m| m.execute(unit, frame_len, now_us))
    }

    /// Updates the counter and the idle time of an entry, for frames of one length.
    #[inline]
    pub(crate) fn count_hits(&self, t: usize, cell: u32, frames: u64, frame_len: u64, now_us: u64) {
        let shared = &self.shared[t];
        if shared.counted
            && let Some(c) = shared.counters.get(cell).first()
        {
            c.count_many(frames, frame_len);
        }
        if let Some(last_hits) = &shared.last_hits
            && let Some(last) = last_hits.get(cell).first()
        {
            last.hit(now_us);
        }
    }

    #[inline]
    pub(crate) fn entry_counter(&self, t: usize, cell: u32) -> Option<&super::Counter> {
        self.shared[t].counters.get(cell).first()
    }

    /// The address of the direct counter with this cell, valid as long as the data plane; 0 if there is none.
    #[inline]
    pub(crate) fn counter_address(&self, t: usize, cell: u32) -> usize {
        self.entry_counter(t, cell).map_or(0, |c| std::ptr::from_ref(c).expose_provenance())
    }
}

impl Shared {
    #[inline]
    fn result<'s>(&'s self, table: &Table, found: Option<Entry<'s>>) -> LookupResult<'s> {
        let (number, record) = found.unwrap_or_else(|| (table.default, self.records.record(table.default)));
        if self.counted
            && number > CACHED
            && let Some(c) = self.counters.get(number).first()
        {
            // The counter's cell number equals the record number unless the entry was modified.
            prefetch(c);
        }
        let (action, args, cell) = self.records.action_of(record);
        LookupResult { hit: found.is_some(), action, args, cell }
    }
}
