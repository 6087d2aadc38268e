//! Checks of members and ICMP errors, as bytes. A check by TCP is a SYN, which the server's program does not see.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_wire::checksum::Sum;
use dmux_wire::frame::udp_frame;
use dmux_wire::ipv4::{self, Ipv4};
use dmux_wire::{DMUX_PORT, Ethernet, MacAddr, WireError};

use crate::arp_icmp::{Egress, Outgoing};

/// Source port of the checks of members. No flow has it (`FlowSet` of p4src/arch/v1model/flows.p4).
pub const CHECK_PORT: u16 = DMUX_PORT + 1;
/// IP protocol numbers.
pub(crate) const TCP: u8 = 6;
const TUNNEL: u8 = 4;
const TCP_LEN: usize = 20;
/// Flags of TCP.
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const WINDOW: u16 = 64_240;
/// Length of a UDP header, and of an ICMP header.
const SHORT_HEADER: usize = 8;
const ICMP_UNREACHABLE: u8 = 3;

/// A SYN with the nonce as its sequence number. With `tunnel_to` it goes there in a tunnel, as for direct server return.
pub fn syn(from: Ipv4Addr, to: SocketAddrV4, nonce: u32, tunnel_to: Option<Ipv4Addr>) -> Result<Outgoing, WireError> {
    let mut segment = [0; TCP_LEN];
    segment[..2].copy_from_slice(&CHECK_PORT.to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    segment[4..8].copy_from_slice(&nonce.to_be_bytes());
    segment[12..14].copy_from_slice(&[(TCP_LEN as u8 / 4) << 4, SYN]);
    segment[14..16].copy_from_slice(&WINDOW.to_be_bytes());
    let sum = Sum::default().pseudo_v4(from, *to.ip(), TCP, TCP_LEN as u16).bytes(&segment).finish();
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    let mut packet = Ipv4::new(from, *to.ip(), TCP).packet(&segment)?;
    if let Some(member) = tunnel_to {
        packet = Ipv4::new(from, member, TUNNEL).packet(&packet)?;
    }
    Ok(Outgoing::routed(&packet))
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
    /// Another segment to [`CHECK_PORT`].
    Segment,
    /// A datagram to [`CHECK_PORT`], with its source.
    Datagram(SocketAddrV4),
    /// An ICMP error about a packet of this gateway. `payload` is the quoted part of a datagram's.
    Undeliverable { from_port: u16, to: SocketAddrV4, payload: &'a [u8] },
}

impl<'a> CheckReply<'a> {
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
        let (from_port, _) = ports(packet.payload).filter(|(_, to_port)| *to_port == CHECK_PORT)?;
        match packet.header.protocol {
            ipv4::UDP => Some(Self::Datagram(SocketAddrV4::new(packet.header.src, from_port))),
            TCP => {
                let [_, _, _, _, _, _, _, _, a0, a1, a2, a3, _, flags, ..] = *packet.payload else { return None };
                let nonce = u32::from_be_bytes([a0, a1, a2, a3]).wrapping_sub(1);
                Some(match flags & (SYN | RST | ACK) {
                    flags if flags == SYN | ACK => Self::Accepted(nonce),
                    flags if flags == RST | ACK => Self::Reset(nonce),
                    _ => Self::Segment,
                })
            }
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
