//! Checks of members and ICMP errors, as bytes. A check by TCP is a SYN, which the server's program does not see.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};

use dmux_wire::Ipv4Prefix;
use dmux_wire::checksum::Sum;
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
/// The checks of a tunnel to another gateway come from this network (RFC 9780), with the sender's IPv4 address at the end.
const TUNNEL_CHECK_NETWORK: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 0);
/// IP protocol number of IP in IP.
const TUNNEL: u8 = 4;
const TCP_LEN: usize = 20;
/// Flags of TCP.
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const WINDOW: u16 = 64_240;
/// Length of a UDP header, and of an ICMP header.
const SHORT_HEADER: usize = 8;
const ICMP_UNREACHABLE: u8 = 3;

/// Identifications of tunnels with a query and with its answer (p4src/arch/v1model/second_chance.p4).
pub const QUERY: u16 = 0x8100;
pub const ANSWER: u16 = 0x8200;
/// Flow cells in a set, and sets of a transport at one address.
const SET: u64 = 8;
const SETS: u64 = (1 << 16) / SET;

fn segment(from: Ipv4Addr, to: SocketAddrV4, sequence: u32, flags: u8) -> Result<Vec<u8>, WireError> {
    let mut segment = [0; TCP_LEN];
    segment[..2].copy_from_slice(&CHECK_PORT.to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    segment[4..8].copy_from_slice(&sequence.to_be_bytes());
    segment[12..14].copy_from_slice(&[(TCP_LEN as u8 / 4) << 4, flags]);
    segment[14..16].copy_from_slice(&WINDOW.to_be_bytes());
    let sum = Sum::default().pseudo_v4(from, *to.ip(), TCP, TCP_LEN as u16).bytes(&segment).finish();
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    Ipv4::new(from, *to.ip(), TCP).packet(&segment)
}

/// A SYN with the nonce as its sequence number. With `tunnel_to` it goes there in a tunnel, as for direct server return.
pub fn syn(from: Ipv4Addr, to: SocketAddrV4, nonce: u32, tunnel_to: Option<Ipv4Addr>) -> Result<Outgoing, WireError> {
    routed(from, segment(from, to, nonce, SYN)?, tunnel_to)
}

/// The reset that ends the half-open connection of such a SYN.
pub fn reset(from: Ipv4Addr, to: SocketAddrV4, nonce: u32, tunnel_to: Option<Ipv4Addr>) -> Result<Outgoing, WireError> {
    routed(from, segment(from, to, nonce.wrapping_add(1), RST)?, tunnel_to)
}

fn routed(from: Ipv4Addr, mut packet: Vec<u8>, tunnel_to: Option<Ipv4Addr>) -> Result<Outgoing, WireError> {
    if let Some(member) = tunnel_to {
        packet = Ipv4::new(from, member, TUNNEL).packet(&packet)?;
    }
    Ok(Outgoing::routed(&packet))
}

/// The ends of a tunnel that carries IPv6 to a direct member.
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
        Ok(Outgoing::routed(&Ipv4::new(self.gateway, self.member, twin::TUNNEL).packet(&packet)?))
    }
}

fn ipv6_segment(ip: Ipv6, dst_port: u16, sequence: u32, flags: u16) -> Result<Vec<u8>, WireError> {
    let header = Tcp { src_port: CHECK_PORT, dst_port, sequence, flags, window: WINDOW, ..Tcp::default() };
    let segment = TcpSegment { header, options: &[], payload: &[] };

    let mut packet = Vec::new();
    ip.emit(segment.wire_len(), &mut packet)?;
    segment.emit(ip.src.into(), ip.dst.into(), &mut packet)?;
    Ok(packet)
}

/// A check of the tunnel that carries IPv6 to another gateway: a client's SYN, whose hop limit ends in that gateway's switch.
/// So it goes to the controller there, and to no member.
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

        let outer = Ipv4::new(self.from, gateway, twin::TUNNEL);
        Ok([Outgoing::routed(&outer.packet(&syn)?), Outgoing::routed(&outer.packet(&reset)?)])
    }

    /// Whether an IPv6 packet is the SYN of such a check, or its reset.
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
        // The lowest bits of the source.
        Some(Self { from: Ipv4Addr::from_bits(ip.src.to_bits() as u32), nonce: tcp.sequence })
    }
}

/// The source and the TCP header of an IPv4 packet's payload, if that answers a check over IPv6.
fn tunnelled_answer(protocol: u8, payload: &[u8]) -> Option<(Ipv6Addr, Tcp)> {
    if protocol != twin::TUNNEL {
        return None;
    }
    let (header, segment) = Ipv6::parse(payload).ok()?;
    if header.dst != IPV6_CHECK_SOURCE || header.next_header != TCP {
        return None;
    }
    Some((header.src, Tcp::parse(segment).ok()?.header))
}

