//! The instructions that make *deferred* packets, which run after the current one: clones, replicas of multicast
//! groups, and resubmitted or recirculated packets. They only fill the worker's [`DeferredQueue`], and
//! [`deferred`](super::deferred) runs its packets. These are methods of [`Machine`], the state of one packet's run.
//!
//! | instruction | the deferred packet starts |
//! | --- | --- |
//! | `Resubmit`, `Recirculate` | at the parser ([`Start::Restart`]) |
//! | `CloneIngress` | at the parser ([`Start::IngressClone`]), and gets as far as `Cloned` |
//! | `Cloned`, `CloneEgress`, `Multicast` | in egress ([`Start::Egress`]), once for each replica |
//! | `ToEgress`, after a clone or for a port with queues | in egress, as the packet itself |
//!
//! A clone from ingress takes two steps, because it is a copy of the frame as it was received: that is parsed once
//! more, and `Cloned`, at the end of the parser, makes the replicas. Deferred packets are processed in order, so frames
//! leave a port in the order in which BMv2, P4's reference switch, queues them.
//!
//! A packet's fields are in its *slots*, an array of 64-bit words. The program passes the arguments of these
//! instructions in some of them, the *request slots* (`Program::requests`). One argument is a *field list*, which names
//! the fields that the new packet keeps. `passes` counts how often a packet was cloned or restarted, so that a loop
//! ends.

use std::collections::VecDeque;
use std::sync::Arc;

use super::interpreter::Machine;
use super::{
    ASSERT_FAILED, FOLLOWS_CLONES, FRAME_SHARED, MAX_COPIES, MAX_PASSES, RECIRCULATE, SWITCH_HAS_QUEUES, Verdict,
};
use crate::layout::{Field, Slot};
use crate::program::instance;
use crate::queues::{CloneRequest, DeferredPacket, EgressQueues, EgressStart, PreservedFields, Start};
use crate::replication::{MAX_SESSION, Replica};

/// The position of the field list's index in a request for a clone. The session is in the lowest bits.
const FIELD_LIST_SHIFT: u32 = 16;

/// Deferred packets of the current frame.
#[derive(Default)]
pub(crate) struct DeferredQueue {
    pub queue: VecDeque<DeferredPacket>,
    /// Number of packets made from the frame so far.
    pub packets_made: usize,
    /// A shared copy of the current packet's frame, once a deferred packet refers to it.
    pub frame: Option<Arc<[u8]>>,
    /// The request behind the copy that is being parsed.
    pub cloning: Option<CloneRequest>,
    /// The fields that the current packet preserves, if it is to be recirculated.
    pub recirculated_fields: Option<PreservedFields>,
    /// Packets dropped because of [`MAX_PASSES`] or [`MAX_COPIES`]. This and the next two are counters of
    /// [`WorkerStats`](super::WorkerStats).
    pub cut_off: u64,
    pub no_session: u64,
    pub copies: u64,
    /// The egress queues, for ports that have any.
    pub queues: Option<Arc<EgressQueues>>,
}

impl DeferredQueue {
    /// Recirculates the deparsed frame of a packet that has made this many `passes`.
    pub fn recirculate(&mut self, frame: &[u8], ingress_port: u16, preserved: PreservedFields, passes: u32) {
        let start = Start::Restart { instance: instance::RECIRCULATED, preserved };
        self.parse_again(start, Arc::from(frame), ingress_port, passes + 1);
    }

    /// Defers a frame to start at the parser, unless that exceeds the limits.
    fn parse_again(&mut self, start: Start, frame: Arc<[u8]>, ingress_port: u16, passes: u32) {
        if self.admit_packet(passes) {
            let length = frame.len() as u64;
            let packet = DeferredPacket { start, frame, ingress_port, parsed: 0, truncate: usize::MAX, length, passes };
            self.queue.push_back(packet);
        }
    }

    /// Counts a further packet, and returns whether the limits of the received frame allow it.
    fn admit_packet(&mut self, passes: u32) -> bool {
        self.packets_made += 1;
        let is_allowed = passes <= MAX_PASSES && self.packets_made <= MAX_COPIES;
        if !is_allowed {
            self.cut_off += 1;
        }
        is_allowed
    }
}

/// What all replicas of a packet have in common.
struct Template {
    /// The instruction at which they continue.
    at: u32,
    slots: Vec<u64>,
    /// The class of service, or 0.
    class: u16,
    /// Maximum length of the sent frames.
    truncate: usize,
    passes: u32,
}

