//! The [`Generator`], which translates a program's instructions to a function in machine code. It builds one of two
//! functions, and in both cases [`Generator::translate`] is called for each instruction:
//!
//! | function | runs | driven by |
//! | --- | --- | --- |
//! | the *general code* | any packet | `flow`, through the whole program |
//! | the *hot paths* | only packets that take one of the frequent ways through the program | `hot`, along these ways |
//!
//! `translate` offers the instruction to the modules beside this one, which each add a `try_…` method for one group of
//! instructions. If none has a translation, the generated code calls the interpreter for that instruction.
//!
//! One rule holds throughout: a field starts as 0, but that 0 is not written to its slot until other code needs it in
//! memory. `zeros` explains this.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. A *block* is a jump target with the straight code
//! after it, and must end with a jump or a return.

use std::collections::HashMap;

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{AbiParam, InstBuilder, SigRef, Signature, Value, types};
use cranelift_frontend::{FunctionBuilder, FunctionBuilderContext, Variable};
use cranelift_jit::JITModule;
use cranelift_module::{FuncId, Linkage, Module, ModuleError};

use super::calls;
use super::flow::Blocks;
use super::hot::HotTree;
use super::module::define_function;
use super::values::Known;
use super::zeros::Zeros;
use crate::exec::interpreter::STOP;
use crate::layout::Slot;
use crate::ops::Op;
use crate::program::Program;

/// Number of parameters of [`Run`](crate::machine_code::Run) and of [`RunHot`](crate::machine_code::RunHot).
const PARAMETERS: usize = 6;
/// Number of parameters of a [`calls::Call`].
const CALL_PARAMETERS: usize = 3;

/// The function being generated. A `Value` is cranelift's name for something that the function has at run time.
pub(super) struct Generator<'a, 'f> {
    pub program: &'a Program,
    /// Which slots are still 0, and which are still read, at each instruction.
    pub zeros: &'a Zeros,
    pub builder: FunctionBuilder<'f>,
    /// The address of the interpreter's `Machine`, which has the state of the packet.
    pub machine: Value,
    /// The address of the slots: the 64-bit words that hold the packet's fields.
    pub slots: Value,
    /// The address of the received frame.
    pub frame: Value,
    pub frame_len: Value,
    /// The address in the flow cache at which the result of the packet's next lookup or hash is expected. It is a
    /// `Variable`, because unlike a `Value` it is assigned again and again.
    pub cursor: Variable,
    /// Slots that hold constants.
    pub constants: HashMap<Slot, u64>,
    /// What is known about the slots at the current position.
    pub known: Known,
    /// The hot paths; `None` in the general code.
    pub hot_tree: Option<HotTree>,
    /// The blocks of the general code; empty on hot paths.
    pub blocks: Blocks,
    /// The position of the instruction that is being translated.
    pub pc: u32,
    /// The signature of the functions in [`calls`] that return a word.
    call_signature: SigRef,
    /// The signature of [`calls::find`], which returns two words.
    lookup_signature: SigRef,
}

/// The result of a function that runs a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Returns {
    /// No result: the function is the general code, a [`Run`](crate::machine_code::Run).
    Nothing,
    /// The length of the emitted headers: the function is that of the hot paths, a
    /// [`RunHot`](crate::machine_code::RunHot).
    Word,
}

/// Defines a function that runs a packet. `body` generates its code. It gets the function's last parameter, the only
/// one that differs between the general code and hot paths.
pub(super) fn define_packet_function(
    program: &Program,
    zeros: &Zeros,
    module: &mut JITModule,
    returns: Returns,
    body: impl for<'f> FnOnce(Generator<'_, 'f>, Value) -> FunctionBuilder<'f>,
) -> Result<FuncId, ModuleError> {
    let mut context = module.make_context();
    context.func.signature.params = words(PARAMETERS);
    if returns == Returns::Word {
        context.func.signature.returns = words(1);
    }
    let id = module.declare_function("run", Linkage::Local, &context.func.signature)?;

    let mut scratch = FunctionBuilderContext::new();
    let builder = FunctionBuilder::new(&mut context.func, &mut scratch);
    let (generator, last_parameter) = Generator::new(program, zeros, builder, module);
    body(generator, last_parameter).finalize(module.target_config());

    define_function(module, id, context)?;
    Ok(id)
}

/// A list of 64-bit parameters or results.
fn words(count: usize) -> Vec<AbiParam> {
    vec![AbiParam::new(types::I64); count]
}

/// The signature of a function in [`calls`] that returns this many words.
fn call_signature(module: &JITModule, results: usize) -> Signature {
    Signature { params: words(CALL_PARAMETERS), returns: words(results), ..module.make_signature() }
}

