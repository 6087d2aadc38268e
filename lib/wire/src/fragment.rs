//! IPv6 fragments (RFC 8200 §4.5), for paths that do not take the minimum MTU of IPv6. IPv4 fragments are no
//! alternative, because gateways drop those to the service address.

use crate::Ipv6;
use crate::ipv6::IPV6_LEN;

/// Minimum MTU of an IPv6 link (RFC 8200 §5). Below it, the kernel disables IPv6 on a device.
pub const MIN_MTU: u16 = 1280;
/// Next header of fragments, and the length of their extension header.
const FRAGMENT: u8 = 44;
const FRAGMENT_LEN: usize = 8;
/// Extension headers that would have to precede the fragment header.
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const DESTINATION: u8 = 60;

/// Splits a packet into fragments of at most `longest` bytes. Empty if the packet is not IPv6 or has extension headers.
pub fn split(packet: &[u8], longest: usize, identification: u32) -> Vec<Vec<u8>> {
    let Ok((header, payload)) = Ipv6::parse(packet) else { return Vec::new() };
    // Offsets count in units of 8 bytes.
    let size = longest.saturating_sub(IPV6_LEN + FRAGMENT_LEN) / 8 * 8;
    if size == 0 || matches!(header.next_header, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION) {
        return Vec::new();
    }
    let mut fragments = Vec::new();
    for (n, part) in payload.chunks(size).enumerate() {
        let offset = n * size;
        let has_more = offset + part.len() < payload.len();
        let mut fragment = Vec::with_capacity(IPV6_LEN + FRAGMENT_LEN + part.len());
        let outer = Ipv6 { next_header: FRAGMENT, ..header };
        if outer.emit(FRAGMENT_LEN + part.len(), &mut fragment).is_err() {
            return Vec::new();
        }
        fragment.extend([header.next_header, 0]);
        fragment.extend((offset as u16 | u16::from(has_more)).to_be_bytes());
        fragment.extend(identification.to_be_bytes());
        fragment.extend(part);
        fragments.push(fragment);
    }
    fragments
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use crate::{Udp, ipv6};

    use super::*;

    const HOST: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 5);
    const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);

    #[test]
    fn fragments_fit_and_contain_the_whole_packet() {
        let content: Vec<u8> = (0..1232_u16).map(|n| n as u8).collect();
        let packet = ipv6::udp_packet(HOST, SERVER, Udp { src_port: 5000, dst_port: 443 }, &content).unwrap();
        assert_eq!(packet.len(), 1280);
        let fragments = split(&packet, 1244, 0x0102_0304);
        assert_eq!(fragments.iter().map(Vec::len).collect::<Vec<_>>(), [1240, 96]);
        let mut payload: Vec<u8> = Vec::new();
        for (fragment, offset_and_more) in fragments.iter().zip([1_u16, 1192]) {
            let (header, rest) = Ipv6::parse(fragment).unwrap();
            assert_eq!((header.src, header.dst, header.next_header), (HOST, SERVER, FRAGMENT));
            assert_eq!(rest[..FRAGMENT_LEN], [&[17, 0][..], &offset_and_more.to_be_bytes(), &[1, 2, 3, 4]].concat());
            payload.extend(&rest[FRAGMENT_LEN..]);
        }
        assert_eq!(payload, packet[IPV6_LEN..]);
    }

    #[test]
    fn fragments_and_other_protocols_are_not_split() {
        let mut packet = ipv6::udp_packet(HOST, SERVER, Udp { src_port: 1, dst_port: 2 }, &[0; 1232]).unwrap();
        assert!(split(&packet, 48, 1).is_empty(), "no room for data");
        packet[6] = FRAGMENT;
        assert!(split(&packet, 1244, 1).is_empty());
        packet[0] = 0x45;
        assert!(split(&packet, 1244, 1).is_empty());
    }
}
