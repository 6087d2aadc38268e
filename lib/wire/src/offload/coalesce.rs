//! Generic receive offload (GRO): coalesces consecutive frames of a flow into one packet. Linux then processes one
//! packet instead of up to forty.
//!
//! ```text
//!  headers│payload 1    headers│payload 2    headers│payload 3
//!  virtio header│headers│payload 1│payload 2│payload 3
//! ```
//!
//! Frames are coalesced only if [`Offload::wire_frames`](super::Offload::wire_frames) restores them byte by byte.

use std::ops::Range;

use super::headers::{put, word};
use super::{GSO_TCPV4, GSO_TCPV6, GSO_UDP_L4, IP_ROOM, NEEDS_CSUM, OFFLOAD_LEN, Offload, Train, cut_packet};
use crate::checksum::Sum;
use crate::ethernet::{IPV4, IPV6};
use crate::ipv4::{IPV4_LEN, TCP, UDP};
use crate::ipv6::IPV6_LEN;
use crate::udp::UDP_LEN;

/// Maximum number of frames in one packet, Linux's limit for UDP (`UDP_MAX_SEGMENTS`).
const MAX_JOINED: usize = 64;
/// Maximum length of a packet from the IP header on, the limit of its length field.
const MAX_PACKET: usize = 65_535;

const TCP_LEN: usize = 20;
const ENDS: u8 = 0x01 | 0x08;
const ACK: u8 = 0x10;
const ECE: u8 = 0x40;
/// Mask for the "more fragments" flag and the fragment offset.
const FRAGMENT: u16 = 0x3fff;

/// The first header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layer {
    /// Ethernet, as on packet sockets and TAP devices.
    Ethernet,
    /// IP, as on TUN devices.
    Ip,
}

/// One packet for Linux.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece<'a> {
    /// The virtio header, and one frame or several coalesced ones.
    pub bytes: &'a [u8],
    /// Number of frames.
    pub frames: usize,
    /// Total length of the frames on a wire.
    pub frame_bytes: usize,
    layer: Layer,
}

impl Piece<'_> {
    /// Splits the packet into its frames, each with a virtio header, for an interface that rejects coalesced packets.
    pub fn split(&self) -> Vec<Vec<u8>> {
        let mut frames = Vec::with_capacity(self.frames);
        let cut = match self.layer {
            Layer::Ethernet => Offload::split(&mut self.bytes.to_vec()).and_then(|(offload, frame)| {
                offload.wire_frames(frame, |frame| frames.push([&[0; OFFLOAD_LEN], frame].concat()))
            }),
            Layer::Ip => cut_packet(&mut [&[0; IP_ROOM - OFFLOAD_LEN], self.bytes].concat(), |packet| {
                frames.push([&[0; OFFLOAD_LEN], packet].concat());
            }),
        };
        debug_assert!(cut.is_ok(), "what is joined can be cut");
        frames
    }
}

/// Collects frames for Linux, in order, and coalesces them. See the module.
#[derive(Debug)]
pub struct Coalescer {
    layer: Layer,
    bytes: Vec<u8>,
    pieces: Vec<PieceEnd>,
    /// The last packet, if further frames can be appended to it.
    run: Option<OpenPacket>,
}

/// The end and the content of a packet.
#[derive(Debug, Clone, Copy)]
struct PieceEnd {
    at: usize,
    frames: usize,
    frame_bytes: usize,
}

impl Coalescer {
    pub fn new(layer: Layer) -> Self {
        Self { layer, bytes: Vec::new(), pieces: Vec::new(), run: None }
    }

    /// Number of packets.
    pub fn len(&self) -> usize {
        self.pieces.len()
    }

