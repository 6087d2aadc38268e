//! A worker's flow cache, which spares a packet the table lookups and hashes that the previous packet of its flow has
//! done. It keeps a *record* for each flow, with one [*step*](crate::steps) for each lookup or hash: its key, its
//! result, and a *head* word with the *stamp*, which identifies the table and the version of its contents.
//!
//! ```text
//!   frame ─ hash ─▶ set of 4 ways ─▶ record:  step ─ step ─ step ─ 0
//!                                              ▲ cursor: same stamp and key as the lookup? ─ yes ─▶ its result
//!                                                                                          └ no ──▶ search, and record
//! ```
//! The worker calls [`FlowCache::begin`] before each packet. Only machine code reads the record, and it moves the
//! *cursor* from step to step. Each lookup compares its own key, so any record gives correct results for any packet:
//! the hash of the flow only selects a likely one. The rest of the program runs for each packet, with its counters,
//! meters and registers.
//!
//! The records are found through a set-associative table. Each way of a set is one word, which has a tag from the
//! flow's hash and the number of its record. The records are in one array:
//!
//! ```text
//!   │ alignment │ overflow area │ shared record │ record 0 │ record 1 │ … │ padding │
//! ```
//! Flows without a record use the *shared* one, in which lookups with a common key still hit. A step that does not fit
//! its record goes to the *overflow area*. A full cache admits few new flows, so packets that all differ do not move
//! records through the processor's caches.

use super::flow_hash::flow_hash;
use crate::prefetch::{CACHE_LINE, prefetch};
use crate::steps::{LINE_WORDS, MAX_STEP_WORDS, STAMP_UNIT, Step};
use crate::tables::zeroed;

/// Maximum flows with a record in one worker's cache.
pub const MAX_CACHED_FLOWS: usize = 1 << RECORD_BITS;
/// Bits of a way for the number of its record. The other bits are a tag from the flow's hash.
const RECORD_BITS: u32 = 15;
const WAYS: usize = 4;
const SETS: usize = MAX_CACHED_FLOWS / WAYS;
/// Records at first: few enough for the processor's cache, so they need no prefetch.
const INITIAL_RECORDS: usize = 128;
/// Factor by which the number of records grows.
const GROWTH: usize = 16;
/// One of this many packets of flows with a full set replaces another flow.
const ADMISSION_INTERVAL: u32 = 64;
/// The length of the overflow area. It has room for two steps: the one that is written there, and the words that
/// machine code may read after it when it looks for the next step.
const OVERFLOW_WORDS: usize = 2 * MAX_STEP_WORDS;

/// The state of a flow cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct FlowCacheStats {
    /// Flows with a record, at most [`MAX_CACHED_FLOWS`]. A record stays until another flow needs it.
    pub flows: u64,
    /// Lookups and hashes that were not in their packet's record.
    pub misses: u64,
    /// Packets that took the code for a hot path.
    pub hot_packets: u64,
}

/// The use of the flow cache, and of machine code for the paths that many packets take. It affects speed only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum FlowCaching {
    Off,
    #[default]
    On,
    /// For tests: the path of each packet is compiled before the packet runs, which takes milliseconds.
    Forced,
    /// For tests: each packet that can take the kernel path does so, by a system call. Needs root.
    Kernel,
}

/// The ways of a set: tag and record of a flow; 0 if free.
#[derive(Clone, Copy)]
#[repr(align(16))]
struct Set([u32; WAYS]);

/// The flow cache of one worker.
pub(crate) struct FlowCache {
    /// The key of the step that has missed. Machine code writes it.
    pub(crate) key: [u64; MAX_STEP_WORDS],
    /// Empty until the first packet, and while the cache is off.
    sets: Box<[Set]>,
    /// From `first` on: the overflow area, the shared record, the flows' records, and padding of one step.
    words: Box<[u64]>,
    /// Index of the first word that begins a cache line.
    first: usize,
    /// Length of each record; 0 if the cache is off.
    record_words: usize,
    /// Number of records for flows that `words` has room for.
    capacity: usize,
    /// The end of the current packet's record.
    end: usize,
    /// Number of packets whose flow had no record and found its set full.
    overflows: u32,
    stats: FlowCacheStats,
}

