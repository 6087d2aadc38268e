//! Packet processing: each thread has a [`Worker`], which turns a received frame into the frames to send. For a burst
//! of frames the thread takes a [`Batch`], which locks the tables once, and calls [`Batch::process`] for each.
//!
//! ```text
//!   frame ─▶ parser ─▶ verify checksums ─▶ ingress ─▶ egress ─▶ update checksums ─▶ deparser ─▶ out
//! ```
//! A packet runs to completion, unless it is *deferred*: clones, replicas, and resubmitted or recirculated packets run
//! right after the frame that they come from (see [`copies`]), and a packet for a port with egress queues when it is
//! due. Without an egress queue, the queueing metadata is 0.
//!
//! | term | meaning |
//! | --- | --- |
//! | [slots] | the 64-bit words that hold a packet's fields and the program's temporary values |
//! | [run] | one pass of a packet through the program, or through the rest of it |
//! | tier | what runs the program: the [interpreter] at first, and machine code once that is compiled |
//! | hot path | machine code for one way through the program that many packets take; see [`sampling`] |
//! | [flow cache](flow_cache) | the results of each flow's last table lookups, which its next packet reuses |
//! | side | one of the two copies of the tables: packets read one while a control plane writes the other |
//! | [train] | the segments of one large TCP packet, processed in a single run |
//! | [kernel] path | eBPF that forwards the packets of busy flows without a worker |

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
    /// The slots of the current packet.
    slots: Vec<u64>,
    /// Buffer for the deparsed frame: [`MAX_FRAME`] bytes of payload after all headers.
    out: Box<[u8]>,
    scratch: Scratch,
    /// The text of the traced packet, if there is one.
    trace: Trace,
    deferred: DeferredQueue,
    prefetcher: Prefetcher,
    cache: FlowCache,
    caching: FlowCaching,
    /// The code of the hot paths, and the search for further ones.
    sampler: Sampler,
    /// Only in tests: has the kernel path run each frame that it can.
    forced_kernel_path: Option<Box<kernel::forced::ForcedKernelPath>>,
    trains: Box<Trains>,
    /// The slots to clear before each packet. Machine code clears the others if it needs them.
    cleared_slots: Range<usize>,
    /// This worker's counts of each table's hits and misses.
    tallies: WorkerTallies,
    stats: WorkerStats,
    /// See [`crate::internal::sent_priority`].
    pub(crate) sent_priority: Arc<AtomicU8>,
}

// The bits of `Packet::flags`.

/// An `assert` or `assume` failed.
const ASSERT_FAILED: u8 = 1;
/// The packet was cloned in ingress. It is deferred, so that it enters egress after its clones.
const FOLLOWS_CLONES: u8 = 1 << 1;
/// The deparsed frame is parsed again instead of being sent.
const RECIRCULATE: u8 = 1 << 2;
/// The frame has a shared copy in [`DeferredQueue`].
const FRAME_SHARED: u8 = 1 << 3;
/// Some ports have egress queues.
const SWITCH_HAS_QUEUES: u8 = 1 << 4;
/// The packet is traced.
const TRACED: u8 = 1 << 5;

/// A packet during processing.
pub(crate) struct Packet<'a> {
    /// The frame as it was received. It never changes.
    pub(crate) frame: &'a [u8],
    /// Number of parsed bytes.
    pub(crate) parsed: usize,
    /// Maximum length of the sent frame.
    pub(crate) truncate: usize,
    /// BMv2's packet length register: the frame's length, adjusted by headers added and removed.
    pub(crate) length: u64,
    pub(crate) now_us: u64,
    /// Whether the egress timestamp has been written. The clock is read at its first use.
    pub(crate) egress_stamped: bool,
    /// The bits above, from [`ASSERT_FAILED`] to [`TRACED`]. They are 0 for an ordinary packet, which one test tells.
    pub(crate) flags: u8,
    /// Number of parser states entered so far.
    pub(crate) states: u32,
    /// Number of times that the packet was cloned, resubmitted or recirculated.
    pub(crate) passes: u32,
    pub(crate) verdict: Verdict,
    /// The egress port, once the packet has entered egress.
    pub(crate) port: u16,
    pub(crate) priority: u8,
    pub(crate) ingress_port: u16,
}

