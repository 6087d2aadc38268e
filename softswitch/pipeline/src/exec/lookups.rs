//! Table lookups and hashes of a packet. These are methods of [`Machine`], the state of one packet's run. The
//! interpreter calls the `find` methods, which always search the table.
//!
//! Machine code first tries the [flow cache](super::flow_cache), which has the results of the flow's previous packet.
//! If the saved result at its `cursor` (an address in the cache) does not apply, it calls the `record` methods. These
//! search the table, and save the result there as a [*step*](crate::steps):
//!
//! ```text
//!   step:  head (the table's stamp, action, hit) ─ key ─ the entry's state, if any ─ arguments, or the hash
//! ```
//! The *stamp* is the version of the table's contents. An entry's *cell* is its index in the table's arrays of
//! counters, meters and idle times. `side` is the copy of the tables that packets read at present, and `table` is an
//! index among the program's tables.

use std::sync::atomic::Ordering;

use super::interpreter::Machine;
use super::mask;
use super::scratch::table_bit;
use crate::steps::{EntryState, NO_STEP_ACTION, hash_stamp};
use crate::tables::{LookupResult, MemberSelection};

impl<'a> Machine<'a, '_> {
    /// Looks up a table, and updates the state of the entry that is hit.
    #[inline(always)]
    pub(crate) fn find(&mut self, table: usize) -> LookupResult<'a> {
        self.scratch.applied_tables |= table_bit(table);
        let found = self.dataplane.lookup(self.side, table, self.slots.all());
        if found.hit {
            self.count_hit(table, found.cell);
        }
        found
    }

    /// Updates counter, meter and idle time of an entry, and writes the meter's colour.
    #[inline(always)]
    pub(crate) fn count_hit(&mut self, table: usize, cell: u32) {
        let colour = self.dataplane.count_hit(table, cell, self.packet.frame.len() as u64, self.packet.now_us);
        if let Some(colour) = colour
            && let Some((slot, width)) = self.program.table_runtimes[table].meter
        {
            self.slots.set(slot, colour & mask(width));
        }
    }

    /// As [`find`](Self::find), for any table. If the entry refers to a member or a group of an action profile, the
    /// result has the action of the packet's member.
    pub(crate) fn find_indirect(&mut self, table: usize) -> LookupResult<'a> {
        let found = self.find(table);
        let Some(indirect) = &self.program.table_runtimes[table].indirect else { return found };
        self.dataplane.resolve(self.side, indirect, found, |selection| match selection {
            MemberSelection::Hash(calc) => self.calculate(calc),
            MemberSelection::Random(max) => self.scratch.random(0, max),
        })
    }

    /// Looks up a table for a step that has missed at `cursor`, and records it. Returns the step; `None` if the table
    /// has none.
    #[inline(always)]
    pub(crate) fn record_lookup(&mut self, table: usize, cursor: usize) -> Option<&mut [u64]> {
        let step = self.program.steps.table(table)?;
        self.scratch.applied_tables |= table_bit(table);

        // Machine code has left the step's key in the cache. If that is the table's packed key, it need not be packed
        // again.
        let found = if step.is_packed {
            self.dataplane.lookup_packed(self.side, table, [self.cache.key[0], self.cache.key[1]])
        } else {
            self.dataplane.lookup(self.side, table, self.slots.all())
        };

        let head = self.side.stamps()[table] | found.action.min(NO_STEP_ACTION) << 1 | u64::from(found.hit);
        let words = self.cache.record_step(cursor, step, head);

        // Later packets count their hits by this word, without a lookup.
        match step.state {
            EntryState::None => {}
            EntryState::Counter if found.hit => {
                words[step.state_at()] = self.dataplane.counter_address(table, found.cell) as u64
            }
            EntryState::Counter => words[step.state_at()] = 0,
            EntryState::Cell => words[step.state_at()] = found.cell.into(),
        }
        for (word, arg) in words[step.result_at()..].iter_mut().zip(found.args) {
            *word = arg.load(Ordering::Relaxed);
        }
        Some(words)
    }

    /// As [`record_lookup`](Self::record_lookup), for a hash.
    pub(crate) fn record_hash(&mut self, calc: u16, cursor: usize) -> Option<&mut [u64]> {
        let step = self.program.steps.hash(calc)?;
        let value = self.calculate(calc);
        let words = self.cache.record_step(cursor, step, hash_stamp(calc));
        words[step.result_at()] = value;
        Some(words)
    }
}
