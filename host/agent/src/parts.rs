//! Packets that exceed a tunnel's MTU travel in parts, because many NATs and firewalls lose IP fragments. Pure.
//!
//! A part is an IPv4 fragment inside the tunnel, with protocol 254 and without addresses. Its payload is a piece of the
//! whole packet, header included. Only an agent that has answered an MTU probe, or has sent one, gets parts. For
//! any other, such as one of an earlier release, no MTU is known.
//!
//! The module `tunnels` splits a packet before it encrypts it, and reassembles the parts after their decryption.

use std::net::Ipv4Addr;

use dmux_wire::Ipv4;
use dmux_wire::ipv4::IPV4_LEN;

use super::drops::DropReason;

/// An IP protocol for experiments (RFC 3692).
const PART_PROTOCOL: u8 = 254;
/// The unit of a fragment's offset, in bytes.
const UNIT: usize = 8;
const MAX_PACKET: usize = u16::MAX as usize;

/// The parts of a packet, each of at most `mtu` bytes. Their lengths are nearly equal, so that none overtakes another.
/// Some queues, such as those of dmux's software switch, send small packets first, and reassembly needs the order.
pub(super) fn split(packet: &[u8], mtu: u16, identification: u16) -> Result<Vec<Vec<u8>>, DropReason> {
    let room = (usize::from(mtu) - IPV4_LEN) / UNIT * UNIT;
    let count = packet.len().div_ceil(room);
    let length = packet.len().div_ceil(count).next_multiple_of(UNIT);

    let mut parts = Vec::with_capacity(count);
    for offset in (0..packet.len()).step_by(length) {
        let end = packet.len().min(offset + length);
        let header = Ipv4 {
            identification,
            dont_fragment: false,
            more_fragments: end < packet.len(),
            fragment_offset: (offset / UNIT) as u16,
            ..Ipv4::new(Ipv4Addr::UNSPECIFIED, Ipv4Addr::UNSPECIFIED, PART_PROTOCOL)
        };
        parts.push(header.packet(&packet[offset..end])?);
    }
    Ok(parts)
}

/// What a decrypted packet has turned out to be.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// An ordinary packet.
    NoPart,
    /// A part after which more must come.
    Incomplete,
    /// The last part, which has completed this packet.
    Whole(Vec<u8>),
}

/// The parts of one packet from one tunnel. They must arrive in order, so a tunnel holds one packet at most.
#[derive(Debug, Default)]
pub(super) struct Reassembly {
    identification: u16,
    bytes: Vec<u8>,
}

impl Reassembly {
    /// Takes a decrypted packet of the tunnel.
    pub fn add(&mut self, received: &[u8]) -> Result<Arrival, DropReason> {
        let part = Ipv4::parse(received)?;
        let header = part.header;
        if header.protocol != PART_PROTOCOL || !header.dst.is_unspecified() {
            return Ok(Arrival::NoPart);
        }

        if header.fragment_offset == 0 {
            self.identification = header.identification;
            self.bytes.clear();
        }
        let offset = usize::from(header.fragment_offset) * UNIT;
        if header.identification != self.identification || offset != self.bytes.len() {
            return Err(DropReason::MissingPart);
        }
        if offset + part.payload.len() > MAX_PACKET {
            return Err(DropReason::Malformed);
        }

        self.bytes.extend_from_slice(part.payload);
        if header.more_fragments {
            Ok(Arrival::Incomplete)
        } else {
            Ok(Arrival::Whole(std::mem::take(&mut self.bytes)))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_parts_fit_and_restore_the_packet(length in 1441..9040_usize, mtu in 1100..=1440_u16) {
            let packet: Vec<_> = (0..length).map(|n| (n / 3) as u8).collect();
            let mut reassembly = Reassembly::default();
            let mut last = Arrival::Incomplete;
            for part in split(&packet, mtu, 7).unwrap() {
                prop_assert!(part.len() <= mtu.into());
                prop_assert_eq!(last, Arrival::Incomplete);
                last = reassembly.add(&part).unwrap();
            }
            prop_assert_eq!(last, Arrival::Whole(packet));
        }
    }

    #[test]
    fn the_parts_of_two_packets_are_never_joined() {
        let first = split(&[1; 2000], 1200, 1).unwrap();
        let second = split(&[2; 2000], 1200, 2).unwrap();
        let mut reassembly = Reassembly::default();

        assert_eq!(reassembly.add(&first[0]), Ok(Arrival::Incomplete));
        assert_eq!(reassembly.add(&second[1]), Err(DropReason::MissingPart));
    }
}
