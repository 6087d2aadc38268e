//! The messages between the client and its IPv6 router. `ipv6.rs` passes each received packet to [`parse`].
//!
//! - The client sends a router [`solicitation`], and the router answers with an advertisement (RFC 4861).
//! - A router that does not know a client sends an *identification request*: an echo request from its link-local
//!   address. The answer shows the client's link-local address, by which the router identifies it.
//!
//! The client handles both itself, so neither depends on the host's IPv6 settings or firewall.

use std::net::Ipv6Addr;
use std::ops::Range;

use dmux_host_base::advertisement::DUPLICATE_OPTION;
use dmux_host_base::ecn::ECN_OPTION;
use dmux_wire::Ipv6;
use dmux_wire::checksum::Sum;
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN, echo_answer};
use dmux_wire::ndp::Prefix;

/// Hop limit of these messages. Routers decrement it, so it proves that a message comes from the link itself.
const ON_LINK: u8 = 255;
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
/// Offset of the source address in the IPv6 header.
const SOURCE_AT: usize = 8;

/// ICMPv6 types.
const SOLICITATION: u8 = 133;
const ADVERTISEMENT: u8 = 134;
/// The place of the checksum in an ICMPv6 message.
const CHECKSUM: Range<usize> = 2..4;
/// Lengths of the messages before their options.
const SOLICITATION_LEN: usize = 8;
const ADVERTISEMENT_LEN: usize = 16;
/// Offset of the router's lifetime in an advertisement (RFC 4861 §4.2).
const ROUTER_LIFETIME_AT: usize = 6;

/// An option begins with its type and its length. The length counts units of this many bytes (RFC 4861 §4.6).
const OPTION_UNIT: usize = 8;

/// The option "prefix information" (RFC 4861 §4.6.2).
mod prefix_option {
    pub(super) const TYPE: u8 = 3;
    pub(super) const UNITS: u8 = 4;
    pub(super) const PREFIX_LENGTH_AT: usize = 2;
    pub(super) const FLAGS_AT: usize = 3;
    pub(super) const VALID_LIFETIME_AT: usize = 4;
    pub(super) const PREFERRED_LIFETIME_AT: usize = 8;
    pub(super) const PREFIX_AT: usize = 16;
    /// The flag that lets hosts configure addresses in the prefix (SLAAC).
    pub(super) const AUTONOMOUS: u8 = 0x40;
    /// The only prefix length with which they can.
    pub(super) const SLAAC_PREFIX_LENGTH: u8 = 64;
}

/// The option "MTU" (RFC 4861 §4.6.4).
mod mtu_option {
    pub(super) const TYPE: u8 = 5;
    pub(super) const UNITS: u8 = 1;
    pub(super) const MTU_AT: usize = 4;
}

/// The option "nonce" (RFC 3971 §5.3.2). Routers ignore it here, so it serves as padding.
mod nonce_option {
    pub(super) const TYPE: u8 = 14;
    /// With this length, a solicitation is as long as its answer, so forged ones amplify nothing.
    pub(super) const UNITS: u8 = 10;
}

/// The contents of a router advertisement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RouterAdvertisement {
    /// Lifetime as a default router, in seconds.
    pub(super) lifetime_s: u16,
    /// The link's MTU.
    pub(super) mtu: Option<u32>,
    /// /64 prefixes for addresses.
    pub(super) prefixes: Vec<Prefix>,
    /// Whether another machine uses this one's identity.
    pub(super) has_duplicate: bool,
    /// Whether the router passes congestion marks on.
    pub(super) takes_ecn: bool,
}

/// A packet from the router itself, not from a host behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RouterMessage {
    Advertisement(RouterAdvertisement),
    /// An identification request, with the packet that answers it.
    Identification(Vec<u8>),
}

/// Parses a message of the router; `None` if the packet is for the kernel. `link_local` is the client's address.
pub(super) fn parse(packet: &[u8], link_local: Ipv6Addr) -> Option<RouterMessage> {
    // Each received packet comes here, and few are from the router, so the source is checked before the header is
    // parsed.
    let source = Ipv6Addr::from(field_at::<16>(packet, SOURCE_AT)?);
    if !source.is_unicast_link_local() {
        return None;
    }
    let (header, message) = Ipv6::parse(packet).ok()?;
    if header.next_header != ICMPV6 {
        return None;
    }

    if let Some(answer) = echo_answer(packet, Some(link_local)) {
        return Some(RouterMessage::Identification(answer));
    }

    let is_valid = header.hop_limit == ON_LINK && icmpv6_checksum(header.src, header.dst, message) == 0;
    if !is_valid {
        return None;
    }
    advertisement(message).map(RouterMessage::Advertisement)
}