impl<'a, 'f> Generator<'a, 'f> {
    /// A generator in the function's first block, and the function's last parameter.
    fn new(
        program: &'a Program,
        zeros: &'a Zeros,
        mut builder: FunctionBuilder<'f>,
        module: &JITModule,
    ) -> (Self, Value) {
        let start = builder.create_block();
        builder.append_block_params_for_function_params(start);
        builder.switch_to_block(start);
        let parameters: [Value; PARAMETERS] = std::array::from_fn(|index| builder.block_params(start)[index]);
        let [machine, slots, frame, frame_len, record, last_parameter] = parameters;

        let cursor = builder.declare_var(types::I64);
        builder.def_var(cursor, record);

        let generator = Self {
            program,
            zeros,
            machine,
            slots,
            frame,
            frame_len,
            cursor,
            constants: program.constants.iter().copied().collect(),
            known: Known::default(),
            hot_tree: None,
            blocks: Blocks::default(),
            pc: 0,
            call_signature: builder.import_signature(call_signature(module, 1)),
            lookup_signature: builder.import_signature(call_signature(module, 2)),
            builder,
        };
        (generator, last_parameter)
    }

    /// Whether this function is the code of hot paths, and not the general code.
    pub(super) fn is_hot(&self) -> bool {
        self.hot_tree.is_some()
    }

    /// Translates the instruction at `self.pc`. Further code can be appended to the current block, unless the
    /// instruction never continues with the next one.
    pub(super) fn translate(&mut self, op: &Op) {
        // A slot that the instruction may or may not write is read from memory afterwards, so its 0 must be there.
        // `Extract` is exempt, because the analysis in `zeros` follows its success and its failure apart.
        if !self.is_hot() && !matches!(op, Op::Extract { .. }) {
            self.clear_optional_results(op);
        }

        let is_translated = self.try_arithmetic(op)
            || self.try_wide_arithmetic(op)
            || self.try_branch(op)
            || self.try_header(op)
            || self.try_table(op)
            || self.try_checksum(op)
            || self.try_extern(op)
            || self.try_stage(op);
        if is_translated {
            return;
        }

        match *op {
            Op::Jmp { t: target } => self.jump(target),
            Op::End => self.end_packet(),
            _ => self.interpret(op),
        }
    }

    /// Translates `End`. The deparser reads the slots from memory, so the zeros that it needs are stored first.
    fn end_packet(&mut self) {
        let mut unstored = self.known.zero.clone();
        unstored.retain_all(self.zeros.live.before(self.pc));
        self.clear_slots(&unstored.to_vec());
        self.stop();
    }

    /// Generates a call of the interpreter for the instruction, and the jumps to wherever the interpreter continues.
    fn interpret(&mut self, op: &Op) {
        let next_pc = self.call_interpreter();
        self.forget_results(op);
        self.stop_if_packet_ended(next_pc);

        let mut targets = Vec::new();
        self.program.successors(self.pc as usize, &mut |target| targets.push(target));
        targets.sort_unstable();
        targets.dedup();
        for target in targets {
            let is_fall_through = target == self.pc + 1 && !op.is_terminator();
            if !is_fall_through {
                let is_next = self.builder.ins().icmp_imm_u(IntCC::Equal, next_pc, i64::from(target));
                self.branch(is_next, target);
            }
        }

        if op.is_terminator() {
            // This is never reached, because the packet has ended or taken a branch above. But the block needs an end.
            self.stop();
        }
    }

    /// Generates a call of the interpreter for the current instruction. Returns the position of the next one.
    pub(super) fn call_interpreter(&mut self) -> Value {
        self.store_operands();
        let unused = self.constant(0);
        self.call(calls::interpret_one, self.pc.into(), unused)
    }

    /// Ends the run of a packet if the interpreter has returned `STOP` as the next position.
    pub(super) fn stop_if_packet_ended(&mut self, next_pc: Value) {
        let has_ended = self.builder.ins().icmp_imm_u(IntCC::Equal, next_pc, i64::from(STOP));
        self.stop_if(has_ended);
    }

    /// Generates a call of a function of [`calls`]. Returns its result.
    pub(super) fn call(&mut self, function: calls::Call<u64>, index: u64, argument: Value) -> Value {
        self.call_address(self.call_signature, function as usize, index, argument)[0]
    }

    /// Generates a call of [`calls::find`]. Returns the two fields of its result.
    pub(super) fn call_find(&mut self, table: u16) -> [Value; 2] {
        let function: calls::Call<calls::FoundAction> = calls::find;
        let unused = self.constant(0);
        let results = self.call_address(self.lookup_signature, function as usize, table.into(), unused);
        [results[0], results[1]]
    }

    fn call_address(&mut self, signature: SigRef, address: usize, index: u64, argument: Value) -> &[Value] {
        let callee = self.constant(address as u64);
        let index = self.constant(index);
        let call = self.builder.ins().call_indirect(signature, callee, &[self.machine, index, argument]);
        self.builder.inst_results(call)
    }
}
