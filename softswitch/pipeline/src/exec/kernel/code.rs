//! The three kinds of eBPF programs: a port's socket filter, the shapes that it continues in, and the classifier.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::fd::RawFd;

use dmux_kernel::bpf::assembler::Register::*;
use dmux_kernel::bpf::assembler::{Instruction, Size};
use dmux_kernel::bpf::uapi::*;

use super::Mode;
use super::emitter::{CONTEXT, Emitter, PORT, RECORD, SCRATCH, byte, word};
use super::frame::*;
use super::graph::Node::{Constant, Context, Port, Record, Scratch};
use super::graph::{Graph, Guard, LENGTH, Node};
use super::maps::{Maps, RECORD_BITS, port, record, scratch, switch};
use super::shape::Shape;
use crate::ops::Cc::{Eq, LeU, LtU, Ne};

/// Results of a socket filter.
const TO_WORKERS: i32 = -1;
const NOT_TO_WORKERS: i32 = 0;
/// Pending packets of a flow from which the kernel overtakes them. They fill a ring, so the flow is losing some, and is
/// too fast for its worker ever to catch up.
pub const MAX_PENDING: u64 = 8192;
/// TCP flags: PSH is only in the last segment, ACK and ECE are in all.
const PSH: u64 = 0x08;
const ORDINARY_FLAGS: u64 = 0x50 | PSH;

/// A program that stores the kernel's time as the clock's offset.
pub(super) fn clock(maps: &Maps) -> Vec<Instruction> {
    let mut e = Emitter::new(maps, Graph::default());
    e.a.call(Helper::KtimeGetNs);
    e.a.map_value(R1, maps.switch_map, 0);
    e.a.store(Size::U64, word(R1, switch::CLOCK_OFFSET), R0);
    e.place(e.otherwise);
    e.exit(0);
    e.a.finish()
}

/// The filter of a port's sockets. Packets to the `local` addresses are this machine's.
pub(super) fn filter(maps: &Maps, ingress: u16, local: &[Ipv4Addr]) -> Vec<Instruction> {
    let mut e = Emitter::new(maps, Graph::default());
    let uncounted = e.otherwise;
    e.when(Context(sk_buff::PKT_TYPE), Eq, Constant(libc::PACKET_OUTGOING.into()), |e| e.exit(NOT_TO_WORKERS));
    e.a.map_value(R9, maps.switch_map, 0);
    e.when(Scratch(scratch::INTERFACE), Ne, Constant(0), |e| {
        e.set(scratch::INTERFACE, Constant(0));
        e.a.store(Size::U64, word(R9, switch::IS_BYPASSED), 1);
    });

    e.require(Context(sk_buff::VLAN_PRESENT), Eq, Constant(0));
    e.read(0..IP.end);
    e.require(Node::bytes(ETHER_TYPE), Eq, Constant(dmux_wire::ethernet::IPV4.into()));
    let foreign = e.a.label();
    e.load(R1, Context(sk_buff::PKT_TYPE));
    e.a.jump32(BPF_JNE, R1, i32::from(libc::PACKET_HOST), foreign);
    e.load(R1, Node::bytes(DESTINATION));
    for address in local {
        let next = e.a.label();
        e.a.jump32(BPF_JNE, R1, address.to_bits().cast_signed(), next);
        e.exit(NOT_TO_WORKERS);
        e.place(next);
    }
    e.place(foreign);

    e.a.load(Size::U64, R1, word(R9, switch::IS_BYPASSED));
    e.a.jump64(BPF_JNE, R1, 0, uncounted);
    e.find_record(ingress);

    e.otherwise = e.a.label();
    // An atomic read, because eBPF has no other barrier before the reads of the record.
    e.a.alu64(BPF_MOV, R1, 0);
    e.a.atomic(BPF_ADD | BPF_FETCH, word(RECORD, record::STATE), R1);
    e.a.store(Size::U64, word(SCRATCH, scratch::STATE), R1);
    let state = e.g.with(BPF_AND, Scratch(scratch::STATE), record::VERSION | record::FULL);
    e.require(state, Eq, Constant(record::VERSION));
    e.when(Record(record::PENDING), Ne, Constant(0), |e| {
        e.require(Constant(MAX_PENDING), LeU, Record(record::PENDING));
        e.a.store(Size::U64, word(RECORD, record::PENDING), 0);
    });
    e.a.alu64(BPF_MOV, R1, CONTEXT);
    e.a.map(R2, maps.shapes.descriptor());
    e.load(R3, Record(record::SHAPE));
    e.a.call(Helper::TailCall);
    e.finish_for_workers(uncounted)
}

