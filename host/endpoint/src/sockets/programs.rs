//! The kernel's programs that move a protocol's packets, and the entries of their maps. Pure.
//!
//! ```text
//!           private namespace      │           the host's namespace
//!  socket ─▶ inner [send] ─────────┼─▶ outer [to_metalink] ─▶ queues ─▶ interface
//!  socket ◀─ inner ◀───────────────┼── outer [deliver] ◀─────── [from_metalink] interface
//!
//!  at a socket:  Ethernet │ IPv4 │ UDP │ packet        between inner and outer:  Ethernet │ class │ packet
//! ```
//!
//! Without a metalink, `to_metalink` and `from_metalink` are detached, and the relay takes their place at `outer`. Both
//! conversions happen before a frame crosses the veth pair, because only there the kernel reads its EtherType again.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::RawFd;

use dmux_kernel::bpf::assembler::Register::{R0, R1, R2, R3, R4, R5, R6, R7, R9, R10};
use dmux_kernel::bpf::assembler::{Assembler, Instruction, Label, Size};
use dmux_kernel::bpf::uapi::*;
use dmux_metanet::{Field, MAX_ADDRESS, MAX_PACKET};
use dmux_wire::checksum::Sum;
use dmux_wire::ipv4::IPV4_LEN;
use dmux_wire::udp::UDP_LEN;
use dmux_wire::{Ethernet, MacAddr, Substrate, ethernet, ipv4};
use socket2::SockFilter;

use super::filter;
use super::metalinks::Metalink;
use super::protocol::{AddressKey, Protocol};

/// Addresses within a private namespace: that of all its sockets, and their peer's.
pub(super) const LOCAL: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 2);
pub(super) const PEER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 0, 1), 1);
pub(super) const INNER_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
/// Length of the headers before a packet between the inner and the outer device, and on a metalink without its VLAN tag.
pub(super) const FRAME_HEADERS: usize = 18;
/// Offset of the class there, or of the substrate header.
pub(super) const CLASS: usize = 14;
/// Length of the headers before a packet at a socket.
const SOCKET_HEADERS: i32 = 42;
const DIFFERENCE: i32 = SOCKET_HEADERS - FRAME_HEADERS as i32;
/// Shorter packets are padded, because the kernel does not shrink a frame below the length of an IPv4 header.
const MIN_PACKET: i32 = 16;

/// Size of a [`sender`] and a [`receiver`].
pub(super) const ENTRY: usize = MAX_ADDRESS + 8;
const AFTER_ADDRESS: i16 = MAX_ADDRESS as i16;
/// Offsets of the fields after their address.
const SENDER_CLASS: i16 = AFTER_ADDRESS;
const RECEIVER_PORT: i16 = AFTER_ADDRESS;
const RECEIVER_IS_CONNECTED: i16 = AFTER_ADDRESS + 2;

/// Places on the stack. `HEADERS` is such that the fields after the Ethernet header are aligned.
const KEY: i16 = -filter::STACK - AFTER_ADDRESS;
const SAVED_CLASS: i16 = KEY - 8;
const HEADERS: i16 = SAVED_CLASS - 46;

/// Places of the fields of `struct iphdr` and `struct udphdr` in [`HEADERS`].
const IPHDR: i16 = HEADERS + libc::ETH_HLEN as i16;
const IPHDR_VERSION_IHL: i16 = IPHDR;
const IPHDR_TOT_LEN: i16 = IPHDR + 2;
const IPHDR_FRAG_OFF: i16 = IPHDR + 6;
const IPHDR_PROTOCOL: i16 = IPHDR + 9;
const IPHDR_CHECK: i16 = IPHDR + 10;
const UDPHDR: i16 = IPHDR + IPV4_LEN as i16;
const UDPHDR_DEST: i16 = UDPHDR + 2;
const UDPHDR_LEN: i16 = UDPHDR + 4;
const UDPHDR_CHECK: i16 = UDPHDR + 6;

/// Version and header length of IPv4 without options.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
/// Masks of netinet/ip.h and linux/if_vlan.h.
const IP_MF: u16 = 0x2000;
const IP_OFFMASK: u16 = 0x1fff;
const VLAN_VID_MASK: i32 = 0x0fff;
const VLAN_PRIO_SHIFT: u32 = 13;
/// The reserved flags in the first 16 bits of the substrate header, which receivers ignore.
const RESERVED_FLAGS: u16 = 0x0e00;

