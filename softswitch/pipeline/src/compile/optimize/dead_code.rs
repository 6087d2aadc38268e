//! Removal of instructions with results that are never read.

use super::super::super::liveness::{Liveness, is_dead};
use super::super::super::ops::Op;
use super::super::super::program::Program;

pub(super) fn remove_dead(p: &mut Program) {
    let live = Liveness::strong(p);
    let keep: Vec<bool> = (0..p.code.len()).map(|pc| !is_dead(p, &p.code[pc], &live.after(p, pc))).collect();
    if keep.contains(&false) {
        compact(p, &keep);
    }
}

/// Removes instructions. Jumps to a removed one go to the next that remains. (The last one is never removed.)
fn compact(p: &mut Program, keep: &[bool]) {
    let mut place = Vec::with_capacity(keep.len());
    let mut count = 0u32;
    for k in keep {
        place.push(count);
        count += u32::from(*k);
    }
    let mut n = 0;
    p.code.retain(|_| {
        n += 1;
        keep[n - 1]
    });
    let targets = p.code.iter_mut().filter_map(Op::target);
    let ways = p.action_targets.iter_mut().flat_map(|w| w.targets());
    for t in targets.chain(ways).chain([&mut p.start, &mut p.restart, &mut p.reparse]) {
        *t = place[*t as usize];
    }
    for s in &mut p.selects {
        s.targets(&mut |t| *t = place[*t as usize]);
        s.narrow = super::super::narrow(s);
    }
}
