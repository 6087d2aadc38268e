//! The ICMPv6 messages of the controller: neighbour discovery (RFC 4861), and the errors about packets that the switch
//! has *punted*, that is passed to the controller (RFC 4443).
//!
//! Every ICMPv6 message begins with the same eight bytes:
//!
//! ```text
//!  │ type │ code │ checksum (2) │ flags, or a value such as the MTU (4) │ body …
//! ```
//!
//! The functions return `None` for a packet that is malformed or must not be answered.

use std::net::Ipv6Addr;

use dmux_wire::checksum::Sum;
use dmux_wire::icmpv4::Icmpv4Error;
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN, UDP};
use dmux_wire::{Ethernet, Ipv6, MacAddr, ethernet};

use super::refusal::{TCP, reset_segment};
use super::{Egress, Outgoing};

/// The MTU that every IPv6 link has. An error must fit into it.
const MIN_MTU: u16 = 1280;
/// Only "packet too big" has an MTU. In other errors that field is zero.
const NO_MTU: u16 = 0;
/// The next header of a fragment.
const FRAGMENT: u8 = 44;
/// Length of the headers of ICMPv6 and of fragments.
const HEADER_LEN: usize = 8;
/// Offsets of fields in their headers.
const NEXT_HEADER_AT: usize = 6;
const ICMPV6_CHECKSUM_AT: usize = 2;
const TCP_CHECKSUM_AT: usize = 16;

/// Type and code of errors.
const PORT_UNREACHABLE: [u8; 2] = [1, 4];
const TOO_BIG: [u8; 2] = [2, 0];
const TIME_EXCEEDED: [u8; 2] = [3, 0];
/// Lower types are errors.
const FIRST_INFORMATIONAL: u8 = 128;

/// Types of neighbour discovery.
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Receivers accept neighbour discovery only with this hop limit, which shows that no router has forwarded it.
const DISCOVERY_HOP_LIMIT: u8 = u8::MAX;
/// Flags of an advertisement.
const ROUTER: u8 = 0x80;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The multicast group of all nodes on a link, and its MAC address.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: MacAddr = MacAddr([0x33, 0x33, 0, 0, 0, 1]);
/// Types of options.
const SOURCE_MAC: u8 = 1;
const TARGET_MAC: u8 = 2;
/// The unit of an option's length in bytes. An option with a MAC address has one unit.
const OPTION_UNIT: usize = 8;

/// A neighbour advertisement that answers a solicitation.
pub(crate) struct Advertisement {
    /// The address that has asked.
    pub destination: Ipv6Addr,
    /// The address that was asked for.
    pub target: Ipv6Addr,
    /// The target's MAC address, if the message has it.
    pub mac: Option<MacAddr>,
}

/// The IPv6 packet of a frame, without padding.
pub fn packet(frame: &[u8]) -> Option<&[u8]> {
    let (link_header, packet) = Ethernet::parse(frame).ok()?;
    if link_header.ether_type != ethernet::IPV6 {
        return None;
    }
    let (_, payload) = Ipv6::parse(packet).ok()?;
    packet.get(..IPV6_LEN + payload.len())
}

/// A frame with a message of ICMPv6 or TCP, whose checksum it sets.
fn frame([src, dst]: [MacAddr; 2], header: Ipv6, mut message: Vec<u8>) -> Option<Vec<u8>> {
    let at = if header.next_header == TCP { TCP_CHECKSUM_AT } else { ICMPV6_CHECKSUM_AT };
    message.get_mut(at..at + 2)?.fill(0);
    let sum =
        Sum::default().pseudo_v6(header.src, header.dst, header.next_header, message.len() as u32).bytes(&message);
    message[at..at + 2].copy_from_slice(&sum.finish().to_be_bytes());

    let mut frame = Vec::new();
    Ethernet { dst, src, vlan: None, ether_type: ethernet::IPV6 }.emit(&mut frame);
    header.emit(message.len(), &mut frame).ok()?;
    Some([frame, message].concat())
}

/// A frame that the switch routes, with a message of ICMPv6 or TCP.
pub(crate) fn routed(header: Ipv6, message: Vec<u8>) -> Option<Outgoing> {
    Some(Outgoing { egress: Egress::Routed, frame: frame([MacAddr::ZERO; 2], header, message)? })
}

/// A neighbour solicitation for `target`, from the gateway's own addresses to the MAC address `to`. If that is the
/// broadcast address, the solicitation goes to the target's solicited-node multicast group (RFC 4291 §2.7.1).
pub(crate) fn solicitation(
    (own_mac, own): (MacAddr, Ipv6Addr),
    (mut to, target): (MacAddr, Ipv6Addr),
) -> Option<Vec<u8>> {
    let mut dst = target;
    if to == MacAddr::BROADCAST {
        let [.., a, b, c] = target.octets();
        to = MacAddr([0x33, 0x33, 0xff, a, b, c]);
        dst = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c].into();
    }
    let flags = 0;
    let message = discovery_message(SOLICITATION, flags, target, SOURCE_MAC, own_mac);
    frame([own_mac, to], Ipv6 { hop_limit: DISCOVERY_HOP_LIMIT, ..Ipv6::new(own, dst, ICMPV6) }, message)
}

