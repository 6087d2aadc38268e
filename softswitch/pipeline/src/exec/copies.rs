//! Deferred packets: clones, replicas, and resubmitted or recirculated packets.
//!
//! ```text
//!            CloneIngress ─▶ Start::Copy ─▶ parser ─▶ Cloned ─┐
//!  packet ─▶ Resubmit, Recirculate ─▶ Start::Again ─▶ parser … │
//!            Multicast, CloneEgress, ToEgress ─▶ Start::Egress ◀┘ ─▶ (egress queue) ─▶ egress …
//! ```
//! They are processed in order, right after the packet that they come from. So frames leave a port in the order in
//! which BMv2 queues them.

use std::collections::VecDeque;
use std::sync::Arc;

use super::interpreter::Machine;
use super::{ASSERT_FAILED, DEFERRED, KEPT, MAX_COPIES, MAX_PASSES, QUEUES, RECIRCULATE, Verdict};
use crate::layout::{Field, Slot};
use crate::program::instance;
use crate::queues::{DeferredPacket, EgressQueues, PreservedFields, Start};
use crate::replication::{CloneSession, MAX_SESSION, Replica};

/// Deferred packets of the current frame.
#[derive(Default)]
pub(crate) struct DeferredQueue {
    pub queue: VecDeque<DeferredPacket>,
    /// Number of packets made from the frame so far.
    pub made: usize,
    /// A shared copy of the current packet's frame, once a deferred packet refers to it.
    pub frame: Option<Arc<[u8]>>,
    /// The clone session, and preserved fields, of the copy that is being parsed.
    pub cloning: Option<(Arc<CloneSession>, PreservedFields)>,
    /// Preserved fields of a recirculated packet.
    pub kept: Option<PreservedFields>,
    /// This and the next two are counters of [`WorkerStats`](super::WorkerStats).
    pub cut_off: u64,
    pub no_session: u64,
    pub copies: u64,
    /// The egress queues, for ports that have any.
    pub queues: Option<Arc<EgressQueues>>,
}

impl DeferredQueue {
    /// Defers a packet, unless the frame has exceeded its limits.
    fn push(&mut self, later: DeferredPacket) {
        if self.count_packet(later.passes) {
            self.queue.push_back(later);
        }
    }

    /// Recirculates a deparsed frame.
    pub fn recirculate(&mut self, frame: &[u8], ingress_port: u16, kept: PreservedFields, passes: u32) {
        let start = Start::Again { instance: instance::RECIRCULATED, kept };
        let (length, passes) = (frame.len() as u64, passes + 1);
        self.push(DeferredPacket {
            start,
            frame: Arc::from(frame),
            ingress_port,
            parsed: 0,
            truncate: usize::MAX,
            length,
            passes,
        });
    }

    /// Counts a further packet, and checks it against the frame's limits.
    fn count_packet(&mut self, passes: u32) -> bool {
        self.made += 1;
        let may = passes <= MAX_PASSES && self.made <= MAX_COPIES;
        self.cut_off += u64::from(!may);
        may
    }
}

impl Machine<'_, '_> {
    /// The frame with shared ownership, so that it outlives this run.
    fn frame(&mut self) -> Arc<[u8]> {
        self.pkt.flags |= KEPT;
        let frame = self.pkt.frame;
        Arc::clone(self.work.frame.get_or_insert_with(|| Arc::from(frame)))
    }

    /// The values of a field list.
    fn keep(&self, list: usize) -> PreservedFields {
        let fields = self.p.field_lists.get(list).map_or(&[][..], Vec::as_slice);
        PreservedFields { list, words: fields.iter().flat_map(Field::slots).map(|s| self.s.get(s)).collect() }
    }

    /// The clone session that the program has requested, and the values that its copies preserve.
    fn session(&mut self) -> Option<(Arc<CloneSession>, PreservedFields)> {
        let asked = self.p.asked.clone.map_or(0, |s| self.s.get(s));
        let session = self.dp.replication().session(asked as u16 & MAX_SESSION);
        let Some(session) = session.filter(|s| !s.replicas.is_empty()) else {
            self.work.no_session += 1;
            self.trace.line("not cloned: the session has no replicas, or does not exist");
            return None;
        };
        Some((session, self.keep((asked >> 16) as usize)))
    }

    /// Clones the received frame. The packet itself is deferred at `ToEgress`, so that its copies leave first.
    pub(super) fn clone_ingress(&mut self) {
        if self.pkt.flags & ASSERT_FAILED != 0 {
            return;
        }
        let Some((session, kept)) = self.session() else { return };
        self.restart_later(Start::Copy { session, kept });
        self.pkt.flags |= DEFERRED;
    }

    /// Defers the frame, as received, to start again at the parser.
    fn restart_later(&mut self, start: Start) {
        let (frame, ingress_port, passes) = (self.frame(), self.pkt.ingress_port, self.pkt.passes + 1);
        let length = self.pkt.frame.len() as u64;
        self.work.push(DeferredPacket { start, frame, ingress_port, parsed: 0, truncate: usize::MAX, length, passes });
    }

    pub(super) fn resubmit(&mut self) {
        if self.assert_failed() {
            return;
        }
        let list = self.p.asked.resubmit.map_or(0, |s| self.s.get(s));
        let start = Start::Again { instance: instance::RESUBMITTED, kept: self.keep((list as usize).wrapping_sub(1)) };
        self.restart_later(start);
        self.pkt.verdict = Verdict::Deferred;
    }

