//! Explicit congestion notification (RFC 3168) for IPv6 packets in dmux's tunnels (RFC 6040). Pure.
//!
//! ```text
//!  sender: outer ECN = inner ECN ──▶ a congested hop sets the outer field to CE ──▶ receiver: the inner field becomes CE
//! ```
//!
//! A receiver of an earlier release would lose the mark, so a sender copies the field only after its peer has announced
//! [`ECN_OPTION`] in router discovery. Until then the outer field is Not-ECT, and a congested hop drops the datagram instead
//! (the compatibility mode of RFC 6040 §4.1).

use std::borrow::Cow;

use dmux_wire::Ipv6;

/// An experimental option of router solicitations and advertisements (RFC 4727): their sender passes marks on.
pub const ECN_OPTION: [u8; 8] = [253, 1, b'd', b'm', b'u', b'x', 0, 2];

/// The byte of an IPv6 header that has the ECN field, and the field's position in it.
const FIELD_BYTE: usize = 1;
const FIELD_SHIFT: u8 = 4;
const FIELD_MASK: u8 = 0b11;

/// The values of the ECN field. Programs cannot name this type.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ecn {
    /// The transport does not understand marks.
    #[default]
    NotEct = 0b00,
    Ect1 = 0b01,
    Ect0 = 0b10,
    /// Congestion experienced.
    Ce = 0b11,
}

impl Ecn {
    /// The field in the lowest two bits of a traffic class.
    pub fn from_bits(bits: u8) -> Self {
        match bits & FIELD_MASK {
            0b00 => Self::NotEct,
            0b01 => Self::Ect1,
            0b10 => Self::Ect0,
            _ => Self::Ce,
        }
    }

    /// The field of an IPv6 packet; `None` if the bytes are none.
    pub fn of(packet: &[u8]) -> Option<Self> {
        let (header, _) = Ipv6::parse(packet).ok()?;
        Some(Self::from_bits(header.traffic_class))
    }

    /// Writes the field of an IPv6 packet. No checksum covers it.
    pub fn set(self, packet: &mut [u8]) {
        if let Some(byte) = packet.get_mut(FIELD_BYTE) {
            *byte = *byte & !(FIELD_MASK << FIELD_SHIFT) | (self as u8) << FIELD_SHIFT;
        }
    }
}

/// A packet as it leaves a tunnel in which it had the field `outer` (RFC 6040 §4.2). `None`: it must be dropped, because it has
/// met congestion and its transport understands only a loss.
pub fn decapsulate(packet: &[u8], outer: Ecn) -> Option<Cow<'_, [u8]>> {
    if matches!(outer, Ecn::NotEct | Ecn::Ect0) {
        return Some(Cow::Borrowed(packet));
    }

    match (Ecn::of(packet), outer) {
        (Some(Ecn::NotEct), Ecn::Ce) => None,
        (Some(Ecn::Ect0), _) | (Some(Ecn::Ect1), Ecn::Ce) => {
            let mut marked = packet.to_vec();
            outer.set(&mut marked);
            Some(Cow::Owned(marked))
        }
        _ => Some(Cow::Borrowed(packet)),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::Ecn::{Ce, Ect0, Ect1, NotEct};
    use super::*;

    const DSCP: u8 = 46 << 2;

    fn packet(ecn: Ecn) -> Vec<u8> {
        let plain = Ipv6::new(Ipv6Addr::LOCALHOST, Ipv6Addr::LOCALHOST, 59);
        let mut packet = Vec::new();
        Ipv6 { traffic_class: DSCP | ecn as u8, flow_label: 0xf_ffff, ..plain }.emit(0, &mut packet).unwrap();
        packet
    }

    #[test]
    fn a_packet_leaves_its_tunnel_as_figure_4_of_rfc_6040_says() {
        let outers = [NotEct, Ect0, Ect1, Ce];
        let figure = [
            (NotEct, [Some(NotEct), Some(NotEct), Some(NotEct), None]),
            (Ect0, [Some(Ect0), Some(Ect0), Some(Ect1), Some(Ce)]),
            (Ect1, [Some(Ect1), Some(Ect1), Some(Ect1), Some(Ce)]),
            (Ce, [Some(Ce), Some(Ce), Some(Ce), Some(Ce)]),
        ];

        for (inner, row) in figure {
            for (outer, expected) in outers.into_iter().zip(row) {
                let left = decapsulate(&packet(inner), outer).map(Cow::into_owned);
                assert_eq!(left, expected.map(packet), "{inner:?} in {outer:?}");
            }
        }
    }

    #[test]
    fn a_probe_is_neither_marked_nor_dropped() {
        let probe = [0; 1280];
        assert_eq!(decapsulate(&probe, Ce).as_deref(), Some(&probe[..]));
    }
}