/// An unsolicited advertisement (RFC 4861, 7.2.6), which moves an address to this MAC address in the neighbours'
/// caches.
pub fn announcement(own_mac: MacAddr, target: Ipv6Addr) -> Option<Vec<u8>> {
    // The switch's answers have the flag "router", too. Without it, neighbours may drop their routes via this address.
    let message = discovery_message(ADVERTISEMENT, ROUTER | OVERRIDE, target, TARGET_MAC, own_mac);
    frame(
        [own_mac, ALL_NODES_MAC],
        Ipv6 { hop_limit: DISCOVERY_HOP_LIMIT, ..Ipv6::new(target, ALL_NODES, ICMPV6) },
        message,
    )
}

/// A message of neighbour discovery with one option, a MAC address. Its checksum is not set yet.
fn discovery_message(kind: u8, flags: u8, target: Ipv6Addr, option: u8, mac: MacAddr) -> Vec<u8> {
    let header = [kind, 0, 0, 0, flags, 0, 0, 0];
    let length_in_units = 1;
    let option_header = [option, length_in_units];
    [&header[..], &target.octets(), &option_header, &mac.0].concat()
}

/// Reads a solicited advertisement. The switch has checked its hop limit and checksum.
pub(crate) fn advertisement(frame: &[u8]) -> Option<Advertisement> {
    let (ip, message) = Ipv6::parse(packet(frame)?).ok()?;
    let (&[kind, code, _, _, flags, ..], body) = message.split_first_chunk::<HEADER_LEN>()?;
    if kind != ADVERTISEMENT || code != 0 || flags & SOLICITED == 0 {
        return None;
    }

    let (target, mut options) = body.split_first_chunk::<16>()?;
    let mut mac = None;
    while let [option, units, value @ ..] = options {
        // An option without a length makes the message invalid (RFC 4861 §4.6).
        if *units == 0 {
            return None;
        }
        options = options.get(OPTION_UNIT * usize::from(*units)..)?;
        if *option == TARGET_MAC
            && let Some(octets) = value.first_chunk()
        {
            mac = Some(MacAddr(*octets));
        }
    }
    Some(Advertisement { destination: ip.dst, target: (*target).into(), mac })
}

/// An error about a packet, to its source. It comes from the packet's destination unless `from` is given.
fn error_about(packet: &[u8], from: Option<Ipv6Addr>, type_and_code: [u8; 2], mtu: u16) -> Option<Outgoing> {
    let (header, payload) = Ipv6::parse(packet).ok()?;
    // An error is never answered with an error (RFC 4443 §2.4).
    if header.next_header == ICMPV6 && *payload.first()? < FIRST_INFORMATIONAL {
        return None;
    }

    let max_quote = usize::from(MIN_MTU) - IPV6_LEN - HEADER_LEN;
    let quote = &packet[..packet.len().min(max_quote)];
    let checksum = [0; 2];
    let message = [&type_and_code[..], &checksum, &u32::from(mtu).to_be_bytes(), quote].concat();
    routed(Ipv6::new(from.unwrap_or(header.dst), header.src, ICMPV6), message)
}

/// The ICMPv6 error about a packet that corresponds to this error of IPv4.
pub fn error(packet: &[u8], from: Option<Ipv6Addr>, error: Icmpv4Error) -> Option<Outgoing> {
    match error {
        Icmpv4Error::TimeExceeded => error_about(packet, from, TIME_EXCEEDED, NO_MTU),
        Icmpv4Error::FragmentationNeeded { mtu } => error_about(packet, from, TOO_BIG, mtu.max(MIN_MTU)),
    }
}

/// The answer to a packet that nothing receives: a reset for TCP, and otherwise "port unreachable".
pub fn refuse(packet: &[u8]) -> Option<Outgoing> {
    let (Ipv6 { src, dst, next_header, .. }, payload) = Ipv6::parse(packet).ok()?;
    if next_header != TCP {
        return error_about(packet, None, PORT_UNREACHABLE, NO_MTU);
    }
    let reset = reset_segment(dst.into(), src.into(), payload).ok()?;
    routed(Ipv6::new(dst, src, TCP), reset)
}

/// Source address, protocol and source port of the packet that an error quotes.
pub fn quoted_source(packet: &[u8]) -> Option<(Ipv6Addr, u8, u16)> {
    let (header, message) = Ipv6::parse(packet).ok()?;
    let is_error = header.next_header == ICMPV6 && *message.first()? < FIRST_INFORMATIONAL;
    if !is_error {
        return None;
    }

    // The quote may be cut off, so it cannot be parsed as a packet.
    let (quoted_header, mut transport_header) = message.get(HEADER_LEN..)?.split_first_chunk::<IPV6_LEN>()?;
    let mut protocol = quoted_header[NEXT_HEADER_AT];
    if protocol == FRAGMENT {
        // TCP does not fragment its segments.
        protocol = UDP;
        transport_header = transport_header.get(HEADER_LEN..)?;
    }
    let source_port = u16::from_be_bytes(*transport_header.first_chunk()?);
    // An error goes to the source of the packet that it quotes.
    Some((header.dst, protocol, source_port))
}
