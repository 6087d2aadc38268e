//! Machine code for [hot paths](crate::hot_paths): the sequences of instructions that many packets take. A worker tries
//! this code first. It is faster than the *general code*, which runs any packet, because it knows how a packet has come
//! to each instruction.
//!
//! The paths are merged by their common beginnings into a tree, so each instruction has one predecessor. The packet's
//! *slots* (the 64-bit words with its fields) then need no memory: the generator keeps a value for each, in [`Known`].
//! Most are constants, and so are the positions of headers. Branches on constants disappear.
//!
//! ```text
//!   start ─ ethernet ─┬─ ipv4 ─ lookup ─┬─ forward ─ … ─ effects ─▶ return the length of the headers
//!                     │                 └╌ other action ╌╌╌╌╌╌╌╌╌╌▶ return MISSED
//!                     └─ ipv6 ─ …
//! ```
//!
//! A packet *leaves* the hot paths by a jump to an instruction outside of the tree. The code then returns [`MISSED`],
//! and the general code starts the packet again. So counters and registers are written only at the end of a path: see
//! [`Effect`].
//!
//! The methods run at compile time and emit code for cranelift, the code generator. A `Value` names a number that
//! exists at run time, and a `Block` is a jump target with the straight code after it. `pc` is the position of an
//! instruction in the program.

mod headers;
mod train;

use cranelift_codegen::ir::{Block, InstBuilder, Value, types};
use cranelift_frontend::FunctionBuilder;

use super::fields;
use super::generator::Generator;
use super::module::NO_ARGS;
use super::values::Known;
use crate::folding::{BranchPrediction, ImpliedValues, fold, implied_values, predict_branch};
use crate::hot_paths::Path;
use crate::layout::Slot;
use crate::machine_code::MISSED;
use crate::ops::Op;
use crate::program::Program;

/// The index of the node of the program's first instruction.
const ROOT: usize = 0;

/// An instruction of the tree.
struct Node {
    pc: u32,
    /// Index of the first path that leads here.
    path: usize,
    /// Indices of the nodes that paths continue with.
    children: Vec<usize>,
}

/// A node that a generated jump leads to, and that is not translated yet.
struct PendingNode {
    node: usize,
    block: Block,
    /// What is known at the jump.
    known: Known,
}

/// The tree, and the position of its translation.
pub(super) struct HotTree {
    nodes: Vec<Node>,
    /// Index of the node that is being translated.
    current: usize,
    pending: Vec<PendingNode>,
    /// The block that returns [`MISSED`].
    missed: Block,
    /// The address for the headers of the sent frame.
    out: Value,
}

/// A change of state that outlives the packet.
#[derive(Clone, Copy)]
pub(super) enum Effect {
    /// Counts the packet in the direct counter at this address, unless the address is 0.
    DirectCounter(Value),
    /// Updates the direct counter, meter and idle timer of a table's entry, unless `is_hit` is 0. `cell` is the entry's
    /// index in the arrays of these.
    Hit { table: u16, cell: Value, is_hit: Value },
    /// Counts the packet in a cell of an indexed counter.
    Count { counter: u16, index: Value },
    /// Counts a table's hit or miss, by its index in the worker's counts.
    Tally(usize),
    /// Writes the register's cell at `address`, if `is_out_of_bounds` is 0.
    RegisterWrite { register: u16, address: Value, is_out_of_bounds: Value, value: Value },
}

/// Merges paths, which all begin at the program's start, into the nodes of a tree.
fn merge_paths(program: &Program, paths: &[Path]) -> Vec<Node> {
    let mut nodes = vec![Node { pc: program.start, path: 0, children: Vec::new() }];
    for (path_index, path) in paths.iter().enumerate() {
        let mut node = ROOT;
        for &pc in path.iter().skip(1) {
            if let Some(child) = find_child(&nodes, node, pc) {
                node = child;
                continue;
            }
            let child = nodes.len();
            nodes.push(Node { pc, path: path_index, children: Vec::new() });
            nodes[node].children.push(child);
            node = child;
        }
    }
    nodes
}

fn find_child(nodes: &[Node], parent: usize, pc: u32) -> Option<usize> {
    nodes[parent].children.iter().copied().find(|child| nodes[*child].pc == pc)
}

