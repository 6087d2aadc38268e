//! One run of the program for all segments of a [`Train`]: consecutive TCP segments of one flow, which all have the
//! same length. They differ only in their payloads, identifications, sequence numbers and checksums. The switch calls
//! [`process_train`] before it would process them one by one.
//!
//! The first segment takes its [*hot path*](crate::hot_paths), the machine code for a frequent way through the program.
//! That code does not count the segment, but lists the counters in a [`TrainReport`]. All other segments would get the
//! same result if
//! - no branch, key or index of the path depends on a field that differs between them;
//! - the path changes no register, so that the next segment finds the same state;
//! - the frames that leave are a train again.
//!
//! The machine code checks the second condition. [`variation`] proves the others, once for each path, by watching a
//! *dry run*: the interpreter runs the first segment without any effect. A path that passes is *uniform*.
//!
//! If all holds, the counters count all segments at once. Otherwise nothing has happened, and the caller runs each
//! segment. That is always so with meters, copies, digests and egress queues, which no hot path has.

mod variation;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use dmux_wire::offload::{Train, TrainField};

use self::variation::Variations;
use super::deparse::append_payload;
use super::interpreter::Machine;
use super::{Batch, MAX_FRAME, Packet, Verdict};
use crate::hot_paths::Path;
use crate::tables::Counter;

/// Maximum counts in a report. On a path with more, the segments run one by one.
pub(crate) const MAX_COUNTS: usize = 128;
/// Maximum analyses that a worker keeps. When it has that many, it forgets them all.
const MAX_ANALYSES: usize = 128;

/// The path of a train's first segment, and its counts. Machine code writes it.
pub(crate) struct TrainReport {
    /// Index among the paths of the code.
    pub path: u64,
    /// Number of counts.
    pub len: u64,
    pub counts: [Count; MAX_COUNTS],
}

/// A place where the segments are counted, if `condition` is not 0.
#[derive(Clone, Copy)]
pub(crate) struct Count {
    pub kind: CountKind,
    pub index: u64,
    pub argument: u64,
    pub condition: u64,
}

/// The kind of a [`Count`], which gives its `index` and its `argument` their meaning.
#[derive(Clone, Copy)]
#[repr(u64)]
pub(crate) enum CountKind {
    /// The counter at the address `argument`.
    DirectCounter,
    /// The direct counter and the idle timer of an entry of table `index`. `argument` is the entry's index in the
    /// arrays of these.
    Entry,
    /// The cell `argument` of counter `index`.
    Counter,
    /// The worker's count of hits or misses with this `index`.
    Tally,
}

/// The positions in a train's frames that tell its kind of headers.
#[derive(Clone, Copy, PartialEq, Eq)]
struct HeaderLayout {
    /// The offset of TCP's sequence number.
    sequence_at: Option<usize>,
    payload_at: usize,
}

impl HeaderLayout {
    #[inline]
    fn of(train: &Train<'_>) -> Self {
        Self {
            sequence_at: train.position(TrainField::Sequence).map(|bytes| bytes.start),
            payload_at: train.header_len(),
        }
    }
}

/// Whether a path treats all segments alike, for trains with these headers.
struct Analysis {
    path: Path,
    received: HeaderLayout,
    sent: HeaderLayout,
    is_uniform: bool,
}

/// A worker's state for trains.
pub(crate) struct Trains {
    report: TrainReport,
    analyses: Vec<Analysis>,
}

impl Trains {
    /// The state of a worker that has seen no train. It is boxed, because the report is large.
    pub(super) fn new() -> Box<Self> {
        let unused = Count { kind: CountKind::Tally, index: 0, argument: 0, condition: 0 };
        Box::new(Self { report: TrainReport { path: 0, len: 0, counts: [unused; MAX_COUNTS] }, analyses: Vec::new() })
    }

