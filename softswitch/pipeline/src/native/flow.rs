//! Translation of the control flow to blocks.

use super::super::exec::interpreter::STOP;
use super::super::layout::Slot;
use super::super::ops::Op;
use super::super::program::Program;
use super::calls;
use super::hot::Tree;
use super::module::define_function;
use super::values::Known;
use super::zeros::Zeros;
use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{AbiParam, Block, BlockArg, InstBuilder, MemFlagsData, SigRef, Signature, Value, types};
use cranelift_frontend::{FunctionBuilder, FunctionBuilderContext, Switch, Variable};
use cranelift_jit::JITModule;
use cranelift_module::{FuncId, Linkage, Module, ModuleError};
use std::collections::{BTreeMap, HashMap};

/// No arguments for a block.
pub(super) const NONE: &[BlockArg] = &[];
/// Flags of accesses to the switch's own structures: valid and aligned.
pub(super) fn own_memory() -> MemFlagsData {
    MemFlagsData::trusted()
}
/// Flags of accesses to bytes of a frame: valid, but not aligned.
pub(super) fn bytes() -> MemFlagsData {
    MemFlagsData::new().with_notrap()
}
/// Flags of reads of the received frame on hot paths. cranelift merges these, omits unused ones, and moves the others
/// to their first use, which is after the check of the frame's length, because there are no loops.
pub(super) fn frame_bytes() -> MemFlagsData {
    bytes().with_readonly().with_can_move()
}

/// The function being generated.
pub(super) struct Gen<'a, 'f> {
    pub p: &'a Program,
    pub zeros: &'a Zeros,
    pub b: FunctionBuilder<'f>,
    pub m: Value,
    pub slots: Value,
    pub frame: Value,
    pub frame_len: Value,
    /// The address of the next step in the flow's record.
    pub cursor: Variable,
    /// Slots that hold constants.
    pub consts: HashMap<Slot, u64>,
    pub known: Known,
    /// The hot paths; `None` for the general code, which the next four fields are for.
    pub tree: Option<Tree>,
    /// Blocks by instruction, for those reached by anything but the previous instruction.
    blocks: Vec<Option<Block>>,
    /// Number of predecessors of each instruction.
    ways: Vec<u32>,
    /// Facts at the start of blocks with a single predecessor.
    inherited: HashMap<u32, Known>,
    /// Blocks that clear slots and then jump to an instruction. They are filled at the end.
    edges: BTreeMap<(u32, Vec<Slot>), Block>,
    /// The signature of the functions in [`calls`] with one result, and with two.
    signatures: [SigRef; 2],
    pub pc: u32,
}

/// Defines a [`Run`](super::super::machine_code::Run), or with a result a [`RunHot`](super::super::machine_code::RunHot).
/// `body` gets its last parameter.
pub(super) fn define(
    p: &Program,
    zeros: &Zeros,
    module: &mut JITModule,
    has_result: bool,
    body: impl for<'f> FnOnce(Gen<'_, 'f>, Value) -> FunctionBuilder<'f>,
) -> Result<FuncId, ModuleError> {
    let mut context = module.make_context();
    context.func.signature.params = vec![AbiParam::new(types::I64); 6];
    context.func.signature.returns = vec![AbiParam::new(types::I64); has_result.into()];
    let id = module.declare_function("run", Linkage::Local, &context.func.signature)?;
    let signatures = [1, 2].map(|results| Signature {
        params: vec![AbiParam::new(types::I64); 3],
        returns: vec![AbiParam::new(types::I64); results],
        ..module.make_signature()
    });
    let mut scratch = FunctionBuilderContext::new();
    let b = FunctionBuilder::new(&mut context.func, &mut scratch);
    let (generator, last) = Gen::new(p, zeros, b, signatures);
    body(generator, last).finalize(module.target_config());
    define_function(module, id, context)?;
    Ok(id)
}

impl<'a, 'f> Gen<'a, 'f> {
    /// A generator in the function's first block, and the function's last parameter.
    fn new(p: &'a Program, zeros: &'a Zeros, mut b: FunctionBuilder<'f>, calls: [Signature; 2]) -> (Self, Value) {
        let start = b.create_block();
        b.append_block_params_for_function_params(start);
        b.switch_to_block(start);
        let [m, slots, frame, frame_len, record, from] = std::array::from_fn(|n| b.block_params(start)[n]);
        let cursor = b.declare_var(types::I64);
        b.def_var(cursor, record);
        let generator = Self {
            p,
            zeros,
            m,
            slots,
            frame,
            frame_len,
            cursor,
            consts: p.consts.iter().copied().collect(),
            known: Known::default(),
            tree: None,
            blocks: Vec::new(),
            ways: Vec::new(),
            inherited: HashMap::new(),
            edges: BTreeMap::new(),
            signatures: calls.map(|s| b.import_signature(s)),
            pc: 0,
            b,
        };
        (generator, from)
    }

