//! The settings of cranelift, the library that turns our generated functions into machine code, and the compilation of
//! one function. The rest of `native` builds the functions.
//!
//! cranelift's *module* is a set of functions with the executable memory that holds them. Each load and store in a
//! function has *flags*, which are promises about its address. All accesses here promise not to fault, because the
//! generated code checks the bounds itself, or the compiler has.

use cranelift_codegen::ir::{BlockArg, MemFlagsData};
use cranelift_codegen::{CodegenError, Context, verify_function};
use cranelift_jit::{JITBuilder, JITModule};
use cranelift_module::{FuncId, Module, ModuleError, default_libcall_names};

/// The arguments of a jump that passes no values to its target. In cranelift, a jump is written like a call.
pub(super) const NO_ARGS: &[BlockArg] = &[];

/// Flags of accesses to the switch's own structures: valid and aligned.
pub(super) fn aligned_access() -> MemFlagsData {
    MemFlagsData::trusted()
}

/// Flags of accesses that are valid, but may not be aligned, such as those to the bytes of a frame.
pub(super) fn unaligned_access() -> MemFlagsData {
    MemFlagsData::new().with_notrap()
}

/// Flags of reads of the received frame in the code for frequent paths. They promise that the frame does not change, so
/// cranelift merges equal reads, omits unused ones, and moves the others to their first use. That use is after the
/// check of the frame's length, and no read is hoisted above the check, because this code has no loops.
pub(super) fn movable_frame_read() -> MemFlagsData {
    unaligned_access().with_readonly(true).with_can_move(true)
}

/// An empty module, which will own the memory of the functions that are defined in it.
pub(super) fn new_module() -> Result<JITModule, ModuleError> {
    // cranelift would verify its own result after each pass, which takes two fifths of its time.
    let flags = [("opt_level", "speed"), ("enable_verifier", "false")];
    Ok(JITModule::new(JITBuilder::with_flags(&flags, default_libcall_names())?))
}

/// Verifies and compiles a function. The verifier runs once, on our input to cranelift: a malformed function then fails
/// here, and the interpreter runs the program.
pub(super) fn define_function(module: &mut JITModule, id: FuncId, mut context: Context) -> Result<(), ModuleError> {
    verify_function(&context.func, module.isa()).map_err(CodegenError::Verifier)?;
    module.define_function(id, &mut context)
}
