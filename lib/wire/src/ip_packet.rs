//! An IP packet of either family with its transport header, as filters, tunnels and queues need it.
//!
//! ```text
//!  IPv4 header, or IPv6 header [fragment header] │ TCP, UDP, ICMP, or another IP packet
//!  └────────────── Packet::parse_ip ─────────────┘
//!  └───────────────────────────────── Packet::parse ───────────────────────────────────┘
//! ```
//!
//! Other extension headers of IPv6 are not skipped: the first of them counts as the packet's protocol. The checksum
//! of an IPv4 header is verified, but not those of TCP, UDP and ICMP.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use crate::error::split;
use crate::ipv4::{ICMP, IPV4_LEN, TCP, UDP};
use crate::ipv6::{ICMPV6, IPV6_LEN};
use crate::tcp::Tcp;
use crate::{Ipv4, Ipv6, Udp, WireError, twin};

/// IP protocol numbers of the tunnels in which a switch passes on the packets of an anycast group's clients.
pub const IPV4_IN_IPV4: u8 = 4;
pub const IPV6_IN_IPV4: u8 = twin::TUNNEL;
/// Length of an ICMP or ICMPv6 error before the packet that it quotes.
pub const ICMP_LEN: usize = 8;

/// The fragment header of IPv6 (RFC 8200 §4.5).
const IPV6_FRAGMENT: u8 = 44;
const IPV6_FRAGMENT_LEN: usize = 8;
/// The place of the payload length in an IPv6 header.
const IPV6_PAYLOAD_LENGTH: Range<usize> = 4..6;
/// Destination unreachable, time exceeded and parameter problem. ICMPv6 also has packet too big.
const ICMP_ERRORS: [u8; 3] = [3, 11, 12];
const ICMPV6_ERRORS: [u8; 4] = [1, 2, 3, 4];

/// One direction of a connection. The ports are 0 where a packet has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flow {
    pub protocol: u8,
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

impl Flow {
    fn between(source: IpAddr, destination: IpAddr, protocol: u8) -> Self {
        Self { protocol, source: SocketAddr::new(source, 0), destination: SocketAddr::new(destination, 0) }
    }

    pub fn with_ports(mut self, source: u16, destination: u16) -> Self {
        self.source.set_port(source);
        self.destination.set_port(destination);
        self
    }

    pub fn reversed(self) -> Self {
        Self { source: self.destination, destination: self.source, ..self }
    }
}

/// What follows the IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Tcp(Tcp),
    Udp,
    /// With the flow of the packet that has caused it.
    IcmpError(Flow),
    /// Another IP packet.
    Tunnel,
    /// A fragment other than the first, which has no ports.
    LaterFragment,
    /// Another protocol, or one that was not parsed.
    Other,
}

/// A parsed packet.
#[derive(Debug, Clone, Copy)]
pub struct Packet<'a> {
    pub flow: Flow,
    pub content: Content,
    pub is_fragment: bool,
    /// That of IPv4, or else 0.
    pub identification: u16,
    /// Bytes of IPv4 options.
    pub options_len: usize,
    /// The bytes after the IP header.
    pub payload: &'a [u8],
}

/// Whether a packet begins with the version of IPv6.
#[inline]
pub fn is_ipv6(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|first| first >> 4 == 6)
}

