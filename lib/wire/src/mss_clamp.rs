//! Limits the maximum segment size (MSS) of TCP connections that pass a device, in both directions. Without it,
//! networks that filter Packet Too Big messages lose all long segments of hosts with a larger MTU, as on the LAN of a
//! home router.

use crate::checksum;
use crate::ip_packet::is_ipv6;
use crate::ipv4::TCP;
use crate::ipv6::IPV6_LEN;
use crate::tcp::TCP_LEN;

/// Offset of the next header in an IPv6 header.
const NEXT_HEADER_AT: usize = 6;
/// Offsets in a TCP header: the header's length, the flags and the checksum.
const LENGTH_AT: usize = 12;
const FLAGS_AT: usize = 13;
const CHECKSUM_AT: usize = 16;
const SYN: u8 = 0x02;
/// Kinds of TCP options (RFC 9293 §3.1), and the length of the one with the MSS.
const END_OF_OPTIONS: u8 = 0;
const NO_OPERATION: u8 = 1;
const MSS: u8 = 2;
const MSS_LEN: u8 = 4;

/// Reduces the MSS of a TCP SYN over IPv6 so that segments fit packets of `longest` bytes. `None` if the packet needs
/// no change. Packets with extension headers are not examined, because SYNs have none.
#[inline]
pub fn clamp(packet: &[u8], longest: usize) -> Option<Vec<u8>> {
    // Each packet of a device passes here, so only three bytes are read before a SYN is found.
    let flags = packet.get(IPV6_LEN + FLAGS_AT)?;
    let is_syn = is_ipv6(packet) && packet[NEXT_HEADER_AT] == TCP && flags & SYN != 0;
    if !is_syn {
        return None;
    }

    let mss = u16::try_from(longest.saturating_sub(IPV6_LEN + TCP_LEN)).ok()?;
    let mut clamped = packet.to_vec();
    if clamp_segment(&mut clamped[IPV6_LEN..], mss) { Some(clamped) } else { None }
}

/// Reduces the MSS of a TCP segment to `new`. Returns whether it had a higher one.
pub fn clamp_segment(tcp: &mut [u8], new: u16) -> bool {
    if tcp.get(FLAGS_AT).is_none_or(|flags| flags & SYN == 0) {
        return false;
    }
    let header_len = 4 * usize::from(tcp[LENGTH_AT] >> 4);
    let Some(at) = tcp.get(..header_len).and_then(find_mss) else { return false };
    let old = u16::from_be_bytes([tcp[at], tcp[at + 1]]);
    if old <= new {
        return false;
    }

    let sum = u16::from_be_bytes([tcp[CHECKSUM_AT], tcp[CHECKSUM_AT + 1]]);
    // At an odd offset, each byte is in the other half of its word (RFC 1071 §2(B)).
    let word = |mss: u16| if at % 2 == 0 { mss } else { mss.swap_bytes() };
    let sum = checksum::update(sum, word(old), word(new));
    tcp[at..][..2].copy_from_slice(&new.to_be_bytes());
    tcp[CHECKSUM_AT..][..2].copy_from_slice(&sum.to_be_bytes());
    true
}

/// Offset of the MSS in a TCP header.
fn find_mss(header: &[u8]) -> Option<usize> {
    let mut at = TCP_LEN;
    loop {
        match header.get(at..)? {
            [] | [END_OF_OPTIONS, ..] => return None,
            [NO_OPERATION, ..] => at += 1,
            [MSS, MSS_LEN, _, _, ..] => return Some(at + 2),
            [_, length @ 2..=u8::MAX, ..] => at += usize::from(*length),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use crate::Ipv6;
    use crate::checksum::Sum;
    use proptest::prelude::*;

    use super::*;

    const HOST: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 5);
    const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);
    const SYN_ACK: u8 = 0x12;

    /// A TCP packet. The options must fill words of four bytes.
    fn packet(flags: u8, options: &[u8]) -> Vec<u8> {
        let length = TCP_LEN + options.len();
        let mut tcp =
            vec![0x13, 0x88, 0, 80, 0, 0, 0, 1, 0, 0, 0, 0, (length as u8 / 4) << 4, flags, 0xff, 0xff, 0, 0, 0, 0];
        tcp.extend(options);
        let sum = sum(&tcp);
        tcp[CHECKSUM_AT..][..2].copy_from_slice(&sum.to_be_bytes());
        let mut packet = Vec::new();
        Ipv6::new(HOST, SERVER, TCP).emit(tcp.len(), &mut packet).unwrap();
        packet.extend(tcp);
        packet
    }

    fn sum(tcp: &[u8]) -> u16 {
        Sum::default().pseudo_v6(HOST, SERVER, TCP, tcp.len() as u32).bytes(tcp).finish()
    }

    #[test]
    fn a_syn_gets_the_mss_that_fits_at_any_offset() {
        // 1440 bytes become 1396.
        let cases: [(&[u8], &[u8]); 3] = [
            (&[2, 4, 0x05, 0xa0], &[2, 4, 0x05, 0x74]),
            (&[1, 2, 4, 0x05, 0xa0, 4, 2, 0], &[1, 2, 4, 0x05, 0x74, 4, 2, 0]),
            (&[4, 2, 3, 3, 7, 2, 4, 0x05, 0xa0, 1, 1, 0], &[4, 2, 3, 3, 7, 2, 4, 0x05, 0x74, 1, 1, 0]),
        ];
        for (options, expected) in cases {
            for flags in [SYN, SYN_ACK] {
                let clamped = clamp(&packet(flags, options), 1456).unwrap();
                assert_eq!(clamped, packet(flags, expected));
                assert_eq!(sum(&clamped[IPV6_LEN..]), 0, "the checksum is valid");
            }
        }
    }

    #[test]
    fn other_packets_stay_as_they_are() {
        const ACK: u8 = 0x10;
        let mss = [2, 4, 0x05, 0xa0];
        assert_eq!(clamp(&packet(SYN, &mss), 1500), None, "it fits");
        assert_eq!(clamp(&packet(ACK, &mss), 1456), None, "only SYNs have an MSS");
        assert_eq!(clamp(&packet(SYN, &[]), 1456), None);
        for bad in [[0, 2, 4, 9], [3, 0, 2, 4], [3, 1, 2, 4], [1, 1, 2, 4], [1, 1, 1, 2], [2, 3, 9, 9], [8, 200, 1, 1]]
        {
            assert_eq!(clamp(&packet(SYN, &bad), 1456), None, "{bad:?}");
        }
        let mut damaged = packet(SYN, &mss);
        damaged[IPV6_LEN + LENGTH_AT] = 0xf0;
        assert_eq!(clamp(&damaged, 1456), None, "the header is longer than the packet");
    }

    proptest! {
        #[test]
        fn any_packet_is_read_without_a_panic(
            mut packet in prop::collection::vec(any::<u8>(), 0..100),
            tcp in prop::collection::vec(any::<u8>(), 0..60),
        ) {
            clamp(&packet, 1280);
            packet.resize(IPV6_LEN, 0);
            (packet[0], packet[6]) = (0x60, TCP);
            packet.extend(tcp);
            if let Some(flags) = packet.get_mut(IPV6_LEN + FLAGS_AT) {
                *flags |= SYN;
            }
            clamp(&packet, 1280);
        }
    }
}
