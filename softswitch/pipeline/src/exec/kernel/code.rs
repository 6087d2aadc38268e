//! The eBPF programs of the [kernel path](super), which forwards the packets of busy flows so that they need not be
//! copied to the switch's threads, the *workers*. A packet passes three programs, on one processor:
//!
//! | program | runs | job |
//! | --- | --- | --- |
//! | [`filter`] | at the port's packet socket | finds the flow's record, and continues in its shape by a tail call |
//! | [`shape`] | there, too | checks the guards, counts, and leaves the new headers in the scratch map |
//! | [`classifier`] | at the interface's tc ingress | writes these headers into the packet, and redirects it |
//!
//! The first two may not change a packet, but their result decides whether the socket, and so a worker, gets it.
//!
//! | term | meaning |
//! | --- | --- |
//! | shape | the code for one path through the P4 program, which many flows share |
//! | record | a map value with one flow's numbers for its shape, and its counts |
//! | guard | a comparison that a packet must satisfy to take the shape's path |
//! | scratch map | a value for each processor, with the state of the current packet |
//! | pending | a flow's packets that are still with the workers, and that the kernel must not overtake |
//! | offloads | work that the kernel or a NIC does later: finishing a checksum, and cutting a packet into segments |
//!
//! The functions here run once and *emit* code. `require` emits a check whose failure leaves the packet to the workers,
//! `when` emits an `if`, and `set_scratch` emits a write to the scratch map. Their operands are nodes of an expression
//! graph: `Scratch(n)`, `Record(n)` and `Port(n)` are words of those map values, `Context` is a field of `__sk_buff`,
//! and `Node::bytes` are bytes of the received frame. See [`Emitter`].

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::fd::RawFd;

use dmux_kernel::bpf::assembler::Register::{self, *};
use dmux_kernel::bpf::assembler::{Instruction, Label, Size};
use dmux_kernel::bpf::uapi::*;

use super::Mode;
use super::emitter::{CONTEXT, Emitter, PORT, RECORD, SCRATCH, byte, word};
use super::frame::*;
use super::graph::Node::{Constant, Context, Port, Record, Scratch};
use super::graph::{Graph, Guard, Id, LENGTH, Node};
use super::maps::{Maps, RECORD_BITS, port, record, scratch, switch};
use super::shape::Shape;
use crate::ops::Cc::{Eq, LeU, LtU, Ne};

/// The result of a socket filter is the number of bytes that the socket gets: all, or none.
const TO_WORKERS: i32 = -1;
const NOT_TO_WORKERS: i32 = 0;
/// The number of a flow's pending packets at which the kernel stops waiting for them. So many fill a socket's ring: the
/// flow is losing packets anyway, and is too fast for its worker ever to catch up.
pub const MAX_PENDING: u64 = 8192;

// TCP flags.
const PSH: u64 = 0x08;
const ACK: u64 = 0x10;
const ECE: u64 = 0x40;
/// The flags that a packet may have if it is still to be segmented. PSH will be only in the last segment, and the
/// others in all.
const ORDINARY_FLAGS: u64 = ACK | ECE | PSH;

/// Nanoseconds that a byte takes at 1 bit/s.
const BYTE_NS: u64 = 8_000_000_000;
/// In the filter: the address of the switch's map value.
const SWITCH: Register = R9;
/// While a packet is sent: the index of the egress interface.
const INTERFACE: Register = R9;

/// A program that stores the kernel's time in the word for the clock's offset. It is run at start-up only, to compute
/// that offset.
pub(super) fn clock(maps: &Maps) -> Vec<Instruction> {
    let mut emitter = Emitter::new(maps, Graph::default());
    emitter.asm.call(Helper::KtimeGetNs);
    emitter.asm.map_value(R1, maps.switch_map, 0);
    emitter.asm.store(Size::U64, word(R1, switch::CLOCK_OFFSET), R0);
    emitter.place(emitter.on_failure);
    emitter.exit(0);
    emitter.asm.finish()
}