    /// Whether there are no packets.
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Adds a frame. Appends it to the last packet if it continues that.
    pub fn push(&mut self, frame: &[u8]) {
        let segment = Segment::find(frame, self.layer);
        if let (Some(run), Some(segment), Some(ends)) = (&mut self.run, segment, self.pieces.last_mut())
            && run.is_continued_by(&self.bytes[run.at..], frame, segment)
        {
            self.bytes.extend_from_slice(&frame[segment.payload..]);
            *ends =
                PieceEnd { at: self.bytes.len(), frames: ends.frames + 1, frame_bytes: ends.frame_bytes + frame.len() };
            if run.add(frame, segment) {
                self.close();
            }
            return;
        }
        self.push_alone(frame);
        let at = self.bytes.len() - frame.len();
        self.run = segment.filter(|segment| !segment.is_last).map(|segment| OpenPacket::new(at, frame, segment));
    }

    /// Adds a train with correct checksums, as one packet or at the end of the last one. False if it is too long for
    /// that, and nothing was added.
    #[doc(hidden)]
    pub fn push_train(&mut self, train: &Train<'_>) -> bool {
        let first = train.first();
        let frames = train.frames();
        let fits = |joined, packet| joined + frames <= MAX_JOINED && packet + frames * train.size() <= MAX_PACKET;
        if self.layer != Layer::Ethernet || !fits(0, train.header_len() - train.segment.ip) {
            return false;
        }
        if self.run.is_some_and(|run| run.size != train.size() || !fits(run.frames, run.packet)) {
            self.close();
        }
        self.push(first);
        // The first frame leaves its packet open, because it has neither FIN nor PSH, and a full payload.
        if let (Some(run), Some(ends)) = (&mut self.run, self.pieces.last_mut()) {
            self.bytes.extend_from_slice(train.following);
            ends.at = self.bytes.len();
            ends.frames += frames - 1;
            ends.frame_bytes += (frames - 1) * first.len();
            for _ in 1..frames {
                run.add(first, train.segment);
            }
        }
        true
    }

    /// Adds a frame as its own packet, which is never coalesced.
    pub fn push_alone(&mut self, frame: &[u8]) {
        self.close();
        self.bytes.extend_from_slice(&[0; OFFLOAD_LEN]);
        self.bytes.extend_from_slice(frame);
        self.pieces.push(PieceEnd { at: self.bytes.len(), frames: 1, frame_bytes: frame.len() });
    }

    pub fn pieces(&mut self) -> impl ExactSizeIterator<Item = Piece<'_>> {
        self.close();
        let (all, layer, mut start) = (&self.bytes, self.layer, 0);
        self.pieces.iter().map(move |ends| {
            let bytes = &all[start..ends.at];
            start = ends.at;
            Piece { bytes, frames: ends.frames, frame_bytes: ends.frame_bytes, layer }
        })
    }

    pub fn clear(&mut self) {
        self.run = None;
        self.pieces.clear();
        self.bytes.clear();
    }

    /// Completes the last packet: a coalesced one gets its final headers.
    fn close(&mut self) {
        if let Some(run) = self.run.take().filter(|run| run.frames > 1) {
            run.finish(&mut self.bytes[run.at - OFFLOAD_LEN..]);
        }
    }
}

/// A frame that can be coalesced with others.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub is_v6: bool,
    pub is_tcp: bool,
    /// Offsets of the IP header, the transport header and the payload.
    pub ip: usize,
    pub transport: usize,
    pub payload: usize,
    /// The frame has the TCP flag FIN or PSH, so it ends a packet.
    pub is_last: bool,
}