impl FlowCache {
    /// A cache with records of this length; 0 turns it off.
    pub(super) fn new(record_words: usize) -> Self {
        let mut cache = Self {
            key: [0; MAX_STEP_WORDS],
            sets: Box::default(),
            words: Box::default(),
            first: 0,
            record_words,
            capacity: 0,
            end: 0,
            overflows: 0,
            stats: FlowCacheStats::default(),
        };
        cache.allocate(0);
        cache
    }

    /// The counts since the cache was created.
    pub(super) fn stats(&self) -> FlowCacheStats {
        self.stats
    }

    /// Replaces all records with this many empty ones. Flows keep their numbers, and fill them again.
    #[cold]
    fn allocate(&mut self, capacity: usize) {
        self.words = zeroed(LINE_WORDS + OVERFLOW_WORDS + (1 + capacity) * self.record_words + MAX_STEP_WORDS);
        let bytes_to_next_line = self.words.as_ptr().addr().wrapping_neg() % CACHE_LINE;
        self.first = bytes_to_next_line / size_of::<u64>();
        self.capacity = capacity;
        if capacity > 0 && self.sets.is_empty() {
            self.sets = vec![Set([0; WAYS]); SETS].into();
        }
    }

    /// The start of the record for flows that have none of their own.
    #[inline]
    fn shared_record(&self) -> usize {
        self.first + OVERFLOW_WORDS
    }

    /// The start of a way's record.
    #[inline]
    fn record(&self, way: u32) -> usize {
        self.shared_record() + (1 + way as usize % MAX_CACHED_FLOWS) * self.record_words
    }

    /// The set of a frame's flow, and its tag, which is never 0.
    #[inline]
    fn set_and_tag(frame: &[u8]) -> (usize, u32) {
        let hash = flow_hash(frame);
        let set = (hash >> 32) as usize % SETS;
        let tag = (hash as u32 | 1) << RECORD_BITS;
        (set, tag)
    }

    /// The way with this tag; 0 if there is none.
    #[inline]
    fn find(&self, set: usize, tag: u32) -> u32 {
        let Some(Set(ways)) = self.sets.get(set) else { return 0 };
        // No early exit, because the processor cannot predict the way. At most one has the tag.
        let mut found = 0;
        for way in ways {
            let has_tag = (way ^ tag) >> RECORD_BITS == 0;
            found |= if has_tag { *way } else { 0 };
        }
        found
    }

    /// Prefetches the record of a frame's flow.
    #[inline]
    pub(super) fn prefetch(&self, frame: &[u8]) {
        if self.capacity <= INITIAL_RECORDS {
            return;
        }
        let (set, tag) = Self::set_and_tag(frame);
        let way = self.find(set, tag);
        if way != 0 {
            let record = &self.words[self.record(way)..][..self.record_words];
            record.iter().step_by(LINE_WORDS).for_each(prefetch);
        }
    }

    /// Selects the record for a packet, and returns the cursor at its start.
    #[inline]
    pub(super) fn begin(&mut self, frame: &[u8]) -> *mut u64 {
        if self.record_words == 0 {
            return self.begin_shared();
        }
        let (set, tag) = Self::set_and_tag(frame);
        let start = match self.find(set, tag) {
            0 => self.admit(set, tag),
            way => self.record(way),
        };
        self.begin_at(start)
    }

    /// As [`begin`](Self::begin), with the shared record.
    #[inline]
    pub(super) fn begin_shared(&mut self) -> *mut u64 {
        self.begin_at(self.shared_record())
    }

    #[inline]
    fn begin_at(&mut self, start: usize) -> *mut u64 {
        self.end = start + self.record_words;
        self.words[start..].as_mut_ptr()
    }

