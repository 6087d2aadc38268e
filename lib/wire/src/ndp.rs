//! Router discovery (RFC 4861): a host solicits, and its first-hop router advertises a prefix, in which the host
//! configures its addresses (RFC 4862).

use std::net::Ipv6Addr;

use crate::checksum::Sum;
use crate::error::split;
use crate::ipv6::{ICMPV6, IPV6_LEN};
use crate::{Ipv6, WireError};

/// Hop limit of these messages. Routers decrement it, so it proves that a message comes from the link itself.
const ON_LINK: u8 = 255;
const SOLICITATION: u8 = 133;
const SOLICITATION_LEN: usize = 8;
const ADVERTISEMENT: u8 = 134;
/// Low preference: hosts prefer any other router (RFC 4191 §2.2).
const LOW_PREFERENCE: u8 = 0b0001_1000;
const PREFIX: u8 = 3;
/// Hosts configure addresses in the prefix (SLAAC).
const AUTONOMOUS: u8 = 0x40;
const MTU: u8 = 5;

/// Checks that a packet is a router solicitation. Only its source is relevant. Other ICMPv6 messages are
/// [`WireError::Unknown`].
pub fn solicitation(header: &Ipv6, payload: &[u8]) -> Result<(), WireError> {
    let ([kind, code, ..], _) = split::<SOLICITATION_LEN>("router solicitation", payload)?;
    if (header.next_header, header.hop_limit, *kind, *code) != (ICMPV6, ON_LINK, SOLICITATION, 0) {
        return Err(WireError::Unknown { what: "ICMPv6 type", value: u32::from(*kind) });
    }
    let length = payload.len() as u32;
    if Sum::default().pseudo_v6(header.src, header.dst, ICMPV6, length).bytes(payload).finish() != 0 {
        return Err(WireError::BadChecksum { what: "ICMPv6 message" });
    }
    Ok(())
}

/// A /64 prefix of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prefix {
    /// The prefix. The lower 64 bits are ignored.
    pub address: Ipv6Addr,
    /// Valid lifetime of addresses in the prefix, in seconds.
    pub valid_s: u32,
    /// Preferred lifetime of addresses in the prefix, in seconds.
    pub preferred_s: u32,
}

/// A router advertisement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advertisement<'a> {
    /// Lifetime as a default router, in seconds.
    pub lifetime_s: u16,
    /// The link's MTU.
    pub mtu: u32,
    /// Prefixes of the link.
    pub prefixes: &'a [Prefix],
}

impl Advertisement<'_> {
    /// Builds the IPv6 packet with this message.
    pub fn packet(&self, src: Ipv6Addr, dst: Ipv6Addr) -> Result<Vec<u8>, WireError> {
        self.packet_with(src, dst, &[])
    }

    /// Builds the IPv6 packet with this message and further options, each with its type and length. Hosts ignore
    /// options of unknown types (RFC 4861 §4.2).
    pub fn packet_with(&self, src: Ipv6Addr, dst: Ipv6Addr, options: &[u8]) -> Result<Vec<u8>, WireError> {
        let mut body = vec![ADVERTISEMENT, 0, 0, 0, crate::ipv6::DEFAULT_HOP_LIMIT, LOW_PREFERENCE];
        body.extend(self.lifetime_s.to_be_bytes());
        // No reachable time and no retransmission timer.
        body.extend([0; 8]);
        body.extend([MTU, 1, 0, 0]);
        body.extend(self.mtu.to_be_bytes());
        for prefix in self.prefixes {
            body.extend([PREFIX, 4, 64, AUTONOMOUS]);
            body.extend(prefix.valid_s.to_be_bytes());
            body.extend(prefix.preferred_s.to_be_bytes());
            body.extend([0; 4]);
            body.extend(&prefix.address.octets()[..8]);
            body.extend([0; 8]);
        }
        body.extend(options);
        let sum = Sum::default().pseudo_v6(src, dst, ICMPV6, body.len() as u32).bytes(&body).finish();
        body[2..4].copy_from_slice(&sum.to_be_bytes());
        let mut out = Vec::with_capacity(IPV6_LEN + body.len());
        Ipv6 { hop_limit: ON_LINK, ..Ipv6::new(src, dst, ICMPV6) }.emit(body.len(), &mut out)?;
        out.extend(body);
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 1, 2, 3, 4);
    const ROUTER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
    const ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

    fn solicit(hop_limit: u8, kind: u8) -> Vec<u8> {
        let mut body = vec![kind, 0, 0, 0, 0, 0, 0, 0];
        let sum = Sum::default().pseudo_v6(HOST, ROUTERS, ICMPV6, 8).bytes(&body).finish();
        body[2..4].copy_from_slice(&sum.to_be_bytes());
        let mut out = Vec::new();
        Ipv6 { hop_limit, ..Ipv6::new(HOST, ROUTERS, ICMPV6) }.emit(8, &mut out).unwrap();
        out.extend(body);
        out
    }

    fn read(packet: &[u8]) -> Result<(), WireError> {
        let (header, payload) = Ipv6::parse(packet)?;
        solicitation(&header, payload)
    }

    #[test]
    fn only_complete_solicitations_from_the_link_are_accepted() {
        assert_eq!(read(&solicit(255, 133)), Ok(()));
        assert!(
            matches!(read(&solicit(254, 133)), Err(WireError::Unknown { .. })),
            "a packet that passed a router is refused"
        );
        assert!(matches!(read(&solicit(255, 134)), Err(WireError::Unknown { .. })));
        let mut damaged = solicit(255, 133);
        damaged[45] ^= 1;
        assert!(matches!(read(&damaged), Err(WireError::BadChecksum { .. })));
    }

    /// RFC 4861 §4.2, §4.6.2, §4.6.4.
    #[test]
    fn worked_bytes_of_an_advertisement() {
        let address = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 1, 1, 1, 1);
        let prefixes = [Prefix { address, valid_s: 3600, preferred_s: 1800 }];
        let packet = Advertisement { lifetime_s: 1800, mtu: 1456, prefixes: &prefixes }.packet(ROUTER, HOST).unwrap();
        let (header, body) = Ipv6::parse(&packet).unwrap();
        assert_eq!((header.src, header.dst, header.hop_limit), (ROUTER, HOST, 255));
        assert_eq!(Sum::default().pseudo_v6(ROUTER, HOST, ICMPV6, body.len() as u32).bytes(body).finish(), 0);
        assert_eq!((body[0], body[5], &body[6..8]), (134, 0x18, &[7, 8][..]));
        assert_eq!(body[16..24], [5, 1, 0, 0, 0, 0, 5, 0xb0]);
        assert_eq!(body[24..36], [3, 4, 64, 0x40, 0, 0, 14, 16, 0, 0, 7, 8]);
        assert_eq!(body[40..], [0x20, 1, 0x0d, 0xb8, 0, 7, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}
