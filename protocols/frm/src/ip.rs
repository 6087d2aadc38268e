//! The parts of IPv4 and IPv6 packets that multicast forwarding needs.
//!
//! Hosts and routers check each packet with [`Packet::parse`], and routers decrement its TTL. A host that serves a LAN
//! also replaces the source address of the LAN's datagrams, and fragments those that exceed the tunnel's MTU. The free
//! functions build packets for IGMP, MLD and simulations.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dmux_wire::checksum::Sum;
use dmux_wire::ipv4::UDP;
use dmux_wire::udp::UDP_LEN;
use dmux_wire::{Ipv4, Ipv6};

/// Lengths of the headers without options.
pub const IPV4_LEN: usize = 20;
pub const IPV6_LEN: usize = 40;
/// IP protocol numbers.
pub const HOP_BY_HOP: u8 = 0;
pub const IGMP: u8 = 2;
pub const ICMPV6: u8 = 58;
/// The fragment header of IPv6 (RFC 8200 §4.5), and its length.
const FRAGMENT: u8 = 44;
const FRAGMENT_LEN: usize = 8;
/// The unit of a fragment's offset in bytes, and the highest offset.
const OFFSET_UNIT: usize = 8;
const MAX_OFFSET: u16 = 0x1fff;
/// The places of the fields that are changed in a copy of a packet.
const UDP_CHECKSUM: std::ops::Range<usize> = 6..8;
const IPV4_TTL: usize = 8;
const IPV4_CHECKSUM: std::ops::Range<usize> = 10..12;
const IPV6_HOP_LIMIT: usize = 7;

/// A checked packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet<'a> {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// The TTL or the hop limit.
    pub ttl: u8,
    /// The protocol after the IPv4 options, or after the hop-by-hop options of IPv6.
    pub protocol: u8,
    pub payload: &'a [u8],
    /// The whole packet, without a frame's padding.
    bytes: &'a [u8],
    /// Length of the IPv4 header with its options, or of the fixed IPv6 header.
    header_len: usize,
    /// `None` for IPv6.
    ipv4: Option<Ipv4>,
}

/// A part of a UDP datagram, or the whole datagram.
#[derive(Debug, Clone, Copy)]
struct Fragment<'a> {
    identification: u32,
    /// The place in the datagram, in units of [`OFFSET_UNIT`].
    offset: u16,
    has_more: bool,
    data: &'a [u8],
}

impl Fragment<'_> {
    fn is_whole(&self) -> bool {
        self.offset == 0 && !self.has_more
    }

    /// The packet with this fragment. `None` if the addresses are of different families.
    fn packet(&self, source: IpAddr, destination: IpAddr, has_fragment_header: bool) -> Option<Vec<u8>> {
        match (source, destination) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let header = Ipv4 {
                    identification: self.identification as u16,
                    dont_fragment: false,
                    more_fragments: self.has_more,
                    fragment_offset: self.offset,
                    ..Ipv4::new(from, to, UDP)
                };
                header.packet(self.data).ok()
            }
            (IpAddr::V6(from), IpAddr::V6(to)) if has_fragment_header => {
                // The fragment header: next header (1) │ reserved (1) │ offset and "more" flag (2) │ identification (4)
                let offset_and_flag = (self.offset << 3 | u16::from(self.has_more)).to_be_bytes();
                let payload = [&[UDP, 0][..], &offset_and_flag, &self.identification.to_be_bytes(), self.data].concat();
                Some(ipv6(from, to, FRAGMENT, &payload))
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => Some(ipv6(from, to, UDP, self.data)),
            _ => None,
        }
    }
}