/// A client's SYN to a group, in the tunnel between two gateways, and its reset. The reset ends the flow even if no answer
/// comes, so that the next check gets the member of a new client.
pub fn through_gateway(
    [own, gateway]: [Ipv4Addr; 2],
    from: Ipv4Addr,
    group: SocketAddrV4,
    nonce: u32,
) -> Result<[Outgoing; 2], WireError> {
    let tunnel =
        |packet: Vec<u8>| Ipv4::new(own, gateway, TUNNEL).packet(&packet).map(|packet| Outgoing::routed(&packet));
    Ok([tunnel(segment(from, group, nonce, SYN)?)?, tunnel(segment(from, group, nonce.wrapping_add(1), RST)?)?])
}

/// A packet that another gateway's switch returns if the group has a member there.
pub fn query([own, gateway]: [Ipv4Addr; 2], group: GroupAddress, nonce: u32) -> Result<Outgoing, WireError> {
    let packet = match group.transport {
        Transport::Tcp => segment(own, group.address, nonce, SYN)?,
        Transport::Udp => Ethernet::parse(&question(own, group.address, &nonce.to_be_bytes())?.frame)?.1.to_vec(),
    };
    Ok(Outgoing::routed(&Ipv4 { identification: QUERY, ..Ipv4::new(own, gateway, TUNNEL) }.packet(&packet)?))
}

/// The packet that sweeps a set of flow cells. Consecutive steps reach all sets of these flow addresses.
pub fn sweep(addresses: Ipv4Prefix, step: u64) -> Result<Outgoing, WireError> {
    let number = step / (2 * SETS) % (1 << (32 - addresses.length()));
    let address = Ipv4Addr::from_bits(addresses.address().to_bits() + number as u32);
    // The last port of a set is neither 0 nor one of dmux.
    let to = SocketAddrV4::new(address, (step % SETS * SET + SET - 1) as u16);
    if (step / SETS).is_multiple_of(2) { question(address, to, &[]) } else { syn(address, to, 0, None) }
}

/// A server's own question by UDP.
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
    fn has_member(gateway: Ipv4Addr, query: &[u8]) -> Option<Self> {
        let query = Ipv4::parse(query).ok()?;
        let transport = Transport::numbered(query.header.protocol)?;
        let address = SocketAddrV4::new(query.header.dst, ports(query.payload)?.1);
        let nonce = query.payload.get(if transport == Transport::Tcp { 4 } else { SHORT_HEADER }..)?.first_chunk()?;
        Some(Self::HasMember { gateway, group: GroupAddress { address, transport }, nonce: u32::from_be_bytes(*nonce) })
    }

    fn of_segment(header: Tcp) -> Self {
        let nonce = header.acknowledgement.wrapping_sub(1);
        match header.flags & (Tcp::SYN | Tcp::RST | Tcp::ACK) {
            flags if flags == Tcp::SYN | Tcp::ACK => Self::Accepted(nonce),
            flags if flags == Tcp::RST | Tcp::ACK => Self::Reset(nonce),
            _ => Self::Segment(nonce),
        }
    }

    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let (_, packet) = Ethernet::parse(frame).ok()?;
        let packet = Ipv4::parse(packet).ok()?;
        if packet.header.protocol == ipv4::ICMP {
            let (header, quoted) = packet.payload.split_first_chunk::<SHORT_HEADER>()?;
            let (quoted, _) = Ipv4::parse_header(quoted).ok().filter(|_| header[0] == ICMP_UNREACHABLE)?;
            let (from_port, to_port) = ports(quoted.payload)?;
            let payload = quoted.payload.get(SHORT_HEADER..).unwrap_or_default();
            return Some(Self::Undeliverable { from_port, to: SocketAddrV4::new(quoted.header.dst, to_port), payload });
        }
        if packet.header.protocol == TUNNEL {
            return Self::has_member(packet.header.src, packet.payload);
        }
        if let Some((_, answer)) = tunnelled_answer(packet.header.protocol, packet.payload) {
            return Some(Self::of_segment(answer));
        }
        if packet.header.src == packet.header.dst && ports(packet.payload)?.0 == CHECK_PORT {
            return Some(Self::Swept);
        }

        let (from_port, _) = ports(packet.payload).filter(|(_, to_port)| *to_port == CHECK_PORT)?;
        match packet.header.protocol {
            ipv4::UDP => Some(Self::Datagram(SocketAddrV4::new(packet.header.src, from_port))),
            TCP => Some(Self::of_segment(Tcp::parse(packet.payload).ok()?.header)),
            _ => None,
        }
    }
}

fn ports(header: &[u8]) -> Option<(u16, u16)> {
    let [s0, s1, d0, d1, ..] = *header else { return None };
    Some((u16::from_be_bytes([s0, s1]), u16::from_be_bytes([d0, d1])))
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
