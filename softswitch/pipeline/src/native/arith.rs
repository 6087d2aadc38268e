//! Machine code for arithmetic, moves and branches. [`Generator::translate`] offers each instruction of the program to
//! the `try_…` methods, and emits a call of the interpreter if none takes it.
//!
//! In an instruction, `d` is the destination slot, `a` and `b` are the slots of the operands, `k` is a constant number
//! of bits to shift by, `w` is the width that the result is truncated to, and `t` is the target of a branch. A slot has
//! 64 bits; a *wide* number has two slots, the low one first. Rare operations, such as division, are interpreted.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time.
//!
//! | cranelift | meaning |
//! | --- | --- |
//! | `iadd`, `isub`, `imul` | `+`, `-`, `*`, which wrap |
//! | `band`, `bor`, `bxor`, `bnot` | bitwise and, or, exclusive or, complement |
//! | `ishl`, `ushr`, `sshr` | shift left, right with zeros, right with the sign |
//! | `icmp`, `select(c, a, b)` | a comparison as 0 or 1; `if c != 0 { a } else { b }` |
//! | `…_imm_u` | the same with a constant as the last operand |

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

use super::generator::Generator;
use crate::layout::Slot;
use crate::ops::{Cc, Op, WideOp, WideShift};

/// The halves of a 128-bit number.
#[derive(Clone, Copy)]
struct Wide {
    low: Value,
    high: Value,
}

impl Generator<'_, '_> {
    /// Translates an operation on single slots. Returns false if the instruction is none, or has no translation.
    pub(super) fn try_arithmetic(&mut self, op: &Op) -> bool {
        match *op {
            Op::Copy { d, a } => self.unary(d, a, 64, |_, value| value),
            Op::Mov { d, a, w } => self.unary(d, a, w, |_, value| value),
            Op::Not { d, a, w } => self.unary(d, a, w, |this, value| this.builder.ins().bnot(value)),
            Op::Sext { d, a, w } => self.unary(d, a, 64, |this, value| this.sign_extend(value, w.into())),

            Op::Add { d, a, b, w } => self.binary(d, a, b, w, |this, a, b| this.builder.ins().iadd(a, b)),
            Op::Sub { d, a, b, w } => self.binary(d, a, b, w, |this, a, b| this.builder.ins().isub(a, b)),
            Op::Mul { d, a, b, w } => self.binary(d, a, b, w, |this, a, b| this.builder.ins().imul(a, b)),
            Op::And { d, a, b, w } => self.binary(d, a, b, w, |this, a, b| this.builder.ins().band(a, b)),
            Op::Or { d, a, b, w } => self.binary(d, a, b, w, |this, a, b| this.builder.ins().bor(a, b)),
            Op::Xor { d, a, b, w } => self.binary(d, a, b, w, |this, a, b| this.builder.ins().bxor(a, b)),

            Op::ShlI { d, a, k, w } => self.unary(d, a, w, |this, value| this.shift_left(value, k)),
            Op::ShrI { d, a, k, w } => self.unary(d, a, w, |this, value| this.shift_right(value, k)),
            Op::SarI { d, a, k, w } => self.unary(d, a, w, |this, value| this.shift_right_signed(value, k)),
            Op::Shl { d, a, b, w } => self.binary(d, a, b, w, Self::shift_left_by_value),
            Op::Shr { d, a, b, w } => self.binary(d, a, b, w, Self::shift_right_by_value),

            Op::Set { d, a, b, cc } => {
                let holds = self.compare(cc, a, b);
                self.write_condition(d, holds);
            }
            _ => return false,
        }
        true
    }

