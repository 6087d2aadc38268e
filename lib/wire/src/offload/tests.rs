//! Segments must equal the packets that a sender without offloads would write. The reference implementation in this
//! file writes each frame from the inside out with its own checksums, and the unsegmented packet as Linux does.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const SEED: u64 = 0x6d75_7821;

/// The encapsulation of the segmented packet.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Tunnel {
    None,
    /// One MPLS label, and no outer IP header.
    Mpls,
    IpInIp,
    Gre {
        checksum: bool,
    },
    Vxlan {
        checksum: bool,
    },
}

#[derive(Debug, Clone)]
struct Packet {
    tags: Vec<[u8; 4]>,
    tunnel: Tunnel,
    outer_v6: bool,
    inner_v6: bool,
    /// Number of IPv4 option words, or of IPv6 extension headers.
    options: usize,
    addresses: [u8; 32],
    /// IPv4 identifications of the outer and the inner header.
    ids: (u16, u16),
    tcp: bool,
    tcp_options: Vec<[u8; 4]>,
    sequence: u32,
    flags: u8,
    payload: Vec<u8>,
}

/// The part of the packet to write.
#[derive(Clone, Copy)]
enum Part {
    /// The whole packet, with Linux's content of the checksum fields.
    Uncut {
        partial: bool,
    },
    Segment {
        number: usize,
        flags: u8,
    },
}

/// The one's complement sum. Zero only if all bytes are zero.
fn sum(bytes: &[u8]) -> u16 {
    let word = |w: &[u8]| u64::from(w[0]) << 8 | w.get(1).map_or(0, |b| u64::from(*b));
    let sum: u64 = bytes.chunks(2).map(word).sum();
    if sum == 0 { 0 } else { ((sum - 1) % 0xffff + 1) as u16 }
}

/// The transport checksum, which is never written as zero.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let checksum = !sum(bytes);
    (if checksum == 0 { 0xffff } else { checksum }).to_be_bytes()
}

impl Packet {
    fn pseudo(&self, v6: bool, protocol: u8, length: usize) -> Vec<u8> {
        let addresses = if v6 { &self.addresses[..] } else { &self.addresses[..8] };
        [addresses, &[0, protocol], &(length as u32).to_be_bytes()].concat()
    }

    fn ip(&self, v6: bool, id: u16, protocol: u8, payload: &[u8]) -> Vec<u8> {
        let addresses = if v6 { &self.addresses[..] } else { &self.addresses[..8] };
        if v6 {
            // Destination options with padding only.
            let extensions: Vec<u8> = (0..self.options)
                .flat_map(|n| [if n + 1 == self.options { protocol } else { 60 }, 0, 1, 4, 0, 0, 0, 0])
                .collect();
            let length = ((extensions.len() + payload.len()) as u16).to_be_bytes();
            let next = if self.options == 0 { protocol } else { 60 };
            return [&[0x61, 0x23, 0x45, 0x67], &length[..], &[next, 63], addresses, &extensions, payload].concat();
        }
        let header = 20 + 4 * self.options;
        let length = ((header + payload.len()) as u16).to_be_bytes();
        let first = [0x40 | (header / 4) as u8, 0x02, length[0], length[1]];
        let second = [(id >> 8) as u8, id as u8, 0x40, 0, 63, protocol, 0, 0];
        let mut packet = [&first[..], &second, addresses, &vec![1; 4 * self.options]].concat();
        let sum = !sum(&packet);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
        packet.extend(payload);
        packet
    }

    fn transport(&self, part: Part, size: usize, payload: &[u8]) -> Vec<u8> {
        let (protocol, field) = if self.tcp { (6, 16) } else { (17, 6) };
        let mut segment = if self.tcp {
            let (number, flags) = match part {
                Part::Uncut { .. } => (0, self.flags),
                Part::Segment { number, flags } => (number, flags),
            };
            let sequence = self.sequence.wrapping_add((number * size) as u32).to_be_bytes();
            let header = (20 + 4 * self.tcp_options.len()) as u8 / 4 * 16;
            [&[1, 2, 3, 4], &sequence[..], &[5; 4], &[header, flags, 9, 9, 0, 0, 0, 0], &self.tcp_options.concat()]
                .concat()
        } else {
            let length = ((8 + payload.len()) as u16).to_be_bytes();
            vec![1, 2, 3, 4, length[0], length[1], 0, 0]
        };
        segment.extend(payload);
        let pseudo = self.pseudo(self.inner_v6, protocol, segment.len());
        let written = match part {
            Part::Uncut { partial: true } => sum(&pseudo).to_be_bytes(),
            // The checksum of the first segment, or any value.
            Part::Uncut { partial: false } => [0xab, 0xcd],
            Part::Segment { .. } => checksum(&[&pseudo[..], &segment].concat()),
        };
        segment[field..field + 2].copy_from_slice(&written);
        segment
    }

