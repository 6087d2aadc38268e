//! The frames that the kernel may forward: untagged unicast with TCP or UDP, over IPv4 without options or fragments.

use std::ops::Range;

use dmux_wire::ipv4::UDP;

use super::maps::RECORD_BITS;

pub(super) use dmux_wire::ipv4::TCP;

// Positions in the frame.
pub(super) const ETHER_TYPE: Range<usize> = 12..14;
pub(super) const IP: Range<usize> = 14..34;
pub(super) const TOTAL_LENGTH: Range<usize> = 16..18;
pub(super) const IDENTIFICATION: Range<usize> = 18..20;
pub(super) const FRAGMENT: Range<usize> = 20..22;
pub(super) const PROTOCOL: Range<usize> = 23..24;
pub(super) const IP_CHECKSUM: Range<usize> = 24..26;
pub(super) const ADDRESSES: Range<usize> = 26..34;
pub(super) const DESTINATION: Range<usize> = 30..34;
pub(super) const PORTS: Range<usize> = 34..38;
pub(super) const SEQUENCE: Range<usize> = 38..42;
pub(super) const DATA_OFFSET: usize = 46;
pub(super) const FLAGS: Range<usize> = 47..48;

pub(super) const WITHOUT_OPTIONS: u8 = 0x45;
pub(super) const FRAGMENT_BITS: u64 = 0x3fff;
/// Maximum bytes of the headers that a path reads, and of those that it writes.
pub(super) const MAX_HEADERS: usize = 128;
/// 2^64 divided by the golden ratio.
pub(super) const HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// `None` for other frames. The socket filter decides alike.
    #[inline]
    pub fn of(frame: &[u8]) -> Option<Self> {
        let frame = frame.get(..Self::Udp.end())?;
        let is_plain = frame[0] & 1 == 0
            && number(&frame[ETHER_TYPE]) == u64::from(dmux_wire::ethernet::IPV4)
            && frame[IP.start] == WITHOUT_OPTIONS
            && number(&frame[FRAGMENT]) & FRAGMENT_BITS == 0;
        match frame[PROTOCOL.start] {
            TCP if is_plain => Some(Self::Tcp),
            UDP if is_plain => Some(Self::Udp),
            _ => None,
        }
    }

    pub fn checksum(self) -> Range<usize> {
        if self == Self::Tcp { 50..52 } else { 40..42 }
    }

    /// The end of the header, without options.
    pub fn end(self) -> usize {
        if self == Self::Tcp { 54 } else { 42 }
    }
}

/// The hash of a frame's ingress port, addresses and ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flow(u64);

impl Flow {
    /// `None` if the kernel leaves all such frames to the workers.
    #[inline]
    pub fn of(port: u16, frame: &[u8]) -> Option<Self> {
        Transport::of(frame)?;
        let addresses = (number(&frame[ADDRESSES]) ^ u64::from(port)).wrapping_mul(HASH_FACTOR);
        Some(Self((addresses ^ number(&frame[PORTS])).wrapping_mul(HASH_FACTOR)))
    }

    /// The number of the only record that the flow can have.
    #[inline]
    pub fn record(self) -> usize {
        (self.0 >> (64 - RECORD_BITS)) as usize
    }
}

/// Whether a record leaves this byte open. It fixes all others.
pub(super) fn varies(byte: usize) -> bool {
    byte >= PORTS.end || [TOTAL_LENGTH, IDENTIFICATION, IP_CHECKSUM].iter().any(|field| field.contains(&byte))
}

#[inline]
pub(super) fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
