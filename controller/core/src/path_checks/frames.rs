//! The packets by which a gateway checks the members (backend servers) of anycast groups, and the replies to them. The
//! controller sends them through its switch, and the switch *punts* the replies, that is passes them to the controller.
//!
//! | function | packet | reply |
//! | --- | --- | --- |
//! | [`syn`], [`Ipv6Tunnel::syn`] | a TCP SYN to a member, which its application does not see | a SYN-ACK or a reset |
//! | [`question`] | a UDP datagram that the member has chosen | any datagram, or an ICMP error |
//! | [`through_gateway`] | a client's SYN in the tunnel to another gateway | that of the member there |
//! | [`query`] | asks another gateway's switch whether a group has a member | the same packet |
//! | [`ExpiringSyn`] | tests the IPv6 tunnel to another gateway | an acknowledgement by that controller |
//! | [`sweep`] | makes this switch clear expired flows from some cells of its flow table | the same packet |
//!
//! A *nonce* is a random number that connects a check with its reply. [`CheckReply::parse`] reads the replies.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};

use dmux_wire::Ipv4Prefix;
use dmux_wire::frame::udp_frame;
use dmux_wire::internal::{Tcp, TcpSegment, twin};
pub(crate) use dmux_wire::ipv4::TCP;
use dmux_wire::ipv4::{self, Ipv4};
use dmux_wire::{DMUX_PORT, Ethernet, Ipv6, MacAddr, WireError};

use crate::arp_icmp::{Egress, Outgoing};
use crate::model::{GroupAddress, Transport};

/// Source port of the checks of members. No flow has it (`FlowSet` of p4src/arch/v1model/flows.p4).
pub const CHECK_PORT: u16 = DMUX_PORT + 1;
/// Source of the checks over IPv6 (`CHECK_NETWORK` of p4src/arch/v1model/ipv6/types.p4).
pub(crate) const IPV6_CHECK_SOURCE: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);
/// The checks of a tunnel to another gateway come from this network (RFC 9780), with the sender's IPv4 address at the
/// end.
const TUNNEL_CHECK_NETWORK: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 0);
/// IP protocol number of IP in IP.
const IP_IN_IP: u8 = 4;
/// The same for IPv6 in IPv4.
const IPV6_IN_IP: u8 = twin::TUNNEL;
/// The receive window in checks by TCP.
const WINDOW: u16 = 64_240;
/// Length of a UDP header, and of an ICMP header.
const UDP_OR_ICMP_HEADER: usize = 8;
/// Offset of the sequence number in a TCP header.
const TCP_SEQUENCE_AT: usize = 4;
/// The ICMP type "destination unreachable".
const ICMP_UNREACHABLE: u8 = 3;

/// Identifications of tunnels with a query and with its answer (p4src/arch/v1model/second_chance.p4).
pub const QUERY: u16 = 0x8100;
pub const ANSWER: u16 = 0x8200;
/// The switch's flow table has a *cell* for each port of the gateway. One packet visits a *set* of adjacent cells.
/// These are the cells in a set, and the sets of one transport protocol at one address.
const CELLS_PER_SET: u64 = 8;
const SETS: u64 = (1 << 16) / CELLS_PER_SET;

/// An IPv4 packet with a TCP segment from [`CHECK_PORT`].
fn segment(from: Ipv4Addr, to: SocketAddrV4, sequence: u32, flags: u16) -> Result<Vec<u8>, WireError> {
    let header = Tcp { src_port: CHECK_PORT, dst_port: to.port(), sequence, flags, window: WINDOW, ..Tcp::default() };
    let mut segment = Vec::new();
    TcpSegment { header, options: &[], payload: &[] }.emit(from.into(), (*to.ip()).into(), &mut segment)?;
    Ipv4::new(from, *to.ip(), TCP).packet(&segment)
}

/// A SYN with the nonce as its sequence number. With `tunnel_to` it goes there in a tunnel, as for direct server
/// return.
pub fn syn(from: Ipv4Addr, to: SocketAddrV4, nonce: u32, tunnel_to: Option<Ipv4Addr>) -> Result<Outgoing, WireError> {
    routed(from, segment(from, to, nonce, Tcp::SYN)?, tunnel_to)
}

/// The reset that ends the half-open connection of such a SYN.
pub fn reset(from: Ipv4Addr, to: SocketAddrV4, nonce: u32, tunnel_to: Option<Ipv4Addr>) -> Result<Outgoing, WireError> {
    // The SYN has taken one sequence number.
    routed(from, segment(from, to, nonce.wrapping_add(1), Tcp::RST)?, tunnel_to)
}