/// Parses an ICMPv6 message; `None` unless it is a well-formed advertisement.
fn advertisement(message: &[u8]) -> Option<RouterAdvertisement> {
    let (header, mut options) = message.split_at_checked(ADVERTISEMENT_LEN)?;
    let [icmp_type, code] = field_at(header, 0)?;
    if icmp_type != ADVERTISEMENT || code != 0 {
        return None;
    }

    let lifetime_s = u16::from_be_bytes(field_at(header, ROUTER_LIFETIME_AT)?);
    let mut parsed =
        RouterAdvertisement { lifetime_s, mtu: None, prefixes: Vec::new(), has_duplicate: false, takes_ecn: false };
    while let [option_type, units, ..] = *options {
        // A length of 0 makes the message invalid (RFC 4861 §4.6).
        if units == 0 {
            return None;
        }
        let (option, rest) = options.split_at_checked(OPTION_UNIT * usize::from(units))?;
        options = rest;

        match (option_type, units) {
            (mtu_option::TYPE, mtu_option::UNITS) => {
                parsed.mtu = field_at(option, mtu_option::MTU_AT).map(u32::from_be_bytes);
            }
            (prefix_option::TYPE, prefix_option::UNITS) => parsed.prefixes.extend(slaac_prefix(option)),
            // These two options are dmux's own, and have fixed contents.
            _ if option == ECN_OPTION => parsed.takes_ecn = true,
            _ if option == DUPLICATE_OPTION => parsed.has_duplicate = true,
            _ => {}
        }
    }
    Some(parsed)
}

/// The prefix of a "prefix information" option; `None` unless hosts may configure addresses in it.
fn slaac_prefix(option: &[u8]) -> Option<Prefix> {
    let [length] = field_at(option, prefix_option::PREFIX_LENGTH_AT)?;
    let [flags] = field_at(option, prefix_option::FLAGS_AT)?;
    if length != prefix_option::SLAAC_PREFIX_LENGTH || flags & prefix_option::AUTONOMOUS == 0 {
        return None;
    }

    Some(Prefix {
        address: Ipv6Addr::from(field_at::<16>(option, prefix_option::PREFIX_AT)?),
        valid_s: u32::from_be_bytes(field_at(option, prefix_option::VALID_LIFETIME_AT)?),
        preferred_s: u32::from_be_bytes(field_at(option, prefix_option::PREFERRED_LIFETIME_AT)?),
    })
}

/// The `N` bytes at an offset; `None` if `bytes` ends before them.
fn field_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// The checksum of an ICMPv6 message. It is 0 for a message that already has the right one.
fn icmpv6_checksum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    Sum::default().pseudo_v6(source, destination, ICMPV6, message.len() as u32).bytes(message).finish()
}

/// A router solicitation from the client's link-local address, by which the router identifies the client. The router
/// answers each with an advertisement.
pub(super) fn solicitation(link_local: Ipv6Addr) -> Vec<u8> {
    let mut message = vec![SOLICITATION];
    message.resize(SOLICITATION_LEN, 0);
    message.extend([nonce_option::TYPE, nonce_option::UNITS]);
    message.resize(SOLICITATION_LEN + OPTION_UNIT * usize::from(nonce_option::UNITS), 0);
    // This option offers to pass congestion marks on.
    message.extend(ECN_OPTION);
    let checksum = icmpv6_checksum(link_local, ALL_ROUTERS, &message);
    message[CHECKSUM].copy_from_slice(&checksum.to_be_bytes());

    let mut packet = Vec::with_capacity(IPV6_LEN + message.len());
    let header = Ipv6 { hop_limit: ON_LINK, ..Ipv6::new(link_local, ALL_ROUTERS, ICMPV6) };
    // Only a payload beyond 65,535 bytes would fail.
    let _ = header.emit(message.len(), &mut packet);
    packet.extend(message);
    packet
}

