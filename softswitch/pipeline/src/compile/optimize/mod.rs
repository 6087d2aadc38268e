//! The optimizer: partial evaluation of the program, then removal of dead code.
//!
//! p4c compiles a stage to "if no error has occurred, and the packet is of this path, then…", so most instructions are
//! branches with a result that follows from earlier ones: which headers were parsed, which action a table has run.
//! [`specialize`] follows the code from its start with the known values of slots (the words that hold fields), creates
//! a copy of the code for each different set of known values, and omits the branches that they decide. [`dead_code`]
//! then removes instructions if their results are never read.
//!
//! ```text
//!        ┌─ ipv4 ─┐                     ┌─ ipv4 ─ (valid: yes) ─▶ …
//!  start ┤        ├─ valid? ─▶ …   ⇒   ┤
//!        └─ else ─┘                     └─ else ─ (valid: no) ──▶ …
//! ```

mod dead_code;
mod selects;
mod specialize;
mod survey;

use crate::liveness::{Liveness, MAX_ANALYSIS};
use crate::ops::{ActionTargets, Op, Select};
use crate::program::Program;

/// Optimises the program without changing its behaviour. A step is left out if its analysis would be too large.
pub(super) fn optimize(program: &mut Program) {
    if !can_be_analysed(program) {
        return;
    }
    let live = Liveness::of(program);
    specialize::specialize(program, &live);

    // Specialisation has made the code longer.
    if can_be_analysed(program) {
        dead_code::remove_dead(program);
    }
}

fn can_be_analysed(program: &Program) -> bool {
    program.code.len().saturating_mul(program.slot_count) <= MAX_ANALYSIS
}

/// Changes every reference to a position of the code: in instructions, in their operands, and in the entry points.
fn map_targets(program: &mut Program, new_target: impl Fn(u32) -> u32) {
    let mut targets = vec![&mut program.start, &mut program.restart, &mut program.reparse];
    targets.extend(program.code.iter_mut().filter_map(Op::jump_target_mut));
    targets.extend(program.action_targets.iter_mut().flat_map(ActionTargets::targets_mut));
    targets.extend(program.selects.iter_mut().flat_map(Select::targets_mut));
    for target in targets {
        *target = new_target(*target);
    }

    for select in &mut program.selects {
        select.derive_narrow();
    }
}
