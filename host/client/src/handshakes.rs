//! TCP handshakes that wait for a router that does not answer.
//!
//! Without a route, new connections fail at once, and applications use IPv4. Those that have started before would wait
//! for up to two minutes, because the kernel only retransmits. An ICMPv6 error ends them, too.
//!
//! So `ipv6.rs` keeps each SYN here until something comes back, and answers it with an error when the router is lost.

use dmux_wire::Ipv6;
use dmux_wire::internal::icmpv6_error::Icmpv6Error;
use dmux_wire::internal::ip_packet::{Content, Packet};

/// Maximum number of handshakes. Further ones end by the kernel's timeout.
const MAX_HANDSHAKES: usize = 64;

/// The first packets of TCP handshakes since the last packet from the network. Pure.
#[derive(Debug, Default)]
pub(super) struct PendingHandshakes {
    packets: Vec<Vec<u8>>,
}

impl PendingHandshakes {
    /// Handles a packet of the host's applications.
    pub(super) fn sent(&mut self, packet: &[u8]) {
        if self.packets.len() < MAX_HANDSHAKES && opens_ipv6_connection(packet) {
            self.packets.push(packet.to_vec());
        }
    }

    /// Forgets the handshakes, because packets come back.
    pub(super) fn clear(&mut self) {
        self.packets.clear();
    }

    /// The errors that end the handshakes, for the kernel.
    pub(super) fn fail(&mut self) -> Vec<Vec<u8>> {
        self.packets.drain(..).filter_map(|packet| no_route(&packet)).collect()
    }
}

fn opens_ipv6_connection(bytes: &[u8]) -> bool {
    let Ok(packet) = Packet::parse(bytes) else { return false };
    let Content::Tcp(header) = packet.content else { return false };
    header.opens_connection() && packet.flow.source.is_ipv6() && !packet.is_fragment
}

/// The ICMPv6 error "no route to destination" for a packet. Its source is the packet's destination, because the kernel
/// forwards no error from a link-local address to hosts behind this one.
fn no_route(packet: &[u8]) -> Option<Vec<u8>> {
    let (sent, _) = Ipv6::parse(packet).ok()?;
    Icmpv6Error::NoRoute.message(sent.dst, sent.src, packet)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use dmux_wire::checksum::Sum;
    use dmux_wire::internal::{TCP_LEN, Tcp, TcpSegment};
    use dmux_wire::ipv4::TCP;
    use dmux_wire::ipv6::ICMPV6;

    use super::*;

    const SYN: u16 = Tcp::SYN;
    const ACK: u16 = Tcp::ACK;
    const HOST: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 1);
    const SERVER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);

    fn segment(next_header: u8, flags: u16) -> Vec<u8> {
        let mut packet = Vec::new();
        Ipv6::new(HOST, SERVER, next_header).emit(TCP_LEN, &mut packet).unwrap();
        let segment = TcpSegment { header: Tcp { flags, ..Tcp::default() }, options: &[], payload: &[] };
        segment.emit(HOST.into(), SERVER.into(), &mut packet).unwrap();
        packet
    }

    #[test]
    fn only_handshakes_that_this_host_starts_get_an_error() {
        let mut pending = PendingHandshakes::default();
        // ECN sets further flags.
        let opening = segment(TCP, SYN | 0xc0);
        for packet in [&opening[..], &segment(TCP, SYN | ACK), &segment(TCP, ACK), &segment(17, SYN), &[], &[0x60]] {
            pending.sent(packet);
        }
        let errors = pending.fail();
        assert_eq!(errors.len(), 1);
        let (header, body) = Ipv6::parse(&errors[0]).unwrap();
        assert_eq!((header.src, header.dst, header.next_header), (SERVER, HOST, ICMPV6));
        assert_eq!(Sum::default().pseudo_v6(SERVER, HOST, ICMPV6, body.len() as u32).bytes(body).finish(), 0);
        assert_eq!((&body[..2], &body[8..]), (&[1, 0][..], &opening[..]));
        assert!(pending.fail().is_empty());
    }

    #[test]
    fn answered_handshakes_are_forgotten_and_their_number_is_limited() {
        let mut pending = PendingHandshakes::default();
        pending.sent(&segment(TCP, SYN));
        pending.clear();
        assert!(pending.fail().is_empty());
        (0..2 * MAX_HANDSHAKES).for_each(|_| pending.sent(&segment(TCP, SYN)));
        assert_eq!(pending.fail().len(), MAX_HANDSHAKES);
    }
}
