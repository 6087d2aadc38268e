//! Translation of table lookups and of the parser's selects, for [`Generator::translate`]. Both end in a jump to one of
//! several targets.
//!
//! ```text
//!   lookup, from the flow cache if possible ─▶ which action? ─▶ copy its arguments ─▶ its code after a hit or a miss
//! ```
//!
//! A lookup yields an *outcome* (which action, and whether an entry was hit) and the address of the action's arguments.
//! These are copied into the *slots* of the action's parameters; slots are the 64-bit words that hold all of a packet's
//! data. The *flow cache* has the lookups of the flow's previous packet, each in a *step*, and `cached` generates the
//! check whether a step is still right.
//!
//! The *general code* has a jump for every action. A *hot path* (`is_hot`) is code for a frequent way through the
//! program, and has only those for its own actions. A packet with another action *leaves* it, and starts again in the
//! general code.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. A *block* is a jump target with the straight code
//! after it. `brif(c, a, …, b, …)` jumps to the block `a` if `c` is not 0, else to `b`.

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{Block, InstBuilder, JumpTableData, Value, types};

use super::generator::Generator;
use super::hot::Effect;
use super::module::NO_ARGS;
use super::{calls, fields};
use crate::layout::FieldInWord;
use crate::ops::{ActionCode, ActionTargets, NarrowSelect, Op, SelectCase, TableAction};
use crate::steps::{EntryState, Step};

/// Maximum actions for which comparisons are generated instead of a jump table.
const MAX_COMPARED_ACTIONS: usize = 6;

/// The result of a table lookup.
#[derive(Clone, Copy)]
struct Lookup {
    /// The address of the action's arguments.
    args: Value,
    /// Twice the index of the table's action, plus 1 for a hit. An index beyond the table's actions means no action.
    outcome: Value,
}

impl Generator<'_, '_> {
    /// Translates a table lookup, or a select with a key of at most 64 bits. Returns false for any other instruction.
    pub(super) fn try_table(&mut self, op: &Op) -> bool {
        let program = self.program;
        match *op {
            Op::Apply { t: table, ways: targets } | Op::ApplyVia { t: table, ways: targets } => {
                self.apply_table(op, table, &program.action_targets[targets as usize]);
            }
            Op::Select { ix } => {
                let select = &program.selects[ix as usize];
                let Some(narrow) = &select.narrow else { return false };
                self.select(narrow, select.default);
            }
            _ => return false,
        }
        true
    }

    /// Joins the fields of the key into one word, and compares it with each case in order.
    fn select(&mut self, select: &NarrowSelect, default: u32) {
        let mut key = None;
        for &FieldInWord { slot, mask, shift } in &select.parts {
            let part = self.read_slot(slot);
            let part = self.mask(part, mask);
            let part = self.shift_left(part, shift);
            key = Some(match key {
                Some(earlier_parts) => self.builder.ins().bor(earlier_parts, part),
                None => part,
            });
        }
        let key = key.unwrap_or_else(|| self.constant(0));

        for &SelectCase { value, mask, target } in &select.cases {
            let masked_key = self.mask(key, mask);
            let value = self.constant(value);
            let matches = self.builder.ins().icmp(IntCC::Equal, masked_key, value);
            self.branch(matches, target);
        }
        self.jump(default);
    }

    fn apply_table(&mut self, op: &Op, table: u16, targets: &ActionTargets) {
        let lookup = match self.program.steps.table(usize::from(table)) {
            Some(step) => self.cached_lookup(table, step),
            None => {
                self.store_operands();
                let [args, outcome] = self.call_find(table);
                Lookup { args, outcome }
            }
        };
        self.forget_results(op);

        let actions = &self.program.table_runtimes[usize::from(table)].actions;
        if self.is_hot() {
            self.choose_hot_action(actions, targets, lookup);
        } else {
            self.choose_action(actions, targets, lookup);
        }
    }

    /// Generates a lookup through the flow cache. `step` is the layout of its cached result.
    fn cached_lookup(&mut self, table: u16, step: &Step) -> Lookup {
        // The stamp changes with each write of the table, which makes its cached results stale.
        let stamps = self.load_machine(types::I64, fields::STAMPS);
        let stamp = self.load_word(stamps, table.into());
        let current = self.cached_step(step, stamp, calls::record_lookup, table);

        // A cached hit still has to update the entry's counter, meter and idle timer.
        if step.state != EntryState::None {
            let state = self.load_word(current.address, step.state_at());
            let is_hit = self.builder.ins().band_imm_u(current.outcome, 1);
            let effect = match step.state {
                EntryState::Counter => Effect::DirectCounter(state),
                _ => Effect::Hit { table, cell: state, is_hit },
            };
            self.perform_or_defer(effect);
        }

        let args = self.builder.ins().iadd_imm_u(current.address, 8 * step.result_at() as i64);
        Lookup { args, outcome: current.outcome }
    }

