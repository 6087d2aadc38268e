//! Answers to TCP segments and UDP datagrams that nothing receives, as a host gives them: a reset, or the ICMP error
//! "port unreachable". The switch passes such packets to the controller. Without an answer, the clients of an anycast
//! group without servers, and both ends of a flow whose server has left, would wait for a timeout.

use std::net::{IpAddr, Ipv4Addr};

use dmux_wire::checksum;
use dmux_wire::icmpv4::{self, Icmpv4Error, Silence};
use dmux_wire::internal::{Tcp, TcpSegment};
pub(super) use dmux_wire::ipv4::TCP;
use dmux_wire::{Ethernet, Ipv4, WireError, ipv4};

use super::{Outgoing, Unanswered};

/// Length of a TCP header without options.
const TCP_LEN: usize = 20;
/// Offsets in a TCP header.
const DATA_OFFSET_AT: usize = 12;
const FLAGS_AT: usize = 13;
/// First words of the ICMP errors "time exceeded" and "port unreachable" (RFC 792): type and code.
const TIME_EXCEEDED: u16 = 0x0b00;
const PORT_UNREACHABLE: u16 = 0x0303;

/// The answer to the packet in `frame`, from the address that it was sent to.
pub fn refuse(frame: &[u8]) -> Result<Outgoing, Unanswered> {
    let (ethernet, packet) = Ethernet::parse(frame)?;
    if ethernet.dst.is_multicast() {
        return Err(Unanswered::NotOurs);
    }

    let parsed = Ipv4::parse(packet)?;
    let to = parsed.header.dst;
    // The type of this error is a placeholder, which `port_unreachable` replaces. It fails for packets that must get no
    // ICMP error, such as those from a multicast address. They get no reset either.
    let error = icmpv4::error(to, packet, Icmpv4Error::TimeExceeded)?;
    match parsed.header.protocol {
        TCP => reset(to, parsed.header.src, parsed.payload),
        ipv4::UDP => Ok(Outgoing::routed(&port_unreachable(error))),
        _ => Err(Unanswered::NotOurs),
    }
}

/// Changes type and code of an ICMP error, because [`icmpv4`] only builds those of routers.
fn port_unreachable(mut packet: Vec<u8>) -> Vec<u8> {
    if let Some([kind, code, sum @ ..]) = packet.get_mut(ipv4::IPV4_LEN..ipv4::IPV4_LEN + 4) {
        [*kind, *code] = PORT_UNREACHABLE.to_be_bytes();
        let before = u16::from_be_bytes([sum[0], sum[1]]);
        sum.copy_from_slice(&checksum::update(before, TIME_EXCEEDED, PORT_UNREACHABLE).to_be_bytes());
    }
    packet
}

/// The reset that the sender of this segment accepts (RFC 9293, 3.10.7.1), with its checksum. `from` and `to` are the
/// addresses of the reset.
pub(super) fn reset_segment(from: IpAddr, to: IpAddr, segment: &[u8]) -> Result<Vec<u8>, Unanswered> {
    let TcpSegment { header: received, payload, .. } = parse_unless_reset(segment)?;

    let mut header = Tcp { src_port: received.dst_port, dst_port: received.src_port, ..Tcp::default() };
    if received.has(Tcp::ACK) {
        header.flags = Tcp::RST;
        header.sequence = received.acknowledgement;
    } else {
        // SYN and FIN each take one sequence number. The payload fits, because it comes from one IP packet.
        let length = payload.len() as u32 + u32::from(received.has(Tcp::SYN)) + u32::from(received.has(Tcp::FIN));
        header.flags = Tcp::RST | Tcp::ACK;
        header.acknowledgement = received.sequence.wrapping_add(length);
    }

    let mut reset = Vec::with_capacity(TCP_LEN);
    TcpSegment { header, options: &[], payload: &[] }.emit(from, to, &mut reset)?;
    Ok(reset)
}

/// Parses a segment that may be answered.
fn parse_unless_reset(segment: &[u8]) -> Result<TcpSegment<'_>, Unanswered> {
    let truncated = WireError::Truncated { what: "TCP header", need: TCP_LEN, have: segment.len() };
    let header = segment.first_chunk::<TCP_LEN>().ok_or(truncated)?;
    if u16::from(header[FLAGS_AT]) & Tcp::RST != 0 {
        // A reset is never answered, or two hosts could exchange them without end.
        return Err(Silence::IcmpError.into());
    }

    let length = usize::from(header[DATA_OFFSET_AT] >> 4) * 4;
    Tcp::parse(segment).map_err(|_| WireError::BadLength { what: "TCP header", length }.into())
}

