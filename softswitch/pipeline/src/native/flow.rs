//! The control flow of a program's machine code: the loop that translates all instructions into the *general code* (the
//! function that runs any packet), and the jumps that the translations of single instructions ask for.
//!
//! The methods run at compile time and emit code for cranelift, the code generator. A *block* is its name for a jump
//! target with the straight code after it, and `brif(c, a, …, b, …)` jumps to the block `a` if `c` is not 0, else to
//! `b`. An instruction starts a block if anything but the previous instruction leads to it. `pc` and `target` are
//! positions of instructions.
//!
//! The generator tracks what it knows about the *slots*, the 64-bit words that hold a packet's fields. So two things
//! happen on a jump:
//! - A field that is still 0 has not been stored (see `zeros`). If the target may also be reached with the field
//!   written, it reads the field from memory, so the jump stores the 0. A conditional jump does that in an *edge
//!   block*, which runs only if the jump is taken.
//! - A target with a single predecessor inherits the known values of slots. Any other target loads them again.
//!
//! ```text
//!   branch ──▶ edge block: store zeros ──▶ target's block ◀── other predecessors
//! ```
//!
//! The frequent ways through the program, the *hot paths*, are compiled a second time with the same jump methods. There
//! `hot` provides the block of each target, and none of the above applies.

use std::collections::{BTreeMap, HashMap};

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{Block, InstBuilder, Value};
use cranelift_frontend::{FunctionBuilder, Switch};

use super::generator::Generator;
use super::module::NO_ARGS;
use super::values::Known;
use crate::layout::Slot;
use crate::machine_code::RECEIVED;
use crate::ops::{ActionCode, Op};

/// The blocks of the general code.
#[derive(Default)]
pub(super) struct Blocks {
    /// The block that starts at each instruction, if one does.
    starting_at: Vec<Option<Block>>,
    /// Number of predecessors of each instruction.
    predecessors: Vec<u32>,
    /// What is known at the start of the blocks with a single predecessor, by their instruction.
    inherited: HashMap<u32, Known>,
    /// The edge blocks. They are filled after all instructions.
    edges: BTreeMap<Edge, Block>,
}

/// The work of an edge block. Branches with the same work share the block.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    target: u32,
    slots_to_clear: Vec<Slot>,
}