/// The frame of a packet, in a tunnel from `from` if `tunnel_to` is given.
fn routed(from: Ipv4Addr, mut packet: Vec<u8>, tunnel_to: Option<Ipv4Addr>) -> Result<Outgoing, WireError> {
    if let Some(member) = tunnel_to {
        packet = Ipv4::new(from, member, IP_IN_IP).packet(&packet)?;
    }
    Ok(Outgoing::routed(&packet))
}

/// The ends of a tunnel that carries IPv6 to a member with direct server return.
#[derive(Debug, Clone, Copy)]
pub struct Ipv6Tunnel {
    pub gateway: Ipv4Addr,
    pub member: Ipv4Addr,
}

impl Ipv6Tunnel {
    /// A SYN to a group's IPv6 address, with the nonce as its sequence number.
    pub fn syn(self, group: SocketAddrV6, nonce: u32) -> Result<Outgoing, WireError> {
        self.segment(group, nonce, Tcp::SYN)
    }

    /// The reset that ends the half-open connection of such a SYN.
    pub fn reset(self, group: SocketAddrV6, nonce: u32) -> Result<Outgoing, WireError> {
        self.segment(group, nonce.wrapping_add(1), Tcp::RST)
    }

    /// The reset for a punted frame, if that is a member's segment in such a tunnel, and no reset itself.
    pub fn reset_for(frame: &[u8]) -> Option<Outgoing> {
        let (_, packet) = Ethernet::parse(frame).ok()?;
        let outer = Ipv4::parse(packet).ok()?;
        let (group, answer) = tunnelled_answer(outer.header.protocol, outer.payload)?;
        if answer.has(Tcp::RST) {
            return None;
        }

        let tunnel = Self { gateway: outer.header.dst, member: outer.header.src };
        tunnel.segment(SocketAddrV6::new(group, answer.src_port, 0, 0), answer.acknowledgement, Tcp::RST).ok()
    }

    fn segment(self, to: SocketAddrV6, sequence: u32, flags: u16) -> Result<Outgoing, WireError> {
        let packet = ipv6_segment(Ipv6::new(IPV6_CHECK_SOURCE, *to.ip(), TCP), to.port(), sequence, flags)?;
        Ok(Outgoing::routed(&Ipv4::new(self.gateway, self.member, IPV6_IN_IP).packet(&packet)?))
    }
}

/// An IPv6 packet with a TCP segment from [`CHECK_PORT`].
fn ipv6_segment(ip: Ipv6, dst_port: u16, sequence: u32, flags: u16) -> Result<Vec<u8>, WireError> {
    let header = Tcp { src_port: CHECK_PORT, dst_port, sequence, flags, window: WINDOW, ..Tcp::default() };
    let segment = TcpSegment { header, options: &[], payload: &[] };

    let mut packet = Vec::new();
    ip.emit(segment.wire_len(), &mut packet)?;
    segment.emit(ip.src.into(), ip.dst.into(), &mut packet)?;
    Ok(packet)
}

/// A check of the tunnel that carries IPv6 to another gateway: a client's SYN, whose hop limit ends in that gateway's
/// switch. So it goes to the controller there, and to no member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiringSyn {
    /// The address of the gateway that sends it.
    pub from: Ipv4Addr,
    pub nonce: u32,
}

impl ExpiringSyn {
    /// The SYN, and the reset that ends its flow.
    pub fn frames(self, gateway: Ipv4Addr, group: SocketAddrV6) -> Result<[Outgoing; 2], WireError> {
        let source = Ipv6Addr::from_bits(TUNNEL_CHECK_NETWORK.to_bits() | u128::from(self.from.to_bits()));
        let ip = Ipv6 { hop_limit: 1, ..Ipv6::new(source, *group.ip(), TCP) };
        let syn = ipv6_segment(ip, group.port(), self.nonce, Tcp::SYN)?;
        let reset = ipv6_segment(ip, group.port(), self.nonce.wrapping_add(1), Tcp::RST)?;

        let outer = Ipv4::new(self.from, gateway, IPV6_IN_IP);
        Ok([Outgoing::routed(&outer.packet(&syn)?), Outgoing::routed(&outer.packet(&reset)?)])
    }

    /// Whether an IPv6 packet is the SYN of such a check, or its reset. Their source network shows that.
    pub fn is_part(packet: &[u8]) -> bool {
        Ipv6::parse(packet)
            .is_ok_and(|(ip, _)| ip.src.to_bits() >> u32::BITS == TUNNEL_CHECK_NETWORK.to_bits() >> u32::BITS)
    }

    /// `None` unless the IPv6 packet is such a SYN.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let (ip, segment) = Ipv6::parse(packet).ok()?;
        let tcp = Tcp::parse(segment).ok()?.header;
        if !Self::is_part(packet) || !tcp.has(Tcp::SYN) {
            return None;
        }
        // The sender's IPv4 address is in the lowest bits of the source.
        Some(Self { from: Ipv4Addr::from_bits(ip.src.to_bits() as u32), nonce: tcp.sequence })
    }
}

