//! Execution of deferred packets. [`copies`](super::copies) describes why packets are deferred.

use std::sync::Arc;

use super::slots::Slots;
use super::{Batch, MAX_COPIES, MAX_PASSES, Packet, RECIRCULATE, RunResult, TRACED, Verdict, Worker};
use crate::LOG_TARGET;
use crate::layout::Field;
use crate::queue::Dequeued;
use crate::queues::{DeferredPacket, QueuedPacket, Start};

/// Queueing metadata of a packet from an egress queue.
pub(super) struct QueueingMetadata {
    pub priority: u8,
    pub since_us: u64,
    enq_depth: usize,
    deq_depth: usize,
}

impl Batch<'_, '_> {
    /// Finishes the first run of a frame, and runs all packets that it deferred.
    #[inline(never)]
    pub(super) fn finish_first_run(&mut self, first: &RunResult, now_us: u64, out: &mut impl FnMut(u16, &[u8])) {
        if self.flags & TRACED != 0 {
            self.worker.trace_done(first);
        }
        self.worker.finish_run(first);
        self.run_deferred(now_us, out);
    }

    fn run_deferred(&mut self, now_us: u64, out: &mut impl FnMut(u16, &[u8])) {
        let before = self.worker.work.cut_off;
        while let Some(later) = self.worker.work.queue.pop_front() {
            let traced = self.flags & TRACED != 0;
            if traced {
                self.worker.trace_resumed(&later);
            }
            if let Some(later) = self.worker.enqueue_for_egress(later, now_us, traced) {
                self.resume_packet(later, now_us, None, out);
            }
        }
        let work = &mut self.worker.work;
        work.made = 0;
        if before == 0 && work.cut_off > 0 {
            tracing::warn!(
                target: LOG_TARGET,
                "a packet was dropped: it was cloned, resubmitted or recirculated {MAX_PASSES} times, or became \
                 {MAX_COPIES} packets; further drops are only counted"
            );
        }
    }

    /// Resumes a deferred packet.
    fn resume_packet(
        &mut self,
        later: DeferredPacket,
        now_us: u64,
        waited: Option<QueueingMetadata>,
        out: &mut impl FnMut(u16, &[u8]),
    ) {
        let DeferredPacket { start, frame, ingress_port, parsed, truncate, length, passes } = later;
        self.worker.work.frame = Some(Arc::clone(&frame));
        let arrived = Packet::new(&frame, ingress_port, now_us);
        let pkt = Packet { parsed, truncate, length, passes, flags: self.flags, ..arrived };
        let done = self.resume(pkt, start, waited);
        let w = &mut *self.worker;
        if self.flags & TRACED != 0 {
            w.trace_done(&done);
        }
        w.finish_run(&done);
        w.count_and_send(&done, out);
    }

    /// Runs packets that are due in egress queues at `now_ns` (nanoseconds of the packet clock). Frames are passed to
    /// `out`, the text of traced packets to `told`. Only one worker may call this: see
    /// [`EgressQueues`](crate::EgressQueues), which also has the time of the next call.
    pub fn serve_queues(&mut self, now_ns: u64, out: &mut impl FnMut(u16, &[u8]), told: &mut impl FnMut(String)) {
        let Some(queues) = self.worker.work.queues.clone() else { return };
        let now_us = now_ns / 1000;
        queues.serve(now_ns, &mut |port, dequeued| {
            let Dequeued { item: QueuedPacket { program, later, traced }, priority, since, enq_depth, deq_depth } =
                dequeued;
            // The packet's slots are those of a program that has been replaced.
            if !Arc::ptr_eq(&program, &self.worker.program) {
                self.worker.stats.queue_dropped += 1;
                return 0;
            }
            let waited = QueueingMetadata { priority, since_us: since / 1000, enq_depth, deq_depth };
            if traced {
                self.trace_waited(port, &later, &waited, now_us);
                self.flags |= TRACED;
            }
            let mut bytes = 0;
            self.resume_packet(later, now_us, Some(waited), &mut |egress, frame: &[u8]| {
                bytes += if egress == port { frame.len() as u64 } else { 0 };
                out(egress, frame);
            });
            self.run_deferred(now_us, out);
            if traced {
                self.flags &= !TRACED;
                told(self.worker.trace.end());
            }
            bytes
        });
    }
}

impl Worker {
    /// Releases the resources of a run, and recirculates its frame if requested.
    fn finish_run(&mut self, done: &RunResult) {
        self.work.frame = None;
        if let Some(kept) = self.work.kept.take()
            && done.flags & RECIRCULATE != 0
            && done.verdict == Verdict::Sent
        {
            self.work.recirculate(&self.out[done.sent.clone()], done.ingress_port, kept, done.passes);
        }
    }

