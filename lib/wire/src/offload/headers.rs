//! The IP headers of a packet to be segmented: their positions, and their fields that differ between segments.

use std::ops::RangeInclusive;

use crate::WireError;
use crate::checksum::Sum;
use crate::ethernet::{IPV4, IPV6, VLAN};
use crate::ipv4::{IPV4_LEN, UDP};
use crate::ipv6::IPV6_LEN;

/// EtherTypes of service tags (802.1ad, and its predecessor) and of MPLS.
const SERVICE_VLAN: u16 = 0x88a8;
const OLD_SERVICE_VLAN: u16 = 0x9100;
const MPLS: RangeInclusive<u16> = 0x8847..=0x8848;

/// IP protocol numbers of tunnels.
const IPV4_IN_IP: u8 = 4;
const IPV6_IN_IP: u8 = 41;
const GRE: u8 = 47;
/// IPv6 extension headers that may precede the payload of an unfragmented packet.
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const DESTINATION: u8 = 60;

/// GRE flags: checksum present, sequence number present (RFC 2890).
const GRE_CHECKSUM: u8 = 0x80;
const GRE_SEQUENCE: u8 = 0x10;

/// A hop-by-hop header with only a jumbo payload option (RFC 2675), after its first byte. Linux adds it to packets of
/// more than 64 KiB.
const JUMBO: [u8; 3] = [0, 0xc2, 4];
const JUMBO_LEN: usize = 8;

/// Maximum length of an IP header with its IPv6 extension headers.
const MAX_IP_HEADERS: usize = 256;

