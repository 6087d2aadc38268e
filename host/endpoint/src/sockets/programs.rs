//! Assembles the eBPF programs that move a protocol's packets, and encodes the entries of their maps. `datapath` loads
//! them. No IO.
//!
//! A socket of the protocol is a UDP socket in a private network namespace. A veth pair, with the devices `inner` and
//! `outer`, leads from there to the host's namespace. The four programs are in brackets. A packet's *class* selects its
//! queue at the interface.
//!
//! ```text
//!           private namespace      │           the host's namespace
//!  socket ─▶ inner [send] ─────────┼─▶ outer [to_metalink] ─▶ queues ─▶ interface
//!  socket ◀─ inner ◀───────────────┼── outer [deliver] ◀─────── [from_metalink] interface
//!
//!  at a socket:  Ethernet │ IPv4 │ UDP │ packet        between inner and outer:  Ethernet │ class │ packet
//! ```
//!
//! A *metalink* is the protocol's link to the gateway. Its frames carry its number in a *substrate header* of 4 bytes.
//! Without one, `to_metalink` and `from_metalink` are detached, and the module `relay` carries the packets at `outer`
//! by UDP.
//!
//! `send` and `deliver` convert between the two forms before a frame crosses the veth pair. The kernel keeps a frame's
//! protocol beside its bytes, and takes it from the rewritten EtherType only when a device receives the frame.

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

use super::filter;
use super::metalinks::Metalink;
use super::protocol::{AddressKey, Protocol};

/// The address of all sockets of a private namespace.
pub(super) const LOCAL: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 2);
/// The address to which these sockets are connected. Nobody has it: the programs take the datagrams.
pub(super) const PEER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 0, 1), 1);
/// The MAC address of the inner device.
pub(super) const INNER_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
/// Length of the headers before a packet between the inner and the outer device, and on a metalink without its VLAN
/// tag.
pub(super) const FRAME_HEADERS: usize = CLASS_AT + 4;
/// Offset of the class in those headers. On a metalink, the substrate header is in its place.
pub(super) const CLASS_AT: usize = libc::ETH_HLEN as usize;
/// Length of the headers before a packet at a socket.
const SOCKET_HEADERS: i32 = libc::ETH_HLEN + (IPV4_LEN + UDP_LEN) as i32;
/// The number of bytes by which a frame shrinks on its way from a socket, and grows on its way to one.
const HEADER_GROWTH: i32 = SOCKET_HEADERS - FRAME_HEADERS as i32;
/// Shorter packets are padded, because the kernel does not shrink a frame below the length of an IPv4 header.
/// The class counts as 4 of those 20 bytes.
const MIN_PACKET: i32 = 16;

/// Size of a [`sender`] and a [`receiver`].
pub(super) const ENTRY_LEN: usize = MAX_ADDRESS + 8;
/// Size of the padded address with which both kinds of entries begin.
const ADDRESS_LEN: i16 = MAX_ADDRESS as i16;
/// Offsets of the fields that follow the address.
const SENDER_CLASS: i16 = ADDRESS_LEN;
const RECEIVER_PORT: i16 = ADDRESS_LEN;
const RECEIVER_IS_CONNECTED: i16 = ADDRESS_LEN + 2;

/// The place on the stack for the key of a lookup: a socket's cookie or an address. The filter uses the stack above it.
const KEY: i16 = -filter::STACK - ADDRESS_LEN;
/// The place on the stack for the packet's class.
const SAVED_CLASS: i16 = KEY - 8;
/// The place on the stack where headers are read and built. It has 4 bytes more than [`SOCKET_HEADERS`], so that the
/// fields after the Ethernet header are aligned.
const HEADERS: i16 = SAVED_CLASS - (SOCKET_HEADERS as i16 + 4);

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

/// Size of the only entry of that map: 64 bits for each [`Counter`].
pub(super) const COUNTER_BYTES: usize = 4 * 8;

/// The maps of a protocol.
#[derive(Debug, Clone, Copy)]
pub(super) struct Maps {
    /// A [`sender`] for each socket's cookie, the kernel's unique number for it.
    pub(super) senders: RawFd,
    /// A [`receiver`] for each local address.
    pub(super) receivers: RawFd,
    pub(super) counters: RawFd,
}

/// The entry for the packets from a socket: the only source address that it may use, and its class.
pub(super) fn sender(local: &AddressKey, class: u32) -> [u8; ENTRY_LEN] {
    let mut entry = [0; ENTRY_LEN];
    entry[..MAX_ADDRESS].copy_from_slice(local);
    entry[SENDER_CLASS as usize..][..4].copy_from_slice(&class.to_be_bytes());
    entry
}

