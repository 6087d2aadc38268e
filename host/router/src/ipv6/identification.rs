//! The packets by which a router identifies the client behind an IPv4 address and port. The source of the answer is the
//! link-local address of the client, which stays the same when the client moves. The first hop sends and parses them.
//!
//! ```text
//!  router ── echo request, fe80::1 ▶ ff02::1: the upper half of a packet's source address, or no data ──▶ client
//!  router ◀── echo reply, link-local address of the client ▶ fe80::1: the same data ───────────────────── client
//! ```
//!
//! Each request has a cookie, by which its answer validates the return path (`validation.rs`).
//!
//! The client program answers. With earlier releases its kernel does, but kernels may ignore echo requests. So some
//! requests have an unknown hop-by-hop option instead: kernels answer it with a parameter problem in any case (RFC 8200
//! §4.2, RFC 4443 §2.4 e.3), and Linux does so before its firewall sees the request.

use std::net::Ipv6Addr;

use dmux_wire::Ipv6;
use dmux_wire::checksum::Sum;
use dmux_wire::internal::ip_packet::ICMP_LEN;
use dmux_wire::ipv6::{Echo, ICMPV6, IPV6_LEN};

/// The router's link-local address on each client's link.
pub(super) const ROUTER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// The multicast address of all nodes on a link, which reaches a client whose address is not known.
pub(super) const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// A cookie fills the identifier and the sequence number of an echo request.
pub(super) const COOKIE_LEN: usize = 4;
/// A value that only the receiver of a request can repeat.
pub(super) type Cookie = [u8; COOKIE_LEN];
/// The length of a request with data, of either kind.
pub(super) const MAX_REQUEST_LEN: usize = IPV6_LEN + 16;

const HOP_BY_HOP: u8 = 0;
const NO_NEXT_HEADER: u8 = 59;
/// Experimental option (RFC 4727). Its upper two bits, 10, request a parameter problem also for multicast packets.
const EXPERIMENTAL_OPTION: u8 = 0x9e;
/// The start of a hop-by-hop header of 16 bytes: the next header, its length in 8 bytes after the first 8, the option's
/// type, and the option's length. The option contains the data and the cookie.
const OPTION_START: [u8; 4] = [NO_NEXT_HEADER, 1, EXPERIMENTAL_OPTION, 12];
/// Type and code of "unrecognized IPv6 option".
const UNKNOWN_OPTION: [u8; 2] = [4, 2];

/// What a client's answer repeats of the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Answer<'a> {
    pub data: &'a [u8],
    pub cookie: Cookie,
}

/// Whether an attempt uses [`request_by_option`]. Every second one does, in case the kernel ignores echo requests.
pub(super) fn uses_option(attempt: u64) -> bool {
    attempt > 0 && attempt.is_multiple_of(2)
}

/// A request for the identity of a client.
pub(super) fn request(data: &[u8], cookie: Cookie) -> Option<Vec<u8>> {
    let number = u32::from_be_bytes(cookie);
    let echo = Echo { reply: false, identifier: (number >> u16::BITS) as u16, sequence: number as u16, data };
    echo.packet(ROUTER, ALL_NODES).ok()
}

/// As [`request`], for kernels that ignore echo requests.
pub(super) fn request_by_option(data: [u8; 8], cookie: Cookie) -> Option<Vec<u8>> {
    let options = [&OPTION_START[..], &data, &cookie].concat();
    let mut packet = Vec::new();
    Ipv6::new(ROUTER, ALL_NODES, HOP_BY_HOP).emit(options.len(), &mut packet).ok()?;
    packet.extend(options);
    Some(packet)
}

/// Parses a client's packet. `None` if it answers no request.
pub(super) fn parse_answer<'a>(header: &Ipv6, payload: &'a [u8]) -> Option<Answer<'a>> {
    if header.next_header != ICMPV6 || header.dst != ROUTER {
        return None;
    }
    match Echo::parse(payload, header.src, header.dst) {
        Ok(Echo { reply: true, identifier, sequence, data }) => {
            let number = u32::from(identifier) << u16::BITS | u32::from(sequence);
            Some(Answer { data, cookie: number.to_be_bytes() })
        }
        Ok(_) => None,
        Err(_) => parse_parameter_problem(header, payload),
    }
}

/// Parses the ICMPv6 error that answers a [`request_by_option`]. It quotes the request.
fn parse_parameter_problem<'a>(header: &Ipv6, payload: &'a [u8]) -> Option<Answer<'a>> {
    let (error, quoted) = payload.split_at_checked(ICMP_LEN)?;
    let sum = Sum::default().pseudo_v6(header.src, header.dst, ICMPV6, payload.len() as u32).bytes(payload).finish();
    if sum != 0 || !error.starts_with(&UNKNOWN_OPTION) {
        return None;
    }

    let (request, options) = Ipv6::parse(quoted).ok()?;
    if request.src != ROUTER || request.next_header != HOP_BY_HOP {
        return None;
    }
    let (data, cookie) = options.strip_prefix(&OPTION_START)?.split_last_chunk()?;
    Some(Answer { data, cookie: *cookie })
}

/// The parameter problem that a client's kernel sends for an unknown option.
#[cfg(test)]
pub(super) fn parameter_problem(request: &[u8], client: Ipv6Addr) -> Vec<u8> {
    let option = request.len() - 16 + 2;
    let mut body = [&UNKNOWN_OPTION[..], &[0, 0], &(option as u32).to_be_bytes(), request].concat();
    let sum = Sum::default().pseudo_v6(client, ROUTER, ICMPV6, body.len() as u32).bytes(&body).finish();
    body[2..4].copy_from_slice(&sum.to_be_bytes());
    let mut packet = Vec::new();
    Ipv6::new(client, ROUTER, ICMPV6).emit(body.len(), &mut packet).expect("a short packet");
    packet.extend(body);
    packet
}

#[cfg(test)]
mod tests {
    use dmux_wire::ipv6::echo_answer;

    use super::*;

    const CLIENT: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xb0b);
    const COOKIE: Cookie = [1, 2, 3, 4];
    const DATA: [u8; 8] = [0x20, 1, 0x0d, 0xb8, 0, 7, 0, 9];

    fn data_in(answer: &[u8]) -> Option<Vec<u8>> {
        let (header, payload) = Ipv6::parse(answer).unwrap();
        assert_eq!(header.src, CLIENT);
        let answer = parse_answer(&header, payload)?;
        assert_eq!(answer.cookie, COOKIE);
        Some(answer.data.to_vec())
    }

    #[test]
    fn answers_repeat_the_data_of_the_request() {
        for data in [&DATA[..], &[]] {
            let answer = echo_answer(&request(data, COOKIE).unwrap(), Some(CLIENT)).unwrap();
            assert_eq!(data_in(&answer).as_deref(), Some(data));
        }
        let request = request_by_option(DATA, COOKIE).unwrap();
        assert_eq!(request.len() % 8, 0, "extension headers are multiples of 8 bytes");
        assert_eq!(data_in(&parameter_problem(&request, CLIENT)), Some(DATA.to_vec()));
    }

    #[test]
    fn damaged_parameter_problems_and_those_for_other_packets_are_ignored() {
        let mut damaged = parameter_problem(&request_by_option(DATA, COOKIE).unwrap(), CLIENT);
        damaged[60] ^= 1;
        assert_eq!(data_in(&damaged), None);
        assert_eq!(data_in(&parameter_problem(&request(&DATA, COOKIE).unwrap(), CLIENT)), None);
    }
}