/// Positions of the counters in their map.
#[derive(Debug, Clone, Copy)]
pub(super) enum Counter {
    Sent,
    Received,
    Rejected,
    Dropped,
}
pub(super) const COUNTER_BYTES: usize = 4 * 8;

/// The maps of a protocol.
#[derive(Debug, Clone, Copy)]
pub(super) struct Maps {
    /// A [`sender`] for each socket's cookie.
    pub(super) senders: RawFd,
    /// A [`receiver`] for each local address.
    pub(super) receivers: RawFd,
    pub(super) counters: RawFd,
}

/// The only source address that a socket may use, and its class in the queues.
pub(super) fn sender(local: &AddressKey, class: u32) -> [u8; ENTRY] {
    let mut entry = [0; ENTRY];
    entry[..MAX_ADDRESS].copy_from_slice(local);
    entry[SENDER_CLASS as usize..][..4].copy_from_slice(&class.to_be_bytes());
    entry
}

/// A socket's port in the private namespace, and the only source address that it accepts.
pub(super) fn receiver(port: u16, remote: Option<&AddressKey>) -> [u8; ENTRY] {
    let mut entry = [0; ENTRY];
    entry[..MAX_ADDRESS].copy_from_slice(remote.unwrap_or(&[0; MAX_ADDRESS]));
    entry[RECEIVER_PORT as usize..][..2].copy_from_slice(&port.to_be_bytes());
    entry[RECEIVER_IS_CONNECTED as usize] = remote.is_some().into();
    entry
}

/// The headers of a frame between the inner and the outer device.
pub(super) fn frame_headers() -> Vec<u8> {
    let mut headers = inner_ethernet(ethernet::SUBSTRATE);
    headers.resize(FRAME_HEADERS, 0);
    headers
}

/// The Ethernet header of frames to and from the inner device.
pub(super) fn inner_ethernet(ether_type: u16) -> Vec<u8> {
    let mut header = Vec::new();
    Ethernet { dst: INNER_MAC, src: INNER_MAC, vlan: None, ether_type }.emit(&mut header);
    header
}

/// Lets only valid packets with their socket's own source leave. Dropping here fails the sender's system call.
pub(super) fn send(protocol: &Protocol, maps: Maps) -> Vec<Instruction> {
    let mut p = Program::new(maps);
    let rejected = p.code.label();
    let ignored = p.code.label();
    let long_enough = p.code.label();
    // The namespace's own ICMP errors are not counted.
    p.expect_ether_type(ethernet::IPV4, ignored);
    p.load_bytes(0, HEADERS, SOCKET_HEADERS, rejected);
    p.code.load(Size::U8, R0, (R10, IPHDR_PROTOCOL));
    p.code.jump32(BPF_JNE, R0, i32::from(ipv4::UDP), ignored);
    // A program can enable IP options, fragments, segmentation and checksum offload on its socket. Each would let
    // unchecked bytes out. The last two require a UDP checksum.
    p.code.load(Size::U8, R0, (R10, IPHDR_VERSION_IHL));
    p.code.jump32(BPF_JNE, R0, i32::from(IPV4_WITHOUT_OPTIONS), rejected);
    p.code.load(Size::U16, R0, (R10, IPHDR_FRAG_OFF));
    p.code.jump32(BPF_JSET, R0, network(IP_MF | IP_OFFMASK), rejected);
    p.code.load(Size::U16, R0, (R10, UDPHDR_CHECK));
    p.code.jump32(BPF_JNE, R0, 0, rejected);
    p.packet_length(SOCKET_HEADERS);
    p.code.jump32(BPF_JGT, R9, MAX_PACKET as i32, rejected);

    p.call(Helper::GetSocketCookie, &[]);
    p.code.store(Size::U64, (R10, KEY), R0);
    p.look_up(maps.senders, rejected);
    p.load_address(&protocol.source, SOCKET_HEADERS, rejected);
    p.expect_address(rejected);
    p.code.load(Size::U32, R0, (R7, SENDER_CLASS));
    p.code.store(Size::U32, (R10, SAVED_CLASS), R0);
    protocol.filter.emit(&mut p.code, SOCKET_HEADERS.cast_unsigned(), rejected);

    p.code.jump32(BPF_JGE, R9, MIN_PACKET, long_enough);
    p.try_call(Helper::SkbChangeTail, &[SOCKET_HEADERS + MIN_PACKET, 0], rejected);
    p.code.place(long_enough);
    p.try_call(Helper::SkbAdjustRoom, &[-DIFFERENCE, BPF_ADJ_ROOM_MAC, 0], rejected);
    p.set_headers(&frame_headers());
    p.code.load(Size::U32, R0, (R10, SAVED_CLASS));
    p.code.store(Size::U32, (R10, HEADERS + CLASS as i16), R0);
    p.store_headers(FRAME_HEADERS as i32, rejected);
    p.exit(TCX_PASS);

    p.code.place(rejected);
    p.count(Counter::Rejected);
    p.code.place(ignored);
    p.exit(TCX_DROP);
    p.code.finish()
}