/// The filter of a port's sockets. Packets to the `local` addresses are this machine's.
pub(super) fn filter(maps: &Maps, ingress: u16, local: &[Ipv4Addr]) -> Vec<Instruction> {
    let mut emitter = Emitter::new(maps, Graph::default());
    let uncounted = emitter.on_failure;

    // A packet socket also sees the packets that this machine sends.
    let outgoing = Constant(libc::PACKET_OUTGOING.into());
    emitter.when(Context(sk_buff::PKT_TYPE), Eq, outgoing, |emitter| emitter.exit(NOT_TO_WORKERS));

    // If the previous packet is still waiting to be sent, it has not reached the classifier, and is lost.
    emitter.asm.map_value(SWITCH, maps.switch_map, 0);
    emitter.when(Scratch(scratch::INTERFACE), Ne, Constant(0), |emitter| {
        emitter.set_scratch(scratch::INTERFACE, Constant(0));
        emitter.asm.store(Size::U64, word(SWITCH, switch::IS_BYPASSED), 1);
    });

    emitter.require(Context(sk_buff::VLAN_PRESENT), Eq, Constant(0));
    emitter.copy_received(0..IP.end);
    emitter.require(Node::bytes(ETHER_TYPE), Eq, Constant(dmux_wire::ethernet::IPV4.into()));
    emitter.exit_if_local(local);

    // After such a loss, all packets go to the workers.
    emitter.asm.load(Size::U64, R1, word(SWITCH, switch::IS_BYPASSED));
    emitter.asm.jump64(BPF_JNE, R1, 0, uncounted);
    emitter.find_record(ingress);

    // From here on, a packet for the workers counts as pending in its record.
    emitter.on_failure = emitter.asm.label();
    emitter.require_usable_record();

    // A tail call returns only if there is no such program.
    emitter.asm.alu64(BPF_MOV, R1, CONTEXT);
    emitter.asm.map(R2, maps.shapes.descriptor());
    emitter.load(R3, Record(record::SHAPE));
    emitter.asm.call(Helper::TailCall);
    emitter.finish_for_workers(uncounted)
}

/// The program that decides a packet by its record, and tells the classifier how to send it. `registers` has the map of
/// each P4 register that the shape reads.
pub(super) fn shape(maps: &Maps, shape: &Shape, registers: BTreeMap<u16, RawFd>, mode: Mode) -> Vec<Instruction> {
    let mut emitter = Emitter::new(maps, shape.graph.clone());
    emitter.registers = registers;
    emitter.lookup(RECORD, maps.records_map, Scratch(scratch::RECORD));
    let uncounted = std::mem::replace(&mut emitter.on_failure, emitter.asm.label());

    // The filter has copied the headers as far as a UDP header reaches.
    emitter.copy_received(Transport::Udp.end()..shape.received);
    emitter.read_clock(mode);

    // Until it turns out to have several segments, the packet is one frame.
    for number in [scratch::LENGTH, scratch::LONGEST, scratch::BYTES] {
        emitter.set_scratch(number, Context(sk_buff::LEN));
    }
    emitter.set_scratch(scratch::FRAMES, Constant(1));
    emitter.require_all(&shape.guards);

    // The new headers.
    for (index, value) in shape.words.iter().enumerate() {
        emitter.load(R1, *value);
        emitter.asm.network_order(R1, 64);
        emitter.asm.store(Size::U64, word(SCRATCH, scratch::SENT + index), R1);
    }
    emitter.set_scratch(scratch::SENT_LENGTH, Constant(shape.sent as u64));
    emitter.set_scratch(scratch::GROWTH, Constant((shape.sent as u64).wrapping_sub(shape.received as u64)));

    emitter.handle_offloads(shape);
    emitter.require_all(&shape.segment_guards);

    // The egress port must be able to take the packet now.
    emitter.lookup(PORT, maps.ports_map, shape.egress);
    let longest = emitter.graph.binary(BPF_ADD, Scratch(scratch::LONGEST), Scratch(scratch::GROWTH));
    emitter.require(longest, LeU, Port(port::LONGEST));
    emitter.reserve_link();

    emitter.count();
    emitter.set_scratch(scratch::INTERFACE, Port(port::INTERFACE));
    match mode {
        Mode::Live => emitter.exit(NOT_TO_WORKERS),
        Mode::Forced => emitter.send(),
    }
    emitter.finish_for_workers(uncounted)
}