impl Segment {
    /// Returns `None` for all frames that cannot be coalesced: with IP options, fragments, TCP SYN or RST, padding, or
    /// without payload.
    pub fn find(frame: &[u8], layer: Layer) -> Option<Self> {
        let ip = match layer {
            Layer::Ethernet => 14,
            Layer::Ip => 0,
        };
        let packet = frame.get(ip..)?;
        let (is_v6, header, protocol) = match *packet.first()? {
            0x45 if packet.len() > IPV4_LEN
                && usize::from(word(packet, 2)) == packet.len()
                && word(packet, 6) & FRAGMENT == 0 =>
            {
                (false, IPV4_LEN, packet[9])
            }
            first
                if first >> 4 == 6
                    && packet.len() > IPV6_LEN
                    && IPV6_LEN + usize::from(word(packet, 4)) == packet.len() =>
            {
                (true, IPV6_LEN, packet[6])
            }
            _ => return None,
        };
        if layer == Layer::Ethernet && word(frame, 12) != if is_v6 { IPV6 } else { IPV4 } {
            return None;
        }
        let carried = &packet[header..];
        let (length, is_last) = match protocol {
            TCP if carried.len() > TCP_LEN && carried[13] & !(ENDS | ECE) == ACK => {
                (4 * usize::from(carried[12] >> 4), carried[13] & ENDS != 0)
            }
            // IPv6 has no identification that distinguishes consecutive datagrams of a flow from a duplicate. So on
            // Ethernet they stay separate, for tests that count frames on a wire. Behind a TUN device the kernel
            // segments them itself.
            UDP if is_v6 && layer == Layer::Ethernet => return None,
            UDP if carried.len() > UDP_LEN && usize::from(word(carried, 4)) == carried.len() => (UDP_LEN, false),
            _ => return None,
        };
        let transport = ip + header;
        let is_tcp = protocol == TCP;
        (carried.len() > length && (!is_tcp || length >= TCP_LEN)).then_some(Self {
            is_v6,
            is_tcp,
            ip,
            transport,
            payload: transport + length,
            is_last,
        })
    }

    /// The header bytes that must be equal in all frames of a packet: all but lengths, checksums, identifications,
    /// sequence numbers, and the flags of the last frame.
    fn invariant_ranges(&self) -> [Range<usize>; 7] {
        let Self { ip, transport: at, payload, .. } = *self;
        let [a, b, c] =
            if self.is_v6 { [0..ip + 4, ip + 6..at, at..at] } else { [0..ip + 2, ip + 6..ip + 10, ip + 12..at] };
        let [d, e, f] =
            if self.is_tcp { [at + 8..at + 13, at + 14..at + 16, at + 18..payload] } else { [at..at, at..at, at..at] };
        [a, b, c, at..at + 4, d, e, f]
    }

    /// The TCP flags that must be equal in all frames of a packet.
    fn common_flags(&self, frame: &[u8]) -> u8 {
        if self.is_tcp { frame[self.transport + 13] & !ENDS } else { 0 }
    }

    pub fn sequence(&self, frame: &[u8]) -> u32 {
        let at = self.transport + 4;
        if self.is_tcp { u32::from(word(frame, at)) << 16 | u32::from(word(frame, at + 2)) } else { 0 }
    }

    pub fn identification(&self, frame: &[u8]) -> u16 {
        if self.is_v6 { 0 } else { word(frame, self.ip + 4) }
    }

    pub fn checksum(&self) -> usize {
        self.transport + if self.is_tcp { 16 } else { 6 }
    }

    /// The sum over the transport's pseudo-header.
    pub fn pseudo(&self, frame: &[u8]) -> Sum {
        let addresses = if self.is_v6 { self.ip + 8..self.ip + 40 } else { self.ip + 12..self.ip + 20 };
        let protocol = if self.is_tcp { TCP } else { UDP };
        // The IP length field limits the frame, so this fits.
        let length = (frame.len() - self.transport) as u16;
        Sum::default().bytes(&frame[addresses]).word(protocol.into()).word(length)
    }

    /// Whether the checksums are present and correct. Coalescing recomputes them, so it would hide a damaged frame.
    pub fn has_valid_checksums(&self, frame: &[u8]) -> bool {
        let header = &frame[self.ip..self.transport];
        let is_header_right = self.is_v6 || word(header, 10) != 0xffff && Sum::default().bytes(header).finish() == 0;
        is_header_right
            && word(frame, self.checksum()) != 0
            && self.pseudo(frame).bytes(&frame[self.transport..]).finish() == 0
    }
}

