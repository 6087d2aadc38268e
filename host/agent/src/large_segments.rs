//! Recognizes large TCP segments, and cuts them to the size that tunnels take. Pure.
//!
//! The stream of a *visitor*, a host outside the network, passes the gateway's switch in segments of 8 kB, because each
//! frame on the *cable*, the link between the agent and that switch, costs two system calls.
//!
//! ```text
//!   public port ── up to 64 kB ──▶ `Batch` ── 8 kB ──▶ switch ── 8 kB, maybe in a tunnel ──▶ `cut` ── MSS ──▶ next hop
//! ```
//!
//! Segmentation offload cannot do this job: it has no way to describe the tunnel, a further IPv4 header, that the
//! switch puts around a segment.
//!
//! A *large segment* is a TCP segment with more data than the maximum segment size (MSS) of the tunnels. It exists only
//! between the *public ports*, at which the gateway's machine takes visitors, and the switch. The agent's loop cuts it
//! before it goes anywhere else.

use dmux_wire::internal::Tcp;
use dmux_wire::internal::ip_packet::{Content, Packet, is_ipv6};
use dmux_wire::ipv4::{IPV4_LEN, TCP};
use dmux_wire::{Ipv4, Ipv6};

use super::batch::Batch;
use super::drops::DropReason;
use super::packet::{MSS, max_payload, split_segment};

/// A TCP header without options.
const TCP_LEN: usize = 20;

/// Whether a packet is a large segment, or a tunnel with one.
pub(super) fn is_large(packet: &Packet<'_>) -> bool {
    let exceeds_mss = |packet: &Packet<'_>| packet.payload.len() > TCP_LEN + usize::from(MSS) && !packet.is_fragment;
    if !exceeds_mss(packet) {
        return false;
    }
    let inner = packet.tunnelled().unwrap_or(*packet);
    matches!(inner.content, Content::Tcp(_)) && exceeds_mss(&inner)
}

/// Adds the parts of a packet that [`is_large`] to a batch. Each keeps the packet's tunnel.
pub(super) fn cut(bytes: &[u8], out: &mut Batch) -> Result<(), DropReason> {
    let is_tunnel = Packet::parse(bytes)?.content == Content::Tunnel;
    let tunnel = if is_tunnel { Some(Ipv4::parse(bytes)?.header) } else { None };
    // `Packet::parse` refuses IPv4 options, so the header has a fixed length.
    let inner_bytes = if is_tunnel { &bytes[IPV4_LEN..] } else { bytes };
    let inner = Packet::parse(inner_bytes)?;
    let header = Header::parse(inner_bytes)?;

    // The parts get new checksums, which must not hide a damage.
    let source = inner.flow.source.ip();
    let destination = inner.flow.destination.ip();
    if !Tcp::has_valid_checksum(inner.payload, source, destination) {
        return Err(DropReason::Malformed);
    }

    let whole = Tcp::parse(inner.payload)?;
    let header_length = inner_bytes.len() - inner.payload.len();
    for (number, part) in (0..).zip(split_segment(whole, max_payload(whole.options))) {
        out.push_with(|packet| {
            if let Some(tunnel) = tunnel {
                tunnel.emit(header_length + part.wire_len(), packet)?;
            }
            header.emit(number, part.wire_len(), packet)?;
            Ok(part.emit(source, destination, packet)?)
        })?;
    }
    Ok(())
}

/// The IP header before a segment.
#[derive(Debug, Clone, Copy)]
enum Header {
    V4(Ipv4),
    V6(Ipv6),
}

impl Header {
    fn parse(bytes: &[u8]) -> Result<Self, DropReason> {
        if is_ipv6(bytes) { Ok(Self::V6(Ipv6::parse(bytes)?.0)) } else { Ok(Self::V4(Ipv4::parse(bytes)?.header)) }
    }

    /// Appends the header for the part with this number. A receiver coalesces only parts with consecutive
    /// identifications.
    fn emit(self, number: u16, length: usize, out: &mut Vec<u8>) -> Result<(), DropReason> {
        match self {
            Self::V4(header) => {
                let identification = header.identification.wrapping_add(number);
                Ok(Ipv4 { identification, ..header }.emit(length, out)?)
            }
            Self::V6(header) => Ok(Ipv6 { next_header: TCP, ..header }.emit(length, out)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use dmux_wire::internal::ip_packet::{IPV4_IN_IPV4, IPV6_IN_IPV4};

    use super::super::batch::IpHeader;
    use dmux_wire::internal::TcpSegment;

    use super::*;

    /// The packets that a batch makes of 20 kB from a visitor.
    fn from_visitor(address: IpAddr, keeps_large_segments: bool) -> Vec<Vec<u8>> {
        let ip = IpHeader { source: address, destination: address, tos: 0 };
        let header = Tcp { sequence: u32::MAX, flags: Tcp::ACK | Tcp::FIN, ..Tcp::default() };
        let payload: Vec<_> = (0..20_000_u32).map(|n| (n % 251) as u8).collect();
        let mut batch = Batch::default();
        batch.keeps_large_segments = keeps_large_segments;
        batch.push_segment(ip, TcpSegment { header, options: &[1; 12], payload: &payload }).unwrap();
        drained(batch)
    }

    fn drained(mut batch: Batch) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        batch.drain(|packet| packets.push(packet.to_vec()));
        packets
    }

    fn in_tunnel(packet: &[u8]) -> Vec<u8> {
        let protocol = if is_ipv6(packet) { IPV6_IN_IPV4 } else { IPV4_IN_IPV4 };
        let header = Ipv4::new(Ipv4Addr::new(198, 19, 128, 1), Ipv4Addr::new(198, 19, 0, 2), protocol);
        Ipv4 { identification: 0x0300, ..header }.packet(packet).unwrap()
    }

    #[test]
    fn the_next_hop_gets_the_same_packets_as_without_large_segments() {
        for address in [IpAddr::from([192, 0, 2, 1]), Ipv6Addr::LOCALHOST.into()] {
            for switch in [<[u8]>::to_vec, in_tunnel] {
                let large = from_visitor(address, true);
                assert_eq!(large.len(), 3);

                let mut cut_again = Batch::default();
                for packet in large.iter().map(|packet| switch(packet)) {
                    assert!(is_large(&Packet::parse(&packet).unwrap()));
                    cut(&packet, &mut cut_again).unwrap();
                }
                let expected: Vec<_> = from_visitor(address, false).iter().map(|packet| switch(packet)).collect();
                assert!(drained(cut_again) == expected, "{address}");
            }
        }
    }

    #[test]
    fn a_damaged_segment_gets_no_new_checksums() {
        let mut packet = from_visitor([192, 0, 2, 1].into(), true).remove(0);
        *packet.last_mut().unwrap() ^= 1;
        assert_eq!(cut(&packet, &mut Batch::default()), Err(DropReason::Malformed));
    }
}