/// The program that decides a packet by its record, and gives the classifier its order.
pub(super) fn shape(maps: &Maps, shape: &Shape, registers: BTreeMap<u16, RawFd>, mode: Mode) -> Vec<Instruction> {
    let mut e = Emitter::new(maps, shape.graph.clone());
    e.registers = registers;
    e.lookup(RECORD, maps.records_map, Scratch(scratch::RECORD));
    let uncounted = std::mem::replace(&mut e.otherwise, e.a.label());
    e.read(Transport::Udp.end()..shape.received);
    e.read_clock(mode);
    for number in [scratch::LENGTH, scratch::LONGEST, scratch::BYTES] {
        e.set(number, Context(sk_buff::LEN));
    }
    e.set(scratch::FRAMES, Constant(1));
    e.check(&shape.guards);

    for (n, value) in shape.words.iter().enumerate() {
        e.load(R1, *value);
        e.a.network_order(R1, 64);
        e.a.store(Size::U64, word(SCRATCH, scratch::SENT + n), R1);
    }
    e.set(scratch::SENT_LENGTH, Constant(shape.sent as u64));
    e.set(scratch::GROWTH, Constant((shape.sent as u64).wrapping_sub(shape.received as u64)));
    e.offloads(shape);
    e.check(&shape.segment_guards);

    e.lookup(PORT, maps.ports_map, shape.egress);
    let longest = e.g.binary(BPF_ADD, Scratch(scratch::LONGEST), Scratch(scratch::GROWTH));
    e.require(longest, LeU, Port(port::LONGEST));
    e.take_line();
    e.count();
    e.set(scratch::INTERFACE, Port(port::INTERFACE));
    match mode {
        Mode::Live => e.exit(NOT_TO_WORKERS),
        Mode::Forced => e.send(),
    }
    e.finish_for_workers(uncounted)
}

/// The program that rewrites and sends a packet. It does nothing without an order, and so nothing once the switch's
/// sockets are closed.
pub(super) fn classifier(maps: &Maps) -> Vec<Instruction> {
    let mut e = Emitter::new(maps, Graph::default());
    e.require(Scratch(scratch::INTERFACE), Ne, Constant(0));
    e.send();
    e.place(e.otherwise);
    e.exit(TCX_NEXT);
    e.a.finish()
}

