//! The [kernel path](super) forwards the packets of busy flows in eBPF, so that they need not be copied to the switch's
//! threads, the *workers*. It takes only untagged unicast frames with TCP or UDP, over IPv4 without options or
//! fragments. Their fields have fixed positions, which are named here.
//!
//! The kernel has a *record* for each busy flow, at an index that follows from the flow's hash ([`Flow`]). A record
//! applies to packets that are equal in the bytes marked `=`. The others may vary ([`byte_varies`]):
//!
//! ```text
//!   │ Ethernet │ version, TOS │ length, id │ fragment, TTL, protocol │ checksum │ addresses │ ports │ the rest
//!        =            =           varies                =               varies        =         =      varies
//! ```

use std::ops::Range;

use dmux_wire::ipv4::UDP;

use super::maps::RECORD_BITS;

pub(super) use dmux_wire::ipv4::TCP;

// Positions in the frame, in bytes.
/// The bit of the destination MAC address that marks multicast, counted from the frame's highest bit.
pub(super) const GROUP_BIT: Range<usize> = 7..8;
pub(super) const ETHER_TYPE: Range<usize> = 12..14;
/// The whole IPv4 header.
pub(super) const IP: Range<usize> = 14..34;
pub(super) const TOTAL_LENGTH: Range<usize> = 16..18;
pub(super) const IDENTIFICATION: Range<usize> = 18..20;
/// The flags and the fragment offset.
pub(super) const FRAGMENT: Range<usize> = 20..22;
pub(super) const PROTOCOL: Range<usize> = 23..24;
pub(super) const IP_CHECKSUM: Range<usize> = 24..26;
/// The source and the destination address.
pub(super) const ADDRESSES: Range<usize> = 26..34;
pub(super) const DESTINATION: Range<usize> = 30..34;
/// The source and the destination port of TCP or UDP.
pub(super) const PORTS: Range<usize> = 34..38;
/// This and the next two are TCP's.
pub(super) const SEQUENCE: Range<usize> = 38..42;
pub(super) const DATA_OFFSET: usize = 46;
pub(super) const FLAGS: Range<usize> = 47..48;

/// The first byte of an IPv4 header without options: version 4, five words.
pub(super) const WITHOUT_OPTIONS: u8 = 0x45;
/// "More fragments" and the offset, which are 0 in a whole packet.
pub(super) const FRAGMENT_BITS: u64 = 0x3fff;
/// Maximum bytes of the headers that a path reads, and of those that it writes.
pub(super) const MAX_HEADERS: usize = 128;
/// 2^64 divided by the golden ratio.
pub(super) const HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// The protocol after the IPv4 header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// The protocol of a frame that the kernel may forward; `None` for other frames. The socket filter decides alike.
    #[inline]
    pub fn of(frame: &[u8]) -> Option<Self> {
        let frame = frame.get(..Self::Udp.end())?;
        let is_unicast = frame[0] & 1 == 0;
        let is_ipv4 = big_endian(&frame[ETHER_TYPE]) == u64::from(dmux_wire::ethernet::IPV4);
        let has_options = frame[IP.start] != WITHOUT_OPTIONS;
        let is_fragment = big_endian(&frame[FRAGMENT]) & FRAGMENT_BITS != 0;
        if !is_unicast || !is_ipv4 || has_options || is_fragment {
            return None;
        }

        match frame[PROTOCOL.start] {
            TCP => Some(Self::Tcp),
            UDP => Some(Self::Udp),
            _ => None,
        }
    }

    /// The position of the protocol's checksum in the frame.
    pub fn checksum(self) -> Range<usize> {
        if self == Self::Tcp { 50..52 } else { 40..42 }
    }

    /// The end of the protocol's header in the frame, without options.
    pub fn end(self) -> usize {
        if self == Self::Tcp { 54 } else { 42 }
    }
}

/// The start of one packet before and after its run, up to where the rest is sent unchanged.
#[derive(Clone, Copy)]
pub(super) struct Headers<'a> {
    pub received: &'a [u8],
    pub sent: &'a [u8],
}

/// The hash of a frame's ingress port, addresses and ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flow(u64);

impl Flow {
    /// The flow of a frame; `None` if the kernel leaves all such frames to the workers. The socket filter computes the
    /// same hash.
    #[inline]
    pub fn of(port: u16, frame: &[u8]) -> Option<Self> {
        Transport::of(frame)?;
        let addresses = (big_endian(&frame[ADDRESSES]) ^ u64::from(port)).wrapping_mul(HASH_FACTOR);
        Some(Self((addresses ^ big_endian(&frame[PORTS])).wrapping_mul(HASH_FACTOR)))
    }

    /// The number of the only record that the flow can have.
    #[inline]
    pub fn record(self) -> usize {
        (self.0 >> (64 - RECORD_BITS)) as usize
    }
}

/// Whether this byte may differ between the packets of one record.
pub(super) fn byte_varies(byte: usize) -> bool {
    byte >= PORTS.end || [TOTAL_LENGTH, IDENTIFICATION, IP_CHECKSUM].iter().any(|field| field.contains(&byte))
}

/// The value of up to eight bytes.
#[inline]
pub(super) fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |higher, byte| higher << 8 | u64::from(*byte))
}
