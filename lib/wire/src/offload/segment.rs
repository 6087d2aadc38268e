//! Segments a packet like a network card. The segments copy the packet's headers, except for lengths, checksums,
//! identifications, sequence numbers, and the flags of the first or last segment.
//!
//! ```text
//!   headers│ payload 1 │ payload 2 │ payload 3
//!   └────segment 1────┘│           │
//!               headers│ payload 2 │              written over payload 1, which is already processed
//! ```
//!
//! A tunnelled packet is segmented after its innermost transport header. The bytes between the outer headers and the
//! inner IP header (VXLAN, Geneve, …) are copied unchanged.

use super::headers::{IpHeaders, check_length, put, remove_jumbo, word};
use super::{Gso, PartialChecksum, Segmented, Train, nonzero_checksum};
use crate::WireError;
use crate::checksum::Sum;
use crate::ipv4::{TCP, UDP};
use crate::udp::UDP_LEN;

const TCP_LEN: usize = 20;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const CWR: u8 = 0x80;

/// Segments a frame and passes the segments to `each`. Returns their number.
pub(super) fn segment_frame(
    frame: &mut [u8],
    checksum: Option<PartialChecksum>,
    gso: Gso,
    mut each: impl FnMut(&[u8], Option<&Train<'_>>) -> bool,
) -> Result<usize, WireError> {
    let removed = remove_jumbo(frame)?;
    let frame = &mut frame[removed..];
    let transport = checksum.map(|checksum| checksum.start.saturating_sub(removed));
    let headers = Headers::find(frame, transport, gso)?;
    let size = usize::from(gso.size);
    let packet = headers.len - headers.ip.start() + size.min(frame.len() - headers.len);
    if size == 0 || packet > usize::from(u16::MAX) {
        return Err(WireError::BadLength { what: "segment", length: size });
    }
    let (mut at, mut count) = (0, 0);
    loop {
        let end = frame.len().min(at + headers.len + size);
        let is_last = end == frame.len();
        headers.finish(&mut frame[at..end], count == 0, is_last);
        let following = if count == 1 { (frame.len() - end).saturating_sub(1) / size } else { 0 };
        let begins_train = following > 0;
        let train = begins_train.then(|| Train::new(&frame[at..end], &frame[end..][..following * size])).flatten();
        let is_taken = each(&frame[at..end], train.as_ref());
        let mut done = 1;
        if let Some(Train { segment, .. }) = train.filter(|_| is_taken) {
            segment.advance(&mut frame[at..end], following);
            done += following;
        }
        count += done;
        if is_last {
            return Ok(count);
        }
        frame.copy_within(at..at + headers.len, at + done * size);
        at += done * size;
    }
}

/// The headers that all segments start with.
struct Headers {
    ip: IpHeaders,
    gso: Gso,
    /// TCP flags of the whole packet.
    flags: u8,
    /// The sum over the transport's pseudo-header, without the length. `None`: there is no checksum.
    pseudo: Option<Sum>,
    /// Length of all headers before the payload.
    len: usize,
}

impl Headers {
    fn find(frame: &[u8], transport: Option<usize>, gso: Gso) -> Result<Self, WireError> {
        let (protocol, shortest) = match gso.transport {
            Segmented::Tcp => (TCP, TCP_LEN),
            Segmented::Udp => (UDP, UDP_LEN),
        };
        let ip = IpHeaders::find(frame, transport, protocol)?;
        let at = ip.inner.payload;
        check_length(frame, "transport header", at + shortest)?;
        let (length, flags) = match gso.transport {
            Segmented::Tcp => (4 * usize::from(frame[at + 12] >> 4), frame[at + 13]),
            Segmented::Udp => (UDP_LEN, 0),
        };
        if length < shortest {
            return Err(WireError::BadLength { what: "TCP header", length });
        }
        check_length(frame, "TCP header", at + length)?;
        let sum = word(frame, at + checksum_field(gso.transport));
        let pseudo = match transport {
            // The field contains the sum, including the length of the whole packet. It is correct even if a routing
            // header changes the destination address.
            Some(_) => Some(Sum::default().word(sum).bytes(&(!((frame.len() - at) as u32)).to_be_bytes())),
            None if sum == 0 && gso.transport == Segmented::Udp => None,
            None => Some(ip.inner.pseudo(frame)),
        };
        Ok(Self { ip, gso, flags, pseudo, len: at + length })
    }

    /// Sets the fields that differ between segments. The headers are a copy of the previous segment's.
    fn finish(&self, segment: &mut [u8], is_first: bool, is_last: bool) {
        let carried = &mut segment[self.ip.inner.payload..];
        // The length fits, because the caller has checked the segment size.
        let length = carried.len() as u16;
        match self.gso.transport {
            Segmented::Tcp => {
                if !is_first {
                    let sequence = u32::from_be_bytes([carried[4], carried[5], carried[6], carried[7]]);
                    carried[4..8].copy_from_slice(&sequence.wrapping_add(self.gso.size.into()).to_be_bytes());
                }
                let not_last = if is_last { 0 } else { FIN | PSH };
                let not_first = if is_first || !self.gso.cwr_once { 0 } else { CWR };
                carried[13] = self.flags & !(not_last | not_first);
            }
            Segmented::Udp => put(carried, 4, length),
        }
        if let Some(pseudo) = self.pseudo {
            let field = checksum_field(self.gso.transport);
            put(carried, field, 0);
            put(carried, field, nonzero_checksum(pseudo.word(length).bytes(carried)));
        }
        self.ip.finish(segment, is_first);
    }
}

/// Offset of the checksum in a transport header.
fn checksum_field(transport: Segmented) -> usize {
    match transport {
        Segmented::Tcp => 16,
        Segmented::Udp => 6,
    }
}
