//! Table lookups and hashes of a packet: for the interpreter, and for machine code after a miss in the flow cache.

use std::sync::atomic::Ordering;

use super::interpreter::Machine;
use super::mask;
use super::scratch::table_bit;
use crate::steps::{EntryState, NO_STEP_ACTION, hash_stamp};
use crate::tables::{LookupResult, MemberSelection};

impl<'a> Machine<'a, '_> {
    /// Looks up a table, and updates the state of the entry that is hit.
    #[inline(always)]
    pub(crate) fn find(&mut self, t: usize) -> LookupResult<'a> {
        self.scratch.applied |= table_bit(t);
        let found = self.dp.lookup(self.side, t, self.s.all());
        if found.hit {
            self.count_hit(t, found.cell);
        }
        found
    }

    /// Updates counter, meter and idle time of an entry, and writes the meter's colour.
    #[inline(always)]
    pub(crate) fn count_hit(&mut self, t: usize, cell: u32) {
        let colour = self.dp.count_hit(t, cell, self.pkt.frame.len() as u64, self.pkt.now_us);
        if let (Some(colour), Some((d, w))) = (colour, self.p.table_rt[t].meter) {
            self.s.set(d, colour & mask(w));
        }
    }

    /// As [`find`](Self::find), and resolves the member or group of an indirect table's entry.
    pub(crate) fn find_via(&mut self, t: usize) -> LookupResult<'a> {
        let found = self.find(t);
        let (dp, side) = (self.dp, self.side);
        match &self.p.table_rt[t].via {
            Some(via) => dp.resolve(side, via, found, |draw| match draw {
                MemberSelection::Hash(calc) => self.calculate(calc),
                MemberSelection::Random(most) => self.scratch.random(0, most),
            }),
            None => found,
        }
    }

    /// Looks up a table for a step that has missed at `cursor`, and records it. Returns the step; `None` if the table
    /// has none.
    #[inline(always)]
    pub(crate) fn record_lookup(&mut self, t: usize, cursor: usize) -> Option<&mut [u64]> {
        let step = self.p.steps.table(t)?;
        self.scratch.applied |= table_bit(t);
        let found = if step.is_packed {
            self.dp.lookup_packed(self.side, t, [self.cache.key[0], self.cache.key[1]])
        } else {
            self.dp.lookup(self.side, t, self.s.all())
        };
        let head = self.side.stamps()[t] | found.action.min(NO_STEP_ACTION) << 1 | u64::from(found.hit);
        let words = self.cache.record_step(cursor, step, head);
        match step.state {
            EntryState::None => {}
            EntryState::Counter if found.hit => words[step.state_at()] = self.dp.counter_address(t, found.cell) as u64,
            EntryState::Counter => words[step.state_at()] = 0,
            EntryState::Cell => words[step.state_at()] = found.cell.into(),
        }
        words[step.result_at()..].iter_mut().zip(found.args).for_each(|(to, arg)| *to = arg.load(Ordering::Relaxed));
        Some(words)
    }

    /// As [`record_lookup`](Self::record_lookup), for a hash.
    pub(crate) fn record_hash(&mut self, calc: u16, cursor: usize) -> Option<&mut [u64]> {
        let step = self.p.steps.hash(calc)?;
        let value = self.calculate(calc);
        let words = self.cache.record_step(cursor, step, hash_stamp(calc));
        words[step.result_at()] = value;
        Some(words)
    }
}
