//! The Rust functions that a program's machine code calls for work that it does not do itself. The generator puts their
//! addresses into the code. Each passes the call on to the [`Machine`], the interpreter's state of the current packet.
//!
//! All have the parameters of [`Call`], so that the generator needs only one way to call them. A function that has no
//! use for the last parameter ignores it, and one without a result returns 0.
//!
//! The `record_…` functions serve the flow cache, which keeps the key and the result of each table lookup and hash of a
//! flow's last packet. One such saved result is a *step*. Machine code compares the step at its *cursor* with the
//! current packet, and calls here only if the step does not fit.

use std::sync::atomic::AtomicU64;

use crate::exec::interpreter::Machine;
use crate::tables::{LookupResult, NO_ACTION};

/// `function(machine, index of an instruction or object, argument)`. The machine is the one that `MachineCode::run`
/// got, which does not use it during the call.
pub(super) type Call<R> = extern "C" fn(&mut Machine<'_, '_>, u64, u64) -> R;

/// The result of a table lookup, which is returned in two registers.
#[repr(C)]
pub(super) struct FoundAction {
    /// The arguments of the action.
    args: *const AtomicU64,
    /// Twice the index of the table's action, plus 1 for a hit.
    outcome: u64,
}

/// Runs the instruction at `pc`. Returns the position of the next one, or `STOP`.
pub(super) extern "C" fn interpret_one(machine: &mut Machine<'_, '_>, pc: u64, _: u64) -> u64 {
    machine.interpret::<true>(pc as u32).into()
}

/// Looks up a table whose results are never kept in the flow cache, such as one with an action profile.
pub(super) extern "C" fn find(machine: &mut Machine<'_, '_>, table: u64, _: u64) -> FoundAction {
    let LookupResult { hit, action, args, .. } = machine.find_indirect(table as usize);

    // Machine code reads all parameter words of the action, so they must exist.
    let actions = &machine.program.table_runtimes[table as usize].actions;
    let needed_words = actions.get(action as usize).map_or(0, |action| usize::from(action.param_words));
    let action = if args.len() < needed_words { NO_ACTION } else { action };

    FoundAction { args: args.as_ptr(), outcome: action << 1 | u64::from(hit) }
}

/// Looks up a table after a miss in the flow cache, and records the result as a [step](crate::steps) of the flow.
/// `cursor` is the address of the outdated step. Returns the address of the new one.
pub(super) extern "C" fn record_lookup(machine: &mut Machine<'_, '_>, table: u64, cursor: u64) -> u64 {
    step_address(machine.record_lookup(table as usize, cursor as usize), cursor)
}

/// As [`record_lookup`], for the hash of a calculation.
pub(super) extern "C" fn record_hash(machine: &mut Machine<'_, '_>, calculation: u64, cursor: u64) -> u64 {
    step_address(machine.record_hash(calculation as u16, cursor as usize), cursor)
}

/// The address of a recorded step. `step` is never `None`, because calls are generated only for tables and hashes that
/// have steps.
#[inline]
fn step_address(step: Option<&mut [u64]>, cursor: u64) -> u64 {
    step.map_or(cursor, |step| step.as_mut_ptr().expose_provenance() as u64)
}

/// Updates the direct counter, direct meter and idle timer of a table entry. `cell` is the entry's index in the table's
/// arrays of these.
pub(super) extern "C" fn count_hit(machine: &mut Machine<'_, '_>, table: u64, cell: u64) -> u64 {
    machine.count_hit(table as usize, cell as u32);
    0
}

/// Counts the packet in a cell of an indexed counter.
pub(super) extern "C" fn count(machine: &mut Machine<'_, '_>, counter: u64, index: u64) -> u64 {
    machine.count(counter as u16, index);
    0
}

/// Takes the one lock of all registers that packets both read and write. `register` is one of them.
pub(super) extern "C" fn lock_registers(machine: &mut Machine<'_, '_>, register: u64, _: u64) -> u64 {
    machine.lock_shared_registers(register as u16);
    0
}