/// The source and the TCP header of an IPv4 packet's payload, if that answers a check over IPv6.
fn tunnelled_answer(protocol: u8, payload: &[u8]) -> Option<(Ipv6Addr, Tcp)> {
    if protocol != IPV6_IN_IP {
        return None;
    }
    let (header, segment) = Ipv6::parse(payload).ok()?;
    if header.dst != IPV6_CHECK_SOURCE || header.next_header != TCP {
        return None;
    }
    Some((header.src, Tcp::parse(segment).ok()?.header))
}

/// A client's SYN to a group, in the tunnel between two gateways, and its reset. The reset ends the flow even if no
/// answer comes, so that the next check gets the member of a new client.
pub fn through_gateway(
    [own, gateway]: [Ipv4Addr; 2],
    from: Ipv4Addr,
    group: SocketAddrV4,
    nonce: u32,
) -> Result<[Outgoing; 2], WireError> {
    let syn = segment(from, group, nonce, Tcp::SYN)?;
    let reset = segment(from, group, nonce.wrapping_add(1), Tcp::RST)?;
    Ok([routed(own, syn, Some(gateway))?, routed(own, reset, Some(gateway))?])
}

/// A packet that another gateway's switch returns if the group has a member there.
pub fn query([own, gateway]: [Ipv4Addr; 2], group: GroupAddress, nonce: u32) -> Result<Outgoing, WireError> {
    let packet = match group.transport {
        Transport::Tcp => segment(own, group.address, nonce, Tcp::SYN)?,
        Transport::Udp => {
            let datagram = question(own, group.address, &nonce.to_be_bytes())?;
            let (_, packet) = Ethernet::parse(&datagram.frame)?;
            packet.to_vec()
        }
    };
    Ok(Outgoing::routed(&Ipv4 { identification: QUERY, ..Ipv4::new(own, gateway, IP_IN_IP) }.packet(&packet)?))
}

/// The packet that sweeps a set of flow cells. Consecutive steps reach all sets of these flow addresses.
pub fn sweep(addresses: Ipv4Prefix, step: u64) -> Result<Outgoing, WireError> {
    // The steps count through the sets of UDP, then those of TCP, and then go on to the next address.
    let set = step % SETS;
    let is_udp = (step / SETS).is_multiple_of(2);
    let address_count = 1 << (32 - addresses.length());
    let address_number = step / (2 * SETS) % address_count;

    let address = Ipv4Addr::from_bits(addresses.address().to_bits() + address_number as u32);
    // The last port of a set is neither 0 nor one of dmux.
    let to = SocketAddrV4::new(address, (set * CELLS_PER_SET + CELLS_PER_SET - 1) as u16);
    if is_udp { question(address, to, &[]) } else { syn(address, to, 0, None) }
}

/// A check by UDP, with the payload that the server has asked for.
pub fn question(from: Ipv4Addr, to: SocketAddrV4, question: &[u8]) -> Result<Outgoing, WireError> {
    let frame = udp_frame(MacAddr::ZERO, MacAddr::ZERO, SocketAddrV4::new(from, CHECK_PORT), to, question)?;
    Ok(Outgoing { egress: Egress::Routed, frame })
}

/// A punted frame that concerns checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckReply<'a> {
    /// A SYN-ACK, with the nonce that it acknowledges.
    Accepted(u32),
    /// A reset, with the same.
    Reset(u32),
    /// Another segment to [`CHECK_PORT`], with the same. A server sends one if an earlier check is still half open.
    Segment(u32),
    /// A datagram to [`CHECK_PORT`], with its source.
    Datagram(SocketAddrV4),
    /// A returned [`query`].
    HasMember { gateway: Ipv4Addr, group: GroupAddress, nonce: u32 },
    /// A returned [`sweep`].
    Swept,
    /// An ICMP error about a packet of this gateway. `payload` is the quoted part of a datagram's.
    Undeliverable { from_port: u16, to: SocketAddrV4, payload: &'a [u8] },
}

impl<'a> CheckReply<'a> {
    /// Reads the packet in a tunnel that another gateway has returned.
    fn has_member(gateway: Ipv4Addr, query: &[u8]) -> Option<Self> {
        let query = Ipv4::parse(query).ok()?;
        let transport = Transport::numbered(query.header.protocol)?;
        let address = SocketAddrV4::new(query.header.dst, Ports::of(query.payload)?.dst);
        // The nonce is the sequence number of TCP, or the payload of UDP.
        let nonce_at = if transport == Transport::Tcp { TCP_SEQUENCE_AT } else { UDP_OR_ICMP_HEADER };
        let nonce = query.payload.get(nonce_at..)?.first_chunk()?;
        Some(Self::HasMember { gateway, group: GroupAddress { address, transport }, nonce: u32::from_be_bytes(*nonce) })
    }