impl<'f> Generator<'_, 'f> {
    /// Translates the paths. At run time, `out` is the address for the headers of the sent frame.
    pub(super) fn translate_hot_paths(mut self, paths: &[Path], out: Value) -> FunctionBuilder<'f> {
        let missed = self.cold_block();
        let nodes = merge_paths(self.program, paths);
        self.hot_tree = Some(HotTree { nodes, current: ROOT, pending: Vec::new(), missed, out });
        self.start_received_packet();

        self.translate_chain(ROOT);
        while let Some(pending) = self.hot_tree.as_mut().and_then(|tree| tree.pending.pop()) {
            self.builder.switch_to_block(pending.block);
            self.known = pending.known;
            self.translate_chain(pending.node);
        }

        self.builder.switch_to_block(missed);
        let result = self.constant(MISSED);
        self.builder.ins().return_(&[result]);
        self.builder.seal_all_blocks();
        self.builder
    }

    /// Gives the slots the values that a received packet starts with.
    fn start_received_packet(&mut self) {
        let program = self.program;
        self.known.zero = self.zeros.at_start(program);
        self.known.parsed_bytes = Some(self.constant(0));

        let port = self.load_machine(types::I16, fields::INGRESS_PORT);
        let port = self.builder.ins().uextend(types::I64, port);
        let now = self.load_machine(types::I64, fields::NOW_US);
        self.write_metadata(program.std_meta.ingress_port, port);
        self.write_metadata(program.std_meta.packet_length, self.frame_len);
        self.write_metadata(program.std_meta.ingress_ts, now);
    }

    /// Translates a node and those that follow it without a jump. The targets of jumps become pending.
    fn translate_chain(&mut self, mut node: usize) {
        while let Some(tree) = &mut self.hot_tree {
            tree.current = node;
            self.pc = tree.nodes[node].pc;
            let op = self.program.code[self.pc as usize];

            let Some(next_pc) = self.translate_on_path(&op) else { return };
            let Some(child) = self.hot_child(next_pc) else {
                self.leave_hot_paths();
                return;
            };
            node = child;
        }
    }

    /// Translates one instruction, unless the known constants decide it. Returns the position at which the current
    /// block continues; `None` if the block has ended.
    fn translate_on_path(&mut self, op: &Op) -> Option<u32> {
        let next_pc = self.pc + 1;
        let constant_in = |slot: Slot| self.constant_in(slot);
        let prediction = predict_branch(op, &constant_in);
        let implied = implied_values(op, &constant_in, false);

        if let Some(result) = fold(op, &constant_in) {
            self.write_constant(result.slot, result.value);
            return Some(next_pc);
        }

        if let Some(target) = op.jump_target() {
            let always_jumps = prediction == BranchPrediction::Taken || matches!(op, Op::Jmp { .. });
            // Only comparisons imply values. They have no effect but their jump.
            let is_comparison = implied.if_taken.is_some() || implied.if_not_taken.is_some();
            let is_redundant = is_comparison && target == next_pc;
            if always_jumps || is_redundant {
                return Some(target);
            }
        }
        if prediction == BranchPrediction::NotTaken {
            return Some(next_pc);
        }

        // These have their own translations, which need to know which headers are valid.
        if matches!(op, Op::AddHeader { .. } | Op::CopyHeader { .. } | Op::End) {
            if self.translate_with_known_validity(op).is_err() {
                self.leave_hot_paths();
                return None;
            }
        } else {
            self.translate_and_learn(op, implied);
        }
        if op.is_terminator() { None } else { Some(next_pc) }
    }

    /// Translates an instruction as the general code does. If it is a comparison that makes a slot constant on one of
    /// its sides, the code of that side gets to know the constant.
    fn translate_and_learn(&mut self, op: &Op, implied: ImpliedValues) {
        // A field that is unchanged since its extraction keeps its value. With a new one, even an equal one, the
        // deparser would take it for changed, and could not copy it from the frame.
        let if_taken = implied.if_taken.filter(|fact| self.position_in_frame(fact.slot).is_none());
        let if_not_taken = implied.if_not_taken.filter(|fact| self.position_in_frame(fact.slot).is_none());

        // The constant is generated before the branch, so that it is valid at the target.
        let constant_at_target = if_taken.map(|fact| (fact.slot, self.constant(fact.value)));
        let target_index = self.hot_tree.as_ref().map_or(0, |tree| tree.pending.len());
        self.translate(op);

        // The branch has made its target pending, unless no hot path continues there.
        if let Some((slot, constant)) = constant_at_target
            && let Some(tree) = &mut self.hot_tree
            && let Some(target) = tree.pending.get_mut(target_index)
        {
            target.known.values.insert(slot, constant);
        }
        if let Some(fact) = if_not_taken {
            self.write_constant(fact.slot, fact.value);
        }
    }

    fn write_constant(&mut self, slot: Slot, number: u64) {
        let value = self.constant(number);
        self.write_slot(slot, value);
    }

    /// The node with which a hot path continues from the current instruction at `pc`.
    fn hot_child(&self, pc: u32) -> Option<usize> {
        let tree = self.hot_tree.as_ref()?;
        find_child(&tree.nodes, tree.current, pc)
    }

    /// Whether a hot path continues from the current instruction at `pc`.
    pub(super) fn hot_path_continues_at(&self, pc: u32) -> bool {
        self.hot_child(pc).is_some()
    }

    /// The block through which the current instruction of a hot path jumps to `target`; `None` in the general code.
    pub(super) fn hot_block_for(&mut self, target: u32) -> Option<Block> {
        let tree = self.hot_tree.as_mut()?;
        let Some(child) = find_child(&tree.nodes, tree.current, target) else { return Some(tree.missed) };

        // Several jumps of one instruction can share the block. That happens for a table's actions, where what is known
        // at the jumps differs only in the actions' arguments, and the code that they share cannot read those.
        if let Some(earlier) = tree.pending.iter().find(|pending| pending.node == child) {
            return Some(earlier.block);
        }

        let block = self.builder.create_block();
        tree.pending.push(PendingNode { node: child, block, known: self.known.clone() });
        Some(block)
    }

    /// Leaves the hot paths, so that the general code runs the packet.
    pub(super) fn leave_hot_paths(&mut self) {
        if let Some(tree) = &self.hot_tree {
            self.builder.ins().jump(tree.missed, NO_ARGS);
        }
    }

    /// Leaves the hot paths if the condition is not 0.
    pub(super) fn leave_hot_paths_if(&mut self, condition: Value) {
        if let Some(tree) = &self.hot_tree {
            self.branch_to_block(condition, tree.missed);
        }
    }

    /// Ends a hot path: the code performs the deferred effects, and returns the length of the emitted headers.
    pub(super) fn finish_hot_path(&mut self, header_bytes: u32) {
        for effect in self.known.effects.clone() {
            self.perform(effect);
        }
        let result = self.constant(header_bytes.into());
        self.builder.ins().return_(&[result]);
    }
}
