//! ICMPv6 Packet Too Big messages (RFC 4443 §3.2). Routers send them to the senders of long packets. Clients send them
//! to their router, to report their path MTU.

use std::net::Ipv6Addr;

use crate::Ipv6;
use crate::checksum::Sum;
use crate::ipv6::ICMPV6;

use crate::icmpv6_error::{HEADER_LEN, Icmpv6Error, PACKET_TOO_BIG, may_answer};

/// The router's link-local address on each client's link.
pub const ROUTER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// A message about `packet`, which is truncated to fit. A client's report is about none.
pub fn message(src: Ipv6Addr, dst: Ipv6Addr, mtu: u16, packet: &[u8]) -> Option<Vec<u8>> {
    Icmpv6Error::PacketTooBig { mtu }.message(src, dst, packet)
}

/// The message to the sender of a packet that exceeds the MTU on the way to its destination. Its source is that
/// destination: firewalls of the router accept such packets from the device, unlike those from the router's own
/// address. `None` if the packet must not be answered (RFC 4443 §2.4 e).
pub fn answer(packet: &[u8], mtu: u16) -> Option<Vec<u8>> {
    let (header, payload) = Ipv6::parse(packet).ok()?;
    if !may_answer(&header, payload) {
        return None;
    }
    message(header.dst, header.src, mtu, packet)
}

/// The link-local source and the MTU of a client's report. `None` for all other packets.
pub fn parse_report(packet: &[u8]) -> Option<(Ipv6Addr, u16)> {
    // Most packets end here.
    if packet.get(8..10)? != [0xfe, 0x80] {
        return None;
    }
    let (header, payload) = Ipv6::parse(packet).ok()?;
    let ([PACKET_TOO_BIG, 0, _, _, mtu @ ..], _) = payload.split_first_chunk::<HEADER_LEN>()? else { return None };
    let sum = Sum::default().pseudo_v6(header.src, header.dst, ICMPV6, payload.len() as u32).bytes(payload);
    if header.next_header != ICMPV6 || header.dst != ROUTER || sum.finish() != 0 {
        return None;
    }
    Some((header.src, u16::try_from(u32::from_be_bytes(*mtu)).unwrap_or(u16::MAX)))
}

#[cfg(test)]
mod tests {
    use crate::{Udp, ipv6};

    use super::*;

    const CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 5);
    const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);

    #[test]
    fn the_sender_of_a_long_packet_gets_the_mtu_and_its_beginning() {
        let packet = ipv6::udp_packet(SERVER, CLIENT, Udp { src_port: 443, dst_port: 5000 }, &[7; 1408]).unwrap();
        let answer = answer(&packet, 1420).unwrap();
        let (header, body) = Ipv6::parse(&answer).unwrap();
        assert_eq!((header.src, header.dst, header.next_header, answer.len()), (CLIENT, SERVER, ICMPV6, 1280));
        assert_eq!(Sum::default().pseudo_v6(CLIENT, SERVER, ICMPV6, body.len() as u32).bytes(body).finish(), 0);
        assert_eq!((&body[..2], &body[4..8]), (&[2, 0][..], &[0, 0, 0x05, 0x8c][..]));
        assert!(packet.starts_with(&body[8..]));
    }

    #[test]
    fn errors_and_multicast_packets_get_no_answer() {
        let error = message(SERVER, CLIENT, 1280, &[]).unwrap();
        assert_eq!(answer(&error, 1280), None);
        let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
        for (src, dst) in [(SERVER, all_nodes), (all_nodes, CLIENT), (Ipv6Addr::UNSPECIFIED, CLIENT)] {
            let packet = ipv6::udp_packet(src, dst, Udp { src_port: 1, dst_port: 2 }, &[0; 9]).unwrap();
            assert_eq!(answer(&packet, 1280), None);
        }
    }

    #[test]
    fn a_report_is_read_as_it_was_written() {
        let own = Ipv6Addr::new(0xfe80, 0, 0, 0, 1, 2, 3, 4);
        let report = message(own, ROUTER, 1420, &[]).unwrap();
        assert_eq!(parse_report(&report), Some((own, 1420)));
        for at in [1, 6, 24, 39, 40, 41, 47] {
            let mut damaged = report.clone();
            damaged[at] ^= 1;
            // The flow label is in no checksum.
            assert_eq!(parse_report(&damaged).is_some(), at == 1, "{at}");
        }
        assert_eq!(parse_report(&message(CLIENT, ROUTER, 1420, &[]).unwrap()), None, "not from the client's link");
        assert_eq!(parse_report(&[]), None);
    }
}
