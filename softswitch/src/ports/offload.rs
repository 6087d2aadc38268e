//! Undoes the kernel's receive offloads, so that frames are as on the wire: inserts the VLAN tag, completes checksums,
//! and splits coalesced packets into segments.

use dmux_wire::offload::{OFFLOAD_LEN, Offload, PartialChecksum, Train};
use dmux_wire::{WireError, ethernet};

use super::{Deliver, RxErrors};

/// Length of the destination and source addresses, which precede the tag.
const MAC_ADDRESSES: usize = 12;

/// A VLAN tag: Ethertype and control information.
pub(super) type Tag = [u8; 4];

/// The tag that the kernel has removed from a frame, by the fields that `tpacket2_hdr` and `tpacket_auxdata` share.
#[inline]
pub(super) fn removed_tag(status: u32, tpid: u16, tci: u16) -> Option<Tag> {
    if status & libc::TP_STATUS_VLAN_VALID == 0 {
        return None;
    }
    let tpid = if status & libc::TP_STATUS_VLAN_TPID_VALID != 0 { tpid } else { ethernet::VLAN };
    Some((u32::from(tpid) << 16 | u32::from(tci)).to_be_bytes())
}

/// Restores the frames of a packet with a virtio header, inserts the VLAN tag that the kernel has removed, and passes
/// them to `deliver`. Returns their number. An invalid packet is dropped and counted in `losses`.
#[inline]
pub(super) fn deliver_wire_frames(
    bytes: &mut [u8],
    tag: Option<Tag>,
    deliver: &mut dyn Deliver,
    losses: &mut RxErrors,
) -> usize {
    deliver.begin_packet();
    wire_frames(bytes, tag, deliver).unwrap_or_else(|error| {
        losses.count_unusable(error);
        0
    })
}

#[inline]
fn wire_frames(bytes: &mut [u8], tag: Option<Tag>, deliver: &mut dyn Deliver) -> Result<usize, WireError> {
    let each = |frame: &[u8], train: Option<&Train<'_>>| {
        let is_taken = train.is_some_and(|train| deliver.deliver_train(train));
        if !is_taken {
            deliver.deliver(frame);
        }
        is_taken
    };
    let (mut offload, frame) = Offload::split(bytes)?;
    let Some(tag) = tag else { return offload.wire_trains(frame, each) };
    if frame.len() < MAC_ADDRESSES {
        return Err(WireError::Truncated { what: "Ethernet header", need: MAC_ADDRESSES, have: frame.len() });
    }
    // The addresses move into the space of the virtio header, which is no longer needed, to make room for the tag.
    let start = OFFLOAD_LEN - tag.len();
    bytes.copy_within(OFFLOAD_LEN..OFFLOAD_LEN + MAC_ADDRESSES, start);
    bytes[start + MAC_ADDRESSES..][..tag.len()].copy_from_slice(&tag);
    if let Some(checksum) = &mut offload.checksum {
        checksum.start += tag.len();
    }
    offload.wire_trains(&mut bytes[start..], each)
}

/// Completes the checksum of an untagged TCP or UDP frame that has no offload metadata.
#[inline]
pub(super) fn complete_partial_checksum(frame: &mut [u8]) {
    if let Some(([.., high, low], packet)) = frame.split_first_chunk_mut::<{ MAC_ADDRESSES + 2 }>()
        && matches!(u16::from_be_bytes([*high, *low]), ethernet::IPV4 | ethernet::IPV6)
        && let Some(checksum) = PartialChecksum::detect(packet)
    {
        // The field has been read, so it is within the packet.
        let _ = checksum.complete(packet);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: Tag = [0x81, 0x00, 0x20, 0x07];

    /// `checksum`: start of the covered bytes, and offset of the checksum field from there.
    fn with_header(checksum: Option<(u16, u16)>, frame: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0u8; OFFLOAD_LEN];
        if let Some((start, offset)) = checksum {
            bytes[0] = 1;
            bytes[6..8].copy_from_slice(&start.to_ne_bytes());
            bytes[8..10].copy_from_slice(&offset.to_ne_bytes());
        }
        bytes.extend_from_slice(frame);
        bytes
    }

    fn handed_on(mut bytes: Vec<u8>, tag: Option<Tag>) -> (Vec<Vec<u8>>, RxErrors) {
        let (mut frames, mut losses) = (Vec::new(), RxErrors::default());
        let count = deliver_wire_frames(&mut bytes, tag, &mut |frame: &[u8]| frames.push(frame.to_vec()), &mut losses);
        assert_eq!(count, frames.len());
        (frames, losses)
    }

    #[test]
    fn a_removed_vlan_tag_is_restored() {
        let frame: Vec<u8> = (0u8..20).collect();
        let (frames, _) = handed_on(with_header(None, &frame), Some(TAG));
        assert_eq!(frames, [[&frame[..12], &TAG, &frame[12..]].concat()]);
    }

    #[test]
    fn a_frame_without_offloads_is_unchanged() {
        for frame in [(0u8..20).collect(), vec![]] {
            assert_eq!(handed_on(with_header(None, &frame), None).0, [frame]);
        }
    }

    #[test]
    fn a_checksum_is_completed_behind_a_tag_too() {
        // The checksum covers byte 14 on, and its field is the first two of these: the complement of 0x0102 + 0x0300.
        let frame = [&[9; 14][..], &[0, 0, 1, 2, 3]].concat();
        let done = [&[9; 14][..], &[0xfb, 0xfd, 1, 2, 3]].concat();
        assert_eq!(handed_on(with_header(Some((14, 0)), &frame), None).0, [&done[..]]);
        let tagged = [&done[..12], &TAG, &done[12..]].concat();
        assert_eq!(handed_on(with_header(Some((14, 0)), &frame), Some(TAG)).0, [tagged]);
    }

    #[test]
    fn only_the_sum_of_the_pseudo_header_is_completed_without_metadata() {
        let frame = |checksum: u16, payload: u16| {
            let ip = [0x45, 0, 0, 30, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
            let udp = [7, 9, 10, checksum, payload].map(u16::to_be_bytes).concat();
            [&[2; 12][..], &[8, 0], &ip, &udp].concat()
        };
        let completed = |mut frame: Vec<u8>| {
            complete_partial_checksum(&mut frame);
            frame
        };
        let pseudo = 0x0a00 + 1 + 0x0a00 + 2 + 17 + 10;
        let right = |payload: u16| !(pseudo + 7 + 9 + 10 + payload);
        assert_eq!(completed(frame(pseudo, 5)), frame(right(5), 5));
        // With this payload, the right checksum is that sum.
        let chance = right(0) - pseudo;
        for unchanged in [frame(right(5), 5), frame(right(5) + 1, 5), frame(0, 5), frame(pseudo, chance)] {
            assert_eq!(completed(unchanged.clone()), unchanged);
        }
        for length in 0..42 {
            assert_eq!(completed(frame(pseudo, 5)[..length].to_vec()), frame(pseudo, 5)[..length]);
        }
    }

    #[test]
    fn a_frame_with_an_invalid_offload_header_is_dropped_and_counted() {
        let none = |(frames, losses): (Vec<Vec<u8>>, RxErrors)| {
            assert!(frames.is_empty());
            assert!(losses.unusable == 1 && losses.why.is_some(), "{losses:?}");
        };
        for checksum in [(100, 6), (34, 100), (u16::MAX, u16::MAX), (35, 0)] {
            none(handed_on(with_header(Some(checksum), &[0; 36]), None));
        }
        none(handed_on(vec![0; 5], None));
        none(handed_on(with_header(None, &[0; 11]), Some(TAG)));
    }
}
