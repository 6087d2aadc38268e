//! The classic BPF programs (`SO_ATTACH_FILTER` in socket(7)) by which the kernel selects the frames for an interface's
//! packet socket.
//!
//! A program returns how many bytes of a frame to keep. A jump names how many instructions to skip. The kernel has
//! stripped the VLAN tag before the program runs, so a substrate frame looks like this:
//!
//! ```text
//!  destination (6) │ source (6) │ EtherType (2) │ version, flags (1) │ MLI, naming the metalink (3) │ payload
//! ```

use dmux_wire::{MLI_DISCOVERY, MLI_MAX, PROVISIONED_MLI_MAX, ethernet};
use socket2::SockFilter;

/// `SKF_AD_OFF + SKF_AD_PKTTYPE` of linux/filter.h: the offset at which a filter loads a frame's direction.
const PACKET_TYPE_AT: u32 = 0xffff_f004;
const ETHER_TYPE_AT: u32 = 12;
const SUBSTRATE_HEADER_AT: u32 = 14;

/// Selects all incoming substrate frames.
pub(super) fn substrate_only() -> [SockFilter; 6] {
    [
        // An outgoing frame goes to `reject`.
        load(libc::BPF_W, PACKET_TYPE_AT),
        jump(libc::BPF_JEQ, libc::PACKET_OUTGOING.into(), 3, 0),
        // Another EtherType goes to `reject`.
        load(libc::BPF_H, ETHER_TYPE_AT),
        jump(libc::BPF_JEQ, ethernet::SUBSTRATE.into(), 0, 1),
        accept(),
        reject(),
    ]
}

/// Selects the incoming substrate frames that belong to no provisioned (leased) metalink: those of discovery, and those
/// with the high MLIs of control messages and shared channels.
pub(super) fn control_only() -> [SockFilter; 10] {
    [
        // An outgoing frame goes to `reject`.
        load(libc::BPF_W, PACKET_TYPE_AT),
        jump(libc::BPF_JEQ, libc::PACKET_OUTGOING.into(), 7, 0),
        // Another EtherType goes to `reject`.
        load(libc::BPF_H, ETHER_TYPE_AT),
        jump(libc::BPF_JEQ, ethernet::SUBSTRATE.into(), 0, 5),
        // The MLI of discovery, and one above the provisioned range, go to `accept`.
        load(libc::BPF_W, SUBSTRATE_HEADER_AT),
        statement(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, MLI_MAX),
        jump(libc::BPF_JEQ, MLI_DISCOVERY, 1, 0),
        jump(libc::BPF_JGT, PROVISIONED_MLI_MAX, 0, 1),
        accept(),
        reject(),
    ]
}

/// Loads the field of this size (`BPF_H`: 16 bits, `BPF_W`: 32 bits) at an offset of the frame.
fn load(size: u32, offset: u32) -> SockFilter {
    statement(libc::BPF_LD | size | libc::BPF_ABS, offset)
}

/// Compares the loaded field with a value.
fn jump(comparison: u32, value: u32, skip_if_true: u8, skip_if_false: u8) -> SockFilter {
    let code = libc::BPF_JMP | comparison | libc::BPF_K;
    SockFilter::new(code as u16, skip_if_true, skip_if_false, value)
}

fn accept() -> SockFilter {
    statement(libc::BPF_RET | libc::BPF_K, u32::MAX)
}

fn reject() -> SockFilter {
    statement(libc::BPF_RET | libc::BPF_K, 0)
}

fn statement(code: u32, operand: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, operand)
}
