//! Neighbour discovery (RFC 4861), and the answers to punted IPv6 packets (RFC 4443). `None` is a frame that needs none.

use std::net::Ipv6Addr;

use dmux_wire::checksum::Sum;
use dmux_wire::icmpv4::Icmpv4Error;
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN, UDP};
use dmux_wire::{Ethernet, Ipv6, MacAddr};

use super::refusal::{TCP, reset_segment};
use super::{Egress, Outgoing};

const ETHER_TYPE: u16 = 0x86dd;
const MIN_MTU: u16 = 1280;
const FRAGMENT: u8 = 44;
/// Length of the headers of ICMPv6 and of fragments.
const HEADER: usize = 8;
/// Types and codes.
const PORT_UNREACHABLE: [u8; 2] = [1, 4];
const TOO_BIG: [u8; 2] = [2, 0];
const TIME_EXCEEDED: [u8; 2] = [3, 0];
const FIRST_INFORMATIONAL: u8 = 128;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The multicast group of all nodes on a link, and its MAC address.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: MacAddr = MacAddr([0x33, 0x33, 0, 0, 0, 1]);
/// Types of options.
const SOURCE_MAC: u8 = 1;
const TARGET_MAC: u8 = 2;

/// The IPv6 packet of a frame, without padding.
pub fn packet(frame: &[u8]) -> Option<&[u8]> {
    let (_, packet) = Ethernet::parse(frame).ok().filter(|(ethernet, _)| ethernet.ether_type == ETHER_TYPE)?;
    packet.get(..IPV6_LEN + Ipv6::parse(packet).ok()?.1.len())
}

/// A frame with a message of ICMPv6 or TCP, whose checksum it sets.
fn frame([src, dst]: [MacAddr; 2], header: Ipv6, mut message: Vec<u8>) -> Option<Vec<u8>> {
    let at = if header.next_header == TCP { 16 } else { 2 };
    message.get_mut(at..at + 2)?.fill(0);
    let sum =
        Sum::default().pseudo_v6(header.src, header.dst, header.next_header, message.len() as u32).bytes(&message);
    message[at..at + 2].copy_from_slice(&sum.finish().to_be_bytes());

    let mut frame = Vec::new();
    Ethernet { dst, src, vlan: None, ether_type: ETHER_TYPE }.emit(&mut frame);
    header.emit(message.len(), &mut frame).ok()?;
    Some([frame, message].concat())
}

pub(crate) fn routed(header: Ipv6, message: Vec<u8>) -> Option<Outgoing> {
    Some(Outgoing { egress: Egress::Routed, frame: frame([MacAddr::ZERO; 2], header, message)? })
}

/// The target's multicast group takes the place of the broadcast address.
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
    let message = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &target.octets(), &[SOURCE_MAC, 1], &own_mac.0].concat();
    frame([own_mac, to], Ipv6 { hop_limit: u8::MAX, ..Ipv6::new(own, dst, ICMPV6) }, message)
}

/// An unsolicited advertisement (RFC 4861, 7.2.6), which moves an address to this MAC address in the neighbours' caches.
pub fn announcement(own_mac: MacAddr, target: Ipv6Addr) -> Option<Vec<u8>> {
    let head = [ADVERTISEMENT, 0, 0, 0, OVERRIDE, 0, 0, 0];
    let message = [&head[..], &target.octets(), &[TARGET_MAC, 1], &own_mac.0].concat();
    frame([own_mac, ALL_NODES_MAC], Ipv6 { hop_limit: u8::MAX, ..Ipv6::new(target, ALL_NODES, ICMPV6) }, message)
}

/// Destination, target and MAC address of a solicited advertisement. The switch has checked hop limit and checksum.
pub(crate) fn advertisement(frame: &[u8]) -> Option<(Ipv6Addr, Ipv6Addr, Option<MacAddr>)> {
    let (header, [ADVERTISEMENT, 0, _, _, flags, _, _, _, rest @ ..]) = Ipv6::parse(packet(frame)?).ok()? else {
        return None;
    };
    let (target, mut options) = rest.split_first_chunk::<16>().filter(|_| flags & SOLICITED != 0)?;
    let mut mac = None;
    while let [kind, words, value @ ..] = options {
        options = options.get(8 * usize::from(*words)..).filter(|_| *words > 0)?;
        mac = value.first_chunk().copied().filter(|_| *kind == TARGET_MAC).map(MacAddr).or(mac);
    }
    Some((header.dst, (*target).into(), mac))
}

/// From the packet's destination if `from` is none.
fn error_about(packet: &[u8], from: Option<Ipv6Addr>, kind: [u8; 2], value: u16) -> Option<Outgoing> {
    let (header, payload) = Ipv6::parse(packet).ok()?;
    if header.next_header == ICMPV6 && *payload.first()? < FIRST_INFORMATIONAL {
        return None;
    }
    let quote = &packet[..packet.len().min(usize::from(MIN_MTU) - IPV6_LEN - HEADER)];
    routed(
        Ipv6::new(from.unwrap_or(header.dst), header.src, ICMPV6),
        [&kind[..], &[0; 4], &value.to_be_bytes(), quote].concat(),
    )
}

/// The counterpart of an error of IPv4.
pub fn error(packet: &[u8], from: Option<Ipv6Addr>, error: Icmpv4Error) -> Option<Outgoing> {
    match error {
        Icmpv4Error::TimeExceeded => error_about(packet, from, TIME_EXCEEDED, 0),
        Icmpv4Error::FragmentationNeeded { mtu } => error_about(packet, from, TOO_BIG, mtu.max(MIN_MTU)),
    }
}

/// A reset, or "port unreachable".
pub fn refuse(packet: &[u8]) -> Option<Outgoing> {
    match Ipv6::parse(packet).ok()? {
        (Ipv6 { src, dst, next_header: TCP, .. }, segment) => {
            routed(Ipv6::new(dst, src, TCP), reset_segment(segment).ok()?.into())
        }
        _ => error_about(packet, None, PORT_UNREACHABLE, 0),
    }
}

/// Source address, protocol and source port of the packet that an error quotes.
pub fn quoted_source(packet: &[u8]) -> Option<(Ipv6Addr, u8, u16)> {
    let (Ipv6 { dst, next_header: ICMPV6, .. }, message @ [0..FIRST_INFORMATIONAL, ..]) = Ipv6::parse(packet).ok()?
    else {
        return None;
    };
    let (protocol, ports) = match message.get(HEADER..)?.split_first_chunk::<IPV6_LEN>()? {
        ([_, _, _, _, _, _, FRAGMENT, ..], rest) => (UDP, rest.get(HEADER..)?),
        ([_, _, _, _, _, _, protocol, ..], rest) => (*protocol, rest),
    };
    Some((dst, protocol, u16::from_be_bytes(*ports.first_chunk()?)))
}
