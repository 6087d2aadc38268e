//! Packets of programs on paths with a small MTU. Pure.
//!
//! ```text
//!  marker (8) │ width (4 bits) │ part (4 bits) │ number (2) │ a packet, half of one, or padding
//! ```
//!
//! A client on such a path wraps each packet, and its router copies the width into the flags of the return path. So any router
//! that sends on that path halves long packets, and none keeps state for it.

use std::collections::VecDeque;
use std::time::Duration;

use dmux_kit::router::ReturnPath;

const MARKER: &[u8; 8] = b"\0dmuxmtu";
const HEADER_LEN: usize = MARKER.len() + 3;
const WHOLE: u8 = 0;
const FIRST_HALF: u8 = 1;
const SECOND_HALF: u8 = 2;
const PROBE: u8 = 3;
/// The longest packet for each width.
const LENGTHS: [usize; 7] = [1456, 1448, 1420, 1380, 1280, 1244, 1200];
/// Offset of the shim's flags in a return path. Their upper half has the width.
const FLAGS: usize = 7;
/// Halves that wait for the other one, and the time for that.
const MAX_HALVES: usize = 512;
const HALF_LIFETIME: Duration = Duration::from_secs(1);

/// The MTU of a path, as an index of [`LENGTHS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Width(u8);

impl Width {
    pub const FULL: Self = Self(0);

    pub fn fitting(longest: usize) -> Self {
        Self(LENGTHS.iter().position(|length| *length <= longest).unwrap_or(LENGTHS.len() - 1) as u8)
    }

    pub fn longest(self) -> usize {
        LENGTHS[usize::from(self.0).min(LENGTHS.len() - 1)]
    }

    pub fn mark(self, path: &mut ReturnPath) {
        path.0[FLAGS] |= self.0 << 4;
    }

    /// Removes the width from a return path, because gateways do not know it.
    pub fn take(path: &mut ReturnPath) -> Self {
        let width = Self(path.0[FLAGS] >> 4);
        path.0[FLAGS] &= 0xf;
        width
    }

    fn wrap(self, part: u8, number: u16, bytes: &[u8]) -> Vec<u8> {
        [MARKER, &[self.0 << 4 | part][..], &number.to_be_bytes(), bytes].concat()
    }
}

/// A probe, which the router echoes.
pub fn probe(length: usize) -> Vec<u8> {
    Width::FULL.wrap(PROBE, 0, &vec![0; length - HEADER_LEN])
}

#[derive(Debug, PartialEq, Eq)]
pub enum Unwrapped {
    /// The packet was not wrapped.
    Plain,
    Probe,
    Packet(Width, Vec<u8>),
    /// The other half is missing, or the part is unknown.
    Nothing,
}

#[derive(Debug)]
struct Half<Sender> {
    /// With its number and its part.
    key: (Sender, u16, u8),
    until: Duration,
    bytes: Vec<u8>,
}

/// One end of narrow paths.
#[derive(Debug)]
pub struct Halves<Sender> {
    number: u16,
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

    pub fn receive(&mut self, now: Duration, sender: Sender, datagram: &[u8]) -> Unwrapped {
        let Some([bits, high, low, bytes @ ..]) = datagram.strip_prefix(MARKER) else { return Unwrapped::Plain };
        let (width, part) = (Width(bits >> 4), bits & 0xf);
        let other = match part {
            WHOLE => return Unwrapped::Packet(width, bytes.to_vec()),
            PROBE => return Unwrapped::Probe,
            FIRST_HALF => SECOND_HALF,
            SECOND_HALF => FIRST_HALF,
            _ => return Unwrapped::Nothing,
        };

        let number = u16::from_be_bytes([*high, *low]);
        let found = self
            .waiting
            .iter()
            .take_while(|half| now < half.until)
            .position(|half| half.key == (sender, number, other));
        match found.and_then(|at| self.waiting.remove(at)) {
            Some(half) if other == FIRST_HALF => Unwrapped::Packet(width, [&half.bytes, bytes].concat()),
            Some(half) => Unwrapped::Packet(width, [bytes, &half.bytes].concat()),
            None => {
                self.waiting.truncate(MAX_HALVES - 1);
                self.waiting.push_front(Half {
                    key: (sender, number, part),
                    until: now + HALF_LIFETIME,
                    bytes: bytes.to_vec(),
                });
                Unwrapped::Nothing
            }
        }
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
