//! The hash that assigns a frame to a record of the flow cache: of IP addresses, protocol and ports, as in receive-side
//! scaling, or else of the Ethernet header. It affects speed only, so it need not agree with the program's parser.

use dmux_wire::ipv4::TCP;
use dmux_wire::{ethernet, ipv4};

/// Offset of the EtherType in an untagged frame.
const ETHER_TYPE_AT: usize = 12;
const VLAN_TAG_LEN: usize = 4;

/// The flow's hash, with all bits well mixed.
#[inline]
pub(super) fn flow_hash(frame: &[u8]) -> u64 {
    let mut at = ETHER_TYPE_AT;
    if be16(frame, at) == ethernet::VLAN {
        at += VLAN_TAG_LEN;
    }
    let packet = frame.get(at + 2..).unwrap_or(&[]);
    match (be16(frame, at), packet.first_chunk::<24>()) {
        (ethernet::IPV4, Some(ip)) => {
            // Headers with options and later fragments have other bytes in the place of ports.
            let has_ports = ip[0] == 0x45 && be16(ip, 6) & 0x1fff == 0;
            mix(word(ip, 12), protocol_and_ports(ip[9], if has_ports { &ip[20..] } else { &[] }))
        }
        (ethernet::IPV6, Some(ip)) => {
            let addresses = mix(mix(word(ip, 8), word(ip, 16)), mix(word(packet, 24), word(packet, 32)));
            mix(addresses, protocol_and_ports(ip[6], packet.get(40..).unwrap_or(&[])))
        }
        _ => mix(word(frame, 0), word(frame, 6)),
    }
}

#[inline]
fn protocol_and_ports(protocol: u8, transport: &[u8]) -> u64 {
    let ports = transport.first_chunk().filter(|_| matches!(protocol, TCP | ipv4::UDP));
    u64::from(protocol) << 32 | u64::from(ports.map_or(0, |ports| u32::from_ne_bytes(*ports)))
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
fn mix(a: u64, b: u64) -> u64 {
    use crate::tables::Key;
    (u128::from(a) | u128::from(b) << 64).mix(0x1319_8a2e_0370_7344)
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