impl<'f> Generator<'_, 'f> {
    /// Translates the whole program. At run time, `start_at` is the packet's first instruction, or [`RECEIVED`].
    pub(super) fn translate_general_code(mut self, start_at: Value) -> FunctionBuilder<'f> {
        let program = self.program;
        self.create_blocks();
        self.dispatch(start_at);

        // Whether the previous instruction continues with this one.
        let mut falls_through = false;
        for (pc, op) in (0u32..).zip(&program.code) {
            if let Some(block) = self.blocks.starting_at[pc as usize] {
                if falls_through {
                    self.jump(pc);
                }
                self.builder.switch_to_block(block);
                self.known = self.blocks.inherited.remove(&pc).unwrap_or_default();
            } else if falls_through {
                self.store_zeros_for(pc);
            } else {
                // The instruction is unreachable.
                continue;
            }

            self.pc = pc;
            self.known.zero.clone_from(self.zeros.before(pc));
            self.translate(op);
            falls_through = !op.is_terminator();
        }

        self.fill_edge_blocks();
        // Sealing tells cranelift that all jumps to the blocks are known.
        self.builder.seal_all_blocks();
        self.builder
    }

    /// Counts the predecessors of each instruction, and creates the blocks.
    fn create_blocks(&mut self) {
        let program = self.program;
        let mut starts_block = vec![false; program.code.len()];
        let mut predecessors = vec![0; program.code.len()];

        for (pc, op) in program.code.iter().enumerate() {
            program.successors(pc, &mut |successor| {
                let successor = successor as usize;
                predecessors[successor] += 1;
                if successor != pc + 1 || op.is_terminator() {
                    starts_block[successor] = true;
                }
            });
            // A branch needs a block even if its target is the next instruction.
            if let Some(target) = op.jump_target() {
                starts_block[target as usize] = true;
            }
            if let Op::Apply { ways: index, .. } | Op::ApplyVia { ways: index, .. } = *op {
                for &ActionCode { on_hit, on_miss } in &program.action_targets[index as usize].actions {
                    // An action with the same code for hit and miss was counted twice, but has one jump to it.
                    if on_hit == on_miss {
                        predecessors[on_hit as usize] -= 1;
                    }
                }
            }
        }

        for pc in program.entry_points() {
            starts_block[pc as usize] = true;
            // Packets start here with any values. With two predecessors, the block inherits nothing.
            predecessors[pc as usize] += 2;
        }

        self.blocks.predecessors = predecessors;
        for needs_block in starts_block {
            let block = if needs_block { Some(self.builder.create_block()) } else { None };
            self.blocks.starting_at.push(block);
        }
    }

    /// Generates the jump to the instruction `start_at`, or to the start of the program for a received packet.
    fn dispatch(&mut self, start_at: Value) {
        // A packet is *resumed* if it is a clone, a replica, or is resubmitted or recirculated.
        let resumed = self.cold_block();
        let is_resumed = self.builder.ins().icmp_imm_u(IntCC::NotEqual, start_at, i64::from(RECEIVED));
        self.branch_to_block(is_resumed, resumed);
        self.known.zero = self.zeros.at_start(self.program);
        self.jump(self.program.start);

        // The slots of a resumed packet are all in memory, so no zeros are stored.
        self.builder.switch_to_block(resumed);
        let mut switch = Switch::new();
        for pc in self.program.entry_points() {
            switch.set_entry(pc.into(), self.block_at(pc));
        }
        let no_entry_point = self.cold_block();
        switch.emit(&mut self.builder, start_at, no_entry_point);

        self.builder.switch_to_block(no_entry_point);
        self.stop();
    }

    fn fill_edge_blocks(&mut self) {
        for (edge, block) in std::mem::take(&mut self.blocks.edges) {
            self.builder.switch_to_block(block);
            self.clear_slots(&edge.slots_to_clear);
            let target = self.block_at(edge.target);
            self.builder.ins().jump(target, NO_ARGS);
        }
    }

    /// Ends the run of a packet if the condition is not 0.
    pub(super) fn stop_if(&mut self, condition: Value) {
        let stopped = self.cold_block();
        let running = self.builder.create_block();
        self.builder.ins().brif(condition, stopped, NO_ARGS, running, NO_ARGS);

        self.builder.switch_to_block(stopped);
        self.stop();
        self.builder.switch_to_block(running);
    }

    /// Ends the run of a packet. A hot path that ends here has emitted no headers.
    pub(super) fn stop(&mut self) {
        if self.is_hot() {
            // Several TCP segments that run as one packet (a train) are only ever sent. To be dropped, they run again
            // one by one.
            self.leave_hot_paths_if_train();
            self.finish_hot_path(0);
        } else {
            self.builder.ins().return_(&[]);
        }
    }

    /// Jumps to the instruction at `target`.
    pub(super) fn jump(&mut self, target: u32) {
        if let Some(block) = self.hot_block_for(target) {
            self.builder.ins().jump(block, NO_ARGS);
            return;
        }
        self.store_zeros_for(target);
        self.pass_knowledge_to(target);
        let block = self.block_at(target);
        self.builder.ins().jump(block, NO_ARGS);
    }

    /// Jumps to the instruction at `target` if the condition is not 0, else continues in a new block.
    pub(super) fn branch(&mut self, condition: Value, target: u32) {
        let block = self.block_for_branch(target);
        self.branch_to_block(condition, block);
    }

    /// Jumps to a block if the condition is not 0, else continues in a new block.
    pub(super) fn branch_to_block(&mut self, condition: Value, block: Block) {
        let not_taken = self.builder.create_block();
        self.builder.ins().brif(condition, block, NO_ARGS, not_taken, NO_ARGS);
        self.builder.switch_to_block(not_taken);
    }

    /// The block through which the current position branches to `target`: the target's own, or an edge block.
    pub(super) fn block_for_branch(&mut self, target: u32) -> Block {
        if let Some(block) = self.hot_block_for(target) {
            return block;
        }
        self.pass_knowledge_to(target);
        let slots_to_clear = self.zeros.to_clear_on_jump(&self.known.zero, target);
        if slots_to_clear.is_empty() {
            return self.block_at(target);
        }
        *self.blocks.edges.entry(Edge { target, slots_to_clear }).or_insert_with(|| self.builder.create_block())
    }

    /// Stores the zeros that the code from `target` on expects in memory.
    fn store_zeros_for(&mut self, target: u32) {
        let slots = self.zeros.to_clear_on_jump(&self.known.zero, target);
        self.clear_slots(&slots);
    }

    /// Lets `target` inherit what is known at the current position, if it has no other predecessor.
    fn pass_knowledge_to(&mut self, target: u32) {
        if self.blocks.predecessors[target as usize] == 1 {
            self.blocks.inherited.insert(target, self.known.clone());
        }
    }

    fn block_at(&mut self, pc: u32) -> Block {
        // Every target has a block. If one did not, the new block would stay empty and fail cranelift's verifier.
        self.blocks.starting_at[pc as usize].unwrap_or_else(|| self.builder.create_block())
    }

    /// A new block for rarely executed code, which cranelift places after the frequent code.
    pub(super) fn cold_block(&mut self) -> Block {
        let block = self.builder.create_block();
        self.builder.set_cold_block(block);
        block
    }
}