impl<'a> Packet<'a> {
    /// Parses a packet with its transport header. IPv4 options are an error, because a source route would lead past the
    /// destination that a filter has checked.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Self, WireError> {
        let mut packet = Self::parse_ip(bytes)?;
        if packet.options_len > 0 {
            return Err(WireError::BadLength { what: "IPv4 header", length: IPV4_LEN + packet.options_len });
        }
        if packet.content != Content::LaterFragment {
            packet.parse_content()?;
        }
        Ok(packet)
    }

    /// Parses only the IP headers, for callers that leave all further checks to the kernel. The flow has no ports; see
    /// [`flow_with_ports`](Self::flow_with_ports).
    #[inline]
    pub fn parse_ip(bytes: &'a [u8]) -> Result<Self, WireError> {
        if is_ipv6(bytes) { Self::parse_ipv6(bytes) } else { Self::parse_ipv4(bytes) }
    }

    /// The flow, if the payload begins with the ports of TCP or UDP.
    #[inline]
    pub fn flow_with_ports(&self) -> Option<Flow> {
        if !matches!(self.flow.protocol, TCP | UDP) || self.content == Content::LaterFragment {
            return None;
        }
        let (source, rest) = self.payload.split_first_chunk()?;
        let destination = rest.first_chunk()?;
        Some(self.flow.with_ports(u16::from_be_bytes(*source), u16::from_be_bytes(*destination)))
    }

    fn parse_ipv4(bytes: &'a [u8]) -> Result<Self, WireError> {
        let packet = Ipv4::parse(bytes)?;
        let header = packet.header;
        Ok(Self {
            flow: Flow::between(header.src.into(), header.dst.into(), header.protocol),
            content: if header.fragment_offset == 0 { Content::Other } else { Content::LaterFragment },
            is_fragment: header.is_fragment(),
            identification: header.identification,
            options_len: packet.options.len(),
            payload: packet.payload,
        })
    }

    fn parse_ipv6(bytes: &'a [u8]) -> Result<Self, WireError> {
        let (header, payload) = Ipv6::parse(bytes)?;
        let flow = Flow::between(header.src.into(), header.dst.into(), header.next_header);
        let mut packet =
            Self { flow, content: Content::Other, is_fragment: false, identification: 0, options_len: 0, payload };
        if header.next_header != IPV6_FRAGMENT {
            return Ok(packet);
        }

        let (fragment, rest) = split::<IPV6_FRAGMENT_LEN>("IPv6 fragment header", payload)?;
        let [next_header, _reserved, offset_high, offset_low, ..] = *fragment;
        let offset = u16::from_be_bytes([offset_high, offset_low]) >> 3;
        packet.flow.protocol = next_header;
        packet.is_fragment = true;
        packet.payload = rest;
        if offset != 0 {
            packet.content = Content::LaterFragment;
        }
        Ok(packet)
    }

    fn parse_content(&mut self) -> Result<(), WireError> {
        match self.flow.protocol {
            TCP => {
                let header = Tcp::parse(self.payload)?.header;
                self.flow = self.flow.with_ports(header.src_port, header.dst_port);
                self.content = Content::Tcp(header);
            }
            UDP => {
                let (header, _) = Udp::parse_header(self.payload)?;
                self.flow = self.flow.with_ports(header.src_port, header.dst_port);
                self.content = Content::Udp;
            }
            ICMP => self.content = icmp_content(self.payload, &ICMP_ERRORS)?,
            ICMPV6 => self.content = icmp_content(self.payload, &ICMPV6_ERRORS)?,
            IPV4_IN_IPV4 | IPV6_IN_IPV4 => self.content = Content::Tunnel,
            _ => {}
        }
        Ok(())
    }

    /// The packet inside, if this is a tunnel with a whole packet of the family that it names.
    pub fn tunnelled(&self) -> Option<Packet<'a>> {
        let names_ipv6 = self.flow.protocol == IPV6_IN_IPV4;
        if self.content != Content::Tunnel || names_ipv6 != is_ipv6(self.payload) {
            return None;
        }
        Self::parse(self.payload).ok()
    }

    /// The flow to which this packet would be an answer. `None` if it can answer nothing.
    pub fn answered_flow(&self) -> Option<Flow> {
        match self.content {
            Content::Tcp(header) if header.opens_connection() => None,
            // A genuine error goes to the sender of the packet that it quotes.
            Content::IcmpError(cause) if cause.source.ip() == self.flow.destination.ip() => Some(cause),
            Content::IcmpError(_) | Content::Tunnel => None,
            Content::Tcp(_) | Content::Udp | Content::LaterFragment | Content::Other => Some(self.flow.reversed()),
        }
    }

    /// Whether this is a TCP segment with the flag SYN, or tunnels one.
    pub fn has_syn(&self) -> bool {
        match self.content {
            Content::Tcp(header) => header.has(Tcp::SYN),
            Content::Tunnel => {
                self.tunnelled().is_some_and(|inner| matches!(inner.content, Content::Tcp(tcp) if tcp.has(Tcp::SYN)))
            }
            _ => false,
        }
    }

    /// Whether this is a whole TCP segment over IPv4.
    pub fn is_ipv4_segment(&self) -> bool {
        matches!(self.content, Content::Tcp(_)) && !self.is_fragment && self.flow.source.is_ipv4()
    }

    pub fn is_icmp_error(&self) -> bool {
        matches!(self.content, Content::IcmpError(_))
    }
}

