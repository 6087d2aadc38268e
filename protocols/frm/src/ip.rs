//! The parts of IPv4 and IPv6 packets that multicast forwarding needs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dmux_wire::checksum::Sum;

pub const IPV4_LEN: usize = 20;
pub const IPV6_LEN: usize = 40;
pub const HOP_BY_HOP: u8 = 0;
pub const IGMP: u8 = 2;
pub const ICMPV6: u8 = 58;
const UDP: u8 = 17;
const FRAGMENT: u8 = 44;
const FRAGMENT_LEN: usize = 8;
const UDP_CHECKSUM: usize = 6;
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
    bytes: &'a [u8],
    header_len: usize,
}

impl<'a> Packet<'a> {
    /// `None` unless the bytes are exactly one packet, of at most [`MTU`](crate::MTU) bytes.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        Self::parse_any(bytes).filter(|_| bytes.len() <= crate::MTU.into())
    }

    /// The packet in a frame of a LAN, which may be longer, and padded.
    pub fn in_frame(bytes: &'a [u8]) -> Option<Self> {
        let length = if bytes.first()? >> 4 == 4 {
            usize::from(word(bytes, 2)?)
        } else {
            IPV6_LEN + usize::from(word(bytes, 4)?)
        };
        Self::parse_any(bytes.get(..length)?)
    }

    fn parse_any(bytes: &'a [u8]) -> Option<Self> {
        match bytes.first()? >> 4 {
            4 => Self::parse_ipv4(bytes),
            6 => Self::parse_ipv6(bytes),
            _ => None,
        }
    }

    fn parse_ipv4(bytes: &'a [u8]) -> Option<Self> {
        let &[first, _, high, low, _, _, _, _, ttl, protocol, _, _, ref addresses @ ..] =
            bytes.first_chunk::<IPV4_LEN>()?;
        let header_len = usize::from(first & 0xf) * 4;
        let (header, payload) = bytes.split_at_checked(header_len)?;
        let is_whole = header_len >= IPV4_LEN && usize::from(u16::from_be_bytes([high, low])) == bytes.len();
        let source = (*addresses.first_chunk::<4>()?).into();
        let destination = (*addresses.last_chunk::<4>()?).into();
        let packet = Self { source, destination, ttl, protocol, payload, bytes, header_len };
        (is_whole && Sum::default().bytes(header).finish() == 0).then_some(packet)
    }

    fn parse_ipv6(bytes: &'a [u8]) -> Option<Self> {
        let (&[_, _, _, _, high, low, next, ttl, ref addresses @ ..], rest) = bytes.split_first_chunk::<IPV6_LEN>()?;
        let (protocol, payload) = match rest {
            [protocol, units, ..] if next == HOP_BY_HOP => (*protocol, rest.get((usize::from(*units) + 1) * 8..)?),
            _ => (next, rest),
        };
        let source = (*addresses.first_chunk::<16>()?).into();
        let destination = (*addresses.last_chunk::<16>()?).into();
        let packet = Self { source, destination, ttl, protocol, payload, bytes, header_len: IPV6_LEN };
        (usize::from(u16::from_be_bytes([high, low])) == rest.len()).then_some(packet)
    }

    /// The identification, the offset in units of 8 bytes, whether more fragments follow, and the data. `None` unless it is UDP.
    fn as_fragment(&self, next_id: u32) -> Option<(u32, u16, bool, &'a [u8])> {
        match (self.source, self.protocol, self.payload) {
            (IpAddr::V4(_), UDP, data) => {
                let bits = word(self.bytes, 6)?;
                let id = if bits & 0x3fff == 0 { next_id } else { word(self.bytes, 4)?.into() };
                Some((id, bits & 0x1fff, bits & 0x2000 != 0, data))
            }
            (IpAddr::V6(_), UDP, data) => Some((next_id, 0, false, data)),
            (IpAddr::V6(_), FRAGMENT, &[UDP, _, high, low, a, b, c, d, ref data @ ..]) => {
                Some((u32::from_be_bytes([a, b, c, d]), u16::from_be_bytes([high, low]) >> 3, low & 1 != 0, data))
            }
            _ => None,
        }
    }

    /// This UDP datagram or fragment from another source, in packets of at most `mtu` bytes. `next_id` is for new fragments.
    pub fn translated(&self, source: IpAddr, ttl: u8, mtu: usize, next_id: u32) -> Option<Vec<Vec<u8>>> {
        let (id, offset, has_more, data) = self.as_fragment(next_id)?;
        let is_whole = offset == 0 && !has_more;
        let mut data = data.to_vec();
        if offset == 0
            && let before @ 1.. = word(&data, UDP_CHECKSUM)?
        {
            let sum = Sum::default().bytes(&octets(source));
            // A sender on a virtual LAN leaves the checksum of a whole datagram to its interface.
            let sum = if is_whole {
                sum.bytes(&octets(self.destination)).word(UDP.into()).word(data.len() as u16).bytes(&data)
            } else {
                sum.word(Sum::default().bytes(&octets(self.source)).finish())
            };
            let checksum = Some(sum.word(!before).finish()).filter(|checksum| *checksum != 0).unwrap_or(u16::MAX);
            data[UDP_CHECKSUM..][..2].copy_from_slice(&checksum.to_be_bytes());
        }

        let fits = is_whole && self.header_len + data.len() <= mtu;
        let parts = data.chunks(if fits { data.len() } else { (mtu - IPV6_LEN - FRAGMENT_LEN) / 8 * 8 });
        let mut rest = data.len();
        let packet = |part: &[u8]| {
            let offset = Some(offset + ((data.len() - rest) / 8) as u16).filter(|offset| *offset <= 0x1fff)?;
            rest -= part.len();
            let more = u16::from(has_more || rest > 0);
            let bytes = match (source, self.destination) {
                (IpAddr::V4(from), IpAddr::V4(to)) => {
                    let mut bytes = ipv4(from, to, &[], UDP, part);
                    bytes[4..8].copy_from_slice([id as u16, more << 13 | offset].map(u16::to_be_bytes).as_flattened());
                    set_checksum(&mut bytes[..IPV4_LEN]);
                    bytes
                }
                (IpAddr::V6(from), IpAddr::V6(to)) if fits => ipv6(from, to, UDP, part),
                (IpAddr::V6(from), IpAddr::V6(to)) => ipv6(
                    from,
                    to,
                    FRAGMENT,
                    &[&[UDP, 0][..], &(offset << 3 | more).to_be_bytes(), &id.to_be_bytes(), part].concat(),
                ),
                _ => return None,
            };
            Some(Packet::parse(&bytes)?.with_ttl(ttl))
        };
        parts.map(packet).collect()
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
    let [high, low] = ((header_len + payload.len()) as u16).to_be_bytes();
    let fixed = [0x40 | (header_len / 4) as u8, 0, high, low, 0, 0, 0, 0, 1, protocol, 0, 0];
    let mut bytes = [&fixed[..], &source.octets(), &destination.octets(), options, payload].concat();
    set_checksum(&mut bytes[..header_len]);
    bytes
}

/// An IPv6 packet with a hop limit of 1.
pub fn ipv6(source: Ipv6Addr, destination: Ipv6Addr, next_header: u8, payload: &[u8]) -> Vec<u8> {
    let [high, low] = (payload.len() as u16).to_be_bytes();
    [&[0x60, 0, 0, 0, high, low, next_header, 1][..], &source.octets(), &destination.octets(), payload].concat()
}

/// A UDP datagram without a checksum, for simulations and benchmarks.
pub fn udp(source: Ipv4Addr, group: Ipv4Addr, ttl: u8, payload: &[u8]) -> Vec<u8> {
    const DISCARD_PORT: u16 = 9;
    let header = [DISCARD_PORT, DISCARD_PORT, payload.len() as u16 + 8, 0].map(u16::to_be_bytes);
    let mut bytes = ipv4(source, group, &[], UDP, &[header.as_flattened(), payload].concat());
    bytes[IPV4_TTL] = ttl;
    set_checksum(&mut bytes[..IPV4_LEN]);
    bytes
}

fn set_checksum(header: &mut [u8]) {
    header[IPV4_CHECKSUM].fill(0);
    let checksum = Sum::default().bytes(header).finish();
    header[IPV4_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
}

fn word(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}
