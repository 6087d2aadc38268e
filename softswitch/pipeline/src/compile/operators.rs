//! Code generation for the binary operators on numbers, for [`Builder::gen_value`].
//!
//! The consumer of a result needs either its exact value or only its low bits ([`Need`]). The low bits of a sum, a
//! product, a bitwise operation or a left shift depend only on the low bits of the operands, so these operators pass
//! the need on. Division and right shifts need exact operands.
//!
//! An instruction works on single slots (64 bits) or, if it is *wide*, on pairs. `d` is its destination, `a` and `b`
//! are its operands, `k` is a constant, and `w` is the width that the result is truncated to.
//!
//! A `gen_…` method appends the code for its operands and then its own instruction, and returns the slot of the result
//! with its [`Format`]. A [`ValueRange`] bounds the values that an expression can have, which tells whether one slot is
//! enough. [`WideOp`] and [`WideShift`] name the operators here for both sizes.

use super::builder::Builder;
use super::values::{Format, Need, Operand};
use crate::error::LoadError;
use crate::layout::Slot;
use crate::ops::{Cc, Op, WideOp, WideShift};
use crate::tree::{BinaryOp, Expr, ValueRange};

/// A number of bits that shifts any operand out entirely. Any from 128 on would do.
const SHIFT_LIMIT: u128 = 1 << 20;

impl Builder {
    /// Generates `left <operator> right`, whose values are in `range`.
    pub(super) fn gen_binary(
        &mut self,
        operator: BinaryOp,
        left: &Expr,
        right: &Expr,
        range: ValueRange,
        need: Need,
    ) -> Result<Operand, LoadError> {
        let needs_all_bits = match need {
            Need::Exact => true,
            Need::LowBits(bits) => range.bits <= bits,
        };

        let operator = match operator {
            BinaryOp::Shl => return self.gen_shift_left(left, right, range, need),
            BinaryOp::Shr => return self.gen_shift_right(left, right, range),
            BinaryOp::Div => return self.gen_division(WideOp::Div, left, right, range),
            BinaryOp::Rem => return self.gen_division(WideOp::Rem, left, right, range),
            BinaryOp::And if !range.signed && needs_all_bits => return self.gen_masking(left, right, range),
            BinaryOp::And => WideOp::And,
            BinaryOp::Or => WideOp::Or,
            BinaryOp::Xor => WideOp::Xor,
            BinaryOp::Add => WideOp::Add,
            BinaryOp::Sub => WideOp::Sub,
            BinaryOp::Mul => WideOp::Mul,
        };

        let format = self.format_for(range, need)?;
        let left = self.gen_value(left, need)?;
        let right = self.gen_value(right, need)?;
        self.emit_binary(operator, left, right, format)
    }

    /// Generates a quotient or a remainder. The instruction is wide if either operand is.
    fn gen_division(
        &mut self,
        operator: WideOp,
        left: &Expr,
        right: &Expr,
        range: ValueRange,
    ) -> Result<Operand, LoadError> {
        let operands = self.exact_format(left.range().union(right.range()))?;
        let left = self.gen_value(left, Need::Exact)?;
        let right = self.gen_value(right, Need::Exact)?;
        self.emit_binary(operator, left, right, Format { is_wide: operands.is_wide, exact: Some(range) })
    }

    /// Generates an exact `left & right` of which one operand is unsigned. The shorter unsigned operand acts as a mask,
    /// so only that many low bits of the other operand are needed.
    fn gen_masking(&mut self, left: &Expr, right: &Expr, range: ValueRange) -> Result<Operand, LoadError> {
        let format = self.exact_format(range)?;
        let left_range = left.range();
        let right_range = right.range();
        let left_is_mask = !left_range.signed && (right_range.signed || left_range.bits <= right_range.bits);
        let (mask, masked) = if left_is_mask { (left, right) } else { (right, left) };

        let bits = range.bits.max(1);
        let is_truncation = mask.low_mask_width() == Some(bits);
        let mask = self.gen_value(mask, Need::Exact)?;
        let masked = self.gen_value(masked, Need::LowBits(bits))?;

        // If the mask only keeps low bits, the instruction that has just computed the operand may be able to truncate
        // it, too. That saves the `And`.
        let is_narrow = !format.is_wide && !masked.format.is_wide;
        if is_truncation && is_narrow && self.redirect_last_result(masked.slot, masked.slot, bits) {
            return Ok(Operand { slot: masked.slot, format });
        }
        self.emit_binary(WideOp::And, mask, masked, format)
    }