    /// Whether the path turns all segments of `received` into those of `sent`. The first train of a kind is analysed in
    /// a dry run, and the result is kept.
    fn is_uniform(
        &mut self,
        machine: &mut Machine<'_, '_>,
        path: &Path,
        received: &Train<'_>,
        sent: &Train<'_>,
    ) -> bool {
        let received_layout = HeaderLayout::of(received);
        let sent_layout = HeaderLayout::of(sent);
        for known in &self.analyses {
            if Arc::ptr_eq(&known.path, path) && known.received == received_layout && known.sent == sent_layout {
                return known.is_uniform;
            }
        }

        let mut variations = Variations::new(received, machine.program.slot_count);
        let mut taken = Vec::new();
        let is_followed = machine.dry_run(&mut taken, |op, machine| variations.follow(op, machine));
        // A register has changed since the hot path ran, so the result would be that of another path.
        if !path.starts_with(&taken) {
            return false;
        }
        let has_taken_whole_path = is_followed && *taken == **path;
        let is_uniform = has_taken_whole_path && variations.differ_like_frames_of(sent, machine);

        if self.analyses.len() == MAX_ANALYSES {
            self.analyses.clear();
        }
        self.analyses.push(Analysis {
            path: Arc::clone(path),
            received: received_layout,
            sent: sent_layout,
            is_uniform,
        });
        is_uniform
    }
}

/// Processes all frames of a train, and passes the train that leaves to `out`. False if it has processed none.
pub fn process_train(
    batch: &mut Batch<'_, '_>,
    ingress_port: u16,
    train: &Train<'_>,
    now_us: u64,
    out: &mut dyn FnMut(u16, &Train<'_>),
) -> bool {
    let packet = Packet::new(train.first(), ingress_port, now_us);
    let Some((port, sent)) = batch.run_train(packet, train) else { return false };
    out(port, &sent);
    batch.count_train(train.frames() as u64, train.first().len() as u64, now_us);
    true
}

impl Batch<'_, '_> {
    /// Runs the first segment without any effect. Returns the egress port and the train that leaves; `None` if the
    /// segments must run one by one.
    fn run_train<'a>(&'a mut self, packet: Packet<'_>, train: &Train<'a>) -> Option<(u16, Train<'a>)> {
        // The flags are for traces and egress queues.
        let is_ordinary = self.flags == 0 && packet.frame.len() <= MAX_FRAME;
        if !is_ordinary || variation::has_zero_checksum(train) {
            return None;
        }

        let record = self.worker.cache.begin(packet.frame);
        let (mut machine, parts) = self.machine(packet);
        let code = parts.sampler.code.as_deref()?;
        // The pointer to the report makes the hot path list its effects.
        machine.train = &raw mut parts.trains.report;
        // SAFETY: the code is that of the worker's program, and the record is this packet's.
        let headers = unsafe { machine.run_hot(Some(code), record, parts.out) }?;
        let length = append_payload(&machine.packet, parts.out, headers);
        if machine.packet.verdict != Verdict::Sent || length > MAX_FRAME {
            return None;
        }

        let port = machine.packet.port;
        parts.sent_priority.store(machine.packet.priority, Ordering::Relaxed);
        let sent = train.with_first(&parts.out[..length])?;
        let path = code.paths.get(parts.trains.report.path as usize)?;
        parts.trains.is_uniform(&mut machine, path, train, &sent).then_some((port, sent))
    }

    /// Performs the counts of the train that has just run, for frames of `bytes` each.
    fn count_train(&mut self, frames: u64, bytes: u64, now_us: u64) {
        let worker = &mut *self.worker;
        worker.stats.received += frames;
        worker.stats.sent += frames;
        worker.sampler.hits += frames;

        let report = &worker.trains.report;
        for count in report.counts[..report.len as usize].iter().filter(|count| count.condition != 0) {
            let index = count.index as usize;
            let argument = count.argument as usize;
            match count.kind {
                CountKind::DirectCounter => {
                    // SAFETY: the address is from `Dataplane::counter_address`, and the batch borrows that data plane.
                    let counter = unsafe { &*std::ptr::with_exposed_provenance::<Counter>(argument) };
                    counter.count_many(frames, bytes);
                }
                CountKind::Entry => self.dataplane.count_hits(index, argument as u32, frames, bytes, now_us),
                CountKind::Counter => {
                    if let Some(cell) = self.dataplane.counters[index].get(argument) {
                        cell.count_many(frames, bytes);
                    }
                }
                CountKind::Tally => {
                    worker.tallies.counts().as_flattened()[index].fetch_add(frames, Ordering::Relaxed);
                }
            }
        }
    }
}
