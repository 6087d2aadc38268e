//! Translation of table lookups and selects.

use super::super::ops::{ActionTargets, Op, TableAction};
use super::super::steps::{EntryState, Step};
use super::flow::{Gen, NONE};
use super::hot::Effect;
use super::{calls, fields};
use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, JumpTableData, Value, types};

/// Maximum actions for which comparisons are generated instead of a jump table.
const FEW: usize = 6;

impl Gen<'_, '_> {
    /// Translates the instruction, or returns `None` if it is of another group. None of them continues with the next
    /// one.
    pub(super) fn table(&mut self, op: &Op) -> Option<bool> {
        match *op {
            Op::Apply { t, ways } | Op::ApplyVia { t, ways } => self.apply(op, t, ways),
            Op::Select { ix } if self.p.selects[ix as usize].narrow.is_some() => self.select(ix),
            _ => return None,
        }
        Some(false)
    }

    fn select(&mut self, ix: u32) {
        let p = self.p;
        let select = &p.selects[ix as usize];
        let Some(narrow) = &select.narrow else { return };
        let mut key: Option<Value> = None;
        for (slot, mask, shift) in &narrow.parts {
            let v = self.get(*slot);
            let v = if *mask == u64::MAX { v } else { self.b.ins().band_imm_u(v, *mask as i64) };
            let v = self.shift_left(v, *shift);
            key = Some(match key {
                Some(k) => self.b.ins().bor(k, v),
                None => v,
            });
        }
        let key = match key {
            Some(k) => k,
            None => self.number(0),
        };
        for (value, mask, t) in &narrow.cases {
            let masked = if *mask == u64::MAX { key } else { self.b.ins().band_imm_u(key, *mask as i64) };
            let value = self.number(*value);
            let is = self.b.ins().icmp(IntCC::Equal, masked, value);
            self.branch(is, *t);
        }
        self.jump(select.default);
    }

    fn apply(&mut self, op: &Op, t: u16, ways: u32) {
        let (args, found) = match self.p.steps.table(usize::from(t)) {
            Some(step) => self.cached_lookup(t, step),
            None => {
                self.store_operands();
                self.call_lookup(calls::find, t).into()
            }
        };
        self.forget(op);
        let ways = &self.p.action_targets[ways as usize];
        if self.tree.is_some() {
            self.enter_hot_action(t, ways, args, found);
        } else {
            self.enter_action(t, ways, args, found);
        }
    }

    /// Generates a lookup through the flow cache. Returns the address of the arguments, and action and hit.
    fn cached_lookup(&mut self, t: u16, step: &Step) -> (Value, Value) {
        let stamps = self.machine(types::I64, fields::STAMPS);
        let stamp = self.word(stamps, t.into());
        let (address, found) = self.cached(step, stamp, calls::record_lookup, t);
        if step.state != EntryState::None {
            let (state, condition) = (self.word(address, step.state_at()), self.b.ins().band_imm_u(found, 1));
            self.effect(match step.state {
                EntryState::Counter => Effect::DirectCounter(state),
                _ => Effect::Hit { table: t, cell: state, condition },
            });
        }
        (self.b.ins().iadd_imm_u(address, 8 * step.result_at() as i64), found)
    }

    /// Generates the jump to the code of an action, with its arguments. `found` is twice its index, plus 1 for a hit.
    fn enter_action(&mut self, t: u16, ways: &ActionTargets, args: Value, found: Value) {
        let rt = &self.p.table_rt[usize::from(t)];
        let action = self.b.ins().ushr_imm_u(found, 1);
        // One block for each action, which then separates hits from misses.
        let blocks: Vec<_> = ways.actions.iter().map(|_| self.b.create_block()).collect();
        let none = self.target(ways.none);
        if blocks.len() <= FEW {
            for (n, block) in blocks.iter().enumerate() {
                let is = self.b.ins().icmp_imm_u(IntCC::Equal, action, n as i64);
                self.leave_if(is, *block);
            }
            self.b.ins().jump(none, NONE);
        } else {
            // "No action" is the largest number, and must not wrap when it is truncated to 32 bits.
            let (few, most) = (self.b.create_block(), blocks.len() as i64);
            let beyond = self.b.ins().icmp_imm_u(IntCC::UnsignedGreaterThanOrEqual, action, most);
            self.b.ins().brif(beyond, none, NONE, few, NONE);
            self.b.switch_to_block(few);
            let number = self.b.ins().ireduce(types::I32, action);
            let default = self.b.func.dfg.block_call(blocks[0], NONE);
            let all: Vec<_> = blocks.iter().map(|b| self.b.func.dfg.block_call(*b, NONE)).collect();
            let table = self.b.create_jump_table(JumpTableData::new(default, &all));
            self.b.ins().br_table(number, table);
        }
        let known = self.known.clone();
        for ((block, targets), action) in blocks.into_iter().zip(&ways.actions).zip(&rt.actions) {
            self.b.switch_to_block(block);
            self.known.clone_from(&known);
            self.begin_action(action, *targets, args, found);
        }
    }

    /// As [`enter_action`](Self::enter_action), with comparisons for the actions of hot paths only.
    fn enter_hot_action(&mut self, t: u16, ways: &ActionTargets, args: Value, found: Value) {
        let is_hot = |g: &Self, t: u32| g.tree.as_ref().is_some_and(|tree| tree.leads_to(t));
        let (number, known) = (self.b.ins().ushr_imm_u(found, 1), self.known.clone());
        for (n, (targets, action)) in ways.actions.iter().zip(&self.p.table_rt[usize::from(t)].actions).enumerate() {
            if is_hot(self, targets.0) || is_hot(self, targets.1) {
                let (is_other, other) =
                    (self.b.ins().icmp_imm_u(IntCC::NotEqual, number, n as i64), self.b.create_block());
                self.leave_if(is_other, other);
                self.begin_action(action, *targets, args, found);
                self.b.switch_to_block(other);
                self.known.clone_from(&known);
            }
        }
        if is_hot(self, ways.none) {
            let is_none = self.b.ins().icmp_imm_u(IntCC::UnsignedGreaterThanOrEqual, number, ways.actions.len() as i64);
            self.branch(is_none, ways.none);
        }
        self.miss();
    }

    /// Loads the arguments of an action, and jumps to its code after a hit or after a miss.
    fn begin_action(&mut self, action: &TableAction, (on_hit, on_miss): (u32, u32), args: Value, found: Value) {
        for n in 0..action.param_words {
            let v = self.word(args, n.into());
            self.set(action.param_base + n, v);
        }
        if on_hit != on_miss {
            let hit = self.b.ins().band_imm_u(found, 1);
            self.branch(hit, on_hit);
        }
        self.jump(on_miss);
    }
}
