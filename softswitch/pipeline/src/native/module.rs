//! The settings of cranelift, which all generated functions share, and the compilation of one function.

use cranelift_codegen::ir::{BlockArg, MemFlagsData};
use cranelift_codegen::{CodegenError, Context, verify_function};
use cranelift_jit::{JITBuilder, JITModule};
use cranelift_module::{FuncId, Module, ModuleError, default_libcall_names};

/// The arguments of a jump to a block without parameters.
pub(super) const NO_ARGS: &[BlockArg] = &[];

/// Flags of accesses to the switch's own structures: valid and aligned.
pub(super) fn aligned_access() -> MemFlagsData {
    MemFlagsData::trusted()
}

/// Flags of accesses that are valid, but may not be aligned, such as those to the bytes of a frame.
pub(super) fn unaligned_access() -> MemFlagsData {
    MemFlagsData::new().with_notrap()
}

/// Flags of reads of the received frame on hot paths. cranelift merges these, omits unused ones, and moves the others
/// to their first use, which is after the check of the frame's length, because there are no loops.
pub(super) fn movable_frame_read() -> MemFlagsData {
    unaligned_access().with_readonly().with_can_move()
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
