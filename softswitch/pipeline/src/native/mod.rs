//! Just-in-time compilation of a program's instructions to machine code, with the code generator cranelift.
//! [`machine_code`] is called once for a program: by `compile` at load, or by `tiering` after the first packets.
//! `hot_paths` calls [`hot_code`] whenever the workers have found another frequent way through the program.
//!
//! Interpreting an instruction costs more than most instructions do, and the lists that the interpreter walks (fields
//! of a header, parts of a key, terms of a checksum) are constant after load. So the code is translated instruction by
//! instruction: slots (the 64-bit words that hold a packet's fields) stay in memory, constants become immediates, a
//! value just written is not read again, and loops over headers and keys are unrolled.
//!
//! Three functions are generated:
//! - the *general code* runs any packet from the parser to the end of egress;
//! - the *deparser* writes the headers of such a packet;
//! - the code of the *hot paths* does both, but only for the sequences of instructions that many packets take.
//!
//! ```text
//!   Program::code ──flow──┬─▶ generator ─┬─ arith     numbers, moves, branches
//!   hot paths ──────hot───┘      │       ├─ header    extraction, validity
//!                                │       ├─ table     lookups, selects  ─┬─ cached: steps of the flow cache
//!     values: slots as values ───┤       ├─ externs   hashes, registers ─┘
//!     zeros: fields that are 0 ──┘       ├─ checksum
//!                                        ├─ stage     to ingress, to egress, to the deparser
//!   emitted headers ───▶ deparser        └─ calls     everything else: the interpreter runs that one instruction
//! ```
//!
//! The interpreter in `exec` defines the meaning of all instructions, and runs those without a translation. On a target
//! that cranelift does not support, or where memory cannot be made executable, the interpreter runs everything.
//!
//! # Reading the submodules
//!
//! Their functions run at compile time, and build a function in cranelift's intermediate form:
//!
//! | cranelift | meaning |
//! | --- | --- |
//! | `builder.ins().iadd(a, b)` | appends an instruction to the current block, and returns its result |
//! | `Value` | a number that exists at run time; it is assigned once, and usable only in code that it precedes |
//! | `Block` | a jump target with the straight code after it; `switch_to_block` makes it the current one |
//! | `brif(c, a, …, b, …)` | ends a block: jumps to `a` if `c` is not 0, else to `b` |
//! | `JITModule` | compiles functions, and owns their memory; `finalize_definitions` makes them executable |

#![allow(clippy::result_large_err, reason = "an error of cranelift's, met once when a program is loaded")]

mod arith;
mod cached;
mod calls;
mod checksum;
mod deparser;
mod externs;
mod fields;
mod flow;
mod generator;
mod header;
mod hot;
mod module;
mod stage;
mod table;
mod values;
mod zeros;

use cranelift_module::ModuleError;
use parking_lot::Mutex;

use self::generator::{Returns, define_packet_function};
use self::module::new_module;
use self::zeros::Zeros;
use crate::LOG_TARGET;
use crate::hot_paths::Path;
use crate::machine_code::{CodeMemory, Emit, HotCode, MachineCode, Run, RunHot};
use crate::program::Program;

/// Maximum instructions of a program that is translated, because translation takes time in proportion. Larger ones are
/// interpreted.
const MAX_CODE: usize = 100_000;

/// Translates a verified program. `None` if that fails; the reason is logged.
pub(crate) fn machine_code(program: &Program) -> Option<MachineCode> {
    let instructions = program.code.len();
    if instructions > MAX_CODE {
        tracing::info!(target: LOG_TARGET, instructions, "a program this large is interpreted, which is slower");
        return None;
    }

    let result = translate_program(program);
    if let Err(error) = &result {
        tracing::warn!(target: LOG_TARGET, %error, "the program cannot be compiled to machine code and is interpreted, which is slower");
    }
    result.ok()
}

/// Translates hot paths of a program that has machine code. `None` if that fails; the reason is logged.
pub(crate) fn hot_code(program: &Program, paths: &[Path]) -> Option<HotCode> {
    let result = translate_hot_paths(program, paths);
    debug_assert!(result.is_ok(), "{result:?}");
    if let Err(error) = &result {
        tracing::warn!(target: LOG_TARGET, %error, "hot paths cannot be compiled, so packets are slower");
    }
    result.ok()
}

fn translate_program(program: &Program) -> Result<MachineCode, ModuleError> {
    let mut module = new_module()?;
    let zeros = Zeros::of(program);
    let run = define_packet_function(program, &zeros, &mut module, Returns::Nothing, |generator, start_at| {
        generator.translate_general_code(start_at)
    })?;
    let emit = deparser::define_deparser(program, &mut module)?;
    module.finalize_definitions()?;

    // SAFETY: the function was compiled with these parameters, for this system's calling convention.
    let run = unsafe { std::mem::transmute::<*const u8, Run>(module.get_finalized_function(run)) };
    // SAFETY: the function was compiled with these parameters and this result, for this system's calling convention.
    let emit = unsafe { std::mem::transmute::<*const u8, Emit>(module.get_finalized_function(emit)) };

    // The generated deparser writes headers of a fixed length only.
    let emits_varbit = program.emitted_headers.iter().any(|header| program.headers[*header].varbit.is_some());
    Ok(MachineCode {
        run,
        emit: if emits_varbit { None } else { Some(emit) },
        header_bytes: program.max_header_bytes(),
        entries: program.entry_points(),
        lazy_slot_count: zeros.lazy_slot_count,
        _memory: CodeMemory(Mutex::new(Some(module))),
    })
}

fn translate_hot_paths(program: &Program, paths: &[Path]) -> Result<HotCode, ModuleError> {
    let mut module = new_module()?;
    let zeros = Zeros::for_hot_paths(program);
    let run = define_packet_function(program, &zeros, &mut module, Returns::Word, |generator, out| {
        generator.translate_hot_paths(paths, out)
    })?;
    module.finalize_definitions()?;

    // SAFETY: the function was compiled with these parameters and this result, for this system's calling convention.
    let run = unsafe { std::mem::transmute::<*const u8, RunHot>(module.get_finalized_function(run)) };
    Ok(HotCode {
        run,
        paths: paths.into(),
        header_bytes: program.max_header_bytes(),
        _memory: CodeMemory(Mutex::new(Some(module))),
    })
}
