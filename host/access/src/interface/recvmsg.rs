//! Reads a frame from the packet socket of an `Interface`, and restores it to what it would be on the wire.
//!
//! The kernel hands a frame over in three parts:
//!
//! - an offload header, which says whether a checksum was left to the hardware, as happens on a veth pair;
//! - the frame, without its VLAN tag;
//! - a control message, `struct tpacket_auxdata`, with that tag.

use std::io;
use std::mem::{self, MaybeUninit};
use std::ptr;

use dmux_wire::ethernet;
use dmux_wire::offload::{OFFLOAD_LEN, Offload};
use socket2::{MaybeUninitSlice, MsgHdrMut, Socket};

/// Length of the destination and source addresses: the VLAN tag follows them.
const ADDRESSES_LEN: usize = 12;
/// Length of a VLAN tag: its protocol identifier (TPID), and its priority and VLAN ID (TCI).
const TAG_LEN: usize = 4;
/// Offset of `struct tpacket_auxdata`, which follows the kernel's `struct cmsghdr`.
const AUX: usize = mem::size_of::<libc::cmsghdr>();
/// Buffer size for that one control message, as no other is enabled.
const CONTROL: usize = AUX + mem::size_of::<libc::tpacket_auxdata>();

/// Reads one frame into `buffer`, truncated if it does not fit. Returns its length.
pub(super) fn receive(socket: &Socket, buffer: &mut [u8]) -> io::Result<usize> {
    let capacity = buffer.len();
    let mut offload_header = [0; OFFLOAD_LEN];
    let mut control = [MaybeUninit::<u8>::zeroed(); CONTROL];
    let mut parts = [uninitialised(&mut offload_header), uninitialised(buffer)].map(MaybeUninitSlice::new);
    let mut message = MsgHdrMut::new().with_buffers(&mut parts).with_control(&mut control);
    let length = socket.recvmsg(&mut message, 0)?.saturating_sub(OFFLOAD_LEN).min(capacity);
    let control_len = message.control_len();

    // SAFETY: zeroed before the kernel wrote any of it.
    let control = control.map(|byte| unsafe { byte.assume_init() });
    let tag = stripped_vlan_tag(control.get(..control_len).unwrap_or(&control));

    // The kernel segments IP packets only, and a metalink's frames have an EtherType of their own. So a missing
    // checksum is the only offload in them. Its offsets refer to the frame without the tag, so it is completed first.
    if let Ok(Offload { checksum: Some(checksum), .. }) = Offload::parse(&offload_header)
        && let Err(error) = checksum.complete(&mut buffer[..length])
    {
        tracing::debug!(%error, "cannot complete a partial checksum");
    }
    Ok(insert_vlan_tag(buffer, length, tag))
}

/// The same bytes as uninitialised memory, for recvmsg.
fn uninitialised(bytes: &mut [u8]) -> &mut [MaybeUninit<u8>] {
    // SAFETY: the layout is the same, and recvmsg writes nothing that is not initialised.
    unsafe { &mut *(ptr::from_mut(bytes) as *mut [MaybeUninit<u8>]) }
}

/// The VLAN tag that the kernel took out of a frame, from its control message.
fn stripped_vlan_tag(control: &[u8]) -> Option<[u8; TAG_LEN]> {
    let aux = control.get(AUX..CONTROL)?;
    let status = u32::from_ne_bytes(field_at(aux, mem::offset_of!(libc::tpacket_auxdata, tp_status))?);
    if status & libc::TP_STATUS_VLAN_VALID == 0 {
        return None;
    }

    let tci = u16::from_ne_bytes(field_at(aux, mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tci))?);
    let tpid = if status & libc::TP_STATUS_VLAN_TPID_VALID == 0 {
        ethernet::VLAN
    } else {
        u16::from_ne_bytes(field_at(aux, mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tpid))?)
    };
    let tag = (u32::from(tpid) << u16::BITS) | u32::from(tci);
    Some(tag.to_be_bytes())
}

/// The `N` bytes at an offset; `None` if `bytes` ends before them.
fn field_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Inserts the tag after the addresses of the frame in `buffer`. Returns the frame's new length. A frame that fills the
/// buffer loses its last bytes.
fn insert_vlan_tag(buffer: &mut [u8], length: usize, tag: Option<[u8; TAG_LEN]>) -> usize {
    let Some(tag) = tag else { return length };
    let tag_end = ADDRESSES_LEN + TAG_LEN;
    let new_length = (length + TAG_LEN).min(buffer.len());
    // The frame or the buffer is too short to have a place for the tag.
    if new_length < tag_end {
        return length;
    }

    buffer.copy_within(ADDRESSES_LEN..new_length - TAG_LEN, tag_end);
    buffer[ADDRESSES_LEN..tag_end].copy_from_slice(&tag);
    new_length
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vlan_tags_are_restored_within_the_buffer() {
        let tag = [0x81, 0, 0xa0, 100];
        let mut buffer = [0; 20];
        buffer[..14].copy_from_slice(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 0x88, 0xb5]);
        assert_eq!(insert_vlan_tag(&mut buffer, 14, None), 14);
        assert_eq!(insert_vlan_tag(&mut buffer, 14, Some(tag)), 18);
        assert_eq!(buffer[10..18], [11, 12, 0x81, 0, 0xa0, 100, 0x88, 0xb5]);
        assert_eq!(insert_vlan_tag(&mut buffer, 18, Some(tag)), 20);
        assert_eq!(insert_vlan_tag(&mut buffer, 5, Some(tag)), 5, "no frame at all");
    }

    #[test]
    fn only_a_valid_tag_is_one() {
        let mut control = [0; CONTROL];
        assert_eq!(stripped_vlan_tag(&control), None);
        let status = libc::TP_STATUS_VLAN_VALID | libc::TP_STATUS_VLAN_TPID_VALID;
        control[AUX..AUX + 4].copy_from_slice(&status.to_ne_bytes());
        let at = AUX + mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tci);
        control[at..at + 2].copy_from_slice(&0xa064_u16.to_ne_bytes());
        control[at + 2..at + 4].copy_from_slice(&0x88a8_u16.to_ne_bytes());
        assert_eq!(stripped_vlan_tag(&control), Some([0x88, 0xa8, 0xa0, 0x64]));
        assert_eq!(stripped_vlan_tag(&control[..8]), None);
    }
}
