//! Functions that machine code calls. All have the same parameters.

use super::super::exec::interpreter::Machine;
use super::super::tables::{LookupResult, NO_ACTION};
use std::sync::atomic::AtomicU64;

/// `function(machine, index of an instruction or object, argument)`. The machine is the one that `MachineCode::run`
/// got, which does not use it during the call.
pub(super) type Call<R> = extern "C" fn(&mut Machine<'_, '_>, u64, u64) -> R;

/// The result of a lookup.
#[repr(C)]
pub(super) struct Hit {
    args: *const AtomicU64,
    /// Twice the index of the table's action, plus 1 for a hit.
    action: u64,
}

/// Runs the instruction at `pc` and returns the next one, or `STOP`.
pub(super) extern "C" fn step(m: &mut Machine<'_, '_>, pc: u64, _: u64) -> u64 {
    m.interpret::<true>(pc as u32).into()
}

/// Looks up a table that has no step in the flow cache.
pub(super) extern "C" fn find(m: &mut Machine<'_, '_>, t: u64, _: u64) -> Hit {
    let LookupResult { hit, action, args, .. } = m.find_via(t as usize);
    // Machine code reads all parameter words of the action, so they must exist.
    let needs = m.p.table_rt[t as usize].actions.get(action as usize).map_or(0, |a| usize::from(a.param_words));
    let action = if args.len() < needs { NO_ACTION } else { action };
    Hit { args: args.as_ptr(), action: action << 1 | u64::from(hit) }
}

/// Records the lookup in table `t` that has missed in the flow cache. Returns the address of its step.
pub(super) extern "C" fn record_lookup(m: &mut Machine<'_, '_>, t: u64, cursor: u64) -> u64 {
    address(m.record_lookup(t as usize, cursor as usize), cursor)
}

/// As [`record_lookup`], for a hash.
pub(super) extern "C" fn record_hash(m: &mut Machine<'_, '_>, calc: u64, cursor: u64) -> u64 {
    address(m.record_hash(calc as u16, cursor as usize), cursor)
}

/// The address of a step. There always is one, because no calls are generated for other tables and hashes.
#[inline]
fn address(step: Option<&mut [u64]>, cursor: u64) -> u64 {
    step.map_or(cursor, |step| step.as_mut_ptr().expose_provenance() as u64)
}

/// Updates the state of the entry of table `t` with this cell.
pub(super) extern "C" fn count_hit(m: &mut Machine<'_, '_>, t: u64, cell: u64) -> u64 {
    m.count_hit(t as usize, cell as u32);
    0
}

/// Counts the packet in a cell of an indexed counter.
pub(super) extern "C" fn count(m: &mut Machine<'_, '_>, counter: u64, index: u64) -> u64 {
    m.count(counter as u16, index);
    0
}

/// Locks the shared registers, of which `reg` is one.
pub(super) extern "C" fn lock_registers(m: &mut Machine<'_, '_>, reg: u64, _: u64) -> u64 {
    m.lock_shared_registers(reg as u16);
    0
}