    /// The frame, and the offset of its innermost transport header.
    fn frame(&self, part: Part, size: usize, payload: &[u8]) -> (Vec<u8>, usize) {
        let number = match part {
            Part::Uncut { .. } => 0,
            Part::Segment { number, .. } => number as u16,
        };
        let (outer_id, inner_id) = (self.ids.0.wrapping_add(number), self.ids.1.wrapping_add(number));
        let transport = self.transport(part, size, payload);
        let inner = self.ip(self.inner_v6, inner_id, if self.tcp { 6 } else { 17 }, &transport);
        let kind = |v6| if v6 { [0x86, 0xdd] } else { [0x08, 0x00] };
        let uncut = matches!(part, Part::Uncut { .. });
        let (kind, packet) = match self.tunnel {
            Tunnel::None => (kind(self.inner_v6), inner),
            Tunnel::Mpls => ([0x88, 0x47], [&[0, 1, 0x01, 64], &inner[..]].concat()),
            Tunnel::IpInIp => {
                let protocol = if self.inner_v6 { 41 } else { 4 };
                (kind(self.outer_v6), self.ip(self.outer_v6, outer_id, protocol, &inner))
            }
            Tunnel::Gre { checksum: has } => {
                let inside = kind(self.inner_v6);
                let mut gre = vec![if has { 0x80 } else { 0 }, 0, inside[0], inside[1]];
                gre.extend(vec![0; if has { 4 } else { 0 }]);
                gre.extend(&inner);
                if has && !uncut {
                    let sum = !sum(&gre);
                    gre[4..6].copy_from_slice(&sum.to_be_bytes());
                }
                (kind(self.outer_v6), self.ip(self.outer_v6, outer_id, 47, &gre))
            }
            Tunnel::Vxlan { checksum: has } => {
                let ethernet = [&[2; 12], &kind(self.inner_v6)[..]].concat();
                let length = ((8 + 8 + ethernet.len() + inner.len()) as u16).to_be_bytes();
                let header = [0xc0, 0, 0x12, 0xb5, length[0], length[1], 0, 0];
                let mut udp = [&header, &[8, 0, 0, 0, 0, 0, 7, 0], &ethernet[..], &inner].concat();
                if has {
                    let pseudo = self.pseudo(self.outer_v6, 17, udp.len());
                    let whole = checksum(&[&pseudo[..], &udp].concat());
                    udp[6..8].copy_from_slice(&if uncut { [0, 1] } else { whole });
                }
                (kind(self.outer_v6), self.ip(self.outer_v6, outer_id, 17, &udp))
            }
        };
        let frame = [&[7; 12], &self.tags.concat()[..], &kind, &packet].concat();
        let start = frame.len() - transport.len();
        (frame, start)
    }

    /// The expected frames on the wire.
    fn segments(&self, size: usize, cwr_once: bool) -> Vec<Vec<u8>> {
        let payloads: Vec<_> =
            if self.payload.is_empty() { vec![&[][..]] } else { self.payload.chunks(size).collect() };
        let last = payloads.len() - 1;
        let segment = |(number, payload): (usize, &&[u8])| {
            let mut flags = self.flags;
            if number != last {
                flags &= !0b1001;
            }
            if number != 0 && cwr_once {
                flags &= !0b1000_0000;
            }
            self.frame(Part::Segment { number, flags }, size, payload).0
        };
        payloads.iter().enumerate().map(segment).collect()
    }
}

fn tunnels() -> impl Strategy<Value = Tunnel> {
    let gre = any::<bool>().prop_map(|checksum| Tunnel::Gre { checksum });
    let vxlan = any::<bool>().prop_map(|checksum| Tunnel::Vxlan { checksum });
    prop_oneof![3 => Just(Tunnel::None), 1 => Just(Tunnel::Mpls), 1 => Just(Tunnel::IpInIp), 1 => gre, 2 => vxlan]
}

prop_compose! {
    fn packets()(
        tags in prop::collection::vec(prop_oneof![Just([0x81, 0, 0x60, 7]), Just([0x88, 0xa8, 0, 9])], 0..3),
        tunnel in tunnels(),
        versions: (bool, bool),
        options in 0usize..3,
        addresses: [u8; 32],
        ids: (u16, u16),
        tcp: bool,
        tcp_options in prop::collection::vec(any::<[u8; 4]>(), 0..10),
        sequence: u32,
        flags: u8,
        payload in prop::collection::vec(any::<u8>(), 0..3000),
    ) -> Packet {
        let (outer_v6, inner_v6) = versions;
        Packet {
            tags, tunnel, outer_v6, inner_v6, options, addresses, ids, tcp, tcp_options, sequence, flags, payload,
        }
    }
}