/// A packet to which frames can be appended.
#[derive(Debug, Clone, Copy)]
struct OpenPacket {
    /// Offset of its first frame.
    at: usize,
    segment: Segment,
    /// Payload length of each frame but the last one.
    size: usize,
    /// Length from the IP header on.
    packet: usize,
    frames: usize,
    /// Expected sequence number and identification of the next frame.
    sequence: u32,
    identification: u16,
    /// The TCP flags that only the last frame may have.
    ends: u8,
}

impl OpenPacket {
    fn new(at: usize, frame: &[u8], segment: Segment) -> Self {
        let size = frame.len() - segment.payload;
        Self {
            at,
            segment,
            size,
            packet: frame.len() - segment.ip,
            frames: 1,
            sequence: if segment.is_tcp { segment.sequence(frame).wrapping_add(size as u32) } else { 0 },
            identification: if segment.is_v6 { 0 } else { segment.identification(frame).wrapping_add(1) },
            ends: 0,
        }
    }

    /// Whether `frame` can be appended. `whole` contains the packet from its first frame on.
    fn is_continued_by(&self, whole: &[u8], frame: &[u8], segment: Segment) -> bool {
        let first = self.segment;
        let length = frame.len() - segment.payload;
        (first.is_v6, first.is_tcp, first.payload) == (segment.is_v6, segment.is_tcp, segment.payload)
            && length <= self.size
            && self.packet + length <= MAX_PACKET
            && self.frames < MAX_JOINED
            && segment.sequence(frame) == self.sequence
            && segment.identification(frame) == self.identification
            && segment.common_flags(frame) == first.common_flags(whole)
            && first.invariant_ranges().into_iter().all(|range| whole[range.clone()] == frame[range])
            && (self.frames > 1 || first.has_valid_checksums(whole))
            && segment.has_valid_checksums(frame)
    }

    /// Updates the state for an appended frame. Returns whether no further frame can follow.
    fn add(&mut self, frame: &[u8], segment: Segment) -> bool {
        let length = frame.len() - segment.payload;
        self.frames += 1;
        self.packet += length;
        if segment.is_tcp {
            self.sequence = self.sequence.wrapping_add(length as u32);
            self.ends = frame[segment.transport + 13] & ENDS;
        }
        if !segment.is_v6 {
            self.identification = self.identification.wrapping_add(1);
        }
        segment.is_last || length < self.size
    }

    /// Writes the final headers and the virtio header.
    fn finish(&self, piece: &mut [u8]) {
        let Segment { is_v6, is_tcp, ip, transport, payload, .. } = self.segment;
        let (header, frame) = piece.split_at_mut(OFFLOAD_LEN);
        // `MAX_PACKET` limits the length, so it fits the field.
        if is_v6 {
            put(frame, ip + 4, (self.packet - IPV6_LEN) as u16);
        } else {
            put(frame, ip + 2, self.packet as u16);
            put(frame, ip + 10, 0);
            let sum = Sum::default().bytes(&frame[ip..transport]).finish();
            put(frame, ip + 10, sum);
        }
        if is_tcp {
            frame[transport + 13] |= self.ends;
        } else {
            put(frame, transport + 4, (frame.len() - transport) as u16);
        }
        // A partial checksum: the field has the sum over the pseudo-header, without the complement.
        let sum = !self.segment.pseudo(frame).finish();
        put(frame, self.segment.checksum(), sum);
        let kind = match (is_tcp, is_v6) {
            (false, _) => GSO_UDP_L4,
            (true, true) => GSO_TCPV6,
            (true, false) => GSO_TCPV4,
        };
        header[..2].copy_from_slice(&[NEEDS_CSUM, kind]);
        let fields = [payload, self.size, transport, self.segment.checksum() - transport];
        for (field, value) in header[2..].as_chunks_mut::<2>().0.iter_mut().zip(fields) {
            field.copy_from_slice(&(value as u16).to_ne_bytes());
        }
    }
}
