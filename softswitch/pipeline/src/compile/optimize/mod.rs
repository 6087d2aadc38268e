//! The optimizer: partial evaluation of the program, then removal of dead code.
//!
//! p4c compiles a stage to "if no error has occurred, and the packet is of this path, then…", so most instructions are
//! branches with a result that follows from earlier ones: which headers were parsed, which action a table has run.
//! [`Specializer`](specialize) follows the code from its start with the known slot values, creates a copy of the code
//! for each different set of known values, and omits the branches that they decide. [`dead_code`] then removes
//! instructions if their results are never read.
//!
//! ```text
//!        ┌─ ipv4 ─┐                     ┌─ ipv4 ─ (valid: yes) ─▶ …
//!  start ┤        ├─ valid? ─▶ …   ⇒   ┤
//!        └─ else ─┘                     └─ else ─ (valid: no) ──▶ …
//! ```

mod dead_code;
mod specialize;
mod survey;

use super::super::liveness::{Liveness, MAX_ANALYSIS};
use super::super::program::Program;

/// Optimises the program without changing its behaviour.
pub(super) fn optimize(p: &mut Program) {
    if p.code.len().saturating_mul(p.slots) > MAX_ANALYSIS {
        return;
    }
    let live = Liveness::of(p);
    specialize::specialize(p, &live);
    if p.code.len().saturating_mul(p.slots) <= MAX_ANALYSIS {
        dead_code::remove_dead(p);
    }
}
