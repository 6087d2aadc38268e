//! Packet processing: each thread has a [`Worker`], which turns a received frame into the frames to send.
//!
//! ```text
//!   frame ─▶ parser ─▶ verify checksums ─▶ ingress ─▶ egress ─▶ update checksums ─▶ deparser ─▶ out
//! ```
//! A packet runs to completion, except for clones, replicas, resubmitted, recirculated and queued packets (see
//! [`copies`]). Without an egress queue, the queueing metadata is 0.

mod bytes;
mod copies;
mod deferred;
mod deparse;
mod digest;
pub(crate) mod flow_cache;
mod flow_hash;
pub(crate) mod interpreter;
pub mod kernel;
mod lookups;
mod matched;
mod prefetch;
mod rare;
mod run;
mod sampling;
mod scratch;
pub(crate) mod slots;
mod slow;
mod stats;
mod trace;
pub(crate) mod train;
mod tree;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use self::copies::DeferredQueue;
use self::flow_cache::FlowCache;
use self::prefetch::Prefetcher;
use self::sampling::Sampler;
use self::scratch::Scratch;
use self::slots::Slots;
use self::trace::Trace;
use self::train::Trains;
use crate::program::Program;
use crate::queues::EgressQueues;
use crate::tables::{Dataplane, Side, WorkerTallies};
use crate::tiering::Tier;

pub use self::flow_cache::{FlowCacheStats, FlowCaching, MAX_CACHED_FLOWS};
pub use self::prefetch::PREFETCH_DISTANCE;
pub use self::stats::WorkerStats;
pub use self::trace::MAX_TRACE_BYTES;

/// Maximum frame length. Longer frames are dropped and counted in [`WorkerStats::oversize`].
pub const MAX_FRAME: usize = 65_535;
/// Maximum parser states per packet. In BMv2, a parser loop that extracts nothing never ends.
const MAX_PARSER_STATES: u32 = 1024;
/// Maximum times that a packet can be resubmitted, recirculated or cloned. BMv2 has no limit.
pub const MAX_PASSES: u32 = 1024;
/// Maximum packets made from one frame.
pub const MAX_COPIES: usize = 16_384;

/// The packet processor of one thread. It has buffers, counters and a flow cache, but no state of packets.
pub struct Worker {
    program: Arc<Program>,
    tier: Tier,
    slots: Vec<u64>,
    /// Buffer for the deparsed frame: [`MAX_FRAME`] bytes of payload after all headers.
    out: Box<[u8]>,
    scratch: Scratch,
    /// The text of the traced packet, if there is one.
    trace: Trace,
    work: DeferredQueue,
    ahead: Prefetcher,
    cache: FlowCache,
    caching: FlowCaching,
    sampler: Sampler,
    forced: Option<Box<kernel::forced::Forced>>,
    trains: Box<Trains>,
    /// The slots to clear before each packet. Machine code clears the others if it needs them.
    cleared: Range<usize>,
    tallies: WorkerTallies,
    stats: WorkerStats,
    /// See [`crate::internal::sent_priority`].
    pub(crate) sent_priority: Arc<AtomicU8>,
}

/// An `assert` or `assume` failed.
const ASSERT_FAILED: u8 = 1;
/// The packet enters egress after its copies.
const DEFERRED: u8 = 1 << 1;
/// The deparsed frame is parsed again instead of being sent.
const RECIRCULATE: u8 = 1 << 2;
/// The frame has a shared copy in [`DeferredQueue`].
const KEPT: u8 = 1 << 3;
/// Some ports have egress queues.
const QUEUES: u8 = 1 << 4;
/// The packet is traced.
const TRACED: u8 = 1 << 5;

/// A packet during processing.
pub(crate) struct Packet<'a> {
    pub(crate) frame: &'a [u8],
    /// Number of parsed bytes.
    pub(crate) parsed: usize,
    pub(crate) truncate: usize,
    /// BMv2's packet length register: the frame's length, adjusted by headers added and removed.
    pub(crate) length: u64,
    pub(crate) now_us: u64,
    pub(crate) egress_stamped: bool,
    /// Slow-path flags; 0 for an ordinary packet.
    pub(crate) flags: u8,
    pub(crate) states: u32,
    /// Number of times that the packet was cloned, resubmitted or recirculated.
    pub(crate) passes: u32,
    pub(crate) verdict: Verdict,
    pub(crate) port: u16,
    pub(crate) priority: u8,
    pub(crate) ingress_port: u16,
}

