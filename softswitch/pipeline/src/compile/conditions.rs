//! Code generation for conditions: as jumps, or as the number 0 or 1.
//!
//! A condition that decides a branch is never computed as a whole. Each comparison in it jumps by itself, so `and` and
//! `or` short-circuit. Numbers are in one slot (64 bits) or, if they are *wide*, in two. Wide numbers have no branch
//! instructions, so their comparison is first computed as 0 or 1.
//!
//! These are methods of the compiler's code [`Builder`], called for the conditions of the parser, the pipelines and the
//! actions. A `gen_…` method appends instructions to the program's code. A *label* stands for a position in that code,
//! and `place` binds it to the next instruction. In an instruction, `a` and `b` are the slots of the operands, `d` is
//! that of the result, `t` the label to jump to, and `cc` the kind of comparison (`U` unsigned, `S` signed).
//!
//! A few conditions have no instructions, such as a comparison of more than 128 bits. They are *evaluated from their
//! tree*: the interpreter computes 0 or 1 from the [`Expr`] itself for each packet.

use super::builder::{Builder, Label};
use super::values::{Format, Need, Operand};
use crate::error::LoadError;
use crate::layout::Slot;
use crate::ops::{Cc, Op};
use crate::tree::{Expr, Relation, ValueRange};

/// A comparison whose operands have been generated.
#[derive(Clone, Copy)]
struct Comparison {
    cc: Cc,
    left: Slot,
    right: Slot,
    is_wide: bool,
}

impl Comparison {
    /// The comparison that holds when this one does not. For example, `!(a < b)` is `b <= a`.
    fn negated(self) -> Self {
        let swapped = Self { left: self.right, right: self.left, ..self };
        match self.cc {
            Cc::Eq => Self { cc: Cc::Ne, ..self },
            Cc::Ne => Self { cc: Cc::Eq, ..self },
            Cc::LtU => Self { cc: Cc::LeU, ..swapped },
            Cc::LeU => Self { cc: Cc::LtU, ..swapped },
            Cc::LtS => Self { cc: Cc::LeS, ..swapped },
            Cc::LeS => Self { cc: Cc::LtS, ..swapped },
        }
    }

    /// The instruction that jumps to `target` if a comparison of single slots holds.
    fn branch(self, target: Label) -> Op {
        let Self { left: a, right: b, .. } = self;
        let Label(t) = target;
        match self.cc {
            Cc::Eq => Op::BrEq { a, b, t },
            Cc::Ne => Op::BrNe { a, b, t },
            Cc::LtU => Op::BrLtU { a, b, t },
            Cc::LeU => Op::BrLeU { a, b, t },
            Cc::LtS => Op::BrLtS { a, b, t },
            Cc::LeS => Op::BrLeS { a, b, t },
        }
    }
}

impl Builder {
    /// Generates a condition as 0 or 1.
    pub(super) fn gen_bool(&mut self, condition: &Expr) -> Result<Operand, LoadError> {
        let format = Format::exact(ValueRange::unsigned(1));
        let slot = match condition {
            Expr::Bool(value) => self.constant(u64::from(*value))?,
            Expr::Valid(validity) => *validity,
            _ if is_evaluated_from_tree(condition) => self.gen_from_tree(condition, format)?.slot,
            Expr::Compare(relation, left, right) => {
                let comparison = self.gen_comparison(*relation, left, right)?;
                self.gen_comparison_result(comparison)?
            }
            _ => self.gen_bool_by_jumps(condition)?,
        };
        Ok(Operand { slot, format })
    }

    fn gen_bool_by_jumps(&mut self, condition: &Expr) -> Result<Slot, LoadError> {
        let result = self.temp()?;
        let if_false = self.new_label();
        let done = self.new_label();

        self.gen_jump_unless(condition, if_false)?;
        self.gen_set(result, 1)?;
        self.jump(done);

        self.place(if_false);
        self.gen_set(result, 0)?;
        self.place(done);
        Ok(result)
    }

    /// Generates both operands of a comparison, in the same number of slots.
    fn gen_comparison(&mut self, relation: Relation, left: &Expr, right: &Expr) -> Result<Comparison, LoadError> {
        let range = left.range().union(right.range());
        let is_wide = self.exact_format(range)?.is_wide;
        let left = self.gen_value(left, Need::Exact)?;
        let right = self.gen_value(right, Need::Exact)?;
        let left = self.widen_if(is_wide, left)?;
        let right = self.widen_if(is_wide, right)?;

        // There are no instructions for `>` and `>=`, so their operands are swapped.
        let less = if range.signed { Cc::LtS } else { Cc::LtU };
        let less_or_equal = if range.signed { Cc::LeS } else { Cc::LeU };
        Ok(match relation {
            Relation::Eq => Comparison { cc: Cc::Eq, left, right, is_wide },
            Relation::Ne => Comparison { cc: Cc::Ne, left, right, is_wide },
            Relation::Lt => Comparison { cc: less, left, right, is_wide },
            Relation::Le => Comparison { cc: less_or_equal, left, right, is_wide },
            Relation::Gt => Comparison { cc: less, left: right, right: left, is_wide },
            Relation::Ge => Comparison { cc: less_or_equal, left: right, right: left, is_wide },
        })
    }