/// The result of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Verdict {
    /// The program has dropped the packet.
    Dropped,
    /// Its multicast group has no replicas.
    NoGroup,
    /// Its priority has no egress queue.
    NoQueue,
    AssertFailed,
    Sent,
    /// The packet or its copies are resumed later.
    Deferred,
}

/// A batch of frames, which holds a read lock on the tables; see [`Worker::batch`].
pub struct Batch<'w, 'd> {
    worker: &'w mut Worker,
    dataplane: &'d Dataplane,
    side: parking_lot::RwLockReadGuard<'d, Side>,
    /// Initial flags of every packet of the batch.
    flags: u8,
}

impl Worker {
    /// A worker for this data plane's program.
    pub fn new(dataplane: &Dataplane) -> Self {
        let program = Arc::clone(dataplane.program());
        let header_bytes = program.max_header_bytes();
        let tier = Tier::new(&program);

        // Constants are in slots, too, which no instruction writes.
        let mut slots = vec![0; program.slot_count.max(1)];
        for (slot, value) in &program.constants {
            slots[usize::from(*slot)] = *value;
        }

        Self {
            prefetcher: Prefetcher::new(&program),
            cache: FlowCache::new(program.steps.record_words),
            caching: FlowCaching::On,
            sampler: Sampler::new(&program, tier.code(), FlowCaching::On),
            forced_kernel_path: None,
            trains: Trains::new(),
            cleared_slots: slots_to_clear(&program, &tier),
            tallies: dataplane.tallies.for_worker(),
            program,
            tier,
            slots,
            out: vec![0; MAX_FRAME + header_bytes].into_boxed_slice(),
            scratch: Scratch::new(),
            trace: Trace::default(),
            deferred: DeferredQueue::default(),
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
        self.deferred.queues = Some(queues);
        self
    }

    /// Sets the use of the flow cache, and empties it.
    #[must_use]
    pub fn with_flow_cache(mut self, caching: FlowCaching) -> Self {
        let record_words = if caching == FlowCaching::Off { 0 } else { self.program.steps.record_words };
        self.cache = FlowCache::new(record_words);
        self.forced_kernel_path =
            if caching == FlowCaching::Kernel { kernel::forced::ForcedKernelPath::new() } else { None };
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
        let DeferredQueue { cut_off, no_session, copies, .. } = self.deferred;
        WorkerStats { cut_off, no_session, copies, ..self.stats }
    }

    /// Processes one frame, received on `ingress_port` at `now_us` (on the data plane's clock). `out` gets each frame
    /// to send, with its egress port.
    pub fn process(
        &mut self,
        dataplane: &Dataplane,
        ingress_port: u16,
        frame: &[u8],
        now_us: u64,
        out: &mut impl FnMut(u16, &[u8]),
    ) {
        self.batch(dataplane).process(ingress_port, frame, now_us, out);
    }

    /// Locks the tables for several frames, which avoids a lock for each. Writers wait until the batch is dropped
    /// (packets of other workers do not), so limit a batch to some tens of frames.
    pub fn batch<'w, 'd>(&'w mut self, dataplane: &'d Dataplane) -> Batch<'w, 'd> {
        if !Arc::ptr_eq(&self.program, dataplane.program()) {
            self.change_program(dataplane);
        } else if !self.tallies.belongs_to(&dataplane.tallies) {
            self.tallies = dataplane.tallies.for_worker();
        }
        if self.tier.is_pending() {
            self.adopt_machine_code();
        }

        let has_queues = self.deferred.queues.as_ref().is_some_and(|queues| queues.any());
        let flags = if has_queues { SWITCH_HAS_QUEUES } else { 0 };
        self.sampler.refresh_code(&self.program);

        let side = dataplane.read_active_side();
        self.prefetcher.begin(&side);
        self.scratch.applied_tables = 0;
        Batch { side, worker: self, dataplane, flags }
    }

    /// Keeps the counters and the settings, and replaces everything that belongs to the previous program.
    #[cold]
    fn change_program(&mut self, dataplane: &Dataplane) {
        let next = Self::new(dataplane).with_flow_cache(self.caching);
        let previous = std::mem::replace(self, next);
        self.stats = previous.stats;
        self.deferred = previous.deferred;
        self.sent_priority = previous.sent_priority;
        // Deferred packets remain only after a panic of the caller's `out`. Their slots are the previous program's.
        self.deferred.queue.clear();
        self.tier.ignore_packets_up_to(self.stats.received);
    }

    /// Changes from the interpreter to machine code, once the program has it.
    #[cold]
    fn adopt_machine_code(&mut self) {
        if self.tier.poll(&self.program, self.stats.received) {
            self.cleared_slots = slots_to_clear(&self.program, &self.tier);
            self.sampler = Sampler::new(&self.program, self.tier.code(), self.caching);
        }
    }
}

/// The slots that must be cleared before each packet. All fields start as 0, but machine code sees to that itself for
/// the first `lazy_slot_count` slots.
fn slots_to_clear(program: &Program, tier: &Tier) -> Range<usize> {
    tier.code().map_or(0, |native| native.lazy_slot_count)..program.field_slot_count
}

impl Batch<'_, '_> {
    /// Prefetches memory for a frame, which must be processed later in the same order. Call it [`PREFETCH_DISTANCE`]
    /// frames in advance, or for as many frames as the batch has. It affects speed only, and is useful with large
    /// tables or many flows.
    #[inline]
    pub fn prefetch(&mut self, frame: &[u8]) {
        self.worker.cache.prefetch(frame);
        self.worker.prefetcher.prefetch(&self.side, frame);
    }

