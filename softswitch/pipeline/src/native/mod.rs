//! Just-in-time compilation of the program to machine code with cranelift.
//!
//! Interpreting an instruction costs more than most instructions do, and the interpreter's lists (fields of a header,
//! parts of a key, terms of a checksum) are constant after load. So the code is translated instruction by instruction:
//! slots stay in memory, constants become immediates, a value just written is not read again, and loops over headers
//! and keys are unrolled.
//!
//! ```text
//!   Program::code ──flow──▶ blocks ─┬─ arith     numbers, moves, branches
//!     values: slots as values       ├─ header    extraction, validity
//!     zeros: fields that are 0      ├─ table     lookups, selects  ─┬─ cached: steps of the flow cache
//!                                   ├─ externs   hashes, registers ─┘
//!                                   ├─ checksum
//!                                   ├─ stage     to ingress, to egress, to the deparser
//!                                   └─ calls     everything else: the interpreter runs that one instruction
//!   Program::deparse ──deparser──▶ a second function
//!   hot paths ──hot──▶ a third one, by the same translations
//! ```
//!
//! The interpreter in `exec` defines the meaning of all instructions, and runs those without a translation. On a target
//! that cranelift does not support, or where memory cannot be made executable, the interpreter runs everything.

#![allow(clippy::result_large_err, reason = "an error of cranelift's, met once when a program is loaded")]

mod arith;
mod cached;
mod calls;
mod checksum;
mod deparser;
mod externs;
mod fields;
mod flow;
mod header;
mod hot;
mod module;
mod stage;
mod table;
mod values;
mod zeros;

use super::hot_paths::Path;
use super::machine_code::{CodeMemory, Emit, HotCode, MachineCode, RECEIVED, Run, RunHot};
use super::program::Program;
use crate::LOG_TARGET;
use cranelift_module::{FuncId, ModuleError};
use module::new_module;
use parking_lot::Mutex;

/// Maximum instructions of a program that is translated, because translation takes time in proportion. Larger ones are
/// interpreted.
const MAX_CODE: usize = 100_000;

/// Translates a verified program. `None` if that fails; the reason is logged.
pub(crate) fn machine_code(p: &Program) -> Option<MachineCode> {
    if p.code.len() > MAX_CODE {
        tracing::info!(target: LOG_TARGET, instructions = p.code.len(), "a program this large is interpreted, which is slower");
        return None;
    }
    let made = translate(p);
    made.inspect_err(|error| {
        tracing::warn!(target: LOG_TARGET, %error, "the program cannot be compiled to machine code and is interpreted, which is slower");
    })
    .ok()
}

/// Translates hot paths of a program that has machine code. `None` if that fails; the reason is logged.
pub(crate) fn hot_code(p: &Program, paths: &[Path]) -> Option<HotCode> {
    let made = new_module().and_then(|mut module| {
        let zeros = zeros::Zeros::without_analysis(p);
        let run = flow::define(p, &zeros, &mut module, true, |generator, out| generator.hot_paths(paths, out))?;
        module.finalize_definitions()?;
        // SAFETY: the function was compiled with these parameters and this result, for this system's calling convention.
        let run = unsafe { std::mem::transmute::<*const u8, RunHot>(module.get_finalized_function(run)) };
        Ok(HotCode {
            run,
            paths: paths.into(),
            header_bytes: p.max_header_bytes(),
            _memory: CodeMemory(Mutex::new(Some(module))),
        })
    });
    debug_assert!(made.is_ok(), "{made:?}");
    made.inspect_err(
        |error| tracing::warn!(target: LOG_TARGET, %error, "hot paths cannot be compiled, so packets are slower"),
    )
    .ok()
}

fn translate(p: &Program) -> Result<MachineCode, ModuleError> {
    let mut module = new_module()?;
    let zeros = zeros::Zeros::of(p);
    let run = flow::define(p, &zeros, &mut module, false, |generator, from| generator.all(from))?;
    let emit = deparser::emit(p, &mut module)?;
    module.finalize_definitions()?;
    let address = |id: FuncId| module.get_finalized_function(id);
    let (run, emit) = (address(run), address(emit));
    // SAFETY: both functions were compiled with these parameters and results, for this system's calling convention.
    let (run, emit) =
        unsafe { (std::mem::transmute::<*const u8, Run>(run), std::mem::transmute::<*const u8, Emit>(emit)) };
    let varbits = p.deparse.iter().any(|h| p.headers[*h].varbit.is_some());
    let emit = (!varbits).then_some(emit);
    Ok(MachineCode {
        run,
        emit,
        header_bytes: p.max_header_bytes(),
        entries: p.entries(),
        lazy_slots: zeros.lazy_slots,
        _memory: CodeMemory(Mutex::new(Some(module))),
    })
}