fn icmp_content(message: &[u8], errors: &[u8]) -> Result<Content, WireError> {
    let ([kind, ..], quoted) = split::<ICMP_LEN>("ICMP message", message)?;
    if !errors.contains(kind) {
        return Ok(Content::Other);
    }

    let (flow, payload) = quoted_header(quoted)?;
    if !matches!(flow.protocol, TCP | UDP) {
        return Ok(Content::IcmpError(flow));
    }
    // A quotation may end after eight bytes, in which TCP has its ports where UDP has them.
    let (ports, _) = Udp::parse_header(payload)?;
    Ok(Content::IcmpError(flow.with_ports(ports.src_port, ports.dst_port)))
}

/// The addresses and the payload of a packet that may be cut short.
fn quoted_header(quoted: &[u8]) -> Result<(Flow, &[u8]), WireError> {
    if !is_ipv6(quoted) {
        let (packet, _) = Ipv4::parse_header(quoted)?;
        let Ipv4 { src, dst, protocol, .. } = packet.header;
        return Ok((Flow::between(src.into(), dst.into(), protocol), packet.payload));
    }

    // `Ipv6::parse` wants the whole payload, so it gets a copy of the header that announces none.
    let (header, payload) = split::<IPV6_LEN>("IPv6 header", quoted)?;
    let mut header = *header;
    header[IPV6_PAYLOAD_LENGTH].fill(0);
    let (Ipv6 { src, dst, next_header, .. }, _) = Ipv6::parse(&header)?;
    Ok((Flow::between(src.into(), dst.into(), next_header), payload))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;
    use crate::checksum::Sum;
    use crate::fragment;

    const SENDER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const RECEIVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
    /// A UDP header from port 5001 to port 80, without a payload and a checksum.
    const DATAGRAM: [u8; 8] = [0x13, 0x89, 0, 80, 0, 8, 0, 0];

    fn ports(packet: &Packet<'_>) -> Option<(u16, u16)> {
        packet.flow_with_ports().map(|flow| (flow.source.port(), flow.destination.port()))
    }

    #[test]
    fn only_the_parser_of_the_ip_headers_accepts_options() {
        let no_operations = [1; 4];
        let mut bytes = Ipv4::new(SENDER, RECEIVER, UDP).packet(&[&no_operations[..], &DATAGRAM].concat()).unwrap();
        // The header gets one more word, and a new checksum.
        bytes[0] += 1;
        bytes[10..12].fill(0);
        let checksum = Sum::default().bytes(&bytes[..IPV4_LEN + no_operations.len()]).finish();
        bytes[10..12].copy_from_slice(&checksum.to_be_bytes());

        assert!(Packet::parse(&bytes).is_err());
        assert_eq!(ports(&Packet::parse_ip(&bytes).unwrap()), Some((5001, 80)));
    }

    #[test]
    fn only_the_first_fragment_has_ports() {
        let udp = Udp { src_port: 5001, dst_port: 80 };
        let whole = crate::ipv6::udp_packet(Ipv6Addr::LOCALHOST, Ipv6Addr::LOCALHOST, udp, &[7; 2000]).unwrap();
        let fragments = fragment::split(&whole, 1280, 1);
        let first = Packet::parse(&fragments[0]).unwrap();
        let second = Packet::parse(&fragments[1]).unwrap();

        assert_eq!(ports(&first), Some((5001, 80)));
        assert_eq!(ports(&second), None);
        assert_eq!(second.content, Content::LaterFragment);
        assert_eq!(second.flow.protocol, UDP);
    }

    proptest! {
        #[test]
        fn both_parsers_find_the_same_flow_and_never_panic(protocol in 0..64_u8, payload: Vec<u8>) {
            let bytes = Ipv4::new(SENDER, RECEIVER, protocol).packet(&payload).unwrap();
            let headers = Packet::parse_ip(&bytes).unwrap();
            if let Ok(packet) = Packet::parse(&bytes) {
                prop_assert_eq!(headers.flow_with_ports().unwrap_or(headers.flow), packet.flow);
            }
            let _ = Packet::parse(&payload);
        }
    }
}