    /// Generates the jump to the action that the lookup has found.
    fn choose_action(&mut self, actions: &[TableAction], targets: &ActionTargets, lookup: Lookup) {
        let action_index = self.builder.ins().ushr_imm_u(lookup.outcome, 1);
        let action_blocks: Vec<Block> = targets.actions.iter().map(|_| self.builder.create_block()).collect();
        let no_action = self.block_for_branch(targets.no_action);
        if action_blocks.len() <= MAX_COMPARED_ACTIONS {
            self.jump_by_comparisons(action_index, &action_blocks, no_action);
        } else {
            self.jump_by_table(action_index, &action_blocks, no_action);
        }

        let known_after_lookup = self.known.clone();
        for ((block, action), &ActionCode { on_hit, on_miss }) in
            action_blocks.into_iter().zip(actions).zip(&targets.actions)
        {
            self.builder.switch_to_block(block);
            self.known.clone_from(&known_after_lookup);
            self.enter_action(action, lookup, on_hit, on_miss);
        }
    }

    /// Jumps to `blocks[index]`, or to `otherwise` if there is no such block.
    fn jump_by_comparisons(&mut self, index: Value, blocks: &[Block], otherwise: Block) {
        for (candidate, block) in blocks.iter().enumerate() {
            let is_chosen = self.builder.ins().icmp_imm_u(IntCC::Equal, index, candidate as i64);
            self.branch_to_block(is_chosen, *block);
        }
        self.builder.ins().jump(otherwise, NO_ARGS);
    }

    /// As [`jump_by_comparisons`](Self::jump_by_comparisons), with a jump table.
    fn jump_by_table(&mut self, index: Value, blocks: &[Block], otherwise: Block) {
        // A jump table takes 32 bits. The index for "no action" may have more, so the bounds are checked before.
        let in_bounds = self.builder.create_block();
        let is_beyond = self.builder.ins().icmp_imm_u(IntCC::UnsignedGreaterThanOrEqual, index, blocks.len() as i64);
        self.builder.ins().brif(is_beyond, otherwise, NO_ARGS, in_bounds, NO_ARGS);

        self.builder.switch_to_block(in_bounds);
        let index = self.builder.ins().ireduce(types::I32, index);
        let unused_default = self.builder.func.dfg.block_call(blocks[0], NO_ARGS);
        let entries: Vec<_> = blocks.iter().map(|block| self.builder.func.dfg.block_call(*block, NO_ARGS)).collect();
        let jump_table = self.builder.create_jump_table(JumpTableData::new(unused_default, &entries));
        self.builder.ins().br_table(index, jump_table);
    }

    /// As [`choose_action`](Self::choose_action), but only for the actions that a hot path (one that many packets take)
    /// continues with. A packet with any other action leaves the hot paths.
    fn choose_hot_action(&mut self, actions: &[TableAction], targets: &ActionTargets, lookup: Lookup) {
        let action_index = self.builder.ins().ushr_imm_u(lookup.outcome, 1);
        let known_after_lookup = self.known.clone();

        for (candidate, (action, &ActionCode { on_hit, on_miss })) in actions.iter().zip(&targets.actions).enumerate() {
            if !self.hot_path_continues_at(on_hit) && !self.hot_path_continues_at(on_miss) {
                continue;
            }
            let is_other = self.builder.ins().icmp_imm_u(IntCC::NotEqual, action_index, candidate as i64);
            let next_candidate = self.builder.create_block();
            self.branch_to_block(is_other, next_candidate);
            self.enter_action(action, lookup, on_hit, on_miss);

            self.builder.switch_to_block(next_candidate);
            self.known.clone_from(&known_after_lookup);
        }

        if self.hot_path_continues_at(targets.no_action) {
            let count = targets.actions.len() as i64;
            let has_no_action = self.builder.ins().icmp_imm_u(IntCC::UnsignedGreaterThanOrEqual, action_index, count);
            self.branch(has_no_action, targets.no_action);
        }
        self.leave_hot_paths();
    }

    /// Copies the arguments into the slots of the action's parameters, and jumps to the action's code.
    fn enter_action(&mut self, action: &TableAction, lookup: Lookup, on_hit: u32, on_miss: u32) {
        for index in 0..action.param_words {
            let argument = self.load_word(lookup.args, index.into());
            self.write_slot(action.param_base + index, argument);
        }

        if on_hit != on_miss {
            let is_hit = self.builder.ins().band_imm_u(lookup.outcome, 1);
            self.branch(is_hit, on_hit);
        }
        self.jump(on_miss);
    }
}