fn reset(from: Ipv4Addr, to: Ipv4Addr, segment: &[u8]) -> Result<Outgoing, Unanswered> {
    let reset = reset_segment(from.into(), to.into(), segment)?;
    Ok(Outgoing::routed(&Ipv4::new(from, to, TCP).packet(&reset)?))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use dmux_wire::MacAddr;
    use dmux_wire::checksum::Sum;
    use dmux_wire::frame::udp_frame;

    use super::*;

    const FIN: u8 = 0x01;
    const SYN: u8 = 0x02;
    const RST: u8 = 0x04;
    const ACK: u8 = 0x10;

    const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
    const GROUP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 20);

    /// A frame with a TCP segment from port 5001 to port 80, with sequence number 1,000 and acknowledgement 7,000.
    fn segment(flags: u8, payload: &[u8]) -> Vec<u8> {
        let mut tcp = vec![0x13, 0x89, 0, 80, 0, 0, 0x03, 0xe8, 0, 0, 0x1b, 0x58, 0x60, flags, 0, 0, 0, 0, 0, 0];
        // An option.
        tcp.extend([2, 4, 5, 180]);
        tcp.extend(payload);
        Outgoing::routed(&Ipv4::new(CLIENT, GROUP, TCP).packet(&tcp).unwrap()).frame
    }

    /// Sequence number, acknowledgement and flags of the reset that answers a segment.
    fn answer(frame: &[u8]) -> (u32, u32, u8) {
        let out = refuse(frame).unwrap();
        let packet = Ipv4::parse(Ethernet::parse(&out.frame).unwrap().1).unwrap();
        assert_eq!((packet.header.src, packet.header.dst, packet.payload.len()), (GROUP, CLIENT, 20));
        assert_eq!(packet.payload[..4], [0, 80, 0x13, 0x89]);
        assert_eq!(Sum::default().pseudo_v4(GROUP, CLIENT, TCP, 20).bytes(packet.payload).finish(), 0);
        let word = |at: usize| u32::from_be_bytes(packet.payload[at..at + 4].try_into().unwrap());
        (word(4), word(8), packet.payload[13])
    }

    #[test]
    fn a_segment_gets_a_reset_that_its_sender_accepts() {
        assert_eq!(answer(&segment(SYN, b"")), (0, 1001, RST | ACK));
        assert_eq!(answer(&segment(FIN, b"data")), (0, 1005, RST | ACK));
        assert_eq!(answer(&segment(ACK, b"data")), (7000, 0, RST));
        assert_eq!(answer(&[&segment(SYN, b"")[..], &[0; 9]].concat()), (0, 1001, RST | ACK), "a padded frame");
    }

    #[test]
    fn resets_and_damaged_segments_get_no_answer() {
        assert_eq!(refuse(&segment(RST | ACK, b"")), Err(Unanswered::Silence(Silence::IcmpError)));
        let whole = segment(SYN, b"");
        for len in 0..whole.len() {
            assert!(matches!(refuse(&whole[..len]), Err(Unanswered::Malformed(_))), "{len} bytes");
        }
        let mut short_header = whole.clone();
        short_header[14 + 20 + 12] = 0x40;
        assert!(matches!(refuse(&short_header), Err(Unanswered::Malformed(_))));
        let broadcast = [&[0xff; 6], &whole[6..]].concat();
        assert_eq!(refuse(&broadcast), Err(Unanswered::NotOurs));
    }

    #[test]
    fn a_datagram_gets_port_unreachable() {
        let [from, to] = [(CLIENT, 5001), (GROUP, 53)].map(|(address, port)| SocketAddrV4::new(address, port));
        let frame = udp_frame(MacAddr::ZERO, MacAddr::ZERO, from, to, b"question").unwrap();
        let out = refuse(&frame).unwrap();
        let packet = Ipv4::parse(Ethernet::parse(&out.frame).unwrap().1).unwrap();
        assert_eq!((packet.header.src, packet.header.dst, packet.header.protocol), (GROUP, CLIENT, ipv4::ICMP));
        assert_eq!((&packet.payload[..2], Sum::default().bytes(packet.payload).finish()), (&[3, 3][..], 0));
        assert_eq!(packet.payload[8..], frame[14..14 + 28], "the datagram's headers");
    }
}
