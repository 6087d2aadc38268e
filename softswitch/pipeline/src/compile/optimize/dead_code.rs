//! The optimizer's second step: the removal of instructions that only compute results which are never read.
//!
//! Specialisation leaves many of them, because it removes the branches that have read their results.
//!
//! An instruction is *dead* if it has no effect but its result, and no path from it reads that result. The analysis
//! ignores the reads of dead instructions ([`Liveness::strong`]), so one pass removes whole chains of them.

use super::map_targets;
use crate::liveness::{Liveness, is_dead};
use crate::program::Program;

/// Removes the dead instructions. A jump to a removed instruction then leads to the next one that remains. There always
/// is one, because the last instruction ends the packet or jumps, and so is never dead.
pub(super) fn remove_dead(program: &mut Program) {
    let live = Liveness::strong(program);

    let mut kept = Vec::new();
    let mut new_positions = Vec::with_capacity(program.code.len());
    for (pc, op) in program.code.iter().enumerate() {
        new_positions.push(kept.len() as u32);
        if !is_dead(program, op, &live.after(program, pc)) {
            kept.push(*op);
        }
    }

    if kept.len() < program.code.len() {
        program.code = kept;
        map_targets(program, |old_position| new_positions[old_position as usize]);
    }
}
