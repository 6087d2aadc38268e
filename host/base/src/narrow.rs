//! Carries the packets of a program's own protocol over a narrow path: one whose MTU is below that of the tunnel. Pure.
//!
//! Such a protocol has no fragments and no ICMP of its own, so client and router split each long packet into two halves.
//! The path's MTU travels as a *width*, a number of four bits.
//!
//! ```text
//!  marker (8) │ width (4 bits) │ part (4 bits) │ number (2) │ a packet, half of one, or padding
//! ```
//!
//! A client on a narrow path wraps each packet like this. Its router copies the width into the return path, which the
//! router's program gives back with each answer. So any router that sends on that path halves long packets, and none keeps
//! state for it.

use std::collections::VecDeque;
use std::time::Duration;

use dmux_kit::router::ReturnPath;

/// The start of a wrapped packet.
const MARKER: &[u8; 8] = b"\0dmuxmtu";
const HEADER_LEN: usize = MARKER.len() + 3;
/// Values of the field `part`.
const WHOLE: u8 = 0;
const FIRST_HALF: u8 = 1;
const SECOND_HALF: u8 = 2;
const PROBE: u8 = 3;
/// The longest packet for each width.
const LENGTHS: [usize; 7] = [1456, 1448, 1420, 1380, 1280, 1244, 1200];
/// Offset of the shim's flags in a return path.
const FLAGS_AT: usize = 7;
/// The width is the upper half of a byte: of these flags, and of the byte that it shares with `part`.
const WIDTH_SHIFT: u8 = 4;
const LOWER_HALF: u8 = 0xf;
/// Halves that wait for the other one, and the time for that.
const MAX_HALVES: usize = 512;
const HALF_LIFETIME: Duration = Duration::from_secs(1);

/// The MTU of a path, as an index of `LENGTHS`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Width(u8);

impl Width {
    /// A path that takes all packets of the tunnel.
    pub const FULL: Self = Self(0);

    /// The widest one for a path that takes packets of `longest` bytes; the narrowest if none fits.
    pub fn fitting(longest: usize) -> Self {
        Self(LENGTHS.iter().position(|length| *length <= longest).unwrap_or(LENGTHS.len() - 1) as u8)
    }

    /// Length of the longest packet. A width of a later release counts as the narrowest.
    pub fn longest(self) -> usize {
        LENGTHS[usize::from(self.0).min(LENGTHS.len() - 1)]
    }

    /// Stores the width in a return path.
    pub fn mark(self, path: &mut ReturnPath) {
        path.0[FLAGS_AT] |= self.0 << WIDTH_SHIFT;
    }

    /// Removes the width from a return path, because gateways do not know it.
    pub fn take(path: &mut ReturnPath) -> Self {
        let width = Self(path.0[FLAGS_AT] >> WIDTH_SHIFT);
        path.0[FLAGS_AT] &= LOWER_HALF;
        width
    }

    fn wrap(self, part: u8, number: u16, bytes: &[u8]) -> Vec<u8> {
        [MARKER, &[self.0 << WIDTH_SHIFT | part][..], &number.to_be_bytes(), bytes].concat()
    }
}

/// A probe, which the router echoes.
pub fn probe(length: usize) -> Vec<u8> {
    Width::FULL.wrap(PROBE, 0, &vec![0; length - HEADER_LEN])
}

/// The content of a received datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum Unwrapped {
    /// The packet was not wrapped.
    Plain,
    Probe,
    Packet(Width, Vec<u8>),
    /// The other half is missing, or the part is unknown.
    Nothing,
}

/// Identifies a half. Both halves of a packet have the same number.
#[derive(Debug, Clone, Copy, PartialEq)]
struct HalfId<Sender> {
    sender: Sender,
    number: u16,
    part: u8,
}

/// A half that waits for the other one.
#[derive(Debug)]
struct Half<Sender> {
    id: HalfId<Sender>,
    until: Duration,
    bytes: Vec<u8>,
}

/// Splits the packets that a client or a router sends, and joins those that it receives.
#[derive(Debug)]
pub struct Halves<Sender> {
    /// The number of the last packet that was split.
    number: u16,
    /// The newest first.
    waiting: VecDeque<Half<Sender>>,
}

impl<Sender: Copy + PartialEq> Halves<Sender> {
    /// `number` should be random, because several routers may send to one host.
    pub fn new(number: u16) -> Self {
        Self { number, waiting: VecDeque::new() }
    }

    /// The datagrams for a packet on a narrow path.
    pub fn wrap(&mut self, width: Width, packet: &[u8]) -> Vec<Vec<u8>> {
        if HEADER_LEN + packet.len() <= width.longest() {
            return vec![width.wrap(WHOLE, 0, packet)];
        }
        self.number = self.number.wrapping_add(1);
        let (first, second) = packet.split_at(packet.len().div_ceil(2));
        vec![width.wrap(FIRST_HALF, self.number, first), width.wrap(SECOND_HALF, self.number, second)]
    }

    /// Unwraps a datagram. A half is kept until the other one arrives.
    pub fn receive(&mut self, now: Duration, sender: Sender, datagram: &[u8]) -> Unwrapped {
        let Some([width_and_part, high, low, bytes @ ..]) = datagram.strip_prefix(MARKER) else {
            return Unwrapped::Plain;
        };
        let width = Width(width_and_part >> WIDTH_SHIFT);
        let id = HalfId { sender, number: u16::from_be_bytes([*high, *low]), part: width_and_part & LOWER_HALF };

        let other_part = match id.part {
            WHOLE => return Unwrapped::Packet(width, bytes.to_vec()),
            PROBE => return Unwrapped::Probe,
            FIRST_HALF => SECOND_HALF,
            SECOND_HALF => FIRST_HALF,
            _ => return Unwrapped::Nothing,
        };
        let Some(other) = self.take_waiting(now, HalfId { part: other_part, ..id }) else {
            self.waiting.truncate(MAX_HALVES - 1);
            self.waiting.push_front(Half { id, until: now + HALF_LIFETIME, bytes: bytes.to_vec() });
            return Unwrapped::Nothing;
        };

        let in_order = if id.part == FIRST_HALF { [bytes, &other] } else { [&other, bytes] };
        Unwrapped::Packet(width, in_order.concat())
    }

    /// Removes a half that has not expired, and returns its bytes.
    fn take_waiting(&mut self, now: Duration, id: HalfId<Sender>) -> Option<Vec<u8>> {
        let position = self.waiting.iter().take_while(|half| now < half.until).position(|half| half.id == id)?;
        Some(self.waiting.remove(position)?.bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_packet_fits_and_arrives_in_any_order(length in 1100..=1456_usize, mtu in 1200..1456_usize, swaps: bool) {
            let packet: Vec<_> = (0..length).map(|n| n as u8).collect();
            let mut halves = Halves::new(u16::MAX);
            let mut parts = halves.wrap(Width::fitting(mtu), &packet);
            parts.rotate_left(swaps.into());
            prop_assert!(parts.iter().all(|part| part.len() <= mtu));

            let last = parts.pop().unwrap();
            for first in parts {
                prop_assert_eq!(halves.receive(Duration::ZERO, 1, &first), Unwrapped::Nothing);
                prop_assert_eq!(halves.receive(Duration::ZERO, 2, &last), Unwrapped::Nothing);
                prop_assert_eq!(halves.receive(HALF_LIFETIME, 1, &last), Unwrapped::Nothing);
            }
            prop_assert_eq!(halves.receive(Duration::ZERO, 1, &last), Unwrapped::Packet(Width::fitting(mtu), packet));
        }
    }
}
