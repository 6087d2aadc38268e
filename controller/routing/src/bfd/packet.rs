//! Control packets (RFC 5880 §4.1).

use std::num::{NonZeroU8, NonZeroU32};
use std::time::Duration;

use super::{Diagnostic, Rejected, State};

/// Length of a control packet without authentication.
pub const LENGTH: usize = 24;
const VERSION: u8 = 1;

const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const AUTHENTICATED: u8 = 0x04;
const DEMAND: u8 = 0x02;
const MULTIPOINT: u8 = 0x01;

/// A control packet. Intervals have a resolution of a microsecond and a maximum of 71 minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    pub diagnostic: Diagnostic,
    pub state: State,
    /// Requests a packet with `is_final`, which confirms new intervals.
    pub poll: bool,
    pub is_final: bool,
    /// The sender needs no periodic packets while the session is up.
    pub demand: bool,
    pub detect_multiplier: NonZeroU8,
    /// The sender's discriminator.
    pub own_discriminator: NonZeroU32,
    /// The receiver's discriminator; `None` if the sender has not received it yet.
    pub your_discriminator: Option<NonZeroU32>,
    pub desired_min_tx: Duration,
    /// Shortest interval that the sender can receive; 0 if it wants no periodic packets.
    pub required_min_rx: Duration,
}

impl Packet {
    /// Decodes a UDP payload. Does not panic for any bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, Rejected> {
        let Some(fixed) = bytes.first_chunk::<LENGTH>() else { return Err(Rejected::Truncated(bytes.len())) };
        let [version, flags, multiplier, length, ..] = *fixed;
        let word = |at: usize| u32::from_be_bytes([fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]]);
        let interval = |at| Duration::from_micros(u64::from(word(at)));

        if version >> 5 != VERSION {
            return Err(Rejected::Version(version >> 5));
        }
        if usize::from(length) < LENGTH || usize::from(length) > bytes.len() {
            return Err(Rejected::Length { field: length, received: bytes.len() });
        }
        if flags & AUTHENTICATED != 0 {
            return Err(Rejected::Authenticated);
        }
        if flags & MULTIPOINT != 0 {
            return Err(Rejected::Multipoint);
        }
        let packet = Self {
            diagnostic: Diagnostic(version & 0x1f),
            state: match flags >> 6 {
                0 => State::AdminDown,
                1 => State::Down,
                2 => State::Init,
                _ => State::Up,
            },
            poll: flags & POLL != 0,
            is_final: flags & FINAL != 0,
            demand: flags & DEMAND != 0,
            detect_multiplier: NonZeroU8::new(multiplier).ok_or(Rejected::ZeroMultiplier)?,
            own_discriminator: NonZeroU32::new(word(4)).ok_or(Rejected::ZeroDiscriminator)?,
            your_discriminator: NonZeroU32::new(word(8)),
            desired_min_tx: interval(12),
            required_min_rx: interval(16),
        };
        if packet.desired_min_tx.is_zero() {
            return Err(Rejected::ZeroInterval);
        }
        Ok(packet)
    }

    /// The UDP payload. The required echo interval is 0, because there is no echo function.
    #[must_use]
    pub fn encode(&self) -> [u8; LENGTH] {
        let state = match self.state {
            State::AdminDown => 0,
            State::Down => 1,
            State::Init => 2,
            State::Up => 3,
        };
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        let flags = state << 6 | flag(self.poll, POLL) | flag(self.is_final, FINAL) | flag(self.demand, DEMAND);
        let interval = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);

        let mut bytes = [0; LENGTH];
        let first = [VERSION << 5 | self.diagnostic.0 & 0x1f, flags, self.detect_multiplier.get(), LENGTH as u8];
        bytes[..4].copy_from_slice(&first);
        let words = [
            self.own_discriminator.get(),
            self.your_discriminator.map_or(0, NonZeroU32::get),
            interval(self.desired_min_tx),
            interval(self.required_min_rx),
        ];
        for (to, word) in bytes[4..].as_chunks_mut::<4>().0.iter_mut().zip(words) {
            to.copy_from_slice(&word.to_be_bytes());
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// As FRR sends it: up, 3 × 300 ms, echo interval 50 ms.
    const UP: [u8; LENGTH] =
        [0x20, 0xc0, 3, 24, 0x12, 0x34, 0x56, 0x78, 0, 0, 0, 9, 0, 4, 0x93, 0xe0, 0, 4, 0x93, 0xe0, 0, 0, 0xc3, 0x50];

    fn with(at: usize, byte: u8) -> [u8; LENGTH] {
        let mut bytes = UP;
        bytes[at] = byte;
        bytes
    }

    #[test]
    fn a_packet_of_another_implementation_is_decoded() {
        let expected = Packet {
            diagnostic: Diagnostic::NONE,
            state: State::Up,
            poll: false,
            is_final: false,
            demand: false,
            detect_multiplier: NonZeroU8::new(3).unwrap(),
            own_discriminator: NonZeroU32::new(0x1234_5678).unwrap(),
            your_discriminator: NonZeroU32::new(9),
            desired_min_tx: Duration::from_millis(300),
            required_min_rx: Duration::from_millis(300),
        };
        assert_eq!(Packet::decode(&UP), Ok(expected));
        assert_eq!(expected.encode()[..20], UP[..20]);
    }

    #[test]
    fn invalid_packets_are_rejected_with_the_reason() {
        assert_eq!(Packet::decode(&[]), Err(Rejected::Truncated(0)));
        assert_eq!(Packet::decode(&UP[..23]), Err(Rejected::Truncated(23)));
        assert_eq!(Packet::decode(&with(0, 0x00)), Err(Rejected::Version(0)));
        assert_eq!(Packet::decode(&with(0, 0x40)), Err(Rejected::Version(2)));
        assert_eq!(Packet::decode(&with(3, 23)), Err(Rejected::Length { field: 23, received: 24 }));
        assert_eq!(Packet::decode(&with(3, 25)), Err(Rejected::Length { field: 25, received: 24 }));
        assert_eq!(Packet::decode(&with(1, 0xc4)), Err(Rejected::Authenticated));
        assert_eq!(Packet::decode(&with(1, 0xc1)), Err(Rejected::Multipoint));
        assert_eq!(Packet::decode(&with(2, 0)), Err(Rejected::ZeroMultiplier));
        let mut bytes = UP;
        bytes[4..8].fill(0);
        assert_eq!(Packet::decode(&bytes), Err(Rejected::ZeroDiscriminator));
        bytes = UP;
        bytes[12..16].fill(0);
        assert_eq!(Packet::decode(&bytes), Err(Rejected::ZeroInterval));
    }

    proptest! {
        #[test]
        fn decoded_packets_are_encoded_to_the_same_bytes(mut bytes in any::<[u8; LENGTH]>()) {
            bytes[0] = VERSION << 5 | bytes[0] & 0x1f;
            // The bit "control plane independent" has no meaning here.
            bytes[1] &= POLL | FINAL | DEMAND | 0xc0;
            bytes[2] |= 1;
            bytes[3] = LENGTH as u8;
            bytes[4] |= 1;
            bytes[12] |= 1;
            bytes[20..].fill(0);
            prop_assert_eq!(Packet::decode(&bytes).unwrap().encode(), bytes);
        }

        #[test]
        fn no_bytes_cause_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = Packet::decode(&bytes);
        }
    }
}