    /// As [`Worker::process`].
    pub fn process(&mut self, ingress_port: u16, frame: &[u8], now_us: u64, out: &mut impl FnMut(u16, &[u8])) {
        let worker = &mut *self.worker;
        worker.prefetcher.advance(self.dataplane, &self.side);
        worker.stats.received += 1;
        if frame.len() > MAX_FRAME {
            worker.stats.oversize += 1;
            return;
        }

        let result = self.run_received(frame, ingress_port, now_us);
        let worker = &mut *self.worker;
        if worker.prefetcher.should_update() {
            // SAFETY: as in `Batch::machine`.
            let slots = unsafe { Slots::new(&mut worker.slots) };
            worker.prefetcher.update_predictions(&self.side, worker.scratch.applied_tables, slots);
        }
        worker.count_and_send(&result, out);

        // A trace, a recirculation and deferred packets are rare, so they are handled out of line.
        let has_more_work = result.flags & !SWITCH_HAS_QUEUES != 0 || result.verdict == Verdict::Deferred;
        if has_more_work {
            self.finish_first_run(&result, now_us, out);
        }
    }
}

/// What remains of a [`Packet`] after its run.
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
    fn without_frame(packet: &Packet<'_>) -> Self {
        Self {
            verdict: packet.verdict,
            flags: packet.flags,
            port: packet.port,
            priority: packet.priority,
            passes: packet.passes,
            ingress_port: packet.ingress_port,
            sent: 0..0,
        }
    }
}

impl Worker {
    /// Counts the result of a packet, and passes its frame to `out`.
    #[inline]
    fn count_and_send(&mut self, result: &RunResult, out: &mut impl FnMut(u16, &[u8])) {
        match result.verdict {
            Verdict::Sent if result.flags & RECIRCULATE != 0 => {}
            Verdict::Sent if result.sent.len() <= MAX_FRAME => {
                self.stats.sent += 1;
                self.sent_priority.store(result.priority, Ordering::Relaxed);
                out(result.port, &self.out[result.sent.clone()]);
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

/// A mask of `width` ones (1..=64).
#[inline]
fn mask(width: u8) -> u64 {
    u64::MAX >> (64 - u32::from(width))
}

/// A mask of `width` ones (1..=128).
#[inline]
fn wide_mask(width: u8) -> u128 {
    u128::MAX >> (128 - u32::from(width))
}