fn cut(offload: Offload, mut frame: Vec<u8>) -> Result<Vec<Vec<u8>>, WireError> {
    let mut frames = Vec::new();
    let count = offload.wire_frames(&mut frame, |frame| frames.push(frame.to_vec()))?;
    assert_eq!(count, frames.len());
    Ok(frames)
}

fn gso(tcp: bool, size: usize, cwr_once: bool) -> Option<Gso> {
    let transport = if tcp { Segmented::Tcp } else { Segmented::Udp };
    Some(Gso { transport, size: size as u16, cwr_once })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(SEED), ..ProptestConfig::default() })]

    #[test]
    fn segments_equal_the_frames_of_a_sender_without_offloads(
        packet in packets(), size in prop_oneof![1usize..100, 100usize..2000], cwr_once: bool,
    ) {
        let (frame, start) = packet.frame(Part::Uncut { partial: true }, size, &packet.payload);
        let checksum = Some(PartialChecksum { start, offset: if packet.tcp { 16 } else { 6 } });
        let offload = Offload { checksum, gso: gso(packet.tcp, size, cwr_once) };
        prop_assert_eq!(cut(offload, frame), Ok(packet.segments(size, cwr_once)));
    }

    /// Linux passes a chain of received packets this way (fraglist GRO).
    #[test]
    fn without_a_checksum_to_complete_all_are_computed(packet in packets(), size in 100usize..2000) {
        let packet = Packet { tunnel: Tunnel::None, ..packet };
        let (frame, _) = packet.frame(Part::Uncut { partial: false }, size, &packet.payload);
        let offload = Offload { checksum: None, gso: gso(packet.tcp, size, false) };
        prop_assert_eq!(cut(offload, frame), Ok(packet.segments(size, false)));
    }

    #[test]
    fn arbitrary_headers_and_frames_do_not_panic(
        packet in packets(), header: [u8; OFFLOAD_LEN], kind in prop_oneof![Just(0u8), Just(1), Just(4), Just(5)],
        near in -4isize..5, flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6), length: prop::sample::Index,
    ) {
        let (mut frame, start) = packet.frame(Part::Uncut { partial: true }, 1, &packet.payload);
        for (at, value) in flips {
            let headers = start.min(frame.len());
            frame[at.index(headers)] = value;
        }
        frame.truncate(length.index(frame.len() + 1).max(frame.len() / 2));
        let mut header = header;
        header[1] = kind | header[1] & GSO_ECN;
        if header[9] & 1 == 0 {
            header[6..8].copy_from_slice(&(start.saturating_add_signed(near) as u16).to_ne_bytes());
        }
        if let Ok(offload) = Offload::parse(&header) {
            // Checks only that it returns without a panic.
            let _ = cut(offload, frame);
        }
    }
}

/// The frames that Linux restores from coalesced ones, and the number of coalesced packets.
fn joined(layer: Layer, frames: &[Vec<u8>]) -> (Vec<Vec<u8>>, usize) {
    let mut joined = Coalescer::new(layer);
    frames.iter().for_each(|frame| joined.push(frame));
    let mut back = Vec::new();
    for piece in joined.pieces() {
        let frames: Vec<_> = piece.split().into_iter().map(|frame| frame[OFFLOAD_LEN..].to_vec()).collect();
        assert_eq!((frames.len(), frames.iter().map(Vec::len).sum()), (piece.frames, piece.frame_bytes));
        back.extend(frames);
    }
    (back, joined.len())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(SEED), ..ProptestConfig::default() })]

    /// Frames of several senders, some of them lost, duplicated or damaged.
    #[test]
    fn segmentation_restores_coalesced_frames(
        packets in prop::collection::vec(packets(), 1..4), plain: bool, size in 100usize..2000, data in 0usize..8,
        changes in prop::collection::vec((any::<prop::sample::Index>(), 0usize..4, any::<prop::sample::Index>()), 0..4),
    ) {
        let mut frames = Vec::new();
        for mut packet in packets {
            if plain {
                packet = Packet { tags: vec![], tunnel: Tunnel::None, options: 0, flags: 0x10 | packet.flags & 0x49, ..packet };
            }
            packet.payload.extend(vec![data as u8; 1000 * data]);
            frames.extend(packet.segments(size, false));
        }
        for (frame, change, byte) in changes {
            let at = frame.index(frames.len());
            let byte = byte.index(frames[at].len());
            match change {
                0 => drop(frames.remove(at)),
                1 => frames.insert(at, frames[at].clone()),
                2 => frames[at][byte] ^= 1,
                _ => frames[at].truncate(byte),
            }
            if frames.is_empty() {
                return Ok(());
            }
        }
        prop_assert_eq!(&joined(Layer::Ethernet, &frames).0, &frames);
    }
}