    fn of_icmp(message: &'a [u8]) -> Option<Self> {
        let ([icmp_type, ..], quoted) = message.split_first_chunk::<UDP_OR_ICMP_HEADER>()?;
        if *icmp_type != ICMP_UNREACHABLE {
            return None;
        }
        let (quoted, _) = Ipv4::parse_header(quoted).ok()?;
        let ports = Ports::of(quoted.payload)?;
        let payload = quoted.payload.get(UDP_OR_ICMP_HEADER..).unwrap_or_default();
        Some(Self::Undeliverable { from_port: ports.src, to: SocketAddrV4::new(quoted.header.dst, ports.dst), payload })
    }

    fn of_segment(header: Tcp) -> Self {
        let nonce = header.acknowledgement.wrapping_sub(1);
        match header.flags & (Tcp::SYN | Tcp::RST | Tcp::ACK) {
            flags if flags == Tcp::SYN | Tcp::ACK => Self::Accepted(nonce),
            flags if flags == Tcp::RST | Tcp::ACK => Self::Reset(nonce),
            _ => Self::Segment(nonce),
        }
    }

    /// Reads a punted frame; `None` if it does not concern checks.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let (_, packet) = Ethernet::parse(frame).ok()?;
        let packet = Ipv4::parse(packet).ok()?;
        if packet.header.protocol == ipv4::ICMP {
            return Self::of_icmp(packet.payload);
        }
        if packet.header.protocol == IP_IN_IP {
            return Self::has_member(packet.header.src, packet.payload);
        }
        if let Some((_, answer)) = tunnelled_answer(packet.header.protocol, packet.payload) {
            return Some(Self::of_segment(answer));
        }

        let ports = Ports::of(packet.payload)?;
        // Only a sweep is sent from one of the gateway's addresses to the same one.
        if packet.header.src == packet.header.dst && ports.src == CHECK_PORT {
            return Some(Self::Swept);
        }
        if ports.dst != CHECK_PORT {
            return None;
        }
        match packet.header.protocol {
            ipv4::UDP => Some(Self::Datagram(SocketAddrV4::new(packet.header.src, ports.src))),
            TCP => Some(Self::of_segment(Tcp::parse(packet.payload).ok()?.header)),
            _ => None,
        }
    }
}

/// The ports with which the headers of TCP and UDP begin.
struct Ports {
    src: u16,
    dst: u16,
}

impl Ports {
    fn of(header: &[u8]) -> Option<Self> {
        let (src, rest) = header.split_first_chunk()?;
        Some(Self { src: u16::from_be_bytes(*src), dst: u16::from_be_bytes(*rest.first_chunk()?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arp_icmp::refuse;

    const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);
    const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 7), 80);

    #[test]
    fn a_reset_has_the_sequence_number_that_the_half_open_server_expects() {
        let frame = reset(GATEWAY, SERVER, u32::MAX, None).unwrap().frame;
        let packet = Ipv4::parse(Ethernet::parse(&frame).unwrap().1).unwrap();
        let segment = Tcp::parse(packet.payload).unwrap().header;
        assert_eq!((segment.src_port, segment.flags, segment.sequence), (CHECK_PORT, Tcp::RST, 0));
    }

    #[test]
    fn only_the_syn_of_a_tunnel_check_is_acknowledged() {
        let check = ExpiringSyn { from: GATEWAY, nonce: 7 };
        let [syn, reset] = check
            .frames(*SERVER.ip(), "[2001:db8::20]:80".parse().unwrap())
            .unwrap()
            .map(|outgoing| Ipv4::parse(Ethernet::parse(&outgoing.frame).unwrap().1).unwrap().payload.to_vec());

        assert_eq!(ExpiringSyn::parse(&syn), Some(check));
        assert_eq!(ExpiringSyn::parse(&reset), None);
        assert!(ExpiringSyn::is_part(&reset));
    }

    #[test]
    fn refusals_of_checks_are_recognised_at_any_length() {
        let reset = refuse(&syn(GATEWAY, SERVER, u32::MAX, None).unwrap().frame).unwrap().frame;
        assert_eq!(CheckReply::parse(&reset), Some(CheckReply::Reset(u32::MAX)));
        let error = refuse(&question(GATEWAY, SERVER, b"ping").unwrap().frame).unwrap().frame;
        let expected = CheckReply::Undeliverable { from_port: CHECK_PORT, to: SERVER, payload: b"" };
        assert_eq!(CheckReply::parse(&error), Some(expected));
        for frame in [reset, error] {
            assert!((0..frame.len()).all(|length| CheckReply::parse(&frame[..length]).is_none()));
        }
        assert_eq!(CheckReply::parse(&syn(GATEWAY, SERVER, 1, None).unwrap().frame), None, "another port");
    }
}