/// The entry for the packets to a socket: its UDP port, and if it is connected, the only source address that it
/// accepts.
pub(super) fn receiver(port: u16, remote: Option<&AddressKey>) -> [u8; ENTRY_LEN] {
    let mut entry = [0; ENTRY_LEN];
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

/// The program at the inner device's egress. It lets only valid packets with their socket's own source address leave. A
/// drop here fails the sender's system call.
pub(super) fn send(protocol: &Protocol, maps: Maps) -> Vec<Instruction> {
    let mut program = Program::new(maps);
    let rejected = program.code.label();
    let ignored = program.code.label();
    let long_enough = program.code.label();

    // Only UDP comes from sockets. The namespace's own ICMP errors are dropped without being counted.
    program.expect_ether_type(ethernet::IPV4, ignored);
    program.load_bytes(0, HEADERS, SOCKET_HEADERS, rejected);
    program.code.load(Size::U8, R0, (R10, IPHDR_PROTOCOL));
    program.code.jump32(BPF_JNE, R0, i32::from(ipv4::UDP), ignored);

    // An application can enable IP options, fragments, segmentation and checksum offload on its socket. Each would let
    // unchecked bytes out. The last two work only with a UDP checksum, so a datagram must have none.
    program.code.load(Size::U8, R0, (R10, IPHDR_VERSION_IHL));
    program.code.jump32(BPF_JNE, R0, i32::from(IPV4_WITHOUT_OPTIONS), rejected);
    program.code.load(Size::U16, R0, (R10, IPHDR_FRAG_OFF));
    program.code.jump32(BPF_JSET, R0, in_network_order(IP_MF | IP_OFFMASK), rejected);
    program.code.load(Size::U16, R0, (R10, UDPHDR_CHECK));
    program.code.jump32(BPF_JNE, R0, 0, rejected);
    program.load_packet_length(SOCKET_HEADERS);
    program.code.jump32(BPF_JGT, R9, MAX_PACKET as i32, rejected);

    // The source must be the socket's address, and the filter that was registered with the protocol must accept the
    // packet.
    program.call(Helper::GetSocketCookie, &[]);
    program.code.store(Size::U64, (R10, KEY), R0);
    program.look_up(maps.senders, rejected);
    program.load_address(&protocol.source, SOCKET_HEADERS, rejected);
    program.expect_address(rejected);
    program.code.load(Size::U32, R0, (R7, SENDER_CLASS));
    program.code.store(Size::U32, (R10, SAVED_CLASS), R0);
    protocol.filter.emit(&mut program.code, SOCKET_HEADERS.cast_unsigned(), rejected);

    // The class replaces the IPv4 and UDP headers.
    program.code.jump32(BPF_JGE, R9, MIN_PACKET, long_enough);
    program.try_call(Helper::SkbChangeTail, &[SOCKET_HEADERS + MIN_PACKET, 0], rejected);
    program.code.place(long_enough);
    program.try_call(Helper::SkbAdjustRoom, &[-HEADER_GROWTH, BPF_ADJ_ROOM_MAC, 0], rejected);
    program.set_headers(&frame_headers());
    program.code.load(Size::U32, R0, (R10, SAVED_CLASS));
    program.code.store(Size::U32, (R10, HEADERS + CLASS_AT as i16), R0);
    program.store_headers(FRAME_HEADERS as i32, rejected);
    program.exit(TCX_PASS);

    program.code.place(rejected);
    program.count(Counter::Rejected);
    program.code.place(ignored);
    program.exit(TCX_DROP);
    program.code.finish()
}

/// The program at the outer device's ingress. It puts a checked packet on the metalink, through the queues of the
/// interface with this index. `own` is the endpoint's MAC address.
pub(super) fn to_metalink(metalink: &Metalink, own: MacAddr, interface: i32, maps: Maps) -> Vec<Instruction> {
    let mut program = Program::new(maps);
    let dropped = program.code.label();

    program.expect_ether_type(ethernet::SUBSTRATE, dropped);
    program.load_packet_length(FRAME_HEADERS as i32);
    program.code.jump32(BPF_JGT, R9, i32::from(metalink.mtu), dropped);

    // The class becomes the frame's priority, by which the queues classify.
    program.load_bytes(CLASS_AT as i32, SAVED_CLASS, 4, dropped);
    program.code.load(Size::U32, R0, (R10, SAVED_CLASS));
    program.code.network_order(R0, 32);
    program.code.store(Size::U32, (R6, sk_buff::PRIORITY), R0);

    // The metalink's headers replace the class.
    program.set_headers(&metalink_headers(metalink, metalink.gateway_mac, own));
    program.store_headers(FRAME_HEADERS as i32, dropped);
    let tag = i32::from(metalink.vlan.pcp) << VLAN_PRIO_SHIFT | i32::from(metalink.vlan.vid);
    program.try_call(Helper::SkbVlanPush, &[in_network_order(ethernet::VLAN), tag], dropped);

    program.count(Counter::Sent);
    program.redirect(interface);

    program.code.place(dropped);
    program.count(Counter::Dropped);
    program.exit(TCX_DROP);
    program.code.finish()
}

/// The program at the interface's ingress. It passes the metalink's frames to the outer device, and leaves all others.
pub(super) fn from_metalink(metalink: &Metalink, own: MacAddr, outer: i32, maps: Maps) -> Vec<Instruction> {
    let mut program = Program::new(maps);
    let other = program.code.label();

    // The frame must be in the metalink's VLAN. The kernel has moved its tag into the context.
    program.expect_ether_type(ethernet::SUBSTRATE, other);
    program.code.load(Size::U32, R0, (R6, sk_buff::VLAN_PRESENT));
    program.code.jump32(BPF_JEQ, R0, 0, other);
    program.code.load(Size::U32, R0, (R6, sk_buff::VLAN_TCI));
    program.code.alu32(BPF_AND, R0, VLAN_VID_MASK);
    program.code.jump32(BPF_JNE, R0, i32::from(metalink.vlan.vid), other);

    // Its headers must be those of the metalink, except for the reserved flags.
    program.load_bytes(0, HEADERS, FRAME_HEADERS as i32, other);
    for (at, word) in words(&metalink_headers(metalink, own, metalink.gateway_mac)) {
        program.code.load(Size::U16, R0, (R10, HEADERS + at));
        if at == CLASS_AT as i16 {
            program.code.alu32(BPF_AND, R0, in_network_order(!RESERVED_FLAGS));
        }
        program.code.jump32(BPF_JNE, R0, word, other);
    }

    program.try_call(Helper::SkbVlanPop, &[], other);
    program.count(Counter::Received);
    program.redirect(outer);

    program.code.place(other);
    program.exit(TCX_NEXT);
    program.code.finish()
}

/// The program at the outer device's egress. It finds a packet's socket by its destination, and makes the packet a UDP
/// datagram to that socket.
pub(super) fn deliver(protocol: &Protocol, maps: Maps) -> Vec<Instruction> {
    let mut program = Program::new(maps);
    let dropped = program.code.label();
    let ignored = program.code.label();
    let accepted = program.code.label();

    program.expect_ether_type(ethernet::SUBSTRATE, ignored);
    program.load_packet_length(FRAME_HEADERS as i32);
    program.code.jump32(BPF_JGT, R9, MAX_PACKET as i32, dropped);

    // A socket must have the destination address. If it is connected, the source must be its peer.
    program.load_address(&protocol.destination, FRAME_HEADERS as i32, dropped);
    program.look_up(maps.receivers, dropped);
    program.code.load(Size::U8, R0, (R7, RECEIVER_IS_CONNECTED));
    program.code.jump32(BPF_JEQ, R0, 0, accepted);
    program.load_address(&protocol.source, FRAME_HEADERS as i32, dropped);
    program.expect_address(dropped);
    program.code.place(accepted);

    // The constant parts of the Ethernet, IPv4 and UDP headers. The UDP checksum stays 0, which means "none".
    let ip_header = ip_header_template();
    let mut headers = inner_ethernet(ethernet::IPV4);
    headers.extend(&ip_header);
    headers.extend(PEER.port().to_be_bytes());
    headers.resize(SOCKET_HEADERS as usize, 0);
    program.set_headers(&headers);

    // The length and the checksum of IPv4. The template's sum is 0xc615, so adding a length causes no carry.
    let ip_and_udp_len = (IPV4_LEN + UDP_LEN) as i32;
    program.length_plus(ip_and_udp_len);
    program.store_field(IPHDR_TOT_LEN);
    let sum_without_length = i32::from(!Sum::default().bytes(&ip_header).finish());
    program.length_plus(sum_without_length + ip_and_udp_len);
    program.code.alu32(BPF_XOR, R0, i32::from(u16::MAX));
    program.store_field(IPHDR_CHECK);

    // The length and the destination port of UDP.
    program.length_plus(UDP_LEN as i32);
    program.store_field(UDPHDR_LEN);
    program.code.load(Size::U16, R0, (R7, RECEIVER_PORT));
    program.code.store(Size::U16, (R10, UDPHDR_DEST), R0);

    program.try_call(Helper::SkbChangeHead, &[HEADER_GROWTH, 0], dropped);
    program.store_headers(SOCKET_HEADERS, dropped);
    program.exit(TCX_PASS);

    program.code.place(dropped);
    program.count(Counter::Dropped);
    program.code.place(ignored);
    program.exit(TCX_DROP);
    program.code.finish()
}

/// A program that changes nothing, to test the kernel.
pub(super) fn no_op() -> Vec<Instruction> {
    let mut code = Assembler::default();
    code.alu64(BPF_MOV, R0, TCX_NEXT);
    code.exit();
    code.finish()
}

/// The IPv4 header of the datagrams to a socket, with 0 for its length and its checksum.
fn ip_header_template() -> Vec<u8> {
    const TTL: u8 = 1;
    let mut header = vec![IPV4_WITHOUT_OPTIONS, 0];
    // Total length, identification, and flags with the fragment offset.
    header.extend([0; 6]);
    header.extend([TTL, ipv4::UDP]);
    // The checksum.
    header.extend([0; 2]);
    header.extend(PEER.ip().octets());
    header.extend(LOCAL.octets());
    header
}

/// The Ethernet header, without its VLAN tag, and the substrate header of a metalink's frames.
fn metalink_headers(metalink: &Metalink, dst: MacAddr, src: MacAddr) -> Vec<u8> {
    let mut headers = Vec::new();
    Ethernet { dst, src, vlan: None, ether_type: ethernet::SUBSTRATE }.emit(&mut headers);
    Substrate::new(metalink.mli).emit(&mut headers);
    headers
}

/// A 16-bit number as a program reads it from a frame.
fn in_network_order(number: u16) -> i32 {
    number.to_be().into()
}

/// The 16-bit words of headers, with their offsets.
fn words(headers: &[u8]) -> impl Iterator<Item = (i16, i32)> {
    (0..).step_by(2).zip(headers.as_chunks().0).map(|(at, word)| (at, u16::from_ne_bytes(*word).into()))
}

/// A program under construction, with the steps that the programs share. R6 holds the context (`struct __sk_buff`), R7
/// the entry that was looked up, and R9 the packet's length. R0 is for temporary values, and R10 points to the top of
/// the stack.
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
        self.code.jump32(BPF_JNE, R0, in_network_order(ether_type), otherwise);
    }

    /// Sets R9 to the length of the packet after this many bytes of headers. A shorter frame gives a huge length.
    fn load_packet_length(&mut self, headers: i32) {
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

    /// Calls a helper with the context in R1, and these arguments from R2 on. It does not write the later
    /// registers, so the caller can put further arguments there first.
    fn call(&mut self, helper: Helper, arguments: &[i32]) {
        self.code.alu64(BPF_MOV, R1, R6);
        for (register, &argument) in [R2, R3, R4].into_iter().zip(arguments) {
            self.code.alu64(BPF_MOV, register, argument);
        }
        self.code.call(helper);
    }

    /// As [`call`](Self::call), and jumps to `failed` unless the helper returns 0.
    fn try_call(&mut self, helper: Helper, arguments: &[i32], failed: Label) {
        self.call(helper, arguments);
        self.code.jump64(BPF_JNE, R0, 0, failed);
    }

    /// Copies bytes from an offset in the frame to a place on the stack.
    fn load_bytes(&mut self, from: i32, to: i16, length: i32, failed: Label) {
        self.code.stack_address(R3, to);
        self.code.alu64(BPF_MOV, R4, length);
        self.try_call(Helper::SkbLoadBytes, &[from], failed);
    }

    /// Loads an address of the packet that begins at `start` to [`KEY`].
    fn load_address(&mut self, fields: &[Field], start: i32, failed: Label) {
        for at in (0..ADDRESS_LEN).step_by(8) {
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
        for at in (0..ADDRESS_LEN).step_by(8) {
            self.code.load(Size::U64, R0, (R10, KEY + at));
            self.code.load(Size::U64, R1, (R7, at));
            self.code.jump64(BPF_JNE, R0, R1, otherwise);
        }
    }

    /// Looks up [`KEY`] in a map, and points R7 to the entry.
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

    /// Adds 1 to a counter.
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