/// A parameter `at` is the instruction at which the deferred packets continue.
impl Machine<'_, '_> {
    /// Clones the received frame. The packet itself is deferred at `ToEgress`, so that its copies leave first.
    pub(super) fn clone_ingress(&mut self) {
        if self.packet.flags & ASSERT_FAILED != 0 {
            return;
        }
        let Some(request) = self.clone_request() else { return };
        self.restart_later(Start::IngressClone(request));
        self.packet.flags |= FOLLOWS_CLONES;
    }

    /// Replicates a copy of [`clone_ingress`](Self::clone_ingress), which has just been parsed.
    pub(super) fn replicate_parsed_clone(&mut self, at: u32) {
        let Some(request) = self.deferred.cloning.take() else { return };
        let copies = self.clones(at, &request, instance::INGRESS_CLONE, self.packet.passes);
        // They go before the original packet, which is in the queue already.
        for copy in copies.into_iter().rev() {
            self.deferred.queue.push_front(copy);
        }
        self.packet.verdict = Verdict::Deferred;
    }

    /// Clones the packet as it is at the end of egress. The packet itself continues.
    pub(super) fn clone_egress(&mut self, at: u32) {
        if self.packet.flags & ASSERT_FAILED != 0 {
            return;
        }
        let Some(request) = self.clone_request() else { return };
        let copies = self.clones(at, &request, instance::EGRESS_CLONE, self.packet.passes + 1);
        self.deferred.queue.extend(copies);
    }

    /// Ends this run, and has the frame parsed again as it was received.
    pub(super) fn resubmit(&mut self) {
        if self.drop_after_failed_assert() {
            return;
        }
        let preserved = self.requested_fields(self.program.requests.resubmit);
        self.restart_later(Start::Restart { instance: instance::RESUBMITTED, preserved });
        self.packet.verdict = Verdict::Deferred;
    }

    /// Has the frame parsed again after the deparser, instead of being sent.
    pub(super) fn recirculate(&mut self) {
        self.deferred.recirculated_fields = Some(self.requested_fields(self.program.requests.recirculate));
        // BMv2 recirculates the whole frame, even if it was truncated.
        self.packet.truncate = usize::MAX;
        self.packet.flags |= RECIRCULATE;
    }

    /// Ends this run, and defers a copy for each replica of the packet's multicast group.
    pub(super) fn multicast(&mut self, at: u32) {
        if self.drop_after_failed_assert() {
            return;
        }
        let group = self.dataplane.replication().group(self.slots.metadata(self.program.std_meta.mcast_grp) as u16);
        let Some(replicas) = group.filter(|replicas| !replicas.is_empty()) else {
            self.packet.verdict = Verdict::NoGroup;
            return;
        };

        // The packet's truncation does not apply to its copies, as in BMv2.
        let slots = self.slots.all().to_vec();
        let template = Template { at, slots, class: 0, truncate: usize::MAX, passes: self.packet.passes };
        let copies = self.replicate(template, &replicas);
        self.deferred.queue.extend(copies);
        self.packet.verdict = Verdict::Deferred;
    }

    /// Drops a packet instead of letting it enter egress, because its priority has no queue.
    pub(super) fn drop_for_missing_queue(&mut self) {
        if self.drop_after_failed_assert() {
            return;
        }
        let is_dropped_by_program =
            self.slots.metadata(self.program.std_meta.egress_spec) == u64::from(self.program.target.drop_port);
        if !is_dropped_by_program {
            self.packet.verdict = Verdict::NoQueue;
        }
    }

    /// `ToEgress` of a packet with flags. True if it enters egress at once.
    #[inline(never)]
    pub(super) fn enter_egress_with_flags(&mut self, at: u32) -> bool {
        if self.drop_after_failed_assert() {
            return false;
        }
        let port = self.slots.metadata(self.program.std_meta.egress_spec);
        if port == u64::from(self.program.target.drop_port) {
            return false;
        }

        let must_wait = self.packet.flags & FOLLOWS_CLONES != 0 || self.has_egress_queues(port as u16);
        if !must_wait {
            self.start_egress(port);
            return true;
        }

        // This is the packet itself, so it does not count towards the limit of copies.
        let start = EgressStart { at, slots: Arc::from(self.slots.all()), port: port as u16, rid: None, class: 0 };
        let frame = self.shared_frame();
        let packet = self.egress_packet(start, frame, self.packet.truncate, self.packet.passes);
        self.deferred.queue.push_back(packet);
        self.packet.verdict = Verdict::Deferred;
        false
    }

