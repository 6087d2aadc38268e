//! TCP segments over IPv4 and IPv6 (RFC 9293 §3.1).

use std::net::{IpAddr, Ipv6Addr};

use crate::WireError;
use crate::checksum::Sum;
use crate::error::split;

/// Length of a header without options.
pub const TCP_LEN: usize = 20;
/// Maximum length of the options, which the four bits of the data offset allow.
const MAX_OPTIONS: usize = 40;
const CHECKSUM_AT: usize = 16;

/// A TCP header without its length, checksum and options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tcp {
    pub src_port: u16,
    pub dst_port: u16,
    pub sequence: u32,
    pub acknowledgement: u32,
    /// The twelve bits after the data offset, such as [`Tcp::SYN`].
    pub flags: u16,
    pub window: u16,
    pub urgent_pointer: u16,
}

/// A TCP segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpSegment<'a> {
    pub header: Tcp,
    /// With their padding, so a multiple of four bytes.
    pub options: &'a [u8],
    pub payload: &'a [u8],
}

impl Tcp {
    pub const FIN: u16 = 0x01;
    pub const SYN: u16 = 0x02;
    pub const RST: u16 = 0x04;
    pub const PSH: u16 = 0x08;
    pub const ACK: u16 = 0x10;
    const ALL_FLAGS: u16 = 0x0fff;

    /// Whether any of these flags is set.
    pub const fn has(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    /// Whether this is the first segment of a connection.
    pub const fn opens_connection(&self) -> bool {
        self.has(Self::SYN) && !self.has(Self::ACK)
    }

    /// Parses a segment. It leaves the checksum to [`Tcp::has_valid_checksum`], because most callers only forward.
    pub fn parse(bytes: &[u8]) -> Result<TcpSegment<'_>, WireError> {
        let (h, rest) = split::<TCP_LEN>("TCP header", bytes)?;
        let length = usize::from(h[12] >> 4) * 4;
        if length < TCP_LEN {
            return Err(WireError::BadLength { what: "TCP header", length });
        }
        let Some((options, payload)) = rest.split_at_checked(length - TCP_LEN) else {
            return Err(WireError::Truncated { what: "TCP header", need: length, have: bytes.len() });
        };

        let header = Self {
            src_port: u16::from_be_bytes([h[0], h[1]]),
            dst_port: u16::from_be_bytes([h[2], h[3]]),
            sequence: u32::from_be_bytes([h[4], h[5], h[6], h[7]]),
            acknowledgement: u32::from_be_bytes([h[8], h[9], h[10], h[11]]),
            flags: u16::from_be_bytes([h[12], h[13]]) & Self::ALL_FLAGS,
            window: u16::from_be_bytes([h[14], h[15]]),
            urgent_pointer: u16::from_be_bytes([h[18], h[19]]),
        };
        Ok(TcpSegment { header, options, payload })
    }

    /// Whether the checksum of a whole segment is right for these addresses.
    pub fn has_valid_checksum(bytes: &[u8], src: IpAddr, dst: IpAddr) -> bool {
        checksum(bytes, src, dst) == 0
    }
}

impl TcpSegment<'_> {
    /// The length of the emitted segment.
    pub const fn wire_len(&self) -> usize {
        TCP_LEN + self.options.len() + self.payload.len()
    }

    /// Appends the segment, with the checksum for these addresses of one family.
    pub fn emit(&self, src: IpAddr, dst: IpAddr, out: &mut Vec<u8>) -> Result<(), WireError> {
        let Self { header, options, payload } = *self;
        if options.len() > MAX_OPTIONS || !options.len().is_multiple_of(4) {
            return Err(WireError::BadLength { what: "TCP options", length: options.len() });
        }
        let data_offset = ((TCP_LEN + options.len()) / 4) as u16;

        let start = out.len();
        out.extend(header.src_port.to_be_bytes());
        out.extend(header.dst_port.to_be_bytes());
        out.extend(header.sequence.to_be_bytes());
        out.extend(header.acknowledgement.to_be_bytes());
        out.extend((data_offset << 12 | header.flags & Tcp::ALL_FLAGS).to_be_bytes());
        out.extend(header.window.to_be_bytes());
        out.extend([0, 0]);
        out.extend(header.urgent_pointer.to_be_bytes());
        out.extend_from_slice(options);
        out.extend_from_slice(payload);

        let sum = checksum(&out[start..], src, dst);
        out[start + CHECKSUM_AT..][..2].copy_from_slice(&sum.to_be_bytes());
        Ok(())
    }
}

fn checksum(segment: &[u8], src: IpAddr, dst: IpAddr) -> u16 {
    let pseudo_header = Sum::default().pseudo_v6(widened(src), widened(dst), crate::ipv4::TCP, segment.len() as u32);
    pseudo_header.bytes(segment).finish()
}

/// Leading zeros do not change a sum, so the pseudo-header of IPv6 serves both families.
fn widened(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_compatible(),
        IpAddr::V6(address) => address,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    const A: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const B: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

    #[test]
    fn a_syn_has_the_layout_of_the_rfc() {
        let header =
            Tcp { src_port: 1, dst_port: 80, sequence: 2, acknowledgement: 3, flags: Tcp::SYN, ..Tcp::default() };
        let mut out = Vec::new();
        TcpSegment { header, options: &[2, 4, 5, 180], payload: &[] }.emit(A.into(), B.into(), &mut out).unwrap();

        assert_eq!(out[..14], [0, 1, 0, 80, 0, 0, 0, 2, 0, 0, 0, 3, 0x60, 0x02]);
        assert_eq!(Sum::default().pseudo_v4(A, B, 6, 24).bytes(&out).finish(), 0);
        assert!(!Tcp::has_valid_checksum(&out, A.into(), A.into()));
    }

    proptest! {
        #[test]
        fn what_parses_is_emitted_unchanged(mut bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let Ok(segment) = Tcp::parse(&bytes) else { return Ok(()) };
            let mut out = Vec::new();
            segment.emit(A.into(), B.into(), &mut out).unwrap();
            prop_assert!(Tcp::has_valid_checksum(&out, A.into(), B.into()));

            bytes[CHECKSUM_AT..][..2].copy_from_slice(&out[CHECKSUM_AT..][..2]);
            prop_assert_eq!(out, bytes);
        }
    }
}
