//! Trains: consecutive TCP segments of one length, cut from the middle of a large packet.
//!
//! ```text
//!   headers│payload 1        payload 2│payload 3│…
//!   └─────first─────┘        └─────following─────┘
//! ```

use std::ops::Range;

use super::coalesce::{Layer, Segment};
use super::headers::put;
use super::nonzero_checksum;
use crate::checksum::Sum;

const IDENTIFICATION_AT: usize = 4;
const HEADER_CHECKSUM_AT: usize = 10;
const SEQUENCE_AT: usize = 4;

/// The header fields that differ between the segments of a train.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrainField {
    Identification,
    HeaderChecksum,
    Sequence,
    Checksum,
}

impl TrainField {
    pub const ALL: [Self; 4] = [Self::Identification, Self::HeaderChecksum, Self::Sequence, Self::Checksum];
}

/// The Ethernet frame of a TCP segment, and the payloads of the segments after it.
#[derive(Debug, Clone, Copy)]
pub struct Train<'a> {
    first: &'a [u8],
    pub(super) following: &'a [u8],
    pub(super) segment: Segment,
}

impl<'a> Train<'a> {
    /// `None` unless `first` is a segment that others can be coalesced with, and `following` has whole payloads.
    pub(super) fn new(first: &'a [u8], following: &'a [u8]) -> Option<Self> {
        let segment = Segment::find(first, Layer::Ethernet).filter(|segment| segment.is_tcp && !segment.is_last)?;
        let train = Self { first, following, segment };
        following.len().is_multiple_of(train.size()).then_some(train)
    }

    /// The train with another first frame. `None` unless that has as much payload, and correct checksums.
    pub fn with_first(&self, first: &'a [u8]) -> Option<Self> {
        let train = Self::new(first, self.following)?;
        (train.size() == self.size() && train.segment.has_valid_checksums(first)).then_some(train)
    }

    pub fn first(&self) -> &'a [u8] {
        self.first
    }

    /// Number of frames, with the first one.
    pub fn frames(&self) -> usize {
        1 + self.following.len() / self.size()
    }

    /// Length of the headers of each frame.
    #[inline]
    pub fn header_len(&self) -> usize {
        self.segment.payload
    }

    /// Length of the payload of each frame; not 0.
    pub(super) fn size(&self) -> usize {
        self.first.len() - self.segment.payload
    }

    /// The bytes of a field in each frame; `None` for those of IPv4 in IPv6.
    #[inline]
    pub fn position(&self, field: TrainField) -> Option<Range<usize>> {
        let Segment { is_v6, ip, transport, .. } = self.segment;
        let (at, length) = match field {
            TrainField::Identification | TrainField::HeaderChecksum if is_v6 => return None,
            TrainField::Identification => (ip + IDENTIFICATION_AT, 2),
            TrainField::HeaderChecksum => (ip + HEADER_CHECKSUM_AT, 2),
            TrainField::Sequence => (transport + SEQUENCE_AT, 4),
            TrainField::Checksum => (self.segment.checksum(), 2),
        };
        Some(at..at + length)
    }

    /// Passes all frames to `each`, in order.
    pub fn for_each_frame(&self, mut each: impl FnMut(&[u8])) {
        each(self.first);
        let segment = self.segment;
        let mut frame = self.first.to_vec();
        for payload in self.following.chunks_exact(self.size()) {
            frame[segment.payload..].copy_from_slice(payload);
            segment.advance(&mut frame, 1);
            put(&mut frame, segment.checksum(), 0);
            let checksum = nonzero_checksum(segment.pseudo(&frame).bytes(&frame[segment.transport..]));
            put(&mut frame, segment.checksum(), checksum);
            each(&frame);
        }
    }
}

impl Segment {
    /// Gives a frame the IP header and the sequence number of the segment that is `count` places later.
    pub(super) fn advance(&self, frame: &mut [u8], count: usize) {
        let bytes = count * (frame.len() - self.payload);
        let sequence = self.sequence(frame).wrapping_add(bytes as u32);
        frame[self.transport + SEQUENCE_AT..][..4].copy_from_slice(&sequence.to_be_bytes());
        if !self.is_v6 {
            let identification = self.identification(frame).wrapping_add(count as u16);
            let header = &mut frame[self.ip..self.transport];
            put(header, IDENTIFICATION_AT, identification);
            put(header, HEADER_CHECKSUM_AT, 0);
            put(header, HEADER_CHECKSUM_AT, Sum::default().bytes(header).finish());
        }
    }
}
