//! The deparser, the last step of a packet's [run](super::run): it emits the valid headers from the packet's slots, and
//! then the unparsed rest of the received frame.
//!
//! The *slots* are the 64-bit words that hold the packet's fields. The headers are written by the program's machine
//! code (`native`) if it has a deparser, and otherwise here. It has none while the program is interpreted, or if a
//! header has a *varbit*, a field of variable length.

use super::slots::Slots;
use super::{Packet, bytes};
use crate::machine_code::MachineCode;
use crate::program::Program;

/// Writes the deparsed frame into `out`, which has room for all headers and the longest payload. Returns its length.
///
/// # Safety
/// `native` is the machine code of `program`, and `slots` are the slots of the run of `packet` through `program`.
pub(super) unsafe fn deparse(
    program: &Program,
    native: Option<&MachineCode>,
    slots: Slots<'_>,
    packet: &Packet<'_>,
    out: &mut [u8],
) -> usize {
    // SAFETY: guaranteed by the caller.
    let emitted = native.and_then(|native| unsafe { native.emit(slots.address(), packet.frame, out) });
    let header_len = emitted.unwrap_or_else(|| emit(program, slots, packet.frame, out));
    append_payload(packet, out, header_len)
}

/// Appends the unparsed bytes to the headers in `out`, which end at `header_len`. Returns the frame's length.
#[inline]
pub(super) fn append_payload(packet: &Packet<'_>, out: &mut [u8], header_len: usize) -> usize {
    let payload = &packet.frame[packet.parsed..];
    let end = header_len + payload.len();
    out[header_len..end].copy_from_slice(payload);
    end.min(packet.truncate)
}

/// Writes all valid headers, where machine code has not. Returns their length in bytes.
fn emit(program: &Program, slots: Slots<'_>, frame: &[u8], out: &mut [u8]) -> usize {
    let mut at = 0;
    for index in &program.emitted_headers {
        let header = &program.headers[*index];
        if slots.get(header.valid) == 0 {
            continue;
        }

        if let Some(varbit) = header.varbit {
            at += bytes::emit_with_varbit(&mut out[at..], header, varbit, slots, frame);
        } else {
            let end = at + header.bytes as usize;
            bytes::emit(&mut out[at..end], header, slots, frame);
            at = end;
        }
    }
    at
}
