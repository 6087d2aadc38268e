//! The client's side of router discovery (RFC 4861) and of the router's identification requests.
//!
//! The client answers them itself, so neither depends on the host's IPv6 settings or firewall.

use std::net::Ipv6Addr;

use dmux_host_base::advertisement::DUPLICATE_OPTION;
use dmux_host_base::ecn::ECN_OPTION;
use dmux_wire::Ipv6;
use dmux_wire::checksum::Sum;
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN, echo_answer};
use dmux_wire::ndp::Prefix;

/// Hop limit of these messages. Routers decrement it, so it proves that a message comes from the link itself.
const ON_LINK: u8 = 255;
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
const SOLICITATION: u8 = 133;
const ADVERTISEMENT: u8 = 134;
/// Length of an advertisement before its options.
const ADVERTISEMENT_LEN: usize = 16;
const PREFIX: u8 = 3;
const PREFIX_LEN: u8 = 64;
/// Hosts configure addresses in the prefix (SLAAC).
const AUTONOMOUS: u8 = 0x40;
const MTU: u8 = 5;
/// An option that routers ignore here (RFC 3971 §5.3.2).
const NONCE: u8 = 14;
/// Length of the nonce in units of 8 bytes. With it, a solicitation is as long as its answer, so forged ones amplify
/// nothing.
const NONCE_UNITS: u8 = 10;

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

/// Parses a packet with a link-local source. `None`: the packet is for the kernel.
pub(super) fn parse(packet: &[u8], link_local: Ipv6Addr) -> Option<RouterMessage> {
    // Most packets have another source.
    if packet.get(8..10).is_none_or(|upper| upper[0] != 0xfe || upper[1] & 0xc0 != 0x80) {
        return None;
    }
    let (header, body) = Ipv6::parse(packet).ok().filter(|(header, _)| header.next_header == ICMPV6)?;
    if let Some(answer) = echo_answer(packet, Some(link_local)) {
        return Some(RouterMessage::Identification(answer));
    }
    let sum = Sum::default().pseudo_v6(header.src, header.dst, ICMPV6, body.len() as u32).bytes(body).finish();
    let is_whole = header.hop_limit == ON_LINK && sum == 0;
    advertisement(body).filter(|_| is_whole).map(RouterMessage::Advertisement)
}

fn advertisement(body: &[u8]) -> Option<RouterAdvertisement> {
    let (fixed, mut options) = body.split_at_checked(ADVERTISEMENT_LEN)?;
    if fixed[..2] != [ADVERTISEMENT, 0] {
        return None;
    }
    let lifetime_s = u16::from_be_bytes([fixed[6], fixed[7]]);
    let (mut mtu, mut prefixes, mut has_duplicate) = (None, Vec::new(), false);
    let mut takes_ecn = false;
    while let [kind, units, ..] = *options {
        // A length of 0 makes the message invalid (RFC 4861 §4.6).
        let (option, rest) = options.split_at_checked(8 * usize::from(units)).filter(|_| units > 0)?;
        let word = |at: usize| option.get(at..)?.first_chunk().map(|word| u32::from_be_bytes(*word));
        match (kind, units) {
            (MTU, 1) => mtu = word(4),
            (PREFIX, 4) if option[2] == PREFIX_LEN && option[3] & AUTONOMOUS != 0 => {
                let address = Ipv6Addr::from(*option[16..].first_chunk::<16>()?);
                prefixes.push(Prefix { address, valid_s: word(4)?, preferred_s: word(8)? });
            }
            _ if option == ECN_OPTION => takes_ecn = true,
            _ => has_duplicate |= option == DUPLICATE_OPTION,
        }
        options = rest;
    }
    Some(RouterAdvertisement { lifetime_s, mtu, prefixes, has_duplicate, takes_ecn })
}

/// A router solicitation from the client's link-local address, by which the router identifies the client. The router
/// answers each with an advertisement.
pub(super) fn solicitation(link_local: Ipv6Addr) -> Vec<u8> {
    let mut body = vec![SOLICITATION, 0, 0, 0, 0, 0, 0, 0, NONCE, NONCE_UNITS];
    body.resize(8 + 8 * usize::from(NONCE_UNITS), 0);
    body.extend(ECN_OPTION);
    let sum = Sum::default().pseudo_v6(link_local, ALL_ROUTERS, ICMPV6, body.len() as u32).bytes(&body).finish();
    body[2..4].copy_from_slice(&sum.to_be_bytes());
    let mut packet = Vec::with_capacity(IPV6_LEN + body.len());
    let header = Ipv6 { hop_limit: ON_LINK, ..Ipv6::new(link_local, ALL_ROUTERS, ICMPV6) };
    // Only a payload beyond 65,535 bytes would fail.
    let _ = header.emit(body.len(), &mut packet);
    packet.extend(body);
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
