//! ICMPv6 error messages (RFC 4443 §3).

use std::net::Ipv6Addr;

use crate::Ipv6;
use crate::checksum::Sum;
use crate::ipv6::{ICMPV6, IPV6_LEN};

use crate::fragment::MIN_MTU;

/// Types of messages.
const DESTINATION_UNREACHABLE: u8 = 1;
pub(crate) const PACKET_TOO_BIG: u8 = 2;
/// Types below this are errors (RFC 4443 §2.1).
const FIRST_INFORMATIONAL: u8 = 128;
/// Codes of [`DESTINATION_UNREACHABLE`].
const NO_ROUTE: u8 = 0;
const ADMINISTRATIVELY_PROHIBITED: u8 = 1;
/// Length of type, code, checksum and parameter.
pub(crate) const HEADER_LEN: usize = 8;

#[derive(Debug, Clone, Copy)]
pub enum Icmpv6Error {
    NoRoute,
    Prohibited,
    PacketTooBig { mtu: u16 },
}

impl Icmpv6Error {
    /// The IPv6 packet with a message about `packet`, which is truncated to fit.
    pub fn message(self, src: Ipv6Addr, dst: Ipv6Addr, packet: &[u8]) -> Option<Vec<u8>> {
        let (kind, code, parameter) = match self {
            Self::NoRoute => (DESTINATION_UNREACHABLE, NO_ROUTE, 0),
            Self::Prohibited => (DESTINATION_UNREACHABLE, ADMINISTRATIVELY_PROHIBITED, 0),
            Self::PacketTooBig { mtu } => (PACKET_TOO_BIG, 0, u32::from(mtu)),
        };
        let quoted = &packet[..packet.len().min(usize::from(MIN_MTU) - IPV6_LEN - HEADER_LEN)];
        let length = HEADER_LEN + quoted.len();
        let sum = Sum::default().pseudo_v6(src, dst, ICMPV6, length as u32);
        let checksum = sum.bytes(&[kind, code]).bytes(&parameter.to_be_bytes()).bytes(quoted).finish();

        let mut message = Vec::with_capacity(IPV6_LEN + length);
        Ipv6::new(src, dst, ICMPV6).emit(length, &mut message).ok()?;
        message.extend([kind, code]);
        message.extend(checksum.to_be_bytes());
        message.extend(parameter.to_be_bytes());
        message.extend(quoted);
        Some(message)
    }
}

/// Whether a packet may be answered with an error (RFC 4443 §2.4 e).
pub fn may_answer(header: &Ipv6, payload: &[u8]) -> bool {
    let is_error = header.next_header == ICMPV6 && payload.first().is_none_or(|kind| *kind < FIRST_INFORMATIONAL);
    let is_unicast = |address: Ipv6Addr| !(address.is_unspecified() || address.is_loopback() || address.is_multicast());
    !is_error && is_unicast(header.src) && is_unicast(header.dst)
}