/// The result of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Verdict {
    Dropped,
    NoGroup,
    NoQueue,
    AssertFailed,
    Sent,
    /// The packet or its copies are resumed later.
    Deferred,
}

/// A batch of frames, which holds a read lock on the tables; see [`Worker::batch`].
pub struct Batch<'w, 'd> {
    worker: &'w mut Worker,
    dp: &'d Dataplane,
    side: parking_lot::RwLockReadGuard<'d, Side>,
    /// Initial flags of every packet of the batch.
    flags: u8,
}

impl Worker {
    /// A worker for this data plane's program.
    pub fn new(dp: &Dataplane) -> Self {
        let program = Arc::clone(dp.program());
        let headers = program.max_header_bytes();
        let tier = Tier::new(&program);
        let mut slots = vec![0; program.slots.max(1)];
        for (slot, v) in &program.consts {
            slots[usize::from(*slot)] = *v;
        }
        Self {
            ahead: Prefetcher::new(&program),
            cache: FlowCache::new(program.steps.record_words),
            caching: FlowCaching::On,
            sampler: Sampler::new(&program, tier.code(), FlowCaching::On),
            forced: None,
            trains: Trains::new(),
            cleared: cleared_slots(&program, &tier),
            tallies: dp.tallies.for_worker(),
            program,
            tier,
            slots,
            out: vec![0; MAX_FRAME + headers].into_boxed_slice(),
            scratch: Scratch::new(),
            trace: Trace::default(),
            work: DeferredQueue::default(),
            stats: WorkerStats::default(),
            sent_priority: Arc::default(),
        }
    }

    /// Seeds the program's random numbers, to make them reproducible.
    pub fn seed(&mut self, seed: u64) {
        self.scratch.seed(seed);
    }

    /// Enables egress queues for the ports that have any. [`Batch::serve_queues`] runs the queued packets.
    #[must_use]
    pub fn with_queues(mut self, queues: Arc<EgressQueues>) -> Self {
        self.work.queues = Some(queues);
        self
    }

    /// Sets the use of the flow cache, and empties it.
    #[must_use]
    pub fn with_flow_cache(mut self, caching: FlowCaching) -> Self {
        self.cache = FlowCache::new(if caching == FlowCaching::Off { 0 } else { self.program.steps.record_words });
        self.forced = if caching == FlowCaching::Kernel { kernel::forced::Forced::new() } else { None };
        self.caching = caching;
        self.sampler = Sampler::new(&self.program, self.tier.code(), caching);
        self
    }

    /// The state of the flow cache since the current program was loaded.
    pub fn flow_cache_stats(&self) -> FlowCacheStats {
        FlowCacheStats { hot_packets: self.sampler.hits, ..self.cache.stats() }
    }

    /// Counters since the worker was created.
    #[inline]
    pub fn stats(&self) -> WorkerStats {
        let DeferredQueue { cut_off, no_session, copies, .. } = self.work;
        WorkerStats { cut_off, no_session, copies, ..self.stats }
    }

    /// Processes one frame, received on `ingress_port` at `now_us` (on the data plane's clock). `out` gets each frame
    /// to send, with its egress port.
    pub fn process(
        &mut self,
        dp: &Dataplane,
        ingress_port: u16,
        frame: &[u8],
        now_us: u64,
        out: &mut impl FnMut(u16, &[u8]),
    ) {
        self.batch(dp).process(ingress_port, frame, now_us, out);
    }

    /// Locks the tables for several frames, which avoids a lock for each. Writers wait until the batch is dropped
    /// (packets of other workers do not), so limit a batch to some tens of frames.
    pub fn batch<'w, 'd>(&'w mut self, dp: &'d Dataplane) -> Batch<'w, 'd> {
        if !Arc::ptr_eq(&self.program, dp.program()) {
            self.change_program(dp);
        } else if !self.tallies.belongs_to(&dp.tallies) {
            self.tallies = dp.tallies.for_worker();
        }
        if self.tier.is_pending() {
            self.follow_tier();
        }
        let flags = if self.work.queues.as_ref().is_some_and(|q| q.any()) { QUEUES } else { 0 };
        self.sampler.follow(&self.program);
        let side = dp.read();
        self.ahead.begin(&side);
        self.scratch.applied = 0;
        Batch { side, worker: self, dp, flags }
    }

    /// Keeps the counters and the settings, and replaces everything that belongs to the previous program.
    #[cold]
    fn change_program(&mut self, dp: &Dataplane) {
        let next = Self::new(dp).with_flow_cache(self.caching);
        let previous = std::mem::replace(self, next);
        self.stats = previous.stats;
        self.work = previous.work;
        self.sent_priority = previous.sent_priority;
        // Deferred packets remain only after a panic of the caller's `out`. Their slots are the previous program's.
        self.work.queue.clear();
        self.tier.skip_to(self.stats.received);
    }