    /// Translates an operation on wide numbers that needs no carry between their halves. Returns false for any other
    /// instruction.
    pub(super) fn try_wide_arithmetic(&mut self, op: &Op) -> bool {
        match *op {
            Op::ZExt { d, a } => {
                let low = self.read_slot(a);
                let high = self.constant(0);
                self.write_wide(d, Wide { low, high }, 128);
            }
            Op::WMov { d, a, w } => {
                let value = self.read_wide(a);
                self.write_wide(d, value, w);
            }
            Op::WNot { d, a, w } => {
                let value = self.read_wide(a);
                let low = self.builder.ins().bnot(value.low);
                let high = self.builder.ins().bnot(value.high);
                self.write_wide(d, Wide { low, high }, w);
            }
            Op::WBin { op: operator @ (WideOp::And | WideOp::Or | WideOp::Xor), d, a, b, w } => {
                let result = self.wide_bitwise(operator, a, b);
                self.write_wide(d, result, w);
            }

            // Programs join and split IPv6 addresses by their halves, so shifts by 64 are frequent.
            Op::WShift { op: WideShift::Shl, d, a, b, w } if self.constant_in(b) == Some(64) => {
                let low = self.constant(0);
                let high = self.read_slot(a);
                self.write_wide(d, Wide { low, high }, w);
            }
            Op::WShift { op: WideShift::Shr, d, a, b, w } if self.constant_in(b) == Some(64) => {
                let low = self.read_slot(a + 1);
                let high = self.constant(0);
                self.write_wide(d, Wide { low, high }, w);
            }

            Op::WSet { d, a, b, cc: cc @ (Cc::Eq | Cc::Ne) } => {
                let difference = self.wide_bitwise(WideOp::Xor, a, b);
                let differing_bits = self.builder.ins().bor(difference.low, difference.high);
                let holds = self.builder.ins().icmp_imm_u(condition_code(cc), differing_bits, 0);
                self.write_condition(d, holds);
            }
            _ => return false,
        }
        true
    }

    /// Translates a conditional branch. Returns false for any other instruction.
    pub(super) fn try_branch(&mut self, op: &Op) -> bool {
        let (is_taken, target) = match *op {
            Op::BrZ { a, t } => (self.compare_with_zero(Cc::Eq, a), t),
            Op::BrNz { a, t } => (self.compare_with_zero(Cc::Ne, a), t),
            Op::BrEq { a, b, t } => (self.compare(Cc::Eq, a, b), t),
            Op::BrNe { a, b, t } => (self.compare(Cc::Ne, a, b), t),
            Op::BrLtU { a, b, t } => (self.compare(Cc::LtU, a, b), t),
            Op::BrLeU { a, b, t } => (self.compare(Cc::LeU, a, b), t),
            Op::BrLtS { a, b, t } => (self.compare(Cc::LtS, a, b), t),
            Op::BrLeS { a, b, t } => (self.compare(Cc::LeS, a, b), t),
            _ => return false,
        };
        self.branch(is_taken, target);
        true
    }

    /// Generates `destination = operation(operand)`, truncated to `width` bits.
    fn unary(
        &mut self,
        destination: Slot,
        operand: Slot,
        width: u8,
        operation: impl FnOnce(&mut Self, Value) -> Value,
    ) {
        let operand = self.read_slot(operand);
        let result = operation(self, operand);
        let result = self.truncate(result, width);
        self.write_slot(destination, result);
    }

    /// Generates `destination = operation(left, right)`, truncated to `width` bits.
    fn binary(
        &mut self,
        destination: Slot,
        left: Slot,
        right: Slot,
        width: u8,
        operation: impl FnOnce(&mut Self, Value, Value) -> Value,
    ) {
        let left = self.read_slot(left);
        let right = self.read_slot(right);
        let result = operation(self, left, right);
        let result = self.truncate(result, width);
        self.write_slot(destination, result);
    }

    fn read_wide(&mut self, slot: Slot) -> Wide {
        let low = self.read_slot(slot);
        let high = self.read_slot(slot + 1);
        Wide { low, high }
    }

    /// Writes two slots, truncated to `width` bits (1..=128).
    fn write_wide(&mut self, slot: Slot, value: Wide, width: u8) {
        let low = self.truncate(value.low, width.min(64));
        let high = if width > 64 { self.truncate(value.high, width - 64) } else { self.constant(0) };
        self.write_slot(slot, low);
        self.write_slot(slot + 1, high);
    }