#[cfg(test)]
mod tests {
    use dmux_host_base::advertisement::router_address_option;
    use dmux_wire::ipv6::Echo;
    use dmux_wire::ndp::{self, Advertisement};

    use super::*;

    const CLIENT: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 1, 2, 3, 4);
    const ROUTER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

    fn prefixes() -> [Prefix; 2] {
        [(9, 3600, 1800), (8, 0, 0)].map(|(subnet, valid_s, preferred_s)| Prefix {
            address: Ipv6Addr::new(0x2001, 0xdb8, 7, subnet, 0, 0, 0, 0),
            valid_s,
            preferred_s,
        })
    }

    #[test]
    fn advertisements_are_parsed_as_routers_write_them() {
        let sent = Advertisement { lifetime_s: 1800, mtu: 1456, prefixes: &prefixes() };
        let packet = sent.packet(ROUTER, ALL_NODES).unwrap();
        let expected = RouterAdvertisement {
            lifetime_s: 1800,
            mtu: Some(1456),
            prefixes: prefixes().to_vec(),
            has_duplicate: false,
            takes_ecn: false,
        };
        assert_eq!(parse(&packet, CLIENT), Some(RouterMessage::Advertisement(expected.clone())));
        let duplicate = sent.packet_with(ROUTER, ALL_NODES, &DUPLICATE_OPTION).unwrap();
        let expected = RouterAdvertisement { has_duplicate: true, ..expected };
        assert_eq!(parse(&duplicate, CLIENT), Some(RouterMessage::Advertisement(expected)));
        for length in 0..packet.len() {
            assert_eq!(parse(&packet[..length], CLIENT), None);
        }
        // The hop limit, the checksum, and a source behind the router.
        for at in [7, 43, 8] {
            let mut changed = packet.clone();
            changed[at] ^= 1;
            assert_eq!(parse(&changed, CLIENT), None, "byte {at}");
        }
    }

    #[test]
    fn a_router_announces_that_it_passes_marks_on() {
        let sent = Advertisement { lifetime_s: 1800, mtu: 1456, prefixes: &prefixes() };
        let parsed = parse(&sent.packet_with(ROUTER, ALL_NODES, &ECN_OPTION).unwrap(), CLIENT);

        let Some(RouterMessage::Advertisement(advertisement)) = parsed else { panic!("not {parsed:?}") };
        assert!(advertisement.takes_ecn && !advertisement.has_duplicate);
    }

    #[test]
    fn options_without_a_length_end_the_parser() {
        let mut body = vec![0; ADVERTISEMENT_LEN + 8];
        body[0] = ADVERTISEMENT;
        assert_eq!(advertisement(&body), None);
        body[ADVERTISEMENT_LEN + 1] = 1;
        assert!(advertisement(&body).is_some_and(|parsed| parsed.prefixes.is_empty() && parsed.mtu.is_none()));
    }

    #[test]
    fn the_router_identifies_the_client_by_its_answer() {
        let question = Echo { reply: false, identifier: 0, sequence: 0, data: &[0x20, 1, 0xd, 0xb8, 0, 7, 0, 9] };
        let Some(RouterMessage::Identification(answer)) = parse(&question.packet(ROUTER, ALL_NODES).unwrap(), CLIENT)
        else {
            panic!("the request is answered")
        };
        let (header, payload) = Ipv6::parse(&answer).unwrap();
        assert_eq!((header.src, header.dst), (CLIENT, ROUTER));
        assert_eq!(Echo::parse(payload, CLIENT, ROUTER), Ok(Echo { reply: true, ..question }));
        let from_afar = question.packet(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), CLIENT).unwrap();
        assert_eq!(parse(&from_afar, CLIENT), None, "other pings are the kernel's");
    }

    #[test]
    fn a_solicitation_is_as_long_as_its_answer() {
        let packet = solicitation(CLIENT);
        let (header, payload) = Ipv6::parse(&packet).unwrap();
        assert_eq!((header.src, ndp::solicitation(&header, payload)), (CLIENT, Ok(())));
        let answer = Advertisement { lifetime_s: 1800, mtu: 1456, prefixes: &prefixes()[..1] };
        let options = [&router_address_option(ROUTER, 1800)[..], &ECN_OPTION].concat();
        assert_eq!(packet.len(), answer.packet_with(ROUTER, CLIENT, &options).unwrap().len());
    }
}
