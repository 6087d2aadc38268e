//! The filters of the packet socket.

use dmux_wire::{MLI_DISCOVERY, MLI_MAX, PROVISIONED_MLI_MAX, ethernet};
use socket2::SockFilter;

use super::ADDRESSES;

/// `SKF_AD_OFF + SKF_AD_PKTTYPE` of linux/filter.h: the offset at which a filter loads a frame's direction.
const AD_PACKET_TYPE: u32 = 0xffff_f004;

/// A BPF filter for the substrate's EtherType. The kernel has stripped the VLAN tag before it runs.
pub(super) fn substrate_only() -> [SockFilter; 6] {
    [
        statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, AD_PACKET_TYPE),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, libc::PACKET_OUTGOING.into(), 3, 0),
        statement(libc::BPF_LD | libc::BPF_H | libc::BPF_ABS, ADDRESSES as u32),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, ethernet::SUBSTRATE.into(), 0, 1),
        statement(libc::BPF_RET | libc::BPF_K, u32::MAX),
        statement(libc::BPF_RET | libc::BPF_K, 0),
    ]
}

/// A BPF filter for substrate frames whose MLI is that of no provisioned metalink.
pub(super) fn control_only() -> [SockFilter; 10] {
    [
        statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, AD_PACKET_TYPE),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, libc::PACKET_OUTGOING.into(), 7, 0),
        statement(libc::BPF_LD | libc::BPF_H | libc::BPF_ABS, ADDRESSES as u32),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, ethernet::SUBSTRATE.into(), 0, 5),
        statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, ADDRESSES as u32 + 2),
        statement(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, MLI_MAX),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, MLI_DISCOVERY, 1, 0),
        jump(libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K, PROVISIONED_MLI_MAX, 0, 1),
        statement(libc::BPF_RET | libc::BPF_K, u32::MAX),
        statement(libc::BPF_RET | libc::BPF_K, 0),
    ]
}

fn statement(code: u32, k: u32) -> SockFilter {
    jump(code, k, 0, 0)
}

fn jump(code: u32, k: u32, yes: u8, no: u8) -> SockFilter {
    SockFilter::new(code as u16, yes, no, k)
}
