//! Partial checksums in packets that Linux passes without a virtio header, as to AF_XDP and raw IP sockets.

use super::PartialChecksum;
use crate::checksum::Sum;
use crate::ipv4::{TCP, UDP};
use crate::ipv6::IPV6_LEN;

const TCP_CHECKSUM_AT: usize = 16;
const UDP_CHECKSUM_AT: usize = 6;
/// Offset and mask of the flag "more fragments" and the fragment offset.
const FRAGMENT_AT: usize = 6;
const FRAGMENT: u16 = 0x3fff;

impl PartialChecksum {
    /// The TCP or UDP checksum of an IP packet, if its field has the sum of the pseudo-header. Linux leaves that to an
    /// interface, and in packets that it has coalesced (GRO).
    #[inline]
    pub fn detect(packet: &[u8]) -> Option<Self> {
        let word = |at: usize| Some(u16::from_be_bytes(*packet.get(at..)?.first_chunk()?));
        let (addresses, protocol, start) = match packet.first()? >> 4 {
            // Fragments have complete checksums.
            4 if word(FRAGMENT_AT)? & FRAGMENT == 0 => {
                (packet.get(12..20)?, packet[9], 4 * usize::from(packet[0] & 0xf))
            }
            6 => (packet.get(8..IPV6_LEN)?, packet[6], IPV6_LEN),
            _ => return None,
        };
        let offset = match protocol {
            TCP => TCP_CHECKSUM_AT,
            UDP => UDP_CHECKSUM_AT,
            _ => return None,
        };

        let covered = packet.get(start..)?;
        let pseudo = Sum::default().bytes(addresses).word(protocol.into()).word(u16::try_from(covered.len()).ok()?);
        // A complete checksum may equal that sum by chance.
        let is_partial = word(start + offset)? == !pseudo.finish() && pseudo.bytes(covered).finish() != 0;
        is_partial.then_some(Self { start, offset })
    }
}
