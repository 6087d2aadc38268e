//! The deparser: emits the headers and the unparsed rest of the received frame.

use super::slots::Slots;
use super::{Packet, bytes};
use crate::machine_code::MachineCode;
use crate::program::Program;

/// Writes the deparsed frame into `out`, which has room for all headers and the longest payload. Returns its length.
///
/// # Safety
/// `native` is the machine code of `p`, and `s` are the slots of the run of `pkt` through `p`.
pub(super) unsafe fn deparse(
    p: &Program,
    native: Option<&MachineCode>,
    s: Slots<'_>,
    pkt: &Packet<'_>,
    out: &mut [u8],
) -> usize {
    // SAFETY: guaranteed by the caller.
    let emitted = native.and_then(|native| unsafe { native.emit(s.address(), pkt.frame, out) });
    let at = emitted.unwrap_or_else(|| emit(p, s, pkt.frame, out));
    append_payload(pkt, out, at)
}

/// Appends the unparsed bytes to the headers in `out`, which end at `at`. Returns the frame's length.
#[inline]
pub(super) fn append_payload(pkt: &Packet<'_>, out: &mut [u8], at: usize) -> usize {
    let payload = &pkt.frame[pkt.parsed..];
    let end = at + payload.len();
    out[at..end].copy_from_slice(payload);
    end.min(pkt.truncate)
}

/// Writes all emitted headers. Returns their length in bytes.
fn emit(p: &Program, s: Slots<'_>, frame: &[u8], out: &mut [u8]) -> usize {
    let mut at = 0;
    for h in &p.deparse {
        let h = &p.headers[*h];
        if s.get(h.valid) != 0 {
            if let Some(v) = h.varbit {
                at += bytes::emit_around(&mut out[at..], h, v, s, frame);
                continue;
            }
            let end = at + h.bytes as usize;
            bytes::emit(&mut out[at..end], h, s, frame);
            at = end;
        }
    }
    at
}