    /// Queues a packet that enters egress of a port with queues. Returns any other packet.
    fn enqueue_for_egress(&mut self, later: DeferredPacket, now_us: u64, traced: bool) -> Option<DeferredPacket> {
        let (Some(queues), Start::Egress { port, class, slots, .. }) = (&self.work.queues, &later.start) else {
            return Some(later);
        };
        let (port, class) = (*port, u64::from(*class));
        if !queues.has(port) {
            return Some(later);
        }
        let asked = self.program.std.priority.and_then(|f| slots.get(usize::from(f.slot))).map_or(0, |v| *v);
        let priorities = u64::from(self.program.target.priority_queues);
        if class == 0 && asked >= priorities {
            return Some(later);
        }
        // A class of service above the highest priority uses the highest queue.
        let priority = if class == 0 { asked } else { class.min(priorities.saturating_sub(1)) };
        let parked = QueuedPacket { program: Arc::clone(&self.program), later, traced };
        // `priority` is less than `priorities`, which fits a `u8`.
        let taken = queues.push(port, priority as u8, parked, now_us * 1000);
        if taken {
            self.stats.queued += 1;
        } else {
            self.stats.queue_dropped += 1;
        }
        if traced {
            self.trace_queued(port, priority, taken);
        }
        None
    }
}

impl Batch<'_, '_> {
    /// Sets up the slots of a resumed packet, and runs it.
    fn resume(&mut self, mut pkt: Packet<'_>, start: Start, waited: Option<QueueingMetadata>) -> RunResult {
        let w = &mut *self.worker;
        let p = &*w.program;
        match &start {
            Start::Egress { slots, .. } => w.slots.copy_from_slice(slots),
            Start::Again { .. } | Start::Copy { .. } => w.slots[..p.field_slots].fill(0),
        }
        // SAFETY: as in `Batch::machine`.
        let s = unsafe { Slots::new(&mut w.slots) };
        let at = match start {
            Start::Again { instance, kept } => {
                w.stats.again += 1;
                s.set_field(p.std.packet_length, pkt.frame.len() as u64);
                let fields = p.field_lists.get(kept.list).map_or(&[][..], Vec::as_slice);
                fields.iter().flat_map(Field::slots).zip(&kept.words).for_each(|(f, v)| s.set(f, *v));
                s.set_field(p.std.instance_type, instance);
                p.restart
            }
            Start::Copy { session, kept } => {
                // The ingress port is the only metadata of a copy in the parser, as in BMv2.
                s.set_field(p.std.ingress_port, u64::from(pkt.ingress_port));
                if let Some(cloned) = p.asked.cloned {
                    s.set(cloned, 1);
                }
                w.work.cloning = Some((session, kept));
                p.reparse
            }
            Start::Egress { at, port, rid, class, .. } => {
                let std = &p.std;
                if class != 0 {
                    s.set_field(std.priority, u64::from(class));
                } else if s.field(std.priority) >= u64::from(p.target.priority_queues) {
                    pkt.verdict = Verdict::NoQueue;
                    return RunResult::without_frame(&pkt);
                }
                if let Some(rid) = rid {
                    s.set_field(std.egress_rid, u64::from(rid));
                }
                pkt.port = port;
                pkt.priority = s.field(std.priority) as u8;
                s.set_field(std.egress_port, u64::from(port));
                // BMv2 sets the drop port + 1, which wraps to 0 in nine bits.
                s.set_field(std.egress_spec, u64::from(p.target.drop_port) + 1);
                s.set_field(std.packet_length, pkt.length);
                let waited = waited.unwrap_or(QueueingMetadata {
                    // Less than the number of priorities (checked above), or a class of service.
                    priority: (s.field(std.priority) as u8).min(p.target.priority_queues.saturating_sub(1)),
                    since_us: pkt.now_us,
                    enq_depth: 0,
                    deq_depth: 0,
                });
                s.set_field(std.enq_timestamp, waited.since_us);
                s.set_field(std.enq_qdepth, waited.enq_depth as u64);
                s.set_field(std.deq_timedelta, pkt.now_us.saturating_sub(waited.since_us));
                s.set_field(std.deq_qdepth, waited.deq_depth as u64);
                s.set_field(std.qid, u64::from(waited.priority));
                s.set(p.exit_slot, 0);
                at
            }
        };
        self.run_resumed(pkt, at)
    }
}
