//! An IP packet of either family, as far as the agent's decisions depend on it. Pure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;

use dmux_wire::internal::mss_clamp::clamp_segment;
use dmux_wire::internal::{Tcp, twin};
use dmux_wire::ipv4::{ICMP, IPV4_LEN, TCP, UDP};
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN};
use dmux_wire::{Ipv4, Ipv6, Udp, checksum};

use super::drops::DropReason;

/// IP protocol numbers of the tunnels in which a switch passes on a visitor's packets.
pub(super) const IPV4_IN_IPV4: u8 = 4;
pub(super) const IPV6_IN_IPV4: u8 = twin::TUNNEL;
/// Maximum segment size, with which a group's packet in both tunnels fits a cloud's MTU of 1460 bytes.
pub(super) const MSS: u16 = 1340;
/// The headers of a segment in the tunnel to a direct member: IPv4 twice, and TCP.
const SEGMENT_HEADERS: u16 = 60;
/// The place of the checksum in a TCP header.
pub(super) const TCP_CHECKSUM_AT: usize = 16;
/// An inner address that no machine and no gateway has.
pub(super) const SPARE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 0);

/// The fragment header of IPv6 (RFC 8200 §4.5).
const IPV6_FRAGMENT: u8 = 44;
const IPV6_FRAGMENT_LEN: usize = 8;
/// The place of the payload length in an IPv6 header.
const IPV6_PAYLOAD_LENGTH: Range<usize> = 4..6;
pub(super) const ICMP_LEN: usize = 8;
/// Destination unreachable, time exceeded and parameter problem. ICMPv6 also has packet too big.
const ICMP_ERRORS: [u8; 3] = [3, 11, 12];
const ICMPV6_ERRORS: [u8; 4] = [1, 2, 3, 4];

/// One direction of a connection. The ports are 0 where a packet has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Flow {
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
pub(super) enum Content {
    Tcp(Tcp),
    Udp,
    /// With the flow of the packet that has caused it.
    IcmpError(Flow),
    /// Another IP packet.
    Tunnel,
    /// A fragment other than the first, which has no ports.
    LaterFragment,
    Other,
}

/// A parsed packet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Packet<'a> {
    pub flow: Flow,
    pub content: Content,
    pub is_fragment: bool,
    /// That of IPv4, or else 0.
    pub identification: u16,
    /// The bytes after the IP header.
    pub payload: &'a [u8],
}

/// Whether a packet begins with the version of IPv6.
pub(super) fn is_ipv6(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|first| first >> 4 == 6)
}

impl<'a> Packet<'a> {
    pub fn parse(bytes: &'a [u8]) -> Result<Self, DropReason> {
        let mut packet = if is_ipv6(bytes) { Self::parse_ipv6(bytes)? } else { Self::parse_ipv4(bytes)? };
        if packet.content != Content::LaterFragment {
            packet.parse_content()?;
        }
        Ok(packet)
    }

    fn parse_ipv4(bytes: &'a [u8]) -> Result<Self, DropReason> {
        let packet = Ipv4::parse(bytes)?;
        // A source route would lead past the destination that the policy has checked.
        if !packet.options.is_empty() {
            return Err(DropReason::Malformed);
        }

        let header = packet.header;
        Ok(Self {
            flow: Flow::between(header.src.into(), header.dst.into(), header.protocol),
            content: if header.fragment_offset == 0 { Content::Other } else { Content::LaterFragment },
            is_fragment: header.is_fragment(),
            identification: header.identification,
            payload: packet.payload,
        })
    }

