//! Selection of the header fields that must be read from the frame and written back. It runs after the optimizer.
//!
//! Most bytes of most packets leave unchanged. An extracted header is emitted by copying its bytes and patching the
//! fields that the program may have changed. A field that the program neither reads nor writes is never extracted.
//!
//! Both work on eight bytes at a time. A [`Window`] is a field's place within eight bytes of its header, and a
//! [`Patch`] rewrites eight bytes with all written fields that lie within them.
//!
//! ```text
//!   an IPv4 header, if the program reads `dst` and writes `ttl` and `checksum`:
//!     extracted:  ttl, checksum, dst       each by one load of eight bytes, a shift and a mask
//!     emitted:    a copy of all 20 bytes, then one patch of the bytes 8..16, for ttl and checksum
//! ```
//! The result is a header's [`PartialHeader`], which the interpreter and machine code both follow.

use crate::effects::Access;
use crate::layout::{Field, FieldInWord, Header, PartialHeader, Patch, Window};
use crate::ops::Op;
use crate::program::Program;
use crate::tree::Slow;

/// For each slot (a 64-bit word of a field), whether the program uses it.
struct Usage {
    is_read: Vec<bool>,
    is_written: Vec<bool>,
}

/// Computes the [`PartialHeader`] of every suitable header.
pub(super) fn plan_partial_headers(program: &mut Program) {
    let usage = Usage::of(program);
    for header in &mut program.headers {
        header.partial = plan_header(header, &usage);
    }
}

impl Usage {
    fn of(program: &Program) -> Self {
        let mut usage = Self { is_read: vec![false; program.slot_count], is_written: vec![false; program.slot_count] };
        for op in &program.code {
            // The deparser's reads do not count, because this analysis decides them.
            if *op == Op::End {
                continue;
            }
            let counts_as_write = !fills_whole_header(program, op);
            program.for_each_access(op, &mut |slot, access| match access {
                Access::Read => usage.is_read[usize::from(slot)] = true,
                Access::Write | Access::MayWrite => usage.is_written[usize::from(slot)] |= counts_as_write,
            });
        }
        usage
    }

    fn reads(&self, field: &Field) -> bool {
        field.slots().any(|slot| self.is_read[usize::from(slot)])
    }

    fn writes(&self, field: &Field) -> bool {
        field.slots().any(|slot| self.is_written[usize::from(slot)])
    }
}

/// Whether an instruction writes all fields of a header. That needs no patch: an extracted header equals the frame, and
/// one that is added or copied into is emitted from all its fields.
fn fills_whole_header(program: &Program, op: &Op) -> bool {
    match *op {
        Op::Extract { .. } | Op::AddHeader { .. } | Op::CopyHeader { .. } | Op::SlowExtract { .. } => true,
        Op::Slow { ix } => {
            matches!(program.slow[ix as usize], Slow::CopyHeader { .. } | Slow::SetValid(_) | Slow::ShiftStack { .. })
        }
        _ => false,
    }
}

/// `None` if the header has to be extracted and emitted field by field.
fn plan_header(header: &Header, usage: &Usage) -> Option<PartialHeader> {
    let has_plain_fields = header.varbit.is_none() && !header.fields.iter().any(|field| field.signed);
    // A window needs eight bytes at a fixed offset, and does not extend a sign.
    if header.metadata || header.bytes < 8 || !has_plain_fields {
        return None;
    }

    let mut extracted = Vec::new();
    // The written fields, in groups that share their eight bytes.
    let mut written: Vec<Vec<Window>> = Vec::new();
    for field in &header.fields {
        // A written field is extracted, too: it is patched in even on paths that do not write it.
        if !usage.reads(field) && !usage.writes(field) {
            continue;
        }

        // The window begins with the field, unless it would then reach beyond the header.
        let own_window = window_at((field.bit_offset / 8).min(header.bytes - 8), field)?;
        extracted.push(own_window);
        if !usage.writes(field) {
            continue;
        }

        if let Some(group) = written.last_mut()
            && let Some(shared_window) = window_at(group[0].at.into(), field)
        {
            group.push(shared_window);
        } else {
            written.push(vec![own_window]);
        }
    }

    let patches = written.iter().map(|group| patch(group)).collect();
    Some(PartialHeader { read: extracted.into(), patches })
}

/// The place of a field within the eight bytes from `first_byte` on; `None` if they do not contain all of it.
fn window_at(first_byte: u32, field: &Field) -> Option<Window> {
    let end_bit = field.bit_offset.checked_sub(first_byte * 8)? + field.width;
    let shift = 64u32.checked_sub(end_bit)? as u8;
    Some(Window { slot: field.slot, at: u16::try_from(first_byte).ok()?, shift, width: field.width as u8 })
}

/// The patch for one or more fields whose windows are the same eight bytes.
fn patch(windows: &[Window]) -> Patch {
    let mut keep = u64::MAX;
    let mut fields = Vec::new();
    for window in windows {
        let mask = u64::MAX >> (64 - window.width);
        keep &= !(mask << window.shift);
        fields.push(FieldInWord { slot: window.slot, mask, shift: window.shift });
    }
    Patch { at: windows[0].at, keep, fields: fields.into() }
}