impl Emitter<'_> {
    fn check(&mut self, guards: &[Guard]) {
        guards.iter().for_each(|guard| self.unless(*guard, self.otherwise));
    }

    /// Copies bytes of the packet to the received headers.
    fn read(&mut self, bytes: Range<usize>) {
        if !bytes.is_empty() {
            self.a.alu64(BPF_MOV, R2, bytes.start as i32);
            self.address(R3, byte(scratch::RECEIVED, bytes.start));
            self.a.alu64(BPF_MOV, R4, bytes.len() as i32);
            self.call(Helper::SkbLoadBytes);
        }
    }

    /// As [`Flow::of`], for an IPv4 packet.
    fn find_record(&mut self, ingress: u16) {
        self.read(IP.end..Transport::Udp.end());
        self.require(Node::Bits(7..8), Eq, Constant(0));
        self.require(Node::bytes(IP.start..IP.start + 1), Eq, Constant(WITHOUT_OPTIONS.into()));
        let fragment = self.g.with(BPF_AND, Node::bytes(FRAGMENT), FRAGMENT_BITS);
        self.require(fragment, Eq, Constant(0));
        self.when(Node::bytes(PROTOCOL), Ne, Constant(TCP.into()), |e| {
            e.require(Node::bytes(PROTOCOL), Eq, Constant(dmux_wire::ipv4::UDP.into()));
        });

        let hash = self.g.with(BPF_XOR, Node::bytes(ADDRESSES), ingress.into());
        let hash = self.g.with(BPF_MUL, hash, HASH_FACTOR);
        let hash = self.g.binary(BPF_XOR, hash, Node::bytes(PORTS));
        let hash = self.g.with(BPF_MUL, hash, HASH_FACTOR);
        let number = self.g.with(BPF_RSH, hash, (64 - RECORD_BITS).into());
        self.set(scratch::INGRESS, Constant(ingress.into()));
        self.set(scratch::RECORD, number);
        self.lookup(RECORD, self.maps.records_map, number);
    }

    fn read_clock(&mut self, mode: Mode) {
        match mode {
            Mode::Live => self.a.call(Helper::KtimeGetNs),
            Mode::Forced => self.a.alu64(BPF_MOV, R0, 0),
        }
        self.a.map_value(R1, self.maps.switch_map, 0);
        self.a.load(Size::U64, R1, word(R1, switch::CLOCK_OFFSET));
        self.a.alu64(BPF_ADD, R0, R1);
        self.a.store(Size::U64, word(SCRATCH, scratch::NOW_NS), R0);
    }

    /// Leaves the checksum to the kernel if it may be incomplete. No program can ask that, but such a checksum is the sum
    /// of the pseudo header.
    fn offloads(&mut self, shape: &Shape) {
        let checksum = shape.transport.checksum();
        let length = self.g.with(BPF_SUB, Node::bytes(TOTAL_LENGTH), IP.len() as u64);
        let complement = self.g.add(Node::Checksum(vec![(shape.pseudo_header, 0), (length, 0)]));
        let partial = self.g.with(BPF_XOR, complement, 0xffff);
        let is_partial = Node::Compare(self.g.guard(partial, Eq, Node::bytes(checksum.clone())));
        let has_offloads = self.g.binary(BPF_OR, is_partial, Context(sk_buff::GSO_SIZE));
        self.set(scratch::CHECKSUM_AT, Constant(0));
        let Some(changes) = shape.changes else { return self.require(has_offloads, Eq, Constant(0)) };

        self.when(has_offloads, Ne, Constant(0), |e| {
            e.a.load(Size::U16, R1, byte(scratch::RECEIVED, checksum.start));
            e.a.store(Size::U16, byte(scratch::SENT, checksum.start), R1);
            e.set(scratch::CHECKSUM_AT, Constant(checksum.start as u64));
            scratch::CHANGES.into_iter().zip(changes).for_each(|(number, change)| e.set(number, change));
            match shape.transport {
                Transport::Tcp => e.when(Context(sk_buff::GSO_SIZE), Ne, Constant(0), |e| e.segments(shape)),
                Transport::Udp => e.require(Context(sk_buff::GSO_SIZE), Eq, Constant(0)),
            }
        });
    }

    /// Counts the segments of a large packet and checks its last one. Then the received headers are those of the others.
    fn segments(&mut self, shape: &Shape) {
        let [whole, size] = [sk_buff::LEN, sk_buff::GSO_SIZE].map(|field| self.g.add(Context(field)));
        let stated = self.g.with(BPF_ADD, Node::bytes(TOTAL_LENGTH), IP.start as u64);
        let other_flags = self.g.with(BPF_AND, Node::bytes(FLAGS), 0xff ^ ORDINARY_FLAGS);
        let tcp = self.g.with(BPF_MUL, Node::Bits(8 * DATA_OFFSET..8 * DATA_OFFSET + 4), 4);
        let headers = self.g.with(BPF_ADD, tcp, IP.end as u64);
        let full = self.g.binary(BPF_ADD, headers, size);
        self.require(stated, Eq, whole);
        self.require(other_flags, Eq, Constant(0));
        self.require(Constant(Transport::Tcp.end() as u64), LeU, headers);
        self.require(headers, LtU, whole);

        let payload = self.g.binary(BPF_SUB, whole, headers);
        let last_byte = self.g.with(BPF_SUB, payload, 1);
        let earlier = self.g.binary(BPF_DIV, last_byte, size);
        let frames = self.g.with(BPF_ADD, earlier, 1);
        let repeated = self.g.binary(BPF_MUL, earlier, headers);
        let bytes = self.g.binary(BPF_ADD, whole, repeated);
        self.set(scratch::FRAMES, frames);
        self.set(scratch::BYTES, bytes);
        self.set(scratch::LONGEST, full);

        let earlier_payload = self.g.binary(BPF_MUL, earlier, size);
        let last = self.g.binary(BPF_SUB, whole, earlier_payload);
        self.become_segment(last);
        self.check(&shape.segment_guards);

        let flags = self.g.with(BPF_AND, Node::bytes(FLAGS), 0xff ^ PSH);
        self.load(R1, flags);
        self.a.store(Size::U8, byte(scratch::RECEIVED, FLAGS.start), R1);
        self.become_segment(full);
    }

    fn become_segment(&mut self, length: super::graph::Id) {
        self.set(scratch::LENGTH, length);
        let total = self.g.with(BPF_SUB, LENGTH, IP.start as u64);
        self.load(R1, total);
        self.a.network_order(R1, 16);
        self.a.store(Size::U16, byte(scratch::RECEIVED, TOTAL_LENGTH.start), R1);
        self.forget();
    }

    /// Takes the egress port's line, as the shaper does for the lowest priority. A busy line is left to the shaper.
    fn take_line(&mut self) {
        self.require(Port(port::WAITING), Eq, Constant(0));
        self.when(Port(port::RATE), Ne, Constant(0), |e| {
            let horizon = e.g.with(BPF_ADD, Scratch(scratch::NOW_NS), port::LEAD);
            e.require(Port(port::FREE_AT), LeU, horizon);

            let is_busy = e.a.label();
            e.load(R0, Port(port::FREE_AT));
            e.load(R1, Scratch(scratch::NOW_NS));
            e.a.jump64(BPF_JGE, R0, R1, is_busy);
            e.a.atomic(BPF_CMPXCHG, word(PORT, port::FREE_AT), R1);
            e.place(is_busy);

            let bytes = e.g.binary(BPF_ADD, Scratch(scratch::BYTES), Scratch(scratch::GROWTH));
            e.set(scratch::LENGTH, bytes);
            let padded = Constant(port::MIN_FRAME as u64);
            e.when(LENGTH, LtU, padded.clone(), |e| e.set(scratch::LENGTH, padded));
            let overhead = e.g.with(BPF_MUL, Scratch(scratch::FRAMES), port::FRAME_OVERHEAD as u64);
            let on_line = e.g.binary(BPF_ADD, LENGTH, overhead);
            let scaled = e.g.with(BPF_MUL, on_line, 8_000_000_000);
            let duration = e.g.binary(BPF_DIV, scaled, Port(port::RATE));
            e.require(duration, LeU, Constant(port::LEAD));
            e.load(R1, duration);
            e.a.atomic(BPF_ADD, word(PORT, port::FREE_AT), R1);
        });
    }

    /// Counts the packet, unless its record has changed meanwhile.
    fn count(&mut self) {
        let frames = self.g.with(BPF_MUL, Scratch(scratch::FRAMES), record::FRAME);
        let counts = self.g.binary(BPF_ADD, frames, Scratch(scratch::BYTES));
        let state = self.g.binary(BPF_ADD, counts, Scratch(scratch::STATE));
        self.load(R1, state);
        self.load(R0, Scratch(scratch::STATE));
        self.a.alu64(BPF_MOV, R2, R0);
        self.a.atomic(BPF_CMPXCHG, word(RECORD, record::STATE), R1);
        self.a.jump64(BPF_JNE, R0, R2, self.otherwise);
    }

    /// Carries out the order in the scratch map. Only a lack of memory makes that fail.
    fn send(&mut self) {
        let outer = std::mem::replace(&mut self.otherwise, self.a.label());
        self.load(R9, Scratch(scratch::INTERFACE));
        self.set(scratch::INTERFACE, Constant(0));
        self.when(Scratch(scratch::GROWTH), Ne, Constant(0), |e| {
            e.load(R2, Scratch(scratch::GROWTH));
            e.a.alu64(BPF_MOV, R3, BPF_ADJ_ROOM_MAC);
            e.a.alu64(BPF_MOV, R4, 0);
            e.call(Helper::SkbAdjustRoom);
        });

        // The sum that a card has computed begins after the Ethernet header.
        self.load(R4, Scratch(scratch::SENT_LENGTH));
        self.a.alu64(BPF_SUB, R4, IP.start as i32 + 1);
        self.a.alu64(BPF_AND, R4, MAX_HEADERS as i32 - 1);
        self.a.alu64(BPF_ADD, R4, 1);
        self.write(IP.start, BPF_F_RECOMPUTE_CSUM);
        self.a.alu64(BPF_MOV, R4, IP.start as i32);
        self.write(0, 0);

        for (transport, zero) in [(Transport::Tcp, 0), (Transport::Udp, BPF_F_MARK_MANGLED_0)] {
            self.when(Scratch(scratch::CHECKSUM_AT), Eq, Constant(transport.checksum().start as u64), |e| {
                for (change, kind) in scratch::CHANGES.into_iter().zip([BPF_F_PSEUDO_HDR, 0]) {
                    e.load(R2, Scratch(scratch::CHECKSUM_AT));
                    e.a.alu64(BPF_MOV, R3, 0);
                    e.load(R4, Scratch(change));
                    e.a.alu64(BPF_MOV, R5, kind | zero);
                    e.call(Helper::L4CsumReplace);
                }
            });
        }

        self.a.alu64(BPF_MOV, R1, R9);
        self.a.alu64(BPF_MOV, R2, 0);
        self.a.call(Helper::Redirect);
        self.a.exit();
        self.place(self.otherwise);
        self.exit(TCX_DROP);
        self.otherwise = outer;
    }

    /// Copies R4 bytes of the sent headers to the packet.
    fn write(&mut self, from: usize, flags: i32) {
        self.a.alu64(BPF_MOV, R2, from as i32);
        self.address(R3, byte(scratch::SENT, from));
        self.a.alu64(BPF_MOV, R5, flags);
        self.call(Helper::SkbStoreBytes);
    }

    /// Ends a program with the way to the workers. Packets without a record's address take it at `uncounted`.
    fn finish_for_workers(mut self, uncounted: dmux_kernel::bpf::assembler::Label) -> Vec<Instruction> {
        self.place(self.otherwise);
        self.a.alu64(BPF_MOV, R1, 1);
        self.a.atomic(BPF_ADD, word(RECORD, record::PENDING), R1);
        self.place(uncounted);
        self.exit(TO_WORKERS);
        self.a.finish()
    }
}
