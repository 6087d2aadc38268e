//! Checksum offload and generic segmentation offload (GSO): Linux leaves it to the interface to complete a checksum,
//! and to segment a packet for the wire. `struct virtio_net_hdr` requests it (linux/virtio_net.h).
//!
//! Packet sockets (`PACKET_VNET_HDR`) and TAP interfaces (`IFF_VNET_HDR`) put this header before each frame.
//! [`Offload::wire_frames`] does the requested work, so its callers get the frames that would be on a wire. The
//! opposite direction is generic receive offload (GRO): consecutive frames of a flow become one packet.

mod coalesce;
mod detect;
mod headers;
mod segment;
#[cfg(test)]
mod tests;
mod train;

use crate::WireError;
use crate::checksum::{Sum, crc32c};
use crate::error::split;
use crate::ethernet::{IPV4, IPV6};

pub use coalesce::{Coalescer, Layer, Piece};
#[doc(hidden)]
pub use train::{Train, TrainField};

#[doc(hidden)]
pub use crate::compat::offload::*;

/// Length of the virtio header.
pub const OFFLOAD_LEN: usize = 10;

/// Maximum length of a packet that Linux leaves to an interface to segment (`GSO_MAX_SIZE`), plus room for the bytes
/// before its IP header.
pub const MAX_GSO_SIZE: usize = 8 * 65_535 + 256;

const NEEDS_CSUM: u8 = 1;

const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_UDP_L4: u8 = 5;
const GSO_ECN: u8 = 0x80;
/// Accurate ECN: all segments have the same ECN flags, which is also the behaviour without this flag.
const GSO_ACCECN: u8 = 0x10;

/// Offset of SCTP's checksum, a CRC. The virtio header does not name the protocol, but no other one has its checksum at
/// this offset.
const SCTP_CHECKSUM: usize = 8;

/// The work that Linux left to the interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offload {
    /// A checksum to complete.
    pub checksum: Option<PartialChecksum>,
    /// The segmentation of the frame.
    pub gso: Option<Gso>,
}

/// A checksum field that contains only the sum of the pseudo-header. The sum of the covered bytes is missing. SCTP's
/// field is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartialChecksum {
    /// Offset of the covered bytes in the frame: the transport header. They end with the frame.
    pub start: usize,
    /// Offset of the field, relative to `start`.
    pub offset: usize,
}

/// The segmentation of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gso {
    /// The transport protocol.
    pub transport: Segmented,
    /// Payload length of each segment. The last one may be shorter.
    pub size: u16,
    /// Only the first segment keeps TCP's CWR flag (RFC 3168 §6.1.2). Otherwise all segments have the same flag.
    pub cwr_once: bool,
}

/// The transport protocol of segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segmented {
    /// Each segment is a part of the stream with its sequence number.
    Tcp,
    /// Each segment is a datagram.
    Udp,
}

impl Offload {
    /// Parses the header, which is in native byte order.
    pub fn parse(header: &[u8; OFFLOAD_LEN]) -> Result<Self, WireError> {
        // The unused bytes are `hdr_len`, which is only a hint.
        let [flags, kind, _, _, s0, s1, c0, c1, o0, o1] = *header;
        let word = |a, b| u16::from_ne_bytes([a, b]);
        let checksum = (flags & NEEDS_CSUM != 0)
            .then(|| PartialChecksum { start: word(c0, c1).into(), offset: word(o0, o1).into() });
        let transport = match kind & !(GSO_ECN | GSO_ACCECN) {
            GSO_NONE => return Ok(Self { checksum, gso: None }),
            GSO_TCPV4 | GSO_TCPV6 => Segmented::Tcp,
            GSO_UDP_L4 => Segmented::Udp,
            _ => return Err(WireError::Unknown { what: "kind of segmentation", value: kind.into() }),
        };
        let gso = Gso { transport, size: word(s0, s1), cwr_once: kind & GSO_ECN != 0 };
        Ok(Self { checksum, gso: Some(gso) })
    }