/// Puts a checked packet on the metalink, through the queues of the interface.
pub(super) fn to_metalink(metalink: &Metalink, own: MacAddr, interface: i32, maps: Maps) -> Vec<Instruction> {
    let mut p = Program::new(maps);
    let dropped = p.code.label();
    p.expect_ether_type(ethernet::SUBSTRATE, dropped);
    p.packet_length(FRAME_HEADERS as i32);
    p.code.jump32(BPF_JGT, R9, i32::from(metalink.mtu), dropped);
    p.load_bytes(CLASS as i32, SAVED_CLASS, 4, dropped);
    p.code.load(Size::U32, R0, (R10, SAVED_CLASS));
    p.code.network_order(R0, 32);
    p.code.store(Size::U32, (R6, sk_buff::PRIORITY), R0);
    p.set_headers(&metalink_headers(metalink, metalink.gateway_mac, own));
    p.store_headers(FRAME_HEADERS as i32, dropped);
    let tag = i32::from(metalink.vlan.pcp) << VLAN_PRIO_SHIFT | i32::from(metalink.vlan.vid);
    p.try_call(Helper::SkbVlanPush, &[network(ethernet::VLAN), tag], dropped);
    p.count(Counter::Sent);
    p.redirect(interface);

    p.code.place(dropped);
    p.count(Counter::Dropped);
    p.exit(TCX_DROP);
    p.code.finish()
}

/// Takes the metalink's frames from the interface, and leaves all others.
pub(super) fn from_metalink(metalink: &Metalink, own: MacAddr, outer: i32, maps: Maps) -> Vec<Instruction> {
    let mut p = Program::new(maps);
    let other = p.code.label();
    p.expect_ether_type(ethernet::SUBSTRATE, other);
    p.code.load(Size::U32, R0, (R6, sk_buff::VLAN_PRESENT));
    p.code.jump32(BPF_JEQ, R0, 0, other);
    p.code.load(Size::U32, R0, (R6, sk_buff::VLAN_TCI));
    p.code.alu32(BPF_AND, R0, VLAN_VID_MASK);
    p.code.jump32(BPF_JNE, R0, i32::from(metalink.vlan.vid), other);
    p.load_bytes(0, HEADERS, FRAME_HEADERS as i32, other);
    for (at, word) in words(&metalink_headers(metalink, own, metalink.gateway_mac)) {
        p.code.load(Size::U16, R0, (R10, HEADERS + at));
        if at == CLASS as i16 {
            p.code.alu32(BPF_AND, R0, network(!RESERVED_FLAGS));
        }
        p.code.jump32(BPF_JNE, R0, word, other);
    }
    p.try_call(Helper::SkbVlanPop, &[], other);
    p.count(Counter::Received);
    p.redirect(outer);

    p.code.place(other);
    p.exit(TCX_NEXT);
    p.code.finish()
}

