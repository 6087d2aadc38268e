//! Translation of [hot paths](super::super::hot_paths). They form a tree, so each instruction has one predecessor: slots
//! are values instead of memory, most of them constants, and so are the positions of headers.
//!
//! A jump to an instruction outside of the tree returns [`MISSED`], and the general code starts the packet again. So
//! counters and registers are written only at the end of a path.

mod headers;
mod train;

use super::super::folding::{BranchPrediction, fold, implied_value, predict_branch};
use super::super::hot_paths::Path;
use super::super::layout::Slot;
use super::super::machine_code::MISSED;
use super::super::ops::Op;
use super::super::program::Program;
use super::fields;
use super::flow::{Gen, NONE};
use super::values::Known;
use cranelift_codegen::ir::{Block, InstBuilder, Value, types};
use cranelift_frontend::FunctionBuilder;

/// An instruction of the tree.
struct Node {
    pc: u32,
    /// Index of the first path that leads here.
    path: usize,
    children: Vec<usize>,
}

/// The tree, and the position of its translation.
pub(super) struct Tree {
    nodes: Vec<Node>,
    current: usize,
    /// Nodes that a jump leads to, with the facts at it.
    pending: Vec<(usize, Block, Known)>,
    /// The block that returns [`MISSED`].
    missed: Block,
    /// The address for the headers of the sent frame.
    out: Value,
}

/// A change of shared state.
#[derive(Clone, Copy)]
pub(super) enum Effect {
    /// A packet for the direct counter at this address, unless it is 0.
    DirectCounter(Value),
    /// A packet for the state of a table's entry, if the condition is not 0.
    Hit { table: u16, cell: Value, condition: Value },
    /// A packet for a cell of an indexed counter.
    Count { counter: u16, index: Value },
    /// A hit or a miss, by its index in the worker's counts.
    Tally(usize),
    /// A value for the cell at an address, unless `beyond` is not 0.
    RegisterWrite { reg: u16, cell: Value, beyond: Value, value: Value },
}

fn nodes(p: &Program, paths: &[Path]) -> Vec<Node> {
    let mut nodes = vec![Node { pc: p.start, path: 0, children: Vec::new() }];
    for (index, path) in paths.iter().enumerate() {
        let mut at = 0;
        for pc in path.iter().skip(1) {
            at = nodes[at].children.iter().copied().find(|child| nodes[*child].pc == *pc).unwrap_or_else(|| {
                let new = nodes.len();
                nodes.push(Node { pc: *pc, path: index, children: Vec::new() });
                nodes[at].children.push(new);
                new
            });
        }
    }
    nodes
}

impl Tree {
    fn child(&self, pc: u32) -> Option<usize> {
        self.nodes[self.current].children.iter().copied().find(|child| self.nodes[*child].pc == pc)
    }

    /// Whether a hot path continues from the current instruction at `pc`.
    pub(super) fn leads_to(&self, pc: u32) -> bool {
        self.child(pc).is_some()
    }
}

