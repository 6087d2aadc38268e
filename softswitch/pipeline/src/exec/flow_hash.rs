//! The hash by which a worker's flow cache finds the saved table lookups of a frame's flow. It covers the IP addresses,
//! the protocol and the ports, as receive-side scaling does, or else the Ethernet header.
//!
//! It reads the raw frame before the P4 program's parser runs, and need not agree with that parser. The cache checks
//! every saved result against the packet, so a wrong or colliding hash costs only time.

use dmux_wire::ipv4::{IPV4_LEN, TCP};
use dmux_wire::ipv6::IPV6_LEN;
use dmux_wire::{ethernet, ipv4};

use crate::tables::Key;

/// Offset of the EtherType in an untagged frame.
const ETHER_TYPE_AT: usize = 12;
const ETHER_TYPE_LEN: usize = 2;
const VLAN_TAG_LEN: usize = 4;

// Offsets in an IPv4 header.
const IPV4_FRAGMENT_AT: usize = 6;
const IPV4_PROTOCOL_AT: usize = 9;
const IPV4_ADDRESSES_AT: usize = 12;
/// The first byte of an IPv4 header without options: version 4, five words.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
const FRAGMENT_OFFSET_MASK: u16 = 0x1fff;
/// An IPv4 header and two ports.
const IPV4_AND_PORTS_LEN: usize = IPV4_LEN + 4;

// Offsets in an IPv6 header.
const IPV6_NEXT_HEADER_AT: usize = 6;
const IPV6_SOURCE_AT: usize = 8;
const IPV6_DESTINATION_AT: usize = 24;

/// A number without a pattern (from the digits of pi).
const SEED: u64 = 0x1319_8a2e_0370_7344;

/// The flow's hash, with all bits well mixed.
#[inline]
pub(super) fn flow_hash(frame: &[u8]) -> u64 {
    let mut ether_type_at = ETHER_TYPE_AT;
    if be16(frame, ether_type_at) == ethernet::VLAN {
        ether_type_at += VLAN_TAG_LEN;
    }

    let packet = frame.get(ether_type_at + ETHER_TYPE_LEN..).unwrap_or(&[]);
    match (be16(frame, ether_type_at), packet.first_chunk::<IPV4_AND_PORTS_LEN>()) {
        (ethernet::IPV4, Some(start)) => {
            // Headers with options and later fragments have other bytes in the place of ports.
            let is_later_fragment = be16(start, IPV4_FRAGMENT_AT) & FRAGMENT_OFFSET_MASK != 0;
            let has_ports = start[0] == IPV4_WITHOUT_OPTIONS && !is_later_fragment;
            let transport = if has_ports { &start[IPV4_LEN..] } else { &[] };
            mix(word(start, IPV4_ADDRESSES_AT), protocol_and_ports(start[IPV4_PROTOCOL_AT], transport))
        }
        (ethernet::IPV6, Some(start)) => {
            let source = mix(word(start, IPV6_SOURCE_AT), word(start, IPV6_SOURCE_AT + 8));
            let destination = mix(word(packet, IPV6_DESTINATION_AT), word(packet, IPV6_DESTINATION_AT + 8));
            let transport = packet.get(IPV6_LEN..).unwrap_or(&[]);
            mix(mix(source, destination), protocol_and_ports(start[IPV6_NEXT_HEADER_AT], transport))
        }
        // Two overlapping words cover the 14 bytes of the Ethernet header.
        _ => mix(word(frame, 0), word(frame, 6)),
    }
}

/// The protocol number above both ports, which are 0 unless the packet has a TCP or UDP header.
#[inline]
fn protocol_and_ports(protocol: u8, transport: &[u8]) -> u64 {
    let ports = match (protocol, transport.first_chunk()) {
        (TCP | ipv4::UDP, Some(ports)) => u32::from_ne_bytes(*ports),
        _ => 0,
    };
    u64::from(protocol) << 32 | u64::from(ports)
}

/// Two big-endian bytes; 0 beyond the end.
#[inline]
fn be16(bytes: &[u8], at: usize) -> u16 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |two| u16::from_be_bytes(*two))
}

/// Eight bytes; 0 beyond the end.
#[inline]
fn word(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |eight| u64::from_ne_bytes(*eight))
}

#[inline]
fn mix(low: u64, high: u64) -> u64 {
    (u128::from(low) | u128::from(high) << 64).mix(SEED)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offsets of the bytes that change the hash of a frame.
    fn hashed_bytes(frame: &[u8]) -> Vec<usize> {
        let changes = |at: &usize| {
            let mut other = frame.to_vec();
            other[*at] ^= 0x40;
            flow_hash(&other) != flow_hash(frame)
        };
        (0..frame.len()).filter(changes).collect()
    }

    fn frame(tags: &[u8], ether_type: u16, set: &[(usize, u8)]) -> Vec<u8> {
        let mut packet = [0; 60];
        set.iter().for_each(|(at, byte)| packet[*at] = *byte);
        [&[2; 12], tags, &ether_type.to_be_bytes(), &packet].concat()
    }

    #[test]
    fn lengths_identifiers_and_checksums_do_not_change_the_flow() {
        let udp = [(0, 0x45), (9, ipv4::UDP), (21, 53)];
        let expected: Vec<usize> = [12, 13, 14, 21, 23].into_iter().chain(26..38).collect();
        assert_eq!(hashed_bytes(&frame(&[], ethernet::IPV4, &udp)), expected);
        assert_eq!(
            flow_hash(&frame(&[0x81, 0, 0, 7], ethernet::IPV4, &udp)),
            flow_hash(&frame(&[], ethernet::IPV4, &udp))
        );
        let expected: Vec<usize> = [12, 13, 20].into_iter().chain(22..58).collect();
        assert_eq!(hashed_bytes(&frame(&[], ethernet::IPV6, &[(6, TCP)])), expected);
        assert_eq!(hashed_bytes(&frame(&[], 0x88b5, &[])), (0..14).collect::<Vec<_>>());
    }

    #[test]
    fn packets_without_ports_have_one_flow_for_each_pair_of_addresses() {
        for set in [&[(0, 0x45), (9, 1)][..], &[(0, 0x45), (9, TCP), (7, 1)], &[(0, 0x46), (9, TCP)]] {
            assert_eq!(hashed_bytes(&frame(&[], ethernet::IPV4, set)).last(), Some(&33), "{set:?}");
        }
    }
}
