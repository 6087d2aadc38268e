//! One run for all segments of a [`Train`].
//!
//! The first segment takes its [hot path](crate::hot_paths), which lists the effects instead of performing them. All
//! other segments get the same result if
//! - no branch, key or index of the path depends on a field that differs between them ([`variation`]);
//! - it changes no register, so that the next one finds the same state;
//! - the frames that leave are a train again.
//!
//! Then the counters count all segments at once. Otherwise nothing has happened, and the caller runs each segment. So
//! it does with meters, copies, digests and egress queues, which no hot path has.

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

/// Maximum counts of a path that passes trains.
pub(crate) const MAX_COUNTS: usize = 128;
/// Maximum analyses that a worker keeps. All are forgotten then.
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

#[derive(Clone, Copy)]
#[repr(u64)]
pub(crate) enum CountKind {
    /// The counter at the address `argument`.
    DirectCounter,
    /// The entry of table `index` with the cell `argument`.
    Entry,
    /// The cell `argument` of counter `index`.
    Counter,
    /// The worker's count of hits or misses with this `index`.
    Tally,
}

/// Whether a path treats all segments alike, for trains with these headers.
struct Analysis {
    path: Path,
    /// Offsets of the sequence number and of the payload, as received and as sent.
    offsets: [(Option<usize>, usize); 2],
    is_uniform: bool,
}

/// A worker's state for trains.
pub(crate) struct Trains {
    report: TrainReport,
    analyses: Vec<Analysis>,
}

impl Trains {
    pub(super) fn new() -> Box<Self> {
        let unused = Count { kind: CountKind::Tally, index: 0, argument: 0, condition: 0 };
        Box::new(Self { report: TrainReport { path: 0, len: 0, counts: [unused; MAX_COUNTS] }, analyses: Vec::new() })
    }

    /// Whether the path makes `sent` of all segments of `received`. The first train of a kind is analysed.
    fn is_uniform(&mut self, m: &mut Machine<'_, '_>, path: &Path, received: &Train<'_>, sent: &Train<'_>) -> bool {
        let offsets =
            [received, sent].map(|train| (train.position(TrainField::Sequence).map(|at| at.start), train.header_len()));
        let known = self.analyses.iter().find(|known| Arc::ptr_eq(&known.path, path) && known.offsets == offsets);
        if let Some(known) = known {
            return known.is_uniform;
        }
        let mut variations = Variations::new(received, m.p.slots);
        let mut taken = Vec::new();
        let is_followed = m.dry_run(&mut taken, |op, m| variations.follow(op, m).is_some());
        // A register has changed since the hot path ran, so the result would be that of another path.
        if !path.starts_with(&taken) {
            return false;
        }
        let is_uniform = is_followed && *taken == **path && variations.are_those_of(sent, m);
        if self.analyses.len() == MAX_ANALYSES {
            self.analyses.clear();
        }
        self.analyses.push(Analysis { path: Arc::clone(path), offsets, is_uniform });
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
    /// The egress port and the train that leaves, without any effect.
    fn run_train<'a>(&'a mut self, packet: Packet<'_>, train: &Train<'a>) -> Option<(u16, Train<'a>)> {
        let is_ordinary = self.flags == 0 && packet.frame.len() <= MAX_FRAME;
        if !is_ordinary || variation::has_zero_checksum(train) {
            return None;
        }
        let record = self.worker.cache.begin(packet.frame);
        let (mut m, parts) = self.machine(packet);
        let code = parts.sampler.code.as_deref()?;
        m.train = &raw mut parts.trains.report;
        // SAFETY: the code is that of the worker's program, and the record is this packet's.
        let headers = unsafe { m.run_hot(Some(code), record, parts.out) }?;
        let length = append_payload(&m.pkt, parts.out, headers);
        if m.pkt.verdict != Verdict::Sent || length > MAX_FRAME {
            return None;
        }
        let port = m.pkt.port;
        parts.sent_priority.store(m.pkt.priority, Ordering::Relaxed);
        let sent = train.with_first(&parts.out[..length])?;
        let path = code.paths.get(parts.trains.report.path as usize)?;
        parts.trains.is_uniform(&mut m, path, train, &sent).then_some((port, sent))
    }

    /// Performs the counts of the train that has just run, for frames of `bytes` each.
    fn count_train(&mut self, frames: u64, bytes: u64, now_us: u64) {
        let w = &mut *self.worker;
        w.stats.received += frames;
        w.stats.sent += frames;
        w.sampler.hits += frames;
        let report = &w.trains.report;
        for count in report.counts[..report.len as usize].iter().filter(|count| count.condition != 0) {
            let index = count.index as usize;
            let argument = count.argument as usize;
            match count.kind {
                CountKind::DirectCounter => {
                    // SAFETY: the address is from `Dataplane::counter_address`, and the batch borrows that data plane.
                    let counter = unsafe { &*std::ptr::with_exposed_provenance::<Counter>(argument) };
                    counter.count_many(frames, bytes);
                }
                CountKind::Entry => self.dp.count_hits(index, argument as u32, frames, bytes, now_us),
                CountKind::Counter => {
                    if let Some(cell) = self.dp.counters[index].get(argument) {
                        cell.count_many(frames, bytes);
                    }
                }
                CountKind::Tally => _ = w.tallies.counts().as_flattened()[index].fetch_add(frames, Ordering::Relaxed),
            }
        }
    }
}