/// Finds a packet's socket by one lookup of its destination, and makes it a UDP datagram to that socket.
pub(super) fn deliver(protocol: &Protocol, maps: Maps) -> Vec<Instruction> {
    let mut p = Program::new(maps);
    let dropped = p.code.label();
    let ignored = p.code.label();
    let accepted = p.code.label();
    p.expect_ether_type(ethernet::SUBSTRATE, ignored);
    p.packet_length(FRAME_HEADERS as i32);
    p.code.jump32(BPF_JGT, R9, MAX_PACKET as i32, dropped);
    p.load_address(&protocol.destination, FRAME_HEADERS as i32, dropped);
    p.look_up(maps.receivers, dropped);
    p.code.load(Size::U8, R0, (R7, RECEIVER_IS_CONNECTED));
    p.code.jump32(BPF_JEQ, R0, 0, accepted);
    p.load_address(&protocol.source, FRAME_HEADERS as i32, dropped);
    p.expect_address(dropped);
    p.code.place(accepted);

    // Lengths, the IPv4 checksum and the destination port follow. The UDP checksum stays 0, which means "none".
    let ip =
        [&[IPV4_WITHOUT_OPTIONS, 0, 0, 0, 0, 0, 0, 0, 1, ipv4::UDP, 0, 0][..], &PEER.ip().octets(), &LOCAL.octets()]
            .concat();
    p.set_headers(&[&inner_ethernet(ethernet::IPV4)[..], &ip, &PEER.port().to_be_bytes(), &[0; 6]].concat());
    let ip_headers = (IPV4_LEN + UDP_LEN) as i32;
    p.length_plus(ip_headers);
    p.store_field(IPHDR_TOT_LEN);
    // The addresses are such that adding the length to the header's sum causes no carry.
    let sum = i32::from(!Sum::default().bytes(&ip).finish());
    p.length_plus(sum + ip_headers);
    p.code.alu32(BPF_XOR, R0, i32::from(u16::MAX));
    p.store_field(IPHDR_CHECK);
    p.length_plus(UDP_LEN as i32);
    p.store_field(UDPHDR_LEN);
    p.code.load(Size::U16, R0, (R7, RECEIVER_PORT));
    p.code.store(Size::U16, (R10, UDPHDR_DEST), R0);
    p.try_call(Helper::SkbChangeHead, &[DIFFERENCE, 0], dropped);
    p.store_headers(SOCKET_HEADERS, dropped);
    p.exit(TCX_PASS);

    p.code.place(dropped);
    p.count(Counter::Dropped);
    p.code.place(ignored);
    p.exit(TCX_DROP);
    p.code.finish()
}

/// A program that changes nothing, to test the kernel.
pub(super) fn nothing() -> Vec<Instruction> {
    let mut code = Assembler::default();
    code.alu64(BPF_MOV, R0, TCX_NEXT);
    code.exit();
    code.finish()
}

/// The classic filter on a socket: packets to its address, and the empty datagram that signals its end. So a packet that
/// was classified for an earlier socket with the same port cannot reach it.
pub(super) fn socket_filter(destination: &[Field], local: &[u8]) -> Vec<SockFilter> {
    const UDP_HEADER: u32 = UDP_LEN as u32;
    let mut rest = local;
    let mut comparisons = Vec::new();
    for field in destination {
        let mut offset = u32::from(field.offset);
        let end = offset + u32::from(field.length);
        while offset < end {
            let (width, size) =
                [(4, BPF_W), (2, BPF_H)].into_iter().find(|(width, _)| offset + width <= end).unwrap_or((1, BPF_B));
            let bytes = rest.split_off(..width as usize).unwrap_or_default();
            comparisons.push((size, UDP_HEADER + offset, bytes.iter().fold(0, |n, &byte| n << 8 | u32::from(byte))));
            offset += width;
        }
    }
    let statement = |code: u8, k| SockFilter::new(code.into(), 0, 0, k);
    let equals = |k, yes: usize, no: usize| SockFilter::new((BPF_JMP | BPF_JEQ).into(), yes as u8, no as u8, k);
    let mut filter = vec![statement(BPF_LD | BPF_LEN, 0), equals(UDP_HEADER, 2 * comparisons.len(), 0)];
    for (n, &(size, offset, value)) in comparisons.iter().enumerate() {
        filter.push(statement(BPF_LD | BPF_ABS | size, offset));
        filter.push(equals(value, 0, 2 * (comparisons.len() - n) - 1));
    }
    filter.extend([statement(BPF_RET, u32::MAX), statement(BPF_RET, 0)]);
    filter
}

fn metalink_headers(metalink: &Metalink, dst: MacAddr, src: MacAddr) -> Vec<u8> {
    let mut headers = Vec::new();
    Ethernet { dst, src, vlan: None, ether_type: ethernet::SUBSTRATE }.emit(&mut headers);
    Substrate::new(metalink.mli).emit(&mut headers);
    headers
}

/// A 16-bit number as a program reads it from a frame.
fn network(number: u16) -> i32 {
    number.to_be().into()
}

/// The 16-bit words of headers, with their offsets.
fn words(headers: &[u8]) -> impl Iterator<Item = (i16, i32)> {
    (0..).step_by(2).zip(headers.as_chunks().0).map(|(at, word)| (at, u16::from_ne_bytes(*word).into()))
}

/// Steps that the programs share. R6 holds the context, R7 the entry that was looked up, R9 the packet's length.
struct Program {
    code: Assembler,
    maps: Maps,
}

