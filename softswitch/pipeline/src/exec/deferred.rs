//! The execution of deferred packets: the clones, replicas, and resubmitted or recirculated packets that a run has
//! left in the worker's [queue](super::copies), and the packets that have waited in egress queues.
//!
//! ```text
//!   a frame's first run ─▶ deferred packets ─┬──────────────────────────────────▶ resume ─▶ out
//!                                ▲           └─▶ egress queue ─▶ serve_queues ──▶   │
//!                                └──────────── a resumed packet may defer more ─────┘
//! ```
//! A *run* is one pass of a packet through the program, or through the rest of it. To resume a packet, its *slots* (the
//! 64-bit words that hold its fields) are set up according to its [`Start`], and it runs from the instruction for that.
//! `out` is the caller's function that sends a frame. A *traced* packet has the text of its way written for a user.

use std::sync::Arc;

use super::slots::Slots;
use super::{Batch, MAX_COPIES, MAX_PASSES, Packet, RECIRCULATE, RunResult, TRACED, Verdict, Worker};
use crate::LOG_TARGET;
use crate::program::Program;
use crate::queue::Dequeued;
use crate::queues::{DeferredPacket, EgressStart, QueuedPacket, Start};

/// Queueing metadata of a packet from an egress queue.
pub(super) struct QueueingMetadata {
    /// The priority of the queue.
    pub priority: u8,
    /// The time at which the packet was enqueued.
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
        let cut_off_before = self.worker.deferred.cut_off;
        while let Some(packet) = self.worker.deferred.queue.pop_front() {
            let traced = self.flags & TRACED != 0;
            if traced {
                self.worker.trace_resumed(&packet);
            }
            if let Some(packet) = self.worker.enqueue_for_egress(packet, now_us, traced) {
                self.resume_packet(packet, now_us, None, out);
            }
        }

        let deferred = &mut self.worker.deferred;
        deferred.packets_made = 0;
        // Only the worker's first such drop is logged.
        if cut_off_before == 0 && deferred.cut_off > 0 {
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
        packet: DeferredPacket,
        now_us: u64,
        waited: Option<QueueingMetadata>,
        out: &mut impl FnMut(u16, &[u8]),
    ) {
        let DeferredPacket { start, frame, ingress_port, parsed, truncate, length, passes } = packet;
        // Copies of this packet share its frame.
        self.worker.deferred.frame = Some(Arc::clone(&frame));
        let arrived = Packet::new(&frame, ingress_port, now_us);
        let packet = Packet { parsed, truncate, length, passes, flags: self.flags, ..arrived };
        let result = self.resume(packet, start, waited);

        let worker = &mut *self.worker;
        if self.flags & TRACED != 0 {
            worker.trace_done(&result);
        }
        worker.finish_run(&result);
        worker.count_and_send(&result, out);
    }

    /// Runs packets that are due in egress queues at `now_ns` (nanoseconds of the packet clock). Frames are passed to
    /// `out`, the text of traced packets to `told`. Only one worker may call this: see
    /// [`EgressQueues`](crate::EgressQueues), which also has the time of the next call.
    pub fn serve_queues(&mut self, now_ns: u64, out: &mut impl FnMut(u16, &[u8]), told: &mut impl FnMut(String)) {
        let Some(queues) = self.worker.deferred.queues.clone() else { return };
        let now_us = now_ns / 1000;
        queues.serve(now_ns, &mut |port, dequeued| self.run_dequeued(port, dequeued, now_us, out, told));
    }

    /// Runs a packet from a queue of `port`, and then its copies. Returns the bytes that the packet itself has sent to
    /// that port.
    fn run_dequeued(
        &mut self,
        port: u16,
        dequeued: Dequeued<QueuedPacket>,
        now_us: u64,
        out: &mut impl FnMut(u16, &[u8]),
        on_trace: &mut impl FnMut(String),
    ) -> u64 {
        let Dequeued { item, priority, since, enq_depth, deq_depth } = dequeued;
        let QueuedPacket { program, packet, traced } = item;
        // The packet's slots are those of a program that has been replaced.
        if !Arc::ptr_eq(&program, &self.worker.program) {
            self.worker.stats.queue_dropped += 1;
            return 0;
        }

        let waited = QueueingMetadata { priority, since_us: since / 1000, enq_depth, deq_depth };
        if traced {
            self.trace_waited(port, &packet, &waited, now_us);
            self.flags |= TRACED;
        }

        let mut sent_bytes = 0;
        self.resume_packet(packet, now_us, Some(waited), &mut |egress, frame: &[u8]| {
            if egress == port {
                sent_bytes += frame.len() as u64;
            }
            out(egress, frame);
        });
        self.run_deferred(now_us, out);

        if traced {
            self.flags &= !TRACED;
            on_trace(self.worker.trace.end());
        }
        sent_bytes
    }
}

impl Worker {
    /// Releases the resources of a run, and recirculates its frame if requested.
    fn finish_run(&mut self, result: &RunResult) {
        self.deferred.frame = None;
        if let Some(preserved) = self.deferred.recirculated_fields.take()
            && result.flags & RECIRCULATE != 0
            && result.verdict == Verdict::Sent
        {
            self.deferred.recirculate(&self.out[result.sent.clone()], result.ingress_port, preserved, result.passes);
        }
    }