    /// Emits the instruction for an operator, which is wide if `format` is.
    fn emit_binary(
        &mut self,
        operator: WideOp,
        left: Operand,
        right: Operand,
        format: Format,
    ) -> Result<Operand, LoadError> {
        let a = self.widen_if(format.is_wide, left)?;
        let b = self.widen_if(format.is_wide, right)?;
        let d = self.temp_for(format)?.slot;

        if format.is_wide {
            self.emit(Op::WBin { op: operator, d, a, b, w: 128 });
            // An exact result may fit the low slot, although the operands did not.
            return Ok(Operand { slot: d, format: format.exact.map_or(format, Format::exact) });
        }

        self.emit(match operator {
            WideOp::Add => Op::Add { d, a, b, w: 64 },
            WideOp::Sub => Op::Sub { d, a, b, w: 64 },
            WideOp::Mul => Op::Mul { d, a, b, w: 64 },
            WideOp::And => Op::And { d, a, b, w: 64 },
            WideOp::Or => Op::Or { d, a, b, w: 64 },
            WideOp::Xor => Op::Xor { d, a, b, w: 64 },
            WideOp::Div => Op::Div { d, a, b },
            WideOp::Rem => Op::Rem { d, a, b },
        });
        Ok(Operand { slot: d, format })
    }

    fn gen_shift_left(
        &mut self,
        value: &Expr,
        amount: &Expr,
        range: ValueRange,
        need: Need,
    ) -> Result<Operand, LoadError> {
        let format = self.format_for(range, need)?;

        let needed_bits = match need {
            Need::Exact => u32::MAX,
            Need::LowBits(bits) => bits,
        };
        let clears_needed_bits = amount.constant().is_some_and(|amount| amount >= u128::from(needed_bits));
        if clears_needed_bits {
            return self.gen_constant(0, self.format_for(ValueRange::unsigned(0), need)?);
        }

        let value = self.gen_value(value, need)?;
        let slot = self.gen_shift(WideShift::Shl, value, amount, format.is_wide)?;
        Ok(Operand { slot, format })
    }

    /// A right shift moves the upper bits down, so it needs the exact operand, and its result is exact.
    fn gen_shift_right(&mut self, value: &Expr, amount: &Expr, range: ValueRange) -> Result<Operand, LoadError> {
        let value_range = value.range();
        let is_wide = self.exact_format(value_range)?.is_wide;
        let direction = if value_range.signed { WideShift::Sar } else { WideShift::Shr };

        let value = self.gen_value(value, Need::Exact)?;
        let slot = self.gen_shift(direction, value, amount, is_wide)?;
        Ok(Operand { slot, format: Format::exact(range) })
    }

    /// Generates the amount of a shift and the shift itself. Returns the slot of the result.
    fn gen_shift(
        &mut self,
        direction: WideShift,
        value: Operand,
        amount: &Expr,
        is_wide: bool,
    ) -> Result<Slot, LoadError> {
        let a = self.widen_if(is_wide, value)?;

        if !is_wide && let Some(bits) = amount.constant() {
            let d = self.temp()?;
            let k = bits.min(64) as u8;
            self.emit(match direction {
                WideShift::Shl => Op::ShlI { d, a, k, w: 64 },
                WideShift::Shr => Op::ShrI { d, a, k, w: 64 },
                WideShift::Sar => Op::SarI { d, a, k, w: 64 },
            });
            return Ok(d);
        }

        let b = self.gen_shift_amount(amount)?;
        if is_wide {
            let d = self.wide_temp()?;
            self.emit(Op::WShift { op: direction, d, a, b, w: 128 });
            return Ok(d);
        }

        let d = self.temp()?;
        self.emit(match direction {
            WideShift::Shl => Op::Shl { d, a, b, w: 64 },
            WideShift::Shr => Op::Shr { d, a, b, w: 64 },
            WideShift::Sar => Op::Sar { d, a, b, w: 64 },
        });
        Ok(d)
    }

    /// Generates the amount of a shift in one slot. A huge amount becomes `u64::MAX`, because its low slot may be
    /// small.
    fn gen_shift_amount(&mut self, amount: &Expr) -> Result<Slot, LoadError> {
        self.exact_format(amount.range())?;
        let amount = self.gen_value(amount, Need::Exact)?;
        if !amount.format.is_wide {
            return Ok(amount.slot);
        }

        let limit = self.wide_constant(SHIFT_LIMIT)?;
        let is_small = self.temp()?;
        let all_ones_if_huge = self.temp()?;
        let clamped = self.temp()?;
        let one = self.constant(1)?;
        // Without a branch: `is_small - 1` is 0 for a small amount, and all ones for a huge one.
        self.emit(Op::WSet { d: is_small, a: amount.slot, b: limit, cc: Cc::LtU });
        self.emit(Op::Sub { d: all_ones_if_huge, a: is_small, b: one, w: 64 });
        self.emit(Op::Or { d: clamped, a: amount.slot, b: all_ones_if_huge, w: 64 });
        Ok(clamped)
    }
}