/// Reads two bytes. Panics if they are out of bounds.
pub(super) fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Writes two bytes. Panics if they are out of bounds.
pub(super) fn put(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// Checks that the frame contains a header that ends at `need`.
pub(super) fn check_length(frame: &[u8], what: &'static str, need: usize) -> Result<(), WireError> {
    let have = frame.len();
    if need <= have { Ok(()) } else { Err(WireError::Truncated { what, need, have }) }
}

/// Finds the network header after all VLAN tags. Returns its offset and EtherType.
fn network(frame: &[u8]) -> Result<(usize, u16), WireError> {
    let mut at = 14;
    loop {
        check_length(frame, "Ethernet header", at)?;
        match word(frame, at - 2) {
            VLAN | SERVICE_VLAN | OLD_SERVICE_VLAN => at += 4,
            ether_type => return Ok((at, ether_type)),
        }
    }
}

/// Removes the jumbo payload header of packets of more than 64 KiB. Returns the number of bytes by which the frame's
/// start moves.
pub(super) fn remove_jumbo(frame: &mut [u8]) -> Result<usize, WireError> {
    let (at, ether_type) = network(frame)?;
    let Some(header) = frame.get(at..at + IPV6_LEN + JUMBO_LEN) else { return Ok(0) };
    if ether_type != IPV6 || header[6] != HOP_BY_HOP || header[IPV6_LEN + 1..][..JUMBO.len()] != JUMBO {
        return Ok(0);
    }
    frame[at + 6] = header[IPV6_LEN];
    frame.copy_within(..at + IPV6_LEN, JUMBO_LEN);
    Ok(JUMBO_LEN)
}

/// An IP header.
#[derive(Clone, Copy)]
pub(super) struct Ip {
    pub(super) at: usize,
    /// Offset of the payload after this header. `protocol` is its protocol.
    pub(super) payload: usize,
    protocol: u8,
    is_v6: bool,
}

impl Ip {
    fn read(frame: &[u8], at: usize) -> Result<Self, WireError> {
        check_length(frame, "IP header", at + IPV4_LEN)?;
        match frame[at] >> 4 {
            4 => {
                let length = 4 * usize::from(frame[at] & 0x0f);
                if length < IPV4_LEN {
                    return Err(WireError::BadLength { what: "IPv4 header", length });
                }
                check_length(frame, "IPv4 header", at + length)?;
                Ok(Self { at, payload: at + length, protocol: frame[at + 9], is_v6: false })
            }
            6 => {
                let (mut payload, mut next) = (at + IPV6_LEN, 6 + at);
                check_length(frame, "IPv6 header", payload)?;
                while matches!(frame[next], HOP_BY_HOP | ROUTING | DESTINATION) {
                    next = payload;
                    check_length(frame, "IPv6 extension header", payload + 8)?;
                    payload += 8 + 8 * usize::from(frame[payload + 1]);
                    check_length(frame, "IPv6 extension header", payload)?;
                }
                Ok(Self { at, payload, protocol: frame[next], is_v6: true })
            }
            version => Err(WireError::BadVersion { what: "IP header", version }),
        }
    }

    /// Finds the IP header whose payload is `protocol` at offset `payload`. Searches backwards, because any tunnel
    /// header may precede the IP header.
    fn before(frame: &[u8], from: usize, payload: usize, protocol: u8) -> Option<Self> {
        let last = payload.checked_sub(IPV4_LEN)?;
        let from = from.max(payload.saturating_sub(MAX_IP_HEADERS));
        let headers = (from..=last).rev().filter_map(|at| Self::read(frame, at).ok());
        headers.into_iter().find(|ip| ip.payload == payload && ip.protocol == protocol && ip.ends_with(frame))
    }

    /// Whether the length field matches the end of the frame.
    fn ends_with(&self, frame: &[u8]) -> bool {
        let (field, from) = if self.is_v6 { (4, IPV6_LEN) } else { (2, 0) };
        usize::from(word(frame, self.at + field)) == frame.len() - self.at - from
    }

    /// The sum over the pseudo-header of the payload, without the length.
    pub(super) fn pseudo(&self, frame: &[u8]) -> Sum {
        let (addresses, length) = if self.is_v6 { (8, 32) } else { (12, 8) };
        Sum::default().bytes(&frame[self.at + addresses..][..length]).word(self.protocol.into())
    }

    /// Sets the fields that differ between segments. The headers are a copy of the previous segment's.
    fn finish(&self, segment: &mut [u8], is_first: bool) {
        let header = self.payload - self.at;
        let packet = &mut segment[self.at..];
        // The caller has checked that segments fit the length field.
        let length = packet.len() as u16;
        if self.is_v6 {
            put(packet, 4, length - IPV6_LEN as u16);
            return;
        }
        put(packet, 2, length);
        if !is_first {
            put(packet, 4, word(packet, 4).wrapping_add(1));
        }
        put(packet, 10, 0);
        put(packet, 10, Sum::default().bytes(&packet[..header]).finish());
    }
}

/// The IP headers of a packet before the transport header.
pub(super) struct IpHeaders {
    /// The IP header directly before the transport header.
    pub(super) inner: Ip,
    /// The outer IP header of a tunnel.
    tunnel: Option<Ip>,
}

impl IpHeaders {
    /// Finds the IP headers before a transport header of `protocol`. `transport` is its offset, if known. Tunnels are
    /// supported only with a known offset.
    pub(super) fn find(frame: &[u8], transport: Option<usize>, protocol: u8) -> Result<Self, WireError> {
        let unknown = |what, value| WireError::Unknown { what, value };
        let (at, ether_type) = network(frame)?;
        let first = match ether_type {
            IPV4 | IPV6 => Some(Ip::read(frame, at)?),
            // MPLS labels have no length fields, and are copied unchanged.
            label if MPLS.contains(&label) => None,
            other => return Err(unknown("EtherType of a packet to be segmented", other.into())),
        };
        if let Some(inner) = first
            && inner.protocol == protocol
            && transport.is_none_or(|transport| transport == inner.payload)
        {
            return Ok(Self { inner, tunnel: None });
        }
        let from = first.map_or(at, |ip| ip.payload);
        let inner = transport.and_then(|transport| Ip::before(frame, from, transport, protocol));
        let carried = first.map_or(u32::from(ether_type), |ip| ip.protocol.into());
        let inner = inner.ok_or(unknown("protocol of a packet to be segmented", carried))?;
        if let Some(tunnel) = &first {
            let numbered = tunnel.protocol == GRE && frame[tunnel.payload] & GRE_SEQUENCE != 0;
            if numbered || !matches!(tunnel.protocol, UDP | GRE | IPV4_IN_IP | IPV6_IN_IP) {
                return Err(unknown("tunnel of a packet to be segmented", carried));
            }
        }
        Ok(Self { inner, tunnel: first })
    }

    /// Offset of the outermost IP header.
    pub(super) fn start(&self) -> usize {
        self.tunnel.unwrap_or(self.inner).at
    }

    /// Sets the fields that differ between segments. Call it when the transport header is complete.
    pub(super) fn finish(&self, segment: &mut [u8], is_first: bool) {
        self.inner.finish(segment, is_first);
        let Some(tunnel) = &self.tunnel else { return };
        let pseudo = tunnel.pseudo(segment);
        let carried = &mut segment[tunnel.payload..];
        let length = carried.len() as u16;
        match tunnel.protocol {
            UDP => {
                put(carried, 4, length);
                // Zero means no checksum, which RFC 6935 permits for tunnels over IPv6 too.
                if word(carried, 6) != 0 {
                    put(carried, 6, 0);
                    put(carried, 6, super::nonzero_checksum(pseudo.word(length).bytes(carried)));
                }
            }
            GRE if carried[0] & GRE_CHECKSUM != 0 => {
                put(carried, 4, 0);
                put(carried, 4, Sum::default().bytes(carried).finish());
            }
            _ => {}
        }
        tunnel.finish(segment, is_first);
    }
}