    fn parse_ipv6(bytes: &'a [u8]) -> Result<Self, DropReason> {
        let (header, payload) = Ipv6::parse(bytes)?;
        let flow = Flow::between(header.src.into(), header.dst.into(), header.next_header);
        let mut packet = Self { flow, content: Content::Other, is_fragment: false, identification: 0, payload };
        if header.next_header != IPV6_FRAGMENT {
            return Ok(packet);
        }

        let (fragment, rest) = payload.split_first_chunk::<IPV6_FRAGMENT_LEN>().ok_or(DropReason::Malformed)?;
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

    fn parse_content(&mut self) -> Result<(), DropReason> {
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

fn icmp_content(message: &[u8], errors: &[u8]) -> Result<Content, DropReason> {
    let ([kind, ..], quoted) = message.split_first_chunk::<ICMP_LEN>().ok_or(DropReason::Malformed)?;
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
fn quoted_header(quoted: &[u8]) -> Result<(Flow, &[u8]), DropReason> {
    if !is_ipv6(quoted) {
        let (packet, _) = Ipv4::parse_header(quoted)?;
        let Ipv4 { src, dst, protocol, .. } = packet.header;
        return Ok((Flow::between(src.into(), dst.into(), protocol), packet.payload));
    }

    // `Ipv6::parse` wants the whole payload, so it gets a copy of the header that announces none.
    let (header, payload) = quoted.split_first_chunk::<IPV6_LEN>().ok_or(DropReason::Malformed)?;
    let mut header = *header;
    header[IPV6_PAYLOAD_LENGTH].fill(0);
    let (Ipv6 { src, dst, next_header, .. }, _) = Ipv6::parse(&header)?;
    Ok((Flow::between(src.into(), dst.into(), next_header), payload))
}

/// Changes the header of a packet that [is an IPv4 segment](Packet::is_ipv4_segment), and updates both checksums.
/// `scratch` saves an allocation for each packet.
pub(super) fn rewrite_segment(
    bytes: &mut [u8],
    scratch: &mut Vec<u8>,
    change: impl FnOnce(&mut Ipv4),
) -> Result<(), DropReason> {
    let parsed = Ipv4::parse(bytes)?;
    let old = parsed.header;
    let mut new = old;
    change(&mut new);
    scratch.clear();
    new.emit(parsed.payload.len(), scratch)?;

    let (header, segment) = bytes.split_at_mut(IPV4_LEN);
    let field = segment.get_mut(TCP_CHECKSUM_AT..).and_then(<[u8]>::first_chunk_mut).ok_or(DropReason::Malformed)?;
    header.copy_from_slice(scratch);
    *field = checksum::update(u16::from_be_bytes(*field), sum_of_addresses(old), sum_of_addresses(new)).to_be_bytes();
    Ok(())
}

/// The part of TCP's pseudo-header that depends on the addresses.
fn sum_of_addresses(header: Ipv4) -> u16 {
    !checksum::Sum::default().bytes(&header.src.octets()).bytes(&header.dst.octets()).finish()
}

/// Limits the segments of a TCP connection over IPv4 to [`MSS`], and to what fits a tunnel with this MTU. It also does so
/// inside the tunnel to a member.
pub(super) fn clamp_mss(bytes: &mut [u8], mtu: Option<u16>) {
    let mss = mtu.map_or(MSS, |mtu| MSS.min(mtu - SEGMENT_HEADERS));
    let start = if plain_protocol(bytes) == Some(IPV4_IN_IPV4) { IPV4_LEN } else { 0 };
    if plain_protocol(&bytes[start..]) == Some(TCP) {
        clamp_segment(&mut bytes[start + IPV4_LEN..], mss);
    }
}

/// The protocol of an IPv4 packet that is no fragment and has no options.
fn plain_protocol(bytes: &[u8]) -> Option<u8> {
    match Packet::parse_ipv4(bytes) {
        Ok(packet) if !packet.is_fragment => Some(packet.flow.protocol),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::internal::TcpSegment;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_rewritten_segment_has_valid_checksums(old: [Ipv4Addr; 2], new: [Ipv4Addr; 2], payload: Vec<u8>) {
            let mut segment = Vec::new();
            let whole = TcpSegment { header: Tcp::default(), options: &[], payload: &payload };
            whole.emit(old[0].into(), old[1].into(), &mut segment).unwrap();
            let mut packet = Ipv4::new(old[0], old[1], TCP).packet(&segment).unwrap();

            rewrite_segment(&mut packet, &mut Vec::new(), |header| [header.src, header.dst] = new).unwrap();
            let rewritten = Ipv4::parse(&packet).unwrap();
            prop_assert_eq!([rewritten.header.src, rewritten.header.dst], new);
            prop_assert!(Tcp::has_valid_checksum(rewritten.payload, new[0].into(), new[1].into()));
        }
    }
}
