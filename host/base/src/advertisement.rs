//! What router advertisements contain for the status, besides the configuration of the device (RFC 4861 §4.2).

use std::net::Ipv6Addr;

use dmux_wire::ipv6::{ICMPV6, IPV6_LEN};

const ADVERTISEMENT: u8 = 134;
/// Length of the message before its options.
const HEADER_LEN: usize = 16;
/// Unit of an option's length field, bytes.
const UNIT: usize = 8;
const PREFIX: u8 = 3;
/// Length of a prefix information option.
const PREFIX_LEN: usize = 32;
/// The option has the router's own address in place of a prefix (RFC 6275 §7.2). Without the other flags, hosts ignore
/// it.
const ROUTER_ADDRESS: u8 = 0x20;
/// Option of advertisements to a client if another machine uses its identity. Its type is for experiments (RFC 4727), so
/// kernels and clients of earlier releases ignore it.
pub const DUPLICATE_OPTION: [u8; 8] = [253, 1, b'd', b'm', b'u', b'x', 0, 1];

/// The contents of an advertisement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RouterNotice {
    /// The router's global address. Routers of earlier releases do not send it.
    pub router: Option<Ipv6Addr>,
    /// Whether another machine uses this client's identity.
    pub has_duplicate: bool,
}

/// Parses a packet. `None` if it is no valid advertisement.
pub fn parse(packet: &[u8]) -> Option<RouterNotice> {
    if packet.get(6) != Some(&ICMPV6) || packet.get(IPV6_LEN) != Some(&ADVERTISEMENT) {
        return None;
    }
    let mut notice = RouterNotice::default();
    let mut options = packet.get(IPV6_LEN + HEADER_LEN..)?;
    while !options.is_empty() {
        // An option without a length makes the message invalid (RFC 4861 §4.6).
        let length = options.get(1).map(|units| usize::from(*units) * UNIT).filter(|length| *length > 0)?;
        let (option, rest) = options.split_at_checked(length)?;
        notice.has_duplicate |= *option == DUPLICATE_OPTION;
        if option[0] == PREFIX
            && option.len() == PREFIX_LEN
            && option[3] & ROUTER_ADDRESS != 0
            && let Some(address) = option.last_chunk::<16>()
        {
            notice.router = Some(Ipv6Addr::from(*address));
        }
        options = rest;
    }
    Some(notice)
}

/// The option with a router's global address, for its advertisements.
pub fn router_address_option(router: Ipv6Addr, lifetime_s: u32) -> [u8; PREFIX_LEN] {
    let mut option = [0; PREFIX_LEN];
    option[..4].copy_from_slice(&[PREFIX, (PREFIX_LEN / UNIT) as u8, 64, ROUTER_ADDRESS]);
    // Valid and preferred lifetime.
    option[4..8].copy_from_slice(&lifetime_s.to_be_bytes());
    option[8..12].copy_from_slice(&lifetime_s.to_be_bytes());
    option[16..].copy_from_slice(&router.octets());
    option
}

#[cfg(test)]
mod tests {
    use dmux_wire::ndp::{Advertisement, Prefix};

    use super::*;

    const LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
    const ROUTER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 0, 0, 0, 0, 1);

    /// An advertisement of a prefix and further options.
    fn advertisement(options: &[u8]) -> Vec<u8> {
        let address = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 0);
        let prefixes = [Prefix { address, valid_s: 3600, preferred_s: 1800 }];
        let advertisement = Advertisement { lifetime_s: 1800, mtu: 1456, prefixes: &prefixes };
        advertisement.packet_with(LINK_LOCAL, LINK_LOCAL, options).unwrap()
    }

    #[test]
    fn an_advertisement_has_the_address_of_its_router_and_reports_duplicates() {
        assert_eq!(parse(&advertisement(&[])), Some(RouterNotice::default()));
        let own = router_address_option(ROUTER, 1800);
        // RFC 6275 §7.2.
        assert_eq!(own[..16], [3, 4, 64, 0x20, 0, 0, 7, 8, 0, 0, 7, 8, 0, 0, 0, 0]);
        let expected = RouterNotice { router: Some(ROUTER), has_duplicate: false };
        assert_eq!(parse(&advertisement(&own)), Some(expected));
        let expected = RouterNotice { router: Some(ROUTER), has_duplicate: true };
        assert_eq!(parse(&advertisement(&[&own[..], &DUPLICATE_OPTION].concat())), Some(expected));
    }

    #[test]
    fn invalid_advertisements_and_other_packets_are_ignored() {
        let whole = advertisement(&router_address_option(ROUTER, 1800));
        let options = IPV6_LEN + HEADER_LEN;
        // Packets that end after an option are valid.
        let ends = [options, options + 8, options + 40, options + 72];
        for length in 0..=whole.len() {
            assert_eq!(parse(&whole[..length]).is_some(), ends.contains(&length), "{length}");
        }
        let mut without_length = whole;
        without_length[options + 1] = 0;
        assert_eq!(parse(&without_length), None);
        assert_eq!(parse(&[0; 1280]), None);
    }
}