    pub(super) fn recirculate(&mut self) {
        let list = self.p.asked.recirculate.map_or(0, |s| self.s.get(s));
        self.work.kept = Some(self.keep((list as usize).wrapping_sub(1)));
        // BMv2 recirculates the whole frame, even if it was truncated.
        self.pkt.truncate = usize::MAX;
        self.pkt.flags |= RECIRCULATE;
    }

    pub(super) fn multicast(&mut self, at: u32) {
        if self.assert_failed() {
            return;
        }
        let group = self.dp.replication().group(self.s.field(self.p.std.mcast_grp) as u16);
        let Some(group) = group.filter(|g| !g.is_empty()) else {
            self.pkt.verdict = Verdict::NoGroup;
            return;
        };
        let mut slots = self.s.all().to_vec();
        self.p.asked.slots().for_each(|s| slots[usize::from(s)] = 0);
        // The packet's truncation does not apply to its copies, as in BMv2.
        let copies = self.copies(at, Arc::from(slots), &group, 0, usize::MAX, self.pkt.passes);
        self.work.queue.extend(copies);
        self.pkt.verdict = Verdict::Deferred;
    }

    /// Replicates a parsed copy to the replicas of its clone session.
    pub(super) fn cloned(&mut self, at: u32) {
        let Some((session, kept)) = self.work.cloning.take() else { return };
        let copies = self.clones(at, &session, &kept, instance::INGRESS_CLONE, self.pkt.passes);
        // Before the original packet, which is in the queue already.
        copies.into_iter().rev().for_each(|c| self.work.queue.push_front(c));
        self.pkt.verdict = Verdict::Deferred;
    }

    pub(super) fn clone_egress(&mut self, at: u32) {
        if self.pkt.flags & ASSERT_FAILED != 0 {
            return;
        }
        let Some((session, kept)) = self.session() else { return };
        let copies = self.clones(at, &session, &kept, instance::EGRESS_CLONE, self.pkt.passes + 1);
        self.work.queue.extend(copies);
    }

    /// Copies with the instance type and the preserved fields. All other metadata is 0.
    fn clones(
        &mut self,
        at: u32,
        session: &CloneSession,
        kept: &PreservedFields,
        instance: u64,
        passes: u32,
    ) -> Vec<DeferredPacket> {
        let p = self.p;
        let mut slots = self.s.all().to_vec();
        let mut set = |slot: Slot, v: u64| slots[usize::from(slot)] = v;
        let metadata = p.headers.iter().filter(|h| h.metadata).flat_map(|h| &h.fields);
        metadata.flat_map(Field::slots).for_each(|s| set(s, 0));
        let fields = p.field_lists.get(kept.list).map_or(&[][..], Vec::as_slice);
        fields.iter().flat_map(Field::slots).zip(&kept.words).for_each(|(s, v)| set(s, *v));
        if let Some(f) = &p.std.instance_type {
            set(f.slot, instance);
        }
        p.asked.slots().for_each(|s| slots[usize::from(s)] = 0);
        let max = session.max_bytes.unwrap_or(usize::MAX);
        self.copies(at, Arc::from(slots), &session.replicas, session.class_of_service, max, passes)
    }

    fn copies(
        &mut self,
        at: u32,
        slots: Arc<[u64]>,
        replicas: &[Replica],
        class: u16,
        truncate: usize,
        passes: u32,
    ) -> Vec<DeferredPacket> {
        let frame = self.frame();
        let (ingress_port, parsed, length) = (self.pkt.ingress_port, self.pkt.parsed, self.pkt.length);
        let work = &mut *self.work;
        let made: Vec<DeferredPacket> = replicas
            .iter()
            .filter(|_| work.count_packet(passes))
            .map(|r| DeferredPacket {
                start: Start::Egress { at, slots: Arc::clone(&slots), port: r.port, rid: Some(r.instance), class },
                frame: Arc::clone(&frame),
                ingress_port,
                parsed,
                truncate,
                length,
                passes,
            })
            .collect();
        work.copies += made.len() as u64;
        made
    }

    fn assert_failed(&mut self) -> bool {
        let failed = self.pkt.flags & ASSERT_FAILED != 0;
        if failed {
            self.pkt.verdict = Verdict::AssertFailed;
        }
        failed
    }

    /// Drops a packet instead of letting it enter egress, because its priority has no queue.
    pub(super) fn no_queue(&mut self) {
        let dropped = self.s.field(self.p.std.egress_spec) == u64::from(self.p.target.drop_port);
        if !self.assert_failed() && !dropped {
            self.pkt.verdict = Verdict::NoQueue;
        }
    }

    /// `ToEgress` of a packet with flags. True if it enters egress at once.
    #[inline(never)]
    pub(super) fn enter_egress_slow(&mut self, at: u32) -> bool {
        if self.assert_failed() {
            return false;
        }
        let port = self.s.field(self.p.std.egress_spec);
        if port == u64::from(self.p.target.drop_port) {
            return false;
        }
        let waits = || self.work.queues.as_ref().is_some_and(|q| q.has(port as u16));
        if self.pkt.flags & DEFERRED == 0 && !(self.pkt.flags & QUEUES != 0 && waits()) {
            self.start_egress(port);
            return true;
        }
        let slots = Arc::from(self.s.all());
        let start = Start::Egress { at, slots, port: port as u16, rid: None, class: 0 };
        let (frame, parsed, length) = (self.frame(), self.pkt.parsed, self.pkt.length);
        let (ingress_port, truncate, passes) = (self.pkt.ingress_port, self.pkt.truncate, self.pkt.passes);
        // Not `push`, which counts copies: this is the packet itself.
        self.work.queue.push_back(DeferredPacket { start, frame, ingress_port, parsed, truncate, length, passes });
        self.pkt.verdict = Verdict::Deferred;
        false
    }
}