/// The program that rewrites and sends a packet. It does nothing unless a shape has asked for that, and so nothing once
/// the switch's sockets are closed.
pub(super) fn classifier(maps: &Maps) -> Vec<Instruction> {
    let mut emitter = Emitter::new(maps, Graph::default());
    emitter.require(Scratch(scratch::INTERFACE), Ne, Constant(0));
    emitter.send();
    emitter.place(emitter.on_failure);
    emitter.exit(TCX_NEXT);
    emitter.asm.finish()
}

impl Emitter<'_> {
    fn require_all(&mut self, guards: &[Guard]) {
        for guard in guards {
            self.jump_unless(*guard, self.on_failure);
        }
    }

    /// Copies bytes of the packet to the received headers.
    fn copy_received(&mut self, bytes: Range<usize>) {
        if !bytes.is_empty() {
            self.asm.alu64(BPF_MOV, R2, bytes.start as i32);
            self.address(R3, byte(scratch::RECEIVED, bytes.start));
            self.asm.alu64(BPF_MOV, R4, bytes.len() as i32);
            self.call_on_packet(Helper::SkbLoadBytes);
        }
    }

    /// Hides a packet from the workers if it is for this machine's MAC address and one of its IP addresses.
    fn exit_if_local(&mut self, local: &[Ipv4Addr]) {
        let not_local = self.asm.label();
        self.load(R1, Context(sk_buff::PKT_TYPE));
        self.asm.jump32(BPF_JNE, R1, i32::from(libc::PACKET_HOST), not_local);

        self.load(R1, Node::bytes(DESTINATION));
        for address in local {
            let next = self.asm.label();
            self.asm.jump32(BPF_JNE, R1, address.to_bits().cast_signed(), next);
            self.exit(NOT_TO_WORKERS);
            self.place(next);
        }
        self.place(not_local);
    }

    /// Looks up the record of an IPv4 packet, with the checks and the hash of [`Flow::of`].
    fn find_record(&mut self, ingress: u16) {
        self.copy_received(IP.end..Transport::Udp.end());
        self.require(Node::Bits(GROUP_BIT), Eq, Constant(0));
        self.require(Node::bytes(IP.start..IP.start + 1), Eq, Constant(WITHOUT_OPTIONS.into()));
        let fragment = self.graph.with_constant(BPF_AND, Node::bytes(FRAGMENT), FRAGMENT_BITS);
        self.require(fragment, Eq, Constant(0));
        self.when(Node::bytes(PROTOCOL), Ne, Constant(TCP.into()), |emitter| {
            emitter.require(Node::bytes(PROTOCOL), Eq, Constant(dmux_wire::ipv4::UDP.into()));
        });

        let hash = self.graph.with_constant(BPF_XOR, Node::bytes(ADDRESSES), ingress.into());
        let hash = self.graph.with_constant(BPF_MUL, hash, HASH_FACTOR);
        let hash = self.graph.binary(BPF_XOR, hash, Node::bytes(PORTS));
        let hash = self.graph.with_constant(BPF_MUL, hash, HASH_FACTOR);
        let number = self.graph.with_constant(BPF_RSH, hash, (64 - RECORD_BITS).into());
        self.set_scratch(scratch::INGRESS, Constant(ingress.into()));
        self.set_scratch(scratch::RECORD, number);
        self.lookup(RECORD, self.maps.records_map, number);
    }

    /// Continues only if the record is valid and can count more, and the packet would overtake none of its flow.
    fn require_usable_record(&mut self) {
        // An atomic read, because eBPF has no other barrier before the reads of the record.
        self.asm.alu64(BPF_MOV, R1, 0);
        self.asm.atomic(BPF_ADD | BPF_FETCH, word(RECORD, record::STATE), R1);
        self.asm.store(Size::U64, word(SCRATCH, scratch::STATE), R1);
        let state = self.graph.with_constant(BPF_AND, Scratch(scratch::STATE), record::VERSION | record::FULL);
        self.require(state, Eq, Constant(record::VERSION));

        self.when(Record(record::PENDING), Ne, Constant(0), |emitter| {
            emitter.require(Constant(MAX_PENDING), LeU, Record(record::PENDING));
            emitter.asm.store(Size::U64, word(RECORD, record::PENDING), 0);
        });
    }

    /// Stores the time on the switch's clock. A test sets that time as the offset.
    fn read_clock(&mut self, mode: Mode) {
        match mode {
            Mode::Live => self.asm.call(Helper::KtimeGetNs),
            Mode::Forced => self.asm.alu64(BPF_MOV, R0, 0),
        }
        self.asm.map_value(R1, self.maps.switch_map, 0);
        self.asm.load(Size::U64, R1, word(R1, switch::CLOCK_OFFSET));
        self.asm.alu64(BPF_ADD, R0, R1);
        self.asm.store(Size::U64, word(SCRATCH, scratch::NOW_NS), R0);
    }

    /// Leaves the TCP or UDP checksum to the kernel if it may be incomplete. No program can ask that, but such a
    /// checksum is the sum of the pseudo header.
    fn handle_offloads(&mut self, shape: &Shape) {
        let checksum = shape.transport.checksum();
        let length = self.graph.with_constant(BPF_SUB, Node::bytes(TOTAL_LENGTH), IP.len() as u64);
        let complement = self.graph.add(Node::Checksum(vec![(shape.pseudo_header, 0), (length, 0)]));
        let partial = self.graph.with_constant(BPF_XOR, complement, 0xffff);
        let is_partial = Node::Compare(self.graph.guard(partial, Eq, Node::bytes(checksum.clone())));
        let has_offloads = self.graph.binary(BPF_OR, is_partial, Context(sk_buff::GSO_SIZE));

        self.set_scratch(scratch::CHECKSUM_AT, Constant(0));
        let Some(changes) = shape.checksum_changes else {
            // The path does not suit offloads.
            self.require(has_offloads, Eq, Constant(0));
            return;
        };

        self.when(has_offloads, Ne, Constant(0), |emitter| {
            // The checksum stays as it was received, and the classifier has the kernel update it.
            emitter.asm.load(Size::U16, R1, byte(scratch::RECEIVED, checksum.start));
            emitter.asm.store(Size::U16, byte(scratch::SENT, checksum.start), R1);
            emitter.set_scratch(scratch::CHECKSUM_AT, Constant(checksum.start as u64));
            for (number, change) in scratch::CHANGES.into_iter().zip(changes) {
                emitter.set_scratch(number, change);
            }

            match shape.transport {
                Transport::Tcp => {
                    emitter.when(Context(sk_buff::GSO_SIZE), Ne, Constant(0), |emitter| emitter.handle_segments(shape))
                }
                Transport::Udp => emitter.require(Context(sk_buff::GSO_SIZE), Eq, Constant(0)),
            }
        });
    }

    /// Counts the segments of a large TCP packet, and checks the guards for its last one. Afterwards, the received
    /// headers are those of the other segments, which all have the same length and flags.
    fn handle_segments(&mut self, shape: &Shape) {
        let packet_len = self.graph.add(Context(sk_buff::LEN));
        let segment_payload = self.graph.add(Context(sk_buff::GSO_SIZE));
        let stated_len = self.graph.with_constant(BPF_ADD, Node::bytes(TOTAL_LENGTH), IP.start as u64);
        let other_flags = self.graph.with_constant(BPF_AND, Node::bytes(FLAGS), 0xff ^ ORDINARY_FLAGS);
        let tcp_len = self.graph.with_constant(BPF_MUL, Node::Bits(8 * DATA_OFFSET..8 * DATA_OFFSET + 4), 4);
        let headers_len = self.graph.with_constant(BPF_ADD, tcp_len, IP.end as u64);
        let full_segment_len = self.graph.binary(BPF_ADD, headers_len, segment_payload);

        self.require(stated_len, Eq, packet_len);
        self.require(other_flags, Eq, Constant(0));
        self.require(Constant(Transport::Tcp.end() as u64), LeU, headers_len);
        self.require(headers_len, LtU, packet_len);

        // Each segment repeats the headers.
        let payload = self.graph.binary(BPF_SUB, packet_len, headers_len);
        let last_byte = self.graph.with_constant(BPF_SUB, payload, 1);
        let earlier_segments = self.graph.binary(BPF_DIV, last_byte, segment_payload);
        let frames = self.graph.with_constant(BPF_ADD, earlier_segments, 1);
        let repeated_headers = self.graph.binary(BPF_MUL, earlier_segments, headers_len);
        let bytes = self.graph.binary(BPF_ADD, packet_len, repeated_headers);
        self.set_scratch(scratch::FRAMES, frames);
        self.set_scratch(scratch::BYTES, bytes);
        self.set_scratch(scratch::LONGEST, full_segment_len);

        // The last segment has the rest of the payload, and the packet's flags.
        let earlier_payload = self.graph.binary(BPF_MUL, earlier_segments, segment_payload);
        let last_segment_len = self.graph.binary(BPF_SUB, packet_len, earlier_payload);
        self.examine_segment(last_segment_len);
        self.require_all(&shape.segment_guards);

        // The other segments are full, and have no PSH.
        let flags = self.graph.with_constant(BPF_AND, Node::bytes(FLAGS), 0xff ^ PSH);
        self.load(R1, flags);
        self.asm.store(Size::U8, byte(scratch::RECEIVED, FLAGS.start), R1);
        self.examine_segment(full_segment_len);
    }

    /// Gives the received headers the length of a segment.
    fn examine_segment(&mut self, length: Id) {
        self.set_scratch(scratch::LENGTH, length);
        let total = self.graph.with_constant(BPF_SUB, LENGTH, IP.start as u64);
        self.load(R1, total);
        self.asm.network_order(R1, 16);
        self.asm.store(Size::U16, byte(scratch::RECEIVED, TOTAL_LENGTH.start), R1);
        self.forget_results();
    }

    /// Limits the egress port to its rate: the packet reserves its time on the link, in the same words in which the
    /// workers reserve theirs. If the link is busy, the packet is left to the workers, which can queue it.
    fn reserve_link(&mut self) {
        self.require(Port(port::WAITING), Eq, Constant(0));
        self.when(Port(port::RATE), Ne, Constant(0), |emitter| {
            let horizon = emitter.graph.with_constant(BPF_ADD, Scratch(scratch::NOW_NS), port::LEAD);
            emitter.require(Port(port::FREE_AT), LeU, horizon);

            // A link that has been idle is free from now on.
            let is_busy = emitter.asm.label();
            emitter.load(R0, Port(port::FREE_AT));
            emitter.load(R1, Scratch(scratch::NOW_NS));
            emitter.asm.jump64(BPF_JGE, R0, R1, is_busy);
            emitter.asm.atomic(BPF_CMPXCHG, word(PORT, port::FREE_AT), R1);
            emitter.place(is_busy);

            // The packet's time on the link follows from its bytes, with padding and each frame's overhead.
            let bytes = emitter.graph.binary(BPF_ADD, Scratch(scratch::BYTES), Scratch(scratch::GROWTH));
            emitter.set_scratch(scratch::LENGTH, bytes);
            let padded = Constant(port::MIN_FRAME as u64);
            emitter.when(LENGTH, LtU, padded.clone(), |emitter| emitter.set_scratch(scratch::LENGTH, padded));
            let overhead = emitter.graph.with_constant(BPF_MUL, Scratch(scratch::FRAMES), port::FRAME_OVERHEAD as u64);
            let link_bytes = emitter.graph.binary(BPF_ADD, LENGTH, overhead);
            let scaled = emitter.graph.with_constant(BPF_MUL, link_bytes, BYTE_NS);
            let duration = emitter.graph.binary(BPF_DIV, scaled, Port(port::RATE));
            emitter.require(duration, LeU, Constant(port::LEAD));
            emitter.load(R1, duration);
            emitter.asm.atomic(BPF_ADD, word(PORT, port::FREE_AT), R1);
        });
    }

    /// Counts the packet, unless its record has changed meanwhile.
    fn count(&mut self) {
        let frames = self.graph.with_constant(BPF_MUL, Scratch(scratch::FRAMES), record::FRAME);
        let counts = self.graph.binary(BPF_ADD, frames, Scratch(scratch::BYTES));
        let state = self.graph.binary(BPF_ADD, counts, Scratch(scratch::STATE));

        // The exchange succeeds only if the state is still the one that the packet began with.
        self.load(R1, state);
        self.load(R0, Scratch(scratch::STATE));
        self.asm.alu64(BPF_MOV, R2, R0);
        self.asm.atomic(BPF_CMPXCHG, word(RECORD, record::STATE), R1);
        self.asm.jump64(BPF_JNE, R0, R2, self.on_failure);
    }

    /// Rewrites and redirects the packet as the scratch map says. Only a lack of memory makes that fail.
    fn send(&mut self) {
        let outer = std::mem::replace(&mut self.on_failure, self.asm.label());
        self.load(INTERFACE, Scratch(scratch::INTERFACE));
        self.set_scratch(scratch::INTERFACE, Constant(0));

        self.when(Scratch(scratch::GROWTH), Ne, Constant(0), |emitter| {
            emitter.load(R2, Scratch(scratch::GROWTH));
            emitter.asm.alu64(BPF_MOV, R3, BPF_ADJ_ROOM_MAC);
            emitter.asm.alu64(BPF_MOV, R4, 0);
            emitter.call_on_packet(Helper::SkbAdjustRoom);
        });
        self.store_headers();
        self.update_offloaded_checksum(Transport::Tcp, 0);
        // A UDP checksum of 0 would mean that there is none.
        self.update_offloaded_checksum(Transport::Udp, BPF_F_MARK_MANGLED_0);

        self.asm.alu64(BPF_MOV, R1, INTERFACE);
        self.asm.alu64(BPF_MOV, R2, 0);
        self.asm.call(Helper::Redirect);
        self.asm.exit();

        self.place(self.on_failure);
        self.exit(TCX_DROP);
        self.on_failure = outer;
    }

    /// Copies the sent headers to the packet, in two parts: the sum that a NIC has computed begins after the Ethernet
    /// header, so only the later bytes update it.
    fn store_headers(&mut self) {
        // The mask changes nothing, but shows the verifier that the length is from 1 to `MAX_HEADERS`.
        self.load(R4, Scratch(scratch::SENT_LENGTH));
        self.asm.alu64(BPF_SUB, R4, IP.start as i32 + 1);
        self.asm.alu64(BPF_AND, R4, MAX_HEADERS as i32 - 1);
        self.asm.alu64(BPF_ADD, R4, 1);
        self.store_sent(IP.start, BPF_F_RECOMPUTE_CSUM);

        self.asm.alu64(BPF_MOV, R4, IP.start as i32);
        self.store_sent(0, 0);
    }

    /// Has the kernel apply the changes of addresses and ports, if the packet has an offloaded checksum of this
    /// protocol.
    fn update_offloaded_checksum(&mut self, transport: Transport, flags: i32) {
        self.when(Scratch(scratch::CHECKSUM_AT), Eq, Constant(transport.checksum().start as u64), |emitter| {
            // The addresses are in the pseudo header, and the ports are not.
            for (change, place) in scratch::CHANGES.into_iter().zip([BPF_F_PSEUDO_HDR, 0]) {
                emitter.load(R2, Scratch(scratch::CHECKSUM_AT));
                emitter.asm.alu64(BPF_MOV, R3, 0);
                emitter.load(R4, Scratch(change));
                emitter.asm.alu64(BPF_MOV, R5, place | flags);
                emitter.call_on_packet(Helper::L4CsumReplace);
            }
        });
    }

    /// Copies as many bytes of the sent headers to the packet as R4 says.
    fn store_sent(&mut self, from: usize, flags: i32) {
        self.asm.alu64(BPF_MOV, R2, from as i32);
        self.address(R3, byte(scratch::SENT, from));
        self.asm.alu64(BPF_MOV, R5, flags);
        self.call_on_packet(Helper::SkbStoreBytes);
    }

    /// Ends a program with the way to the workers, on which a packet counts as pending in its record. Packets without a
    /// record's address take that way from `uncounted` on.
    fn finish_for_workers(mut self, uncounted: Label) -> Vec<Instruction> {
        self.place(self.on_failure);
        self.asm.alu64(BPF_MOV, R1, 1);
        self.asm.atomic(BPF_ADD, word(RECORD, record::PENDING), R1);
        self.place(uncounted);
        self.exit(TO_WORKERS);
        self.asm.finish()
    }
}