impl Program {
    fn new(maps: Maps) -> Self {
        let mut code = Assembler::default();
        code.alu64(BPF_MOV, R6, R1);
        Self { code, maps }
    }

    fn expect_ether_type(&mut self, ether_type: u16, otherwise: Label) {
        self.code.load(Size::U32, R0, (R6, sk_buff::PROTOCOL));
        self.code.jump32(BPF_JNE, R0, network(ether_type), otherwise);
    }

    /// A frame that is shorter than its headers gives a huge length.
    fn packet_length(&mut self, headers: i32) {
        self.code.load(Size::U32, R9, (R6, sk_buff::LEN));
        self.code.alu32(BPF_SUB, R9, headers);
    }

    /// Sets R0 to the sum of the packet's length and a number.
    fn length_plus(&mut self, added: i32) {
        self.code.alu32(BPF_MOV, R0, R9);
        self.code.alu32(BPF_ADD, R0, added);
    }

    /// Writes R0 to a 16-bit field of [`HEADERS`].
    fn store_field(&mut self, field: i16) {
        self.code.network_order(R0, 16);
        self.code.store(Size::U16, (R10, field), R0);
    }

    /// Calls a helper with the context and these arguments.
    fn call(&mut self, helper: Helper, arguments: &[i32]) {
        self.code.alu64(BPF_MOV, R1, R6);
        for (register, &argument) in [R2, R3, R4].into_iter().zip(arguments) {
            self.code.alu64(BPF_MOV, register, argument);
        }
        self.code.call(helper);
    }

    fn try_call(&mut self, helper: Helper, arguments: &[i32], failed: Label) {
        self.call(helper, arguments);
        self.code.jump64(BPF_JNE, R0, 0, failed);
    }

    fn load_bytes(&mut self, from: i32, to: i16, length: i32, failed: Label) {
        self.code.stack_address(R3, to);
        self.code.alu64(BPF_MOV, R4, length);
        self.try_call(Helper::SkbLoadBytes, &[from], failed);
    }

    /// Loads an address of the packet that begins at `start` to [`KEY`].
    fn load_address(&mut self, fields: &[Field], start: i32, failed: Label) {
        for at in (0..AFTER_ADDRESS).step_by(8) {
            self.code.store(Size::U64, (R10, KEY + at), 0);
        }
        let mut to = KEY;
        for field in fields {
            self.load_bytes(start + i32::from(field.offset), to, field.length.into(), failed);
            to += field.length.cast_signed();
        }
    }

    /// Compares [`KEY`] with the address of the entry.
    fn expect_address(&mut self, otherwise: Label) {
        for at in (0..AFTER_ADDRESS).step_by(8) {
            self.code.load(Size::U64, R0, (R10, KEY + at));
            self.code.load(Size::U64, R1, (R7, at));
            self.code.jump64(BPF_JNE, R0, R1, otherwise);
        }
    }

    fn look_up(&mut self, map: RawFd, missing: Label) {
        self.code.map(R1, map);
        self.code.stack_address(R2, KEY);
        self.code.call(Helper::MapLookupElem);
        self.code.jump64(BPF_JEQ, R0, 0, missing);
        self.code.alu64(BPF_MOV, R7, R0);
    }

    /// Writes headers to [`HEADERS`].
    fn set_headers(&mut self, headers: &[u8]) {
        for (at, word) in words(headers) {
            self.code.store(Size::U16, (R10, HEADERS + at), word);
        }
    }

    /// Copies [`HEADERS`] to the start of the frame.
    fn store_headers(&mut self, length: i32, failed: Label) {
        self.code.stack_address(R3, HEADERS);
        self.code.alu64(BPF_MOV, R4, length);
        self.code.alu64(BPF_MOV, R5, 0);
        self.try_call(Helper::SkbStoreBytes, &[0], failed);
    }

    fn count(&mut self, counter: Counter) {
        self.code.map_value(R1, self.maps.counters, counter as i32 * 8);
        self.code.alu64(BPF_MOV, R2, 1);
        self.code.atomic_add(R1, R2);
    }

    /// Sends the frame by a device.
    fn redirect(&mut self, device: i32) {
        self.code.alu64(BPF_MOV, R1, device);
        self.code.alu64(BPF_MOV, R2, 0);
        self.code.call(Helper::Redirect);
        self.code.exit();
    }

    fn exit(&mut self, result: i32) {
        self.code.alu64(BPF_MOV, R0, result);
        self.code.exit();
    }
}