impl<'f> Gen<'_, 'f> {
    /// Translates the paths. `out` is the function's last parameter.
    pub(super) fn hot_paths(mut self, paths: &[Path], out: Value) -> FunctionBuilder<'f> {
        let (p, missed) = (self.p, self.cold());
        self.tree = Some(Tree { nodes: nodes(p, paths), current: 0, pending: Vec::new(), missed, out });
        self.known.zero = self.zeros.at_start(p);
        self.known.parsed = Some(self.number(0));
        let port = self.machine(types::I16, fields::INGRESS_PORT);
        let (port, now) = (self.b.ins().uextend(types::I64, port), self.machine(types::I64, fields::NOW_US));
        self.set_field(p.std.ingress_port, port);
        self.set_field(p.std.packet_length, self.frame_len);
        self.set_field(p.std.ingress_ts, now);
        self.branch_of_tree(0);
        while let Some((node, block, known)) = self.tree.as_mut().and_then(|tree| tree.pending.pop()) {
            self.b.switch_to_block(block);
            self.known = known;
            self.branch_of_tree(node);
        }
        self.b.switch_to_block(missed);
        let result = self.number(MISSED);
        self.b.ins().return_(&[result]);
        self.b.seal_all_blocks();
        self.b
    }

    /// Translates nodes from this one on, until one does not continue with a following one.
    fn branch_of_tree(&mut self, mut node: usize) {
        while let Some(tree) = &mut self.tree {
            tree.current = node;
            self.pc = tree.nodes[node].pc;
            let Some(next) = self.hot_op(self.p.code[self.pc as usize]) else { return };
            match self.tree.as_ref().and_then(|tree| tree.child(next)) {
                Some(child) => node = child,
                None => return self.miss(),
            }
        }
    }

    /// Translates one instruction. Returns the one at which the current block continues.
    fn hot_op(&mut self, mut op: Op) -> Option<u32> {
        let next = self.pc + 1;
        let get = |s: Slot| self.constant_in(s);
        let prediction = predict_branch(&op, &get);
        let implied = [true, false].map(|is_taken| implied_value(&op, is_taken, &get, false));
        if let Some((d, v)) = fold(&op, &get) {
            self.set_constant(d, v);
            return Some(next);
        }
        if let Some(target) = op.target().copied() {
            let always_jumps = prediction == BranchPrediction::Taken || matches!(op, Op::Jmp { .. });
            // Only comparisons imply values. They have no effect but their jump.
            let is_comparison = implied.iter().any(Option::is_some);
            let is_redundant = is_comparison && target == next;
            if always_jumps || is_redundant {
                return Some(target);
            }
        }
        if prediction == BranchPrediction::Passed {
            return Some(next);
        }
        if let Some(goes_on) = self.hot_header(&op) {
            return goes_on.then_some(next);
        }
        // A comparison makes a slot constant on one of its sides. Fields of the frame keep their values, because they
        // would count as changed.
        let [taken, passed] = implied.map(|fact| fact.filter(|(s, _)| self.position_in_frame(*s).is_none()));
        let fact = taken.map(|(s, v)| (s, self.number(v)));
        let pending = self.tree.as_ref()?.pending.len();
        let goes_on = self.op(op);
        if let (Some((s, v)), Some((_, _, known))) = (fact, self.tree.as_mut()?.pending.get_mut(pending)) {
            known.values.insert(s, v);
        }
        if let Some((s, v)) = passed {
            self.set_constant(s, v);
        }
        goes_on.then_some(next)
    }

    fn set_constant(&mut self, s: Slot, v: u64) {
        let v = self.number(v);
        self.set(s, v);
    }

    /// The block through which the current instruction of a hot path jumps to `t`; `None` in general code.
    pub(super) fn hot_target(&mut self, t: u32) -> Option<Block> {
        let tree = self.tree.as_mut()?;
        let Some(child) = tree.child(t) else { return Some(tree.missed) };
        // Several jumps of one instruction differ only in the arguments of actions, which their common code cannot read.
        let earlier = tree.pending.iter().find(|(node, ..)| *node == child).map(|(_, block, _)| *block);
        Some(earlier.unwrap_or_else(|| {
            let block = self.b.create_block();
            tree.pending.push((child, block, self.known.clone()));
            block
        }))
    }

    /// Leaves the hot paths.
    pub(super) fn miss(&mut self) {
        if let Some(tree) = &self.tree {
            self.b.ins().jump(tree.missed, NONE);
        }
    }

    /// Leaves the hot paths if the condition is not 0.
    pub(super) fn miss_if(&mut self, condition: Value) {
        if let Some(tree) = &self.tree {
            self.leave_if(condition, tree.missed);
        }
    }

    /// Ends a hot path with its effects, and returns the length of the emitted headers.
    pub(super) fn finish(&mut self, header_bytes: u32) {
        for effect in self.known.effects.clone() {
            self.perform(effect);
        }
        let result = self.number(header_bytes.into());
        self.b.ins().return_(&[result]);
    }
}