    /// The record for a flow that has none: a new one, that of another flow, or the shared one.
    fn admit(&mut self, set: usize, tag: u32) -> usize {
        let flows = self.stats.flows as usize;
        if flows == self.capacity && flows < MAX_CACHED_FLOWS {
            self.allocate((flows * GROWTH).clamp(INITIAL_RECORDS, MAX_CACHED_FLOWS));
        }

        // Records are numbered in the order in which flows got them.
        let Set(ways) = &mut self.sets[set];
        if let Some(free) = ways.iter_mut().find(|way| **way == 0) {
            let way = tag | flows as u32;
            *free = way;
            self.stats.flows += 1;
            return self.record(way);
        }

        self.overflows = self.overflows.wrapping_add(1);
        if !self.overflows.is_multiple_of(ADMISSION_INTERVAL) {
            return self.shared_record();
        }

        // The ways are evicted in turn, and the new flow takes over the record.
        let evicted = &mut ways[(self.overflows / ADMISSION_INTERVAL) as usize % WAYS];
        let way = tag | (*evicted % MAX_CACHED_FLOWS as u32);
        *evicted = way;
        self.record(way)
    }

    /// Writes the head and the key of a step that has missed at the address `cursor`. Returns the step, for its other
    /// words. The head has the stamp, which tells the table and the version of its contents.
    ///
    /// The word after a step is always a head or 0, so that no key or argument is ever taken for a head.
    #[inline]
    pub(crate) fn record_step(&mut self, cursor: usize, step: &Step, head: u64) -> &mut [u64] {
        self.stats.misses += 1;
        let words = step.words();

        let mut at = (cursor - self.words.as_ptr().addr()) / size_of::<u64>();
        // After a step in the overflow area, the rest of the packet stays there.
        let fits = at >= self.shared_record() && at + words < self.end;
        if !fits {
            at = self.first;
        }

        let written = &mut self.words[at..=at + words];
        // With the same stamp, the step has the same length as before, so the following ones may still hit.
        let has_other_stamp = written[0] ^ head >= STAMP_UNIT;
        if has_other_stamp {
            written[words] = 0;
        }
        written[0] = head;
        for (to, from) in written[1..].iter_mut().zip(&self.key[..step.key_words]) {
            *to = *from;
        }
        &mut written[..words]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD_WORDS: usize = 16;

    fn frame(flow: usize) -> [u8; 14] {
        let mut frame = [0; 14];
        frame[..8].copy_from_slice(&(flow as u64).to_be_bytes());
        frame
    }

    fn has_record(cache: &FlowCache, flow: usize) -> bool {
        let (set, tag) = FlowCache::set_and_tag(&frame(flow));
        cache.find(set, tag) != 0
    }

    #[test]
    fn flows_get_separate_records_with_their_first_packet() {
        let mut cache = FlowCache::new(RECORD_WORDS);
        (0..10_000).for_each(|flow| _ = cache.begin(&frame(flow)));
        let mut records: Vec<_> = (0..10_000)
            .filter(|flow| has_record(&cache, *flow))
            .collect::<Vec<_>>()
            .into_iter()
            .map(|flow| cache.begin(&frame(flow)))
            .collect();
        records.sort_unstable();
        records.dedup();
        assert!(records.len() > 9800, "{}", records.len());
        assert_eq!(records.len() as u64, cache.stats().flows);
        assert!(records.iter().all(|record| record.addr() % crate::prefetch::CACHE_LINE == 0));
    }

    #[test]
    fn a_full_cache_admits_busy_flows_and_few_single_packets() {
        let mut cache = FlowCache::new(RECORD_WORDS);
        let many = 20 * MAX_CACHED_FLOWS;
        (0..many).for_each(|flow| _ = cache.begin(&frame(flow)));
        assert_eq!(cache.stats().flows, MAX_CACHED_FLOWS as u64);
        let admitted = (many - 6400..many).filter(|flow| has_record(&cache, *flow)).count();
        assert!((90..=110).contains(&admitted), "{admitted}");
        (0..ADMISSION_INTERVAL).for_each(|_| _ = cache.begin(&frame(many)));
        assert!(has_record(&cache, many));
    }
}