impl<'a> Packet<'a> {
    /// `None` unless the bytes are exactly one packet, of at most [`MTU`](crate::MTU) bytes.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        if bytes.len() > crate::MTU.into() {
            return None;
        }
        Self::in_frame(bytes).filter(|packet| packet.bytes.len() == bytes.len())
    }

    /// The packet in a frame of a LAN, which may be longer, and padded.
    pub fn in_frame(bytes: &'a [u8]) -> Option<Self> {
        let version = bytes.first()? >> 4;
        match version {
            4 => Self::parse_ipv4(bytes),
            6 => Self::parse_ipv6(bytes),
            _ => None,
        }
    }

    fn parse_ipv4(bytes: &'a [u8]) -> Option<Self> {
        let parsed = Ipv4::parse(bytes).ok()?;
        let header_len = IPV4_LEN + parsed.options.len();
        Some(Self {
            source: parsed.header.src.into(),
            destination: parsed.header.dst.into(),
            ttl: parsed.header.ttl,
            protocol: parsed.header.protocol,
            payload: parsed.payload,
            bytes: &bytes[..header_len + parsed.payload.len()],
            header_len,
            ipv4: Some(parsed.header),
        })
    }

    fn parse_ipv6(bytes: &'a [u8]) -> Option<Self> {
        let (header, rest) = Ipv6::parse(bytes).ok()?;
        let (protocol, payload) = match *rest {
            // The length of the options is in units of 8 bytes, without the first unit (RFC 8200 §4.3).
            [next_header, length, ..] if header.next_header == HOP_BY_HOP => {
                (next_header, rest.get((usize::from(length) + 1) * 8..)?)
            }
            _ => (header.next_header, rest),
        };
        Some(Self {
            source: header.src.into(),
            destination: header.dst.into(),
            ttl: header.hop_limit,
            protocol,
            payload,
            bytes: &bytes[..IPV6_LEN + rest.len()],
            header_len: IPV6_LEN,
            ipv4: None,
        })
    }

    /// The packet's part of a UDP datagram; `None` for other protocols. A whole datagram gets the identification
    /// `next_id`.
    fn as_fragment(&self, next_id: u32) -> Option<Fragment<'a>> {
        match (self.ipv4, self.protocol) {
            (Some(header), UDP) if header.is_fragment() => Some(Fragment {
                identification: header.identification.into(),
                offset: header.fragment_offset,
                has_more: header.more_fragments,
                data: self.payload,
            }),
            (_, UDP) => Some(Fragment { identification: next_id, offset: 0, has_more: false, data: self.payload }),
            (None, FRAGMENT) => {
                let (&[next_header, _reserved, high, low, identification @ ..], data) =
                    self.payload.split_first_chunk::<FRAGMENT_LEN>()?;
                if next_header != UDP {
                    return None;
                }
                let offset_and_flag = u16::from_be_bytes([high, low]);
                Some(Fragment {
                    identification: u32::from_be_bytes(identification),
                    offset: offset_and_flag >> 3,
                    has_more: offset_and_flag & 1 != 0,
                    data,
                })
            }
            _ => None,
        }
    }

    /// Rewrites this UDP datagram or fragment with another source address and TTL, and splits it into packets of at
    /// most `mtu` bytes. `next_id` is the identification if a whole datagram must be split. `None` for other protocols,
    /// and for a malformed datagram.
    pub fn translated(&self, source: IpAddr, ttl: u8, mtu: usize, next_id: u32) -> Option<Vec<Vec<u8>>> {
        let original = self.as_fragment(next_id)?;
        let mut data = original.data.to_vec();

        // Only the first fragment has the UDP header. A checksum of 0 means that the sender has computed none.
        if original.offset == 0 {
            let old_checksum = u16::from_be_bytes(data.get(UDP_CHECKSUM)?.try_into().ok()?);
            if old_checksum != 0 {
                let checksum = self.translated_checksum(&original, source, old_checksum);
                data[UDP_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
            }
        }

        // The size of the parts leaves room for the headers of IPv6, which are the longer ones.
        let fits = original.is_whole() && self.header_len + data.len() <= mtu;
        let part_len = if fits { data.len() } else { (mtu - IPV6_LEN - FRAGMENT_LEN) / OFFSET_UNIT * OFFSET_UNIT };
        let mut packets = Vec::new();
        for (number, part) in data.chunks(part_len).enumerate() {
            let start = number * part_len;
            let offset = original.offset + (start / OFFSET_UNIT) as u16;
            if offset > MAX_OFFSET {
                return None;
            }
            let has_more = original.has_more || start + part.len() < data.len();
            let fragment = Fragment { offset, has_more, data: part, ..original };
            let has_fragment_header = !fits;
            let bytes = fragment.packet(source, self.destination, has_fragment_header)?;
            packets.push(Packet::parse(&bytes)?.with_ttl(ttl));
        }
        Some(packets)
    }

    /// The UDP checksum for a new source address. `first` is the datagram's first fragment, with `old_checksum`.
    fn translated_checksum(&self, first: &Fragment<'_>, source: IpAddr, old_checksum: u16) -> u16 {
        let mut sum = Sum::default().bytes(&octets(source));
        if first.is_whole() {
            // A sender on a virtual LAN leaves the checksum of a whole datagram to its NIC, so it is computed anew.
            let length = first.data.len() as u16;
            sum = sum.bytes(&octets(self.destination)).word(UDP.into()).word(length).bytes(first.data);
        } else {
            // The other fragments are unknown, so the old address is subtracted (RFC 1624). `finish` returns the
            // complement of a sum, and adding a complement subtracts.
            let minus_old_address = Sum::default().bytes(&octets(self.source)).finish();
            sum = sum.word(minus_old_address);
        }

        // Both cases add the complement of the old checksum. A whole datagram was summed with that checksum in its
        // header, which is subtracted so. For a fragment, the complement is the old sum of the whole datagram. A result
        // of 0 is sent as all ones (RFC 768).
        match sum.word(!old_checksum).finish() {
            0 => u16::MAX,
            checksum => checksum,
        }
    }

    /// A copy with another TTL.
    pub fn with_ttl(&self, ttl: u8) -> Vec<u8> {
        let mut bytes = self.bytes.to_vec();
        if self.source.is_ipv4() {
            bytes[IPV4_TTL] = ttl;
            set_checksum(&mut bytes[..self.header_len]);
        } else {
            bytes[IPV6_HOP_LIMIT] = ttl;
        }
        bytes
    }
}

