//! The changes that the agent makes in TCP segments: it cuts them, changes their addresses, and lowers the maximum
//! segment size (MSS) in their handshakes. No IO.
//!
//! The segments are those between the servers of an anycast group and their clients. They may travel in two tunnels at
//! once: a gateway's switch wraps them in IPv4 for a *direct member*, a server that has the group's address itself, and
//! the agents carry that packet by WireGuard.

use std::net::Ipv4Addr;

use dmux_wire::internal::ip_packet::{IPV4_IN_IPV4, Packet};
use dmux_wire::internal::mss_clamp::clamp_segment;
use dmux_wire::internal::{Tcp, TcpSegment};
use dmux_wire::ipv4::{IPV4_LEN, TCP};
use dmux_wire::{Ipv4, checksum};

use super::drops::DropReason;

/// Maximum segment size, with which a group's packet in both tunnels fits a cloud's MTU of 1460 bytes.
pub(super) const MSS: u16 = 1340;
/// The headers of a segment in the tunnel to a direct member: IPv4 twice, and TCP.
const SEGMENT_HEADERS: u16 = 60;
/// The place of the checksum in a TCP header.
pub(super) const TCP_CHECKSUM_AT: usize = 16;
/// An address of the tunnels' network that no machine and no gateway has. The kernel routes it to the agent.
pub(super) const SPARE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 0);

/// The number of segments of [`MSS`] that pass the gateway's switch as one large segment (`large_segments.rs`). With
/// all headers, that fits the MTU of the link to the switch.
pub(super) const PARTS_PER_LARGE_SEGMENT: usize = 6;

/// The most data with which a segment that has these TCP options fits the tunnels.
pub(super) fn max_payload(options: &[u8]) -> usize {
    usize::from(MSS) - options.len()
}

/// The parts of a segment, with at most `max_payload` bytes of payload. A segment without data is one part.
pub(super) fn split_segment(whole: TcpSegment<'_>, max_payload: usize) -> impl Iterator<Item = TcpSegment<'_>> {
    (0..whole.payload.len().max(1)).step_by(max_payload).map(move |offset| {
        let end = whole.payload.len().min(offset + max_payload);
        let mut part = TcpSegment { payload: &whole.payload[offset..end], ..whole };
        part.header.sequence = whole.header.sequence.wrapping_add(offset as u32);
        // These flags are about the end of the data, so only the last part keeps them.
        if end < whole.payload.len() {
            part.header.flags &= !(Tcp::FIN | Tcp::PSH);
        }
        part
    })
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

/// Limits the segments of a TCP connection over IPv4 to [`MSS`], and to what fits a tunnel with this MTU. It also does
/// so inside the tunnel to a member.
pub(super) fn clamp_mss(bytes: &mut [u8], mtu: Option<u16>) {
    let mss = mtu.map_or(MSS, |mtu| MSS.min(mtu - SEGMENT_HEADERS));
    let start = if plain_protocol(bytes) == Some(IPV4_IN_IPV4) { IPV4_LEN } else { 0 };
    if plain_protocol(&bytes[start..]) == Some(TCP) {
        clamp_segment(&mut bytes[start + IPV4_LEN..], mss);
    }
}

/// The protocol of an IPv4 packet that is no fragment and has no options.
fn plain_protocol(bytes: &[u8]) -> Option<u8> {
    let packet = Packet::parse_ip(bytes).ok()?;
    let is_plain = packet.flow.source.is_ipv4() && !packet.is_fragment && packet.options_len == 0;
    if is_plain { Some(packet.flow.protocol) } else { None }
}

#[cfg(test)]
mod tests {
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
