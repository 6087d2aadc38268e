//! Reads a frame from a packet socket.

use std::io;
use std::mem::{self, MaybeUninit};
use std::ptr;

use dmux_wire::ethernet;
use dmux_wire::offload::{OFFLOAD_LEN, Offload};
use socket2::{MaybeUninitSlice, MsgHdrMut, Socket};

use super::ADDRESSES;

/// Offset of `struct tpacket_auxdata`, which follows the kernel's `struct cmsghdr`.
const AUX: usize = mem::size_of::<libc::cmsghdr>();
/// Buffer size for that one control message, as no other is enabled.
const CONTROL: usize = AUX + mem::size_of::<libc::tpacket_auxdata>();

pub(super) fn receive(socket: &Socket, buffer: &mut [u8]) -> io::Result<usize> {
    let size = buffer.len();
    let mut header = [0; OFFLOAD_LEN];
    let mut control = [MaybeUninit::<u8>::zeroed(); CONTROL];
    let mut parts = [uninitialised(&mut header), uninitialised(buffer)].map(MaybeUninitSlice::new);
    let mut message = MsgHdrMut::new().with_buffers(&mut parts).with_control(&mut control);
    let length = socket.recvmsg(&mut message, 0)?.saturating_sub(OFFLOAD_LEN).min(size);
    let told = message.control_len();
    // SAFETY: zeroed before the kernel wrote any of it.
    let control = control.map(|byte| unsafe { byte.assume_init() });
    let tag = stripped_vlan_tag(control.get(..told).unwrap_or(&control));
    // The kernel segments IP packets only, so a missing checksum is the only offload in a substrate frame.
    if let Ok(Offload { checksum: Some(checksum), .. }) = Offload::parse(&header)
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
fn stripped_vlan_tag(control: &[u8]) -> Option<[u8; 4]> {
    let aux = control.get(AUX..CONTROL)?;
    let word = |at: usize| Some(u32::from_ne_bytes(aux.get(at..at + 4)?.try_into().ok()?));
    let half = |at: usize| Some(u16::from_ne_bytes(aux.get(at..at + 2)?.try_into().ok()?));
    let status = word(mem::offset_of!(libc::tpacket_auxdata, tp_status))?;
    if status & libc::TP_STATUS_VLAN_VALID == 0 {
        return None;
    }
    let tci = half(mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tci))?;
    let tpid = half(mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tpid))?;
    let tpid = if status & libc::TP_STATUS_VLAN_TPID_VALID == 0 { ethernet::VLAN } else { tpid };
    let ([a, b], [c, d]) = (tpid.to_be_bytes(), tci.to_be_bytes());
    Some([a, b, c, d])
}

/// Inserts the tag after the addresses. Returns the frame's length.
fn insert_vlan_tag(buffer: &mut [u8], length: usize, tag: Option<[u8; 4]>) -> usize {
    let Some(tag) = tag.filter(|_| length >= ADDRESSES) else { return length };
    let end = (length + tag.len()).min(buffer.len());
    let Some(kept) = end.checked_sub(tag.len()).filter(|kept| *kept >= ADDRESSES) else { return length };
    buffer.copy_within(ADDRESSES..kept, ADDRESSES + tag.len());
    buffer[ADDRESSES..ADDRESSES + tag.len()].copy_from_slice(&tag);
    end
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