/// An IPv4 packet with a TTL of 1. The options must be a multiple of four bytes.
pub fn ipv4(source: Ipv4Addr, destination: Ipv4Addr, options: &[u8], protocol: u8, payload: &[u8]) -> Vec<u8> {
    let header_len = IPV4_LEN + options.len();
    let version_and_length = 0x40 | (header_len / 4) as u8;
    let [length_high, length_low] = ((header_len + payload.len()) as u16).to_be_bytes();
    #[rustfmt::skip]
    let fixed = [
        version_and_length, 0, length_high, length_low, // The second byte is the type of service.
        0, 0, 0, 0,                                     // Identification, flags and offset.
        1, protocol, 0, 0,                              // TTL, protocol and checksum.
    ];
    let mut bytes = [&fixed[..], &source.octets(), &destination.octets(), options, payload].concat();
    set_checksum(&mut bytes[..header_len]);
    bytes
}

/// An IPv6 packet with a hop limit of 1.
pub fn ipv6(source: Ipv6Addr, destination: Ipv6Addr, next_header: u8, payload: &[u8]) -> Vec<u8> {
    const VERSION_CLASS_AND_LABEL: [u8; 4] = [0x60, 0, 0, 0];
    const HOP_LIMIT: u8 = 1;
    let length = (payload.len() as u16).to_be_bytes();
    [&VERSION_CLASS_AND_LABEL[..], &length, &[next_header, HOP_LIMIT], &source.octets(), &destination.octets(), payload]
        .concat()
}

/// A UDP datagram without a checksum, for simulations and benchmarks.
pub fn udp(source: Ipv4Addr, group: Ipv4Addr, ttl: u8, payload: &[u8]) -> Vec<u8> {
    const DISCARD_PORT: u16 = 9;
    let header = [DISCARD_PORT, DISCARD_PORT, payload.len() as u16 + UDP_LEN as u16, 0].map(u16::to_be_bytes);
    let mut bytes = ipv4(source, group, &[], UDP, &[header.as_flattened(), payload].concat());
    bytes[IPV4_TTL] = ttl;
    set_checksum(&mut bytes[..IPV4_LEN]);
    bytes
}

/// Computes the checksum of an IPv4 header in place.
fn set_checksum(header: &mut [u8]) {
    header[IPV4_CHECKSUM].fill(0);
    let checksum = Sum::default().bytes(header).finish();
    header[IPV4_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}
