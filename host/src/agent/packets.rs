//! Changes of IP packets. Pure.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};

use dmux_wire::Ipv6;
use dmux_wire::checksum::Sum;
pub(super) use dmux_wire::ipv4::TCP;
use dmux_wire::ipv4::{IPV4_LEN, Ipv4Packet, UDP};
use dmux_wire::offload::PartialChecksum;
use dmux_wire::{Ipv4, Udp};

use crate::device::mss_clamp::clamp_segment;

pub(super) const IP_IN_IP: u8 = 4;
/// Maximum segment size, with which a group's packet in both tunnels fits a cloud's MTU of 1460 bytes.
const MSS: u16 = 1340;
const TCP_LEN: usize = 20;
const FIN_AND_PUSH: u8 = 0x09;

/// Source and destination. The ports are 0 where a packet has none.
pub(super) fn ends(Ipv4Packet { header, payload, .. }: &Ipv4Packet<'_>) -> [SocketAddrV4; 2] {
    let has_ports = [TCP, UDP].contains(&header.protocol) && header.fragment_offset == 0;
    let [a, b, c, d] = payload.first_chunk().copied().filter(|_| has_ports).unwrap_or_default();
    [
        SocketAddrV4::new(header.src, u16::from_be_bytes([a, b])),
        SocketAddrV4::new(header.dst, u16::from_be_bytes([c, d])),
    ]
}

pub(super) fn datagram(from: impl Into<SocketAddr>, to: impl Into<SocketAddr>, payload: &[u8]) -> Option<Vec<u8>> {
    let [from, to] = [from.into(), to.into()];
    let ports = Udp { src_port: from.port(), dst_port: to.port() };
    let mut udp = Vec::new();
    match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ports.emit_v4(from, to, payload, &mut udp).ok()?,
        (IpAddr::V6(from), IpAddr::V6(to)) => ports.emit_v6(from, to, payload, &mut udp).ok()?,
        _ => return None,
    }
    packet([from.ip(), to.ip()], UDP, 0, &udp)
}

fn packet(ends: [IpAddr; 2], protocol: u8, tos: u8, payload: &[u8]) -> Option<Vec<u8>> {
    match ends {
        [IpAddr::V4(from), IpAddr::V4(to)] => Ipv4 { tos, ..Ipv4::new(from, to, protocol) }.packet(payload).ok(),
        [IpAddr::V6(from), IpAddr::V6(to)] => {
            let mut header = Vec::new();
            Ipv6::new(from, to, protocol).emit(payload.len(), &mut header).ok()?;
            Some([&header, payload].concat())
        }
        _ => None,
    }
}

/// Limits the segments of a TCP connection, also in the tunnel to a member.
pub(super) fn clamp_mss(packet: &mut [u8]) -> Option<()> {
    let packet = if *packet.get(9)? == IP_IN_IP { packet.get_mut(IPV4_LEN..)? } else { packet };
    match packet {
        [0x45, _, _, _, _, _, 0 | 0x40, 0, _, TCP, ..] => clamp_segment(packet.get_mut(IPV4_LEN..)?, MSS),
        _ => None,
    }
}

/// The pseudo headers of both families have the same sum.
fn checksum(from: IpAddr, to: IpAddr, segment: &[u8]) -> u16 {
    let [from, to] = [from, to].map(|address| match address {
        IpAddr::V4(address) => address.to_ipv6_compatible(),
        IpAddr::V6(address) => address,
    });
    Sum::default().pseudo_v6(from, to, TCP, segment.len() as u32).bytes(segment).finish()
}

/// A TCP segment with the checksum for these addresses.
pub(super) fn readdressed(from: IpAddr, to: IpAddr, mut segment: Vec<u8>) -> Option<Vec<u8>> {
    segment.get_mut(16..18)?.fill(0);
    let sum = checksum(from, to, &segment);
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    Some(segment)
}

/// The packets to a group for one of a raw socket, which the kernel may have coalesced, and has not verified.
/// Such a socket of IPv6 gives no header.
pub(super) fn segments(received: &[u8], [from, local]: [IpAddr; 2], group: IpAddr) -> Option<Vec<Vec<u8>>> {
    let (tos, payload, is_partial) = match local {
        IpAddr::V4(_) => {
            let Ipv4Packet { header, payload, .. } = Ipv4::parse(received).ok()?;
            (header.tos, payload, PartialChecksum::detect(received).is_some())
        }
        IpAddr::V6(_) => (0, received, PartialChecksum::detect(&packet([from, local], TCP, 0, received)?).is_some()),
    };
    let (head, data) = payload.split_at_checked(4 * usize::from(payload.get(12)? >> 4))?;
    let room = usize::from(MSS) - head.len().checked_sub(TCP_LEN)?;
    if !is_partial && checksum(from, local, payload) != 0 {
        return None;
    }

    let first = u32::from_be_bytes(*head[4..].first_chunk()?);
    let one = |start: usize| {
        let end = data.len().min(start + room);
        let mut segment = [head, &data[start..end]].concat();
        segment[4..8].copy_from_slice(&first.wrapping_add(start as u32).to_be_bytes());
        if end < data.len() {
            segment[13] &= !FIN_AND_PUSH;
        }
        packet([from, group], TCP, tos, &readdressed(from, group, segment)?)
    };
    (0..data.len().max(1)).step_by(room).map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_coalesced_packet_is_split_and_a_damaged_one_is_dropped() {
        let [client, machine, group] = [1, 2, 3].map(|n| IpAddr::from([192, 0, 2, n]));
        let head = [5555, 80, 0xffff, 0xffff, 0, 0, 0x5019, 0, 0, 0].map(u16::to_be_bytes).concat();
        let segment = readdressed(client, machine, [head, vec![7; 3000]].concat()).unwrap();
        let mut packet = packet([client, machine], TCP, 0, &segment).unwrap();

        let facts = |part: &Vec<u8>| {
            (
                part.len() - 40,
                u32::from_be_bytes(*part[24..].first_chunk().unwrap()),
                part[33],
                checksum(client, group, &part[20..]),
            )
        };
        let parts: Vec<_> = segments(&packet, [client, machine], group).unwrap().iter().map(facts).collect();
        assert_eq!(parts, [(1340, u32::MAX, 0x10, 0), (1340, 1339, 0x10, 0), (320, 2679, 0x19, 0)]);
        packet[99] ^= 1;
        assert_eq!(segments(&packet, [client, machine], group), None);
    }
}