    /// Queues a packet that enters egress of a port with queues. Returns any other packet.
    fn enqueue_for_egress(&mut self, packet: DeferredPacket, now_us: u64, traced: bool) -> Option<DeferredPacket> {
        let Some(queues) = &self.deferred.queues else { return Some(packet) };
        let Start::Egress(start) = &packet.start else { return Some(packet) };
        let port = start.port;
        if !queues.has(port) {
            return Some(packet);
        }
        // A packet without a queue is dropped and counted when it is resumed.
        let Some(priority) = queue_priority(&self.program, start) else { return Some(packet) };

        let queued = QueuedPacket { program: Arc::clone(&self.program), packet, traced };
        let is_accepted = queues.push(port, priority, queued, now_us * 1000);
        if is_accepted {
            self.stats.queued += 1;
        } else {
            self.stats.queue_dropped += 1;
        }
        if traced {
            self.trace_queued(port, priority, is_accepted);
        }
        None
    }
}

impl Batch<'_, '_> {
    /// Sets up the slots of a resumed packet, and runs it.
    fn resume(&mut self, mut packet: Packet<'_>, start: Start, waited: Option<QueueingMetadata>) -> RunResult {
        let worker = &mut *self.worker;
        let program = &*worker.program;
        match &start {
            Start::Egress(start) => worker.slots.copy_from_slice(&start.slots),
            Start::Restart { .. } | Start::IngressClone(_) => worker.slots[..program.field_slot_count].fill(0),
        }

        // SAFETY: as in `Batch::machine`.
        let slots = unsafe { Slots::new(&mut worker.slots) };
        let first_instruction = match start {
            Start::Restart { instance, preserved } => {
                worker.stats.again += 1;
                slots.set_metadata(program.std_meta.packet_length, packet.frame.len() as u64);
                for (slot, value) in preserved.values(program) {
                    slots.set(slot, value);
                }
                slots.set_metadata(program.std_meta.instance_type, instance);
                program.restart
            }
            Start::IngressClone(request) => {
                // The ingress port is the only metadata of a copy in the parser, as in BMv2.
                slots.set_metadata(program.std_meta.ingress_port, u64::from(packet.ingress_port));
                if let Some(cloned) = program.requests.cloned {
                    slots.set(cloned, 1);
                }
                worker.deferred.cloning = Some(request);
                program.reparse
            }
            Start::Egress(start) => {
                if queue_priority(program, &start).is_none() {
                    packet.verdict = Verdict::NoQueue;
                    return RunResult::without_frame(&packet);
                }
                set_egress_metadata(program, slots, &mut packet, &start);

                // A class of service may be above the highest priority.
                let priority = packet.priority.min(program.target.priority_queues.saturating_sub(1));
                let not_queued = QueueingMetadata { priority, since_us: packet.now_us, enq_depth: 0, deq_depth: 0 };
                set_queueing_metadata(program, slots, &waited.unwrap_or(not_queued), packet.now_us);
                start.at
            }
        };

        self.run_resumed(packet, first_instruction)
    }
}

/// The priority of the queue for a packet that enters egress; `None` if the program has chosen one without a queue.
fn queue_priority(program: &Program, start: &EgressStart) -> Option<u8> {
    let priorities = program.target.priority_queues;
    if start.class != 0 {
        // A class of service above the highest priority uses the highest queue.
        return Some(start.class.min(priorities.saturating_sub(1).into()) as u8);
    }

    let chosen =
        program.std_meta.priority.and_then(|field| start.slots.get(usize::from(field.slot))).map_or(0, |value| *value);
    if chosen < u64::from(priorities) { Some(chosen as u8) } else { None }
}

fn set_egress_metadata(program: &Program, slots: Slots<'_>, packet: &mut Packet<'_>, start: &EgressStart) {
    let std_meta = &program.std_meta;
    if start.class != 0 {
        slots.set_metadata(std_meta.priority, u64::from(start.class));
    }
    if let Some(rid) = start.rid {
        slots.set_metadata(std_meta.egress_rid, u64::from(rid));
    }

    packet.port = start.port;
    packet.priority = slots.metadata(std_meta.priority) as u8;
    slots.set_metadata(std_meta.egress_port, u64::from(start.port));
    // BMv2 sets the drop port + 1, which wraps to 0 in nine bits.
    slots.set_metadata(std_meta.egress_spec, u64::from(program.target.drop_port) + 1);
    slots.set_metadata(std_meta.packet_length, packet.length);
    // An `exit` in ingress does not end egress.
    slots.set(program.exit_slot, 0);
}

fn set_queueing_metadata(program: &Program, slots: Slots<'_>, waited: &QueueingMetadata, now_us: u64) {
    let std_meta = &program.std_meta;
    slots.set_metadata(std_meta.enq_timestamp, waited.since_us);
    slots.set_metadata(std_meta.enq_qdepth, waited.enq_depth as u64);
    slots.set_metadata(std_meta.deq_timedelta, now_us.saturating_sub(waited.since_us));
    slots.set_metadata(std_meta.deq_qdepth, waited.deq_depth as u64);
    slots.set_metadata(std_meta.qid, u64::from(waited.priority));
}