    /// Changes from the interpreter to machine code, once the program has it.
    #[cold]
    fn follow_tier(&mut self) {
        if self.tier.poll(&self.program, self.stats.received) {
            self.cleared = cleared_slots(&self.program, &self.tier);
            self.sampler = Sampler::new(&self.program, self.tier.code(), self.caching);
        }
    }
}

/// See [`Worker::cleared`].
fn cleared_slots(program: &Program, tier: &Tier) -> Range<usize> {
    tier.code().map_or(0, |native| native.lazy_slots)..program.field_slots
}

impl Batch<'_, '_> {
    /// Prefetches memory for a frame, which must be processed later in the same order. Call it [`PREFETCH_DISTANCE`]
    /// frames in advance, or for as many frames as the batch has. It affects speed only, and is useful with large
    /// tables or many flows.
    #[inline]
    pub fn prefetch(&mut self, frame: &[u8]) {
        self.worker.cache.prefetch(frame);
        self.worker.ahead.prefetch(&self.side, frame);
    }

    /// As [`Worker::process`].
    pub fn process(&mut self, ingress_port: u16, frame: &[u8], now_us: u64, out: &mut impl FnMut(u16, &[u8])) {
        let w = &mut *self.worker;
        w.ahead.next(self.dp, &self.side);
        w.stats.received += 1;
        if frame.len() > MAX_FRAME {
            w.stats.oversize += 1;
            return;
        }
        let done = self.run_received(frame, ingress_port, now_us);
        let w = &mut *self.worker;
        if w.ahead.should_update() {
            // SAFETY: as in `Batch::machine`.
            w.ahead.update_predictions(&self.side, w.scratch.applied, unsafe { Slots::new(&mut w.slots) });
        }
        w.count_and_send(&done, out);
        if done.flags & !QUEUES != 0 || done.verdict == Verdict::Deferred {
            self.finish_first_run(&done, now_us, out);
        }
    }
}

/// The result of a run.
struct RunResult {
    verdict: Verdict,
    flags: u8,
    port: u16,
    priority: u8,
    passes: u32,
    ingress_port: u16,
    /// Range of the deparsed frame in `Worker::out`.
    sent: Range<usize>,
}

impl RunResult {
    /// The result of a packet that sends no frame.
    #[inline]
    fn without_frame(pkt: &Packet<'_>) -> Self {
        Self {
            verdict: pkt.verdict,
            flags: pkt.flags,
            port: pkt.port,
            priority: pkt.priority,
            passes: pkt.passes,
            ingress_port: pkt.ingress_port,
            sent: 0..0,
        }
    }
}

impl Worker {
    /// Counts the result of a packet, and passes its frame to `out`.
    #[inline]
    fn count_and_send(&mut self, done: &RunResult, out: &mut impl FnMut(u16, &[u8])) {
        match done.verdict {
            Verdict::Sent if done.flags & RECIRCULATE != 0 => {}
            Verdict::Sent if done.sent.len() <= MAX_FRAME => {
                self.stats.sent += 1;
                self.sent_priority.store(done.priority, Ordering::Relaxed);
                out(done.port, &self.out[done.sent.clone()]);
            }
            Verdict::Sent => self.stats.oversize += 1,
            Verdict::Dropped => self.stats.dropped += 1,
            Verdict::NoGroup => self.stats.no_group += 1,
            Verdict::NoQueue => self.stats.no_queue += 1,
            Verdict::AssertFailed => self.stats.assert_failed += 1,
            Verdict::Deferred => {}
        }
    }
}

impl<'a> Packet<'a> {
    /// A packet at the start of the parser.
    fn new(frame: &'a [u8], ingress_port: u16, now_us: u64) -> Self {
        Self {
            frame,
            parsed: 0,
            truncate: usize::MAX,
            length: frame.len() as u64,
            now_us,
            egress_stamped: false,
            flags: 0,
            states: 0,
            passes: 0,
            verdict: Verdict::Dropped,
            port: 0,
            priority: 0,
            ingress_port,
        }
    }
}

/// A mask of `w` ones (1..=64).
#[inline]
fn mask(w: u8) -> u64 {
    u64::MAX >> (64 - u32::from(w))
}

/// A mask of `w` ones (1..=128).
#[inline]
fn wide_mask(w: u8) -> u128 {
    u128::MAX >> (128 - u32::from(w))
}