#[test]
fn frames_of_a_tcp_or_udp_flow_are_coalesced() {
    for (tcp, v6) in [(true, true), (true, false), (false, true), (false, false)] {
        let packet = Packet { tcp, inner_v6: v6, ids: (0, u16::MAX), ..plain(100_000) };
        let frames = packet.segments(1400, false);
        assert_eq!(frames.len(), 72);
        let pieces = if v6 && !tcp { frames.len() } else { 2 };
        assert_eq!(joined(Layer::Ethernet, &frames), (frames.clone(), pieces), "TCP {tcp}, IPv6 {v6}");
        let packets: Vec<_> = frames.iter().map(|frame| frame[14..].to_vec()).collect();
        assert_eq!(joined(Layer::Ip, &packets), (packets.clone(), 2), "TCP {tcp}, IPv6 {v6}");
    }
}

#[test]
fn an_echo_of_congestion_is_neither_lost_nor_added() {
    let [without, with] = [0x10, 0x50].map(|flags| Packet { flags, ..plain(4000) }.segments(1000, false));
    for frames in [[&without[..2], &with[2..]].concat(), [&with[..2], &without[2..]].concat()] {
        assert_eq!(joined(Layer::Ethernet, &frames), (frames, 2));
    }
}

/// A plain packet with this payload length, which the tests below modify.
fn plain(payload: usize) -> Packet {
    Packet {
        tags: vec![],
        tunnel: Tunnel::None,
        outer_v6: false,
        inner_v6: true,
        options: 0,
        addresses: [3; 32],
        ids: (0, 0),
        tcp: true,
        tcp_options: vec![],
        sequence: u32::MAX,
        flags: 0x18,
        payload: vec![0x5a; payload],
    }
}

#[test]
fn the_jumbo_payload_header_is_removed() {
    const SIZE: usize = 1428;
    let packet = plain(100_000);
    let (whole, start) = packet.frame(Part::Uncut { partial: true }, SIZE, &packet.payload);
    // Linux (BIG TCP) sets the length to zero, and adds a hop-by-hop header with the jumbo payload option.
    let mut frame = whole;
    frame[18..20].fill(0);
    frame[20] = 0;
    frame.splice(54..54, [6, 0, 0xc2, 4, 0, 1, 0x86, 0xb4]);
    let offload =
        Offload { checksum: Some(PartialChecksum { start: start + 8, offset: 16 }), gso: gso(true, SIZE, false) };
    let frames = cut(offload, frame).unwrap();
    assert!(frames == packet.segments(SIZE, false), "{} frames", frames.len());
}

#[test]
fn sctp_gets_its_own_checksum() {
    let packet = [&[0; 4][..], b"12345678", &[0xff; 4], b"9"].concat();
    let offload = Offload { checksum: Some(PartialChecksum { start: 4, offset: 8 }), gso: None };
    let frames = cut(offload, packet).unwrap();
    let covered = crc32c(b"12345678\0\0\0\09");
    assert_eq!(frames, [[&[0; 4][..], b"12345678", &covered.to_le_bytes(), b"9"].concat()]);
}

#[test]
fn frames_that_cannot_be_segmented_have_specific_errors() {
    let why = |packet: &Packet, size, spoil: &dyn Fn(&mut Vec<u8>, &mut Offload)| {
        let (mut frame, start) = packet.frame(Part::Uncut { partial: true }, size, &packet.payload);
        let mut offload =
            Offload { checksum: Some(PartialChecksum { start, offset: 16 }), gso: gso(packet.tcp, size, false) };
        spoil(&mut frame, &mut offload);
        cut(offload, frame).unwrap_err().to_string()
    };
    let v4 = Packet { inner_v6: false, ..plain(5000) };
    let numbered = Packet { tunnel: Tunnel::Gre { checksum: false }, ..v4.clone() };
    let cases: [(String, &str); 6] = [
        (why(&v4, 1000, &|frame, _| frame[12] = 0x99), "EtherType"),
        (why(&v4, 1000, &|frame, _| frame[14] = 0x55), "version 5"),
        (why(&v4, 1000, &|frame, _| frame[23] = 132), "protocol of a packet to be segmented is 132"),
        (why(&v4, 1000, &|frame, _| frame[46] = 0x10), "TCP header has an invalid length field 4"),
        (why(&v4, 0, &|_, _| {}), "segment has an invalid length field 0"),
        (why(&numbered, 1000, &|frame, _| frame[34] = 0x10), "tunnel of a packet to be segmented is 47"),
    ];
    for (told, expected) in cases {
        assert!(told.contains(expected), "{told}");
    }
    let fragmented = [0, 3, 0, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(Offload::parse(&fragmented), Err(WireError::Unknown { what: "kind of segmentation", value: 3 }));
}