    /// Parses the header before a frame. Returns the frame too.
    pub fn split(bytes: &mut [u8]) -> Result<(Self, &mut [u8]), WireError> {
        let (header, _) = split::<OFFLOAD_LEN>("virtio header", bytes)?;
        Ok((Self::parse(header)?, &mut bytes[OFFLOAD_LEN..]))
    }

    /// Passes each frame that would be on the wire to `each`, in order. Returns their number. Overwrites `frame`.
    ///
    /// # Errors
    /// The header does not match the frame, or the frame cannot be segmented. `each` was not called.
    pub fn wire_frames(&self, frame: &mut [u8], mut each: impl FnMut(&[u8])) -> Result<usize, WireError> {
        self.wire_trains(frame, |frame, _| {
            each(frame);
            false
        })
    }

    /// As [`wire_frames`](Self::wire_frames), but the second frame comes with the train from it to the last but one.
    /// `each` returns whether it has taken the whole train.
    #[doc(hidden)]
    pub fn wire_trains(
        &self,
        frame: &mut [u8],
        mut each: impl FnMut(&[u8], Option<&Train<'_>>) -> bool,
    ) -> Result<usize, WireError> {
        if let Some(gso) = self.gso {
            return segment::segment_frame(frame, self.checksum, gso, each);
        }
        if let Some(checksum) = &self.checksum {
            checksum.complete(frame)?;
        }
        each(frame, None);
        Ok(1)
    }
}

/// Room before a packet from a TUN device. The first four bytes are unused, and the virtio header follows them.
pub const IP_ROOM: usize = 14;

/// Segments a packet from a TUN device, which starts after `IP_ROOM - OFFLOAD_LEN` arbitrary bytes. Same as
/// [`Offload::wire_frames`], but for packets without an Ethernet header.
///
/// # Errors
/// Same as [`Offload::wire_frames`].
pub fn cut_packet(bytes: &mut [u8], mut each: impl FnMut(&[u8])) -> Result<usize, WireError> {
    let (room, packet) = split::<IP_ROOM>("virtio header", bytes)?;
    let [_, _, _, _, header @ ..] = room;
    let mut offload = Offload::parse(header)?;
    let kind = if packet.first().is_some_and(|first| first >> 4 == 6) { IPV6 } else { IPV4 };
    if let Some(checksum) = &mut offload.checksum {
        checksum.start += IP_ROOM;
    }
    // The code below expects an Ethernet header, so write an EtherType into the room before the packet.
    bytes[IP_ROOM - 2..IP_ROOM].copy_from_slice(&kind.to_be_bytes());
    offload.wire_frames(bytes, |frame| each(&frame[IP_ROOM..]))
}

impl PartialChecksum {
    /// Computes the checksum and writes it into its field.
    pub fn complete(&self, frame: &mut [u8]) -> Result<(), WireError> {
        let need = self.start + self.offset + 2;
        let outside = WireError::Truncated { what: "place of the checksum", need, have: frame.len() };
        let covered = frame.get_mut(self.start..).ok_or(outside)?;
        if self.offset == SCTP_CHECKSUM {
            covered.get_mut(SCTP_CHECKSUM..SCTP_CHECKSUM + 4).ok_or(outside)?.fill(0);
            let checksum = crc32c(covered).to_le_bytes();
            covered[SCTP_CHECKSUM..SCTP_CHECKSUM + 4].copy_from_slice(&checksum);
            return Ok(());
        }
        let sum = Sum::default().bytes(covered);
        let field = covered.get_mut(self.offset..self.offset + 2).ok_or(outside)?;
        field.copy_from_slice(&nonzero_checksum(sum).to_be_bytes());
        Ok(())
    }
}

/// The checksum for the header. Zero is replaced by the equivalent 0xffff, because zero means "no checksum" in UDP (RFC
/// 768).
fn nonzero_checksum(sum: Sum) -> u16 {
    match sum.finish() {
        0 => 0xffff,
        sum => sum,
    }
}