    /// Translates the whole code. Packets start at the instruction `from`.
    pub(super) fn all(mut self, from: Value) -> FunctionBuilder<'f> {
        let p = self.p;
        self.create_blocks();
        self.dispatch(from);
        let mut open = false;
        for pc in 0..p.code.len() as u32 {
            if let Some(block) = self.blocks[pc as usize] {
                if open {
                    self.jump(pc);
                }
                self.b.switch_to_block(block);
                self.known = self.inherited.remove(&pc).unwrap_or_default();
                open = true;
            } else if open {
                self.clear(&self.zeros.to_store(&self.known.zero, pc));
            }
            // Unreachable code is omitted.
            if open {
                self.pc = pc;
                self.known.zero.clone_from(self.zeros.before(pc));
                open = self.op(p.code[pc as usize]);
            }
        }
        for ((t, slots), block) in std::mem::take(&mut self.edges) {
            self.b.switch_to_block(block);
            self.clear(&slots);
            let to = self.block(t);
            self.b.ins().jump(to, NONE);
        }
        self.b.seal_all_blocks();
        self.b
    }

    /// Counts the predecessors of each instruction, and creates the blocks.
    fn create_blocks(&mut self) {
        let p = self.p;
        let mut leader = vec![false; p.code.len()];
        self.ways = vec![0; p.code.len()];
        for pc in 0..p.code.len() {
            p.successors(pc, &mut |t| {
                self.ways[t as usize] += 1;
                // An instruction reached only from the previous one needs no block.
                leader[t as usize] |= t as usize != pc + 1 || p.code[pc].ends();
            });
            let mut op = p.code[pc];
            if let Some(t) = op.target() {
                leader[*t as usize] = true;
            }
            if let Op::Apply { ways, .. } | Op::ApplyVia { ways, .. } = op {
                // An action with the same code for hit and miss has one jump to it.
                let same = p.action_targets[ways as usize].actions.iter().filter(|(hit, miss)| hit == miss);
                same.for_each(|(t, _)| self.ways[*t as usize] -= 1);
            }
        }
        for pc in p.entries() {
            leader[pc as usize] = true;
            // Packets start here with any values. Counting two predecessors prevents the use of values from a single
            // one.
            self.ways[pc as usize] += 2;
        }
        self.blocks = leader.into_iter().map(|is| is.then(|| self.b.create_block())).collect();
    }

    /// Generates the jump to the instruction `from`, or to the start of a received packet.
    fn dispatch(&mut self, from: Value) {
        let resumed = self.cold();
        let is_resumed = self.b.ins().icmp_imm_u(IntCC::NotEqual, from, i64::from(super::RECEIVED));
        self.leave_if(is_resumed, resumed);
        self.known.zero = self.zeros.at_start(self.p);
        self.jump(self.p.start);
        // The slots of a resumed packet are all in memory.
        self.b.switch_to_block(resumed);
        let mut switch = Switch::new();
        for pc in self.p.entries() {
            switch.set_entry(pc.into(), self.block(pc));
        }
        let other = self.cold();
        switch.emit(&mut self.b, from, other);
        self.b.switch_to_block(other);
        self.stop();
    }

    /// Translates one instruction. False if it never continues with the next one.
    pub(super) fn op(&mut self, op: Op) -> bool {
        if self.tree.is_none() && !matches!(op, Op::Extract { .. }) {
            self.clear_optional_results(&op);
        }
        let groups: [fn(&mut Self, &Op) -> Option<bool>; 6] =
            [Self::arithmetic, Self::header, Self::table, Self::checksum, Self::externs, Self::stage];
        if let Some(goes_on) = groups.into_iter().find_map(|group| group(self, &op)) {
            return goes_on;
        }
        match op {
            Op::Jmp { t } => {
                self.jump(t);
                false
            }
            Op::End => {
                // The deparser reads the slots from memory.
                let mut read = self.known.zero.clone();
                read.retain_all(self.zeros.live.before(self.pc));
                self.clear(&read.iter().collect::<Vec<_>>());
                self.stop();
                false
            }
            _ => self.interpret(&op),
        }
    }

    /// Generates a call of the interpreter for the instruction.
    fn interpret(&mut self, op: &Op) -> bool {
        let next = self.call_step();
        self.forget(op);
        let mut ways = Vec::new();
        self.p.successors(self.pc as usize, &mut |t| ways.push(t));
        ways.sort_unstable();
        ways.dedup();
        let falls = !op.ends();
        let others = ways.iter().filter(|t| !falls || **t != self.pc + 1).copied().collect::<Vec<_>>();
        self.unless_stopped(next);
        for t in &others {
            let is = self.b.ins().icmp_imm_u(IntCC::Equal, next, i64::from(*t));
            self.branch(is, *t);
        }
        if !falls {
            // Unreachable: the instruction has jumped to one of the targets above.
            self.stop();
        }
        falls
    }

    /// Calls the interpreter for this instruction. Returns the next one.
    pub(super) fn call_step(&mut self) -> Value {
        self.store_operands();
        let unused = self.number(0);
        self.call(calls::step, self.pc.into(), unused)
    }

    /// Calls a function of [`calls`].
    pub(super) fn call(&mut self, function: calls::Call<u64>, index: u64, argument: Value) -> Value {
        self.call_address(self.signatures[0], function as usize, index, argument)[0]
    }

    /// Calls a function of [`calls`] that looks up a table. Returns the fields of its result.
    pub(super) fn call_lookup(&mut self, function: calls::Call<calls::Hit>, t: u16) -> [Value; 2] {
        let unused = self.number(0);
        let results = self.call_address(self.signatures[1], function as usize, t.into(), unused);
        [results[0], results[1]]
    }

    fn call_address(&mut self, signature: SigRef, address: usize, index: u64, argument: Value) -> &[Value] {
        let (callee, index) = (self.number(address as u64), self.number(index));
        let call = self.b.ins().call_indirect(signature, callee, &[self.m, index, argument]);
        self.b.inst_results(call)
    }

    /// Ends the run of a packet if the interpreter has returned `STOP`.
    pub(super) fn unless_stopped(&mut self, next: Value) {
        let stopped = self.b.ins().icmp_imm_u(IntCC::Equal, next, i64::from(STOP));
        self.stop_if(stopped);
    }

    /// Ends the run of a packet if the condition is not 0.
    pub(super) fn stop_if(&mut self, condition: Value) {
        let (end, on) = (self.cold(), self.b.create_block());
        self.b.ins().brif(condition, end, NONE, on, NONE);
        self.b.switch_to_block(end);
        self.stop();
        self.b.switch_to_block(on);
    }

    /// Ends the run of a packet.
    pub(super) fn stop(&mut self) {
        if self.tree.is_some() {
            self.miss_train();
            return self.finish(0);
        }
        self.b.ins().return_(&[]);
    }

    /// Jumps to an instruction, which must have a block.
    pub(super) fn jump(&mut self, t: u32) {
        let block = self.hot_target(t).unwrap_or_else(|| {
            self.clear(&self.zeros.to_store(&self.known.zero, t));
            self.pass_on(t);
            self.block(t)
        });
        self.b.ins().jump(block, NONE);
    }

    /// Jumps to an instruction if the condition is not 0, else continues in a following block.
    pub(super) fn branch(&mut self, condition: Value, t: u32) {
        let block = self.target(t);
        self.leave_if(condition, block);
    }

    /// Jumps to a block if the condition is not 0, else continues in a following block.
    pub(super) fn leave_if(&mut self, condition: Value, block: Block) {
        let on = self.b.create_block();
        self.b.ins().brif(condition, block, NONE, on, NONE);
        self.b.switch_to_block(on);
    }

    /// The block through which this position jumps to an instruction.
    pub(super) fn target(&mut self, t: u32) -> Block {
        if let Some(block) = self.hot_target(t) {
            return block;
        }
        self.pass_on(t);
        let slots = self.zeros.to_store(&self.known.zero, t);
        if slots.is_empty() {
            return self.block(t);
        }
        *self.edges.entry((t, slots)).or_insert_with(|| self.b.create_block())
    }

    /// Gives the facts of this position to an instruction that has no other predecessor.
    fn pass_on(&mut self, t: u32) {
        if self.ways[t as usize] == 1 {
            self.inherited.insert(t, self.known.clone());
        }
    }

    fn block(&mut self, t: u32) -> Block {
        // Every target has a block. cranelift would reject an empty one, so it would never run.
        self.blocks[t as usize].unwrap_or_else(|| self.b.create_block())
    }

    /// A separate, rarely executed block, for code that belongs to a single jump.
    pub(super) fn cold(&mut self) -> Block {
        let block = self.b.create_block();
        self.b.set_cold_block(block);
        block
    }
}