    /// Generates a comparison as 0 or 1, and returns the slot of that.
    fn gen_comparison_result(&mut self, comparison: Comparison) -> Result<Slot, LoadError> {
        let Comparison { cc, left: a, right: b, is_wide } = comparison;
        let result = self.temp()?;
        self.emit(if is_wide { Op::WSet { d: result, a, b, cc } } else { Op::Set { d: result, a, b, cc } });
        Ok(result)
    }

    /// Generates a jump that is taken if the condition holds.
    pub(super) fn gen_jump_if(&mut self, condition: &Expr, target: Label) -> Result<(), LoadError> {
        self.gen_branch(condition, target, true)
    }

    /// Generates a jump that is taken if the condition does not hold.
    pub(super) fn gen_jump_unless(&mut self, condition: &Expr, target: Label) -> Result<(), LoadError> {
        self.gen_branch(condition, target, false)
    }

    /// Generates a jump that is taken if the condition has the value `taken_if`.
    fn gen_branch(&mut self, condition: &Expr, target: Label, taken_if: bool) -> Result<(), LoadError> {
        match condition {
            Expr::Bool(value) if *value == taken_if => self.jump(target),
            Expr::Bool(_) => {}
            Expr::Valid(validity) => self.branch_on_slot(*validity, target, taken_if),

            Expr::LogicalNot(operand) => self.gen_branch(operand, target, !taken_if)?,
            Expr::AndAlso(left, right) => self.gen_short_circuit(left, right, false, target, taken_if)?,
            Expr::OrElse(left, right) => self.gen_short_circuit(left, right, true, target, taken_if)?,
            Expr::Choose(choice, first, second) => {
                let otherwise = self.new_label();
                let done = self.new_label();
                self.gen_jump_unless(choice, otherwise)?;
                self.gen_branch(first, target, taken_if)?;
                self.jump(done);
                self.place(otherwise);
                self.gen_branch(second, target, taken_if)?;
                self.place(done);
            }

            _ if is_evaluated_from_tree(condition) => {
                let result = self.gen_bool(condition)?;
                self.branch_on_slot(result.slot, target, taken_if);
            }
            Expr::Compare(relation, left, right) => {
                let comparison = self.gen_comparison(*relation, left, right)?;
                self.branch_on_comparison(comparison, target, taken_if)?;
            }
            Expr::BoolEq(left, right, wants_equal) => {
                let left = self.gen_bool(left)?.slot;
                let right = self.gen_bool(right)?.slot;
                let cc = if *wants_equal { Cc::Eq } else { Cc::Ne };
                self.branch_on_comparison(Comparison { cc, left, right, is_wide: false }, target, taken_if)?;
            }

            Expr::NonZero(number) if !number.range().fits_one_slot() => {
                let is_not_zero = Expr::comparison(Relation::Ne, number.as_ref().clone(), Expr::unsigned(0));
                self.gen_branch(&is_not_zero, target, taken_if)?;
            }
            Expr::NonZero(number) => self.gen_branch_on_number(number, target, taken_if)?,
            number => self.gen_branch_on_number(number, target, taken_if)?,
        }
        Ok(())
    }

    /// Generates the jump for `left && right` or `left || right`. If `left` has the value `deciding` (false for `&&`,
    /// true for `||`), so has the whole condition, and `right` is not evaluated.
    fn gen_short_circuit(
        &mut self,
        left: &Expr,
        right: &Expr,
        deciding: bool,
        target: Label,
        taken_if: bool,
    ) -> Result<(), LoadError> {
        // If the deciding value is the one that jumps, either operand may jump. Otherwise `left` can only rule the jump
        // out.
        if deciding == taken_if {
            self.gen_branch(left, target, deciding)?;
            return self.gen_branch(right, target, taken_if);
        }

        let not_taken = self.new_label();
        self.gen_branch(left, not_taken, deciding)?;
        self.gen_branch(right, target, taken_if)?;
        self.place(not_taken);
        Ok(())
    }

    fn gen_branch_on_number(&mut self, number: &Expr, target: Label, taken_if: bool) -> Result<(), LoadError> {
        let value = self.gen_value(number, Need::Exact)?;
        self.branch_on_slot(value.slot, target, taken_if);
        Ok(())
    }

    fn branch_on_comparison(&mut self, comparison: Comparison, target: Label, taken_if: bool) -> Result<(), LoadError> {
        if comparison.is_wide {
            let holds = self.gen_comparison_result(comparison)?;
            self.branch_on_slot(holds, target, taken_if);
        } else if taken_if {
            self.emit(comparison.branch(target));
        } else {
            self.emit(comparison.negated().branch(target));
        }
        Ok(())
    }

    /// Emits a jump on a slot, which counts as true unless it is 0.
    fn branch_on_slot(&mut self, slot: Slot, target: Label, taken_if: bool) {
        if taken_if {
            self.jump_if_not_zero(slot, target);
        } else {
            self.jump_if_zero(slot, target);
        }
    }
}

/// Whether a condition has no instructions, so that the interpreter evaluates its tree at run time.
fn is_evaluated_from_tree(condition: &Expr) -> bool {
    match condition {
        Expr::ValidAt(_) | Expr::HeadersEqual(..) | Expr::InValueSet(..) => true,
        Expr::Compare(_, left, right) => !left.range().union(right.range()).fits_two_slots(),
        _ => false,
    }
}