    /// `And`, `Or` or `Xor` of two wide numbers.
    fn wide_bitwise(&mut self, operator: WideOp, left: Slot, right: Slot) -> Wide {
        let left = self.read_wide(left);
        let right = self.read_wide(right);
        let low = self.bitwise(operator, left.low, right.low);
        let high = self.bitwise(operator, left.high, right.high);
        Wide { low, high }
    }

    fn bitwise(&mut self, operator: WideOp, left: Value, right: Value) -> Value {
        match operator {
            WideOp::And => self.builder.ins().band(left, right),
            WideOp::Or => self.builder.ins().bor(left, right),
            _ => self.builder.ins().bxor(left, right),
        }
    }

    /// Copies the highest of the low `width` bits into all bits above it.
    pub(super) fn sign_extend(&mut self, value: Value, width: u32) -> Value {
        let unused_bits = i64::from(64 - width);
        let at_top = self.builder.ins().ishl_imm_u(value, unused_bits);
        self.builder.ins().sshr_imm_u(at_top, unused_bits)
    }

    /// `value << bits`, which is 0 from 64 bits on.
    pub(super) fn shift_left(&mut self, value: Value, bits: u8) -> Value {
        if bits >= 64 { self.constant(0) } else { self.builder.ins().ishl_imm_u(value, i64::from(bits)) }
    }

    /// `value >> bits`, which is 0 from 64 bits on.
    pub(super) fn shift_right(&mut self, value: Value, bits: u8) -> Value {
        if bits >= 64 { self.constant(0) } else { self.builder.ins().ushr_imm_u(value, i64::from(bits)) }
    }

    fn shift_right_signed(&mut self, value: Value, bits: u8) -> Value {
        self.builder.ins().sshr_imm_u(value, i64::from(bits.min(63)))
    }

    fn shift_left_by_value(&mut self, value: Value, bits: Value) -> Value {
        let shifted = self.builder.ins().ishl(value, bits);
        self.zero_if_shifted_out(shifted, bits)
    }

    fn shift_right_by_value(&mut self, value: Value, bits: Value) -> Value {
        let shifted = self.builder.ins().ushr(value, bits);
        self.zero_if_shifted_out(shifted, bits)
    }

    /// Corrects a shift by 64 bits or more. It gives 0 in P4, but processors shift by the amount modulo 64.
    fn zero_if_shifted_out(&mut self, shifted: Value, bits: Value) -> Value {
        let zero = self.constant(0);
        let is_below_64 = self.builder.ins().icmp_imm_u(IntCC::UnsignedLessThan, bits, 64);
        self.builder.ins().select(is_below_64, shifted, zero)
    }

    fn compare(&mut self, cc: Cc, left: Slot, right: Slot) -> Value {
        let left = self.read_slot(left);
        let right = self.read_slot(right);
        self.builder.ins().icmp(condition_code(cc), left, right)
    }

    fn compare_with_zero(&mut self, cc: Cc, slot: Slot) -> Value {
        let value = self.read_slot(slot);
        self.builder.ins().icmp_imm_u(condition_code(cc), value, 0)
    }

    /// Writes the result of a comparison, which has 8 bits in cranelift, to a slot.
    fn write_condition(&mut self, slot: Slot, condition: Value) {
        let word = self.builder.ins().uextend(types::I64, condition);
        self.write_slot(slot, word);
    }
}

fn condition_code(cc: Cc) -> IntCC {
    match cc {
        Cc::Eq => IntCC::Equal,
        Cc::Ne => IntCC::NotEqual,
        Cc::LtU => IntCC::UnsignedLessThan,
        Cc::LeU => IntCC::UnsignedLessThanOrEqual,
        Cc::LtS => IntCC::SignedLessThan,
        Cc::LeS => IntCC::SignedLessThanOrEqual,
    }
}
