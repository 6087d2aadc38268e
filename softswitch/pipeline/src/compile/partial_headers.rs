//! Selection of the header fields that must be read from the frame and written back.
//!
//! Most bytes of most packets leave unchanged. An extracted header is emitted by copying its bytes and patching the
//! fields that the program may have changed. A field that the program neither reads nor writes is never extracted.

use super::super::effects::Access;
use super::super::layout::{Field, Header, PartialHeader, Patch, Window};
use super::super::ops::Op;
use super::super::program::Program;
use super::super::tree::Slow;

/// Computes the [`PartialHeader`] of every suitable header.
pub(super) fn plan_partial_headers(p: &mut Program) {
    let mut read = vec![false; p.slots];
    let mut written = vec![false; p.slots];
    for op in &p.code {
        if *op == Op::End {
            // The deparser's reads do not count, because this analysis decides them.
            continue;
        }
        // A header that is added or copied into does not correspond to the frame, and is emitted from all its fields.
        let whole = match *op {
            Op::Extract { .. } | Op::AddHeader { .. } | Op::CopyHeader { .. } | Op::SlowExtract { .. } => true,
            Op::Slow { ix } => {
                matches!(p.slow[ix as usize], Slow::Copy { .. } | Slow::Add(_) | Slow::Shift { .. })
            }
            _ => false,
        };
        p.for_each_access(op, &mut |s, access| match access {
            Access::Read => read[usize::from(s)] = true,
            Access::Write | Access::MayWrite => written[usize::from(s)] |= !whole,
        });
    }
    for h in &mut p.headers {
        h.partial = wire(h, &read, &written);
    }
}

fn wire(h: &Header, read: &[bool], written: &[bool]) -> Option<PartialHeader> {
    if h.metadata || h.bytes < 8 || h.varbit.is_some() || h.fields.iter().any(|f| f.signed) {
        return None;
    }
    let is = |set: &[bool], f: &Field| f.slots().any(|s| set[usize::from(s)]);
    let mut out = Vec::new();
    let mut patches: Vec<(u16, Vec<Window>)> = Vec::new();
    for f in &h.fields {
        if !is(read, f) && !is(written, f) {
            continue;
        }
        let w = window(h, f, None)?;
        out.push(w);
        if is(written, f) {
            let shared = patches.last().and_then(|(at, _)| window(h, f, Some(*at)));
            match (shared, patches.last_mut()) {
                (Some(w), Some((_, fields))) => fields.push(w),
                _ => patches.push((w.at, vec![w])),
            }
        }
    }
    let patches = patches.into_iter().map(|(at, fields)| patch(at, &fields)).collect();
    Some(PartialHeader { read: out.into_boxed_slice(), patches })
}

/// The window of a field in the eight bytes at `at`, or at a suitable position.
fn window(h: &Header, f: &Field, at: Option<u16>) -> Option<Window> {
    let at = at.map_or((f.bit_offset / 8).min(h.bytes - 8), u32::from);
    let end = f.bit_offset.checked_sub(at * 8)? + f.width;
    let shift = 64u32.checked_sub(end)? as u8;
    Some(Window { slot: f.slot, at: u16::try_from(at).ok()?, shift, width: f.width as u8 })
}

fn patch(at: u16, fields: &[Window]) -> Patch {
    let mask = |w: &Window| u64::MAX >> (64 - w.width);
    let keep = fields.iter().fold(u64::MAX, |keep, w| keep & !(mask(w) << w.shift));
    Patch { at, keep, fields: fields.iter().map(|w| (w.slot, mask(w), w.shift)).collect() }
}