    fn has_egress_queues(&self, port: u16) -> bool {
        self.packet.flags & SWITCH_HAS_QUEUES != 0
            && self.deferred.queues.as_ref().is_some_and(|queues| queues.has(port))
    }

    /// Gives the packet its verdict if an `assert` has failed, and returns whether one has.
    fn drop_after_failed_assert(&mut self) -> bool {
        let has_failed = self.packet.flags & ASSERT_FAILED != 0;
        if has_failed {
            self.packet.verdict = Verdict::AssertFailed;
        }
        has_failed
    }

    /// The frame with shared ownership, so that it outlives this run.
    fn shared_frame(&mut self) -> Arc<[u8]> {
        self.packet.flags |= FRAME_SHARED;
        let frame = self.packet.frame;
        Arc::clone(self.deferred.frame.get_or_insert_with(|| Arc::from(frame)))
    }

    /// The values of the field list whose index, plus 1, is in a request slot.
    fn requested_fields(&self, request_slot: Option<Slot>) -> PreservedFields {
        let request = request_slot.map_or(0, |slot| self.slots.get(slot));
        PreservedFields::new(self.program, (request as usize).wrapping_sub(1), self.slots.all())
    }

    /// The program's request for a clone; `None` if its session has no replicas, which is counted.
    fn clone_request(&mut self) -> Option<CloneRequest> {
        let request = self.program.requests.clone.map_or(0, |slot| self.slots.get(slot));
        let session = self.dataplane.replication().session(request as u16 & MAX_SESSION);
        let Some(session) = session.filter(|session| !session.replicas.is_empty()) else {
            self.deferred.no_session += 1;
            self.trace.line("not cloned: the session has no replicas, or does not exist");
            return None;
        };

        let field_list = (request >> FIELD_LIST_SHIFT) as usize;
        Some(CloneRequest { session, preserved: PreservedFields::new(self.program, field_list, self.slots.all()) })
    }

    /// Defers the frame, as received, to start again at the parser.
    fn restart_later(&mut self, start: Start) {
        let frame = self.shared_frame();
        self.deferred.parse_again(start, frame, self.packet.ingress_port, self.packet.passes + 1);
    }

    /// The copies for a clone session. Their metadata is 0, except for the instance type and the preserved fields.
    fn clones(&mut self, at: u32, request: &CloneRequest, instance_type: u64, passes: u32) -> Vec<DeferredPacket> {
        let program = self.program;
        let mut slots = self.slots.all().to_vec();
        let metadata = program.headers.iter().filter(|header| header.metadata).flat_map(|header| &header.fields);
        for slot in metadata.flat_map(Field::slots) {
            slots[usize::from(slot)] = 0;
        }
        for (slot, value) in request.preserved.values(program) {
            slots[usize::from(slot)] = value;
        }
        if let Some(field) = &program.std_meta.instance_type {
            slots[usize::from(field.slot)] = instance_type;
        }

        let session = &request.session;
        let truncate = session.max_bytes.unwrap_or(usize::MAX);
        self.replicate(Template { at, slots, class: session.class_of_service, truncate, passes }, &session.replicas)
    }

    /// A packet for each replica, as far as the limits allow.
    fn replicate(&mut self, template: Template, replicas: &[Replica]) -> Vec<DeferredPacket> {
        let Template { at, mut slots, class, truncate, passes } = template;
        // The copies do not repeat the packet's requests.
        for slot in self.program.requests.slots() {
            slots[usize::from(slot)] = 0;
        }
        let slots: Arc<[u64]> = Arc::from(slots);
        let frame = self.shared_frame();

        let mut copies = Vec::new();
        for replica in replicas {
            if self.deferred.admit_packet(passes) {
                let start = EgressStart {
                    at,
                    slots: Arc::clone(&slots),
                    port: replica.port,
                    rid: Some(replica.instance),
                    class,
                };
                copies.push(self.egress_packet(start, Arc::clone(&frame), truncate, passes));
            }
        }
        self.deferred.copies += copies.len() as u64;
        copies
    }

    /// The current packet, or a copy of it, to be resumed in egress.
    #[inline]
    fn egress_packet(&self, start: EgressStart, frame: Arc<[u8]>, truncate: usize, passes: u32) -> DeferredPacket {
        DeferredPacket {
            start: Start::Egress(start),
            frame,
            ingress_port: self.packet.ingress_port,
            parsed: self.packet.parsed,
            truncate,
            length: self.packet.length,
            passes,
        }
    }
}
