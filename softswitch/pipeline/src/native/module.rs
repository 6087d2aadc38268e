//! The settings of cranelift, and the compilation of one function.

use cranelift_codegen::{CodegenError, Context, verify_function};
use cranelift_jit::{JITBuilder, JITModule};
use cranelift_module::{FuncId, Module, ModuleError, default_libcall_names};

pub(super) fn new_module() -> Result<JITModule, ModuleError> {
    // cranelift would verify its own result after each pass, which takes two fifths of its time.
    let flags = [("opt_level", "speed"), ("enable_verifier", "false")];
    Ok(JITModule::new(JITBuilder::with_flags(&flags, default_libcall_names())?))
}

/// Verifies and compiles a function. With the verifier, a bug in the translation costs speed, not packets.
pub(super) fn define_function(module: &mut JITModule, id: FuncId, mut context: Context) -> Result<(), ModuleError> {
    verify_function(&context.func, module.isa()).map_err(CodegenError::Verifier)?;
    module.define_function(id, &mut context)
}
