//! Code generation for numeric expressions and for assignments. `operators` has the binary operators.
//!
//! BMv2 computes in integers of any size, but instructions have one slot (64 bits) or, if they are *wide*, two. So the
//! consumer of a value states its [`Need`]:
//! - the *exact* value, in as many slots as the range of the expression requires; or
//! - only its *low bits*, where the consumer truncates it anyway. Sums and products may then wrap, and mostly stay in
//!   one slot.
//!
//! Values that exceed 128 bits, or depend on run-time indices, are evaluated from their tree at run time
//! ([`Op::Slow`]). In an instruction, `d` is the destination, `a` the operand, and `w` the width that the result is
//! truncated to.
//!
//! These are methods of the compiler's code [`Builder`]. A `gen_…` method appends instructions, and returns the
//! [`Operand`] in which they leave the value: the slot of a field, of a constant, or of a *temporary* that lasts until
//! the end of the statement. The names of wide instructions begin with `W`.

use super::builder::Builder;
use crate::error::LoadError;
use crate::layout::{Field, Slot};
use crate::ops::Op;
use crate::tree::{BinaryOp, Expr, LValue, Slow, ValueRange};

/// The part of a value that its consumer needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Exact,
    /// This many low bits (1..=128). Higher bits are arbitrary.
    LowBits(u32),
}

/// How a value is held in slots.
#[derive(Debug, Clone, Copy)]
pub(super) struct Format {
    /// Whether it has two slots.
    pub is_wide: bool,
    /// The range of an exact value; `None` if only the needed low bits are right.
    pub exact: Option<ValueRange>,
}

impl Format {
    /// The format of an exact value, in as few slots as its range allows.
    pub(super) fn exact(range: ValueRange) -> Self {
        Self { is_wide: !range.fits_one_slot(), exact: Some(range) }
    }

    fn low_bits(bits: u32) -> Self {
        Self { is_wide: bits > 64, exact: None }
    }
}

/// The place where generated code leaves a value.
#[derive(Debug, Clone, Copy)]
pub(super) struct Operand {
    /// The slot with the low 64 bits.
    pub slot: Slot,
    pub format: Format,
}

impl Builder {
    /// Generates an index or a size, and returns its slot. It is truncated to 64 bits, as in BMv2.
    pub(super) fn gen_u64(&mut self, expr: &Expr) -> Result<Slot, LoadError> {
        Ok(self.gen_value(expr, Need::LowBits(64))?.slot)
    }

    /// Generates `field = expr`. The value is truncated to the field's width, or clamped if the field is saturating.
    pub(super) fn gen_assign(&mut self, field: Field, expr: &Expr) -> Result<(), LoadError> {
        if field.width == 0 {
            return Ok(());
        }

        // A saturating field gets the value wrapped in a clamp, unless it is already.
        let is_clamped =
            matches!(expr, Expr::Saturate(_, width, signed) if *width == field.width && *signed == field.signed);
        if self.layout.saturating.contains(&field.slot) && !is_clamped {
            return self.gen_assign(field, &Expr::Saturate(Box::new(expr.clone()), field.width, field.signed));
        }
        if field.width > 128 {
            return self.gen_slow(Slow::Assign { to: LValue::Field(field), value: expr.clone() });
        }

        let value = self.gen_value(expr, Need::LowBits(field.width))?;
        self.store(field, value)
    }

    /// Moves a value into a field of at most 128 bits. A signed field is kept sign-extended.
    fn store(&mut self, field: Field, value: Operand) -> Result<(), LoadError> {
        let d = field.slot;
        let a = self.widen_if(field.needs_two_slots(), value)?;
        let w = field.width as u8;

        if field.needs_two_slots() {
            self.emit(if field.signed { Op::WSext { d, a, w } } else { Op::WMov { d, a, w } });
        } else if field.signed {
            self.emit(Op::Sext { d, a, w });
        } else {
            let is_stored = !value.format.is_wide && self.redirect_last_result(value.slot, field.slot, field.width);
            if !is_stored {
                self.emit(Op::Mov { d, a, w });
            }
        }
        Ok(())
    }

    /// The slot of a value for an instruction. If the instruction is wide and the value is not, it is extended to two
    /// slots. The opposite needs no code, because the first slot of a wide value has its low bits.
    pub(super) fn widen_if(&mut self, is_wide: bool, value: Operand) -> Result<Slot, LoadError> {
        if !is_wide || value.format.is_wide {
            return Ok(value.slot);
        }
        let d = self.wide_temp()?;
        let is_signed = value.format.exact.is_some_and(|range| range.signed);
        self.emit(if is_signed { Op::SExt { d, a: value.slot } } else { Op::ZExt { d, a: value.slot } });
        Ok(d)
    }

    /// A temporary for a result of this format.
    pub(super) fn temp_for(&mut self, format: Format) -> Result<Operand, LoadError> {
        let slot = if format.is_wide { self.wide_temp()? } else { self.temp()? };
        Ok(Operand { slot, format })
    }

    /// The format in which an expression with this range satisfies a need.
    pub(super) fn format_for(&self, range: ValueRange, need: Need) -> Result<Format, LoadError> {
        match need {
            Need::LowBits(bits) => Ok(Format::low_bits(bits)),
            Need::Exact => self.exact_format(range),
        }
    }

    /// As [`Format::exact`], with an error for a range that no instruction can hold.
    pub(super) fn exact_format(&self, range: ValueRange) -> Result<Format, LoadError> {
        if !range.fits_two_slots() {
            let feature = format!("an intermediate value of {} bits (at most 128)", range.bits);
            return Err(LoadError::unsupported(feature, &self.context));
        }
        Ok(Format::exact(range))
    }

    /// Generates an instruction that evaluates a tree at run time.
    pub(super) fn gen_slow(&mut self, operation: Slow) -> Result<(), LoadError> {
        // The egress timestamp is taken only when the program reads it.
        if self.egress_timestamp.is_some_and(|slot| operation.reads(slot)) {
            self.emit(Op::EgressClock);
        }
        let Ok(ix) = u32::try_from(self.slow.len()) else {
            return Err(LoadError::unsupported("a program of this size", &self.context));
        };
        self.slow.push(operation);
        self.emit(Op::Slow { ix });
        Ok(())
    }

    /// Generates the evaluation of a tree at run time, into a temporary.
    pub(super) fn gen_from_tree(&mut self, expr: &Expr, format: Format) -> Result<Operand, LoadError> {
        let result = self.temp_for(format)?;
        let to = LValue::Slots { slot: result.slot, words: if format.is_wide { 2 } else { 1 } };
        self.gen_slow(Slow::Assign { to, value: expr.clone() })?;
        Ok(result)
    }

    /// Generates the computation of a number. A condition counts as 0 or 1.
    pub(super) fn gen_value(&mut self, expr: &Expr, mut need: Need) -> Result<Operand, LoadError> {
        let range = expr.range();

        // If the needed bits are all that the value has, it is exact.
        if let Need::LowBits(bits) = need {
            let needs_all_bits = !range.signed && range.bits <= bits;
            if needs_all_bits && range.fits_two_slots() {
                need = Need::Exact;
            }
        }
        if is_evaluated_from_tree(expr, range, need) {
            return self.gen_from_tree(expr, self.format_for(range, need)?);
        }

        match expr {
            Expr::Field(field) => {
                // The clock is read only for packets that use the egress timestamp.
                if self.egress_timestamp == Some(field.slot) {
                    self.emit(Op::EgressClock);
                }
                Ok(stored_operand(field.slot, field.width, range, need))
            }
            Expr::Param(slot, width) => Ok(stored_operand(*slot, *width, range, need)),
            Expr::Const(is_negative, magnitude) => {
                let twos_complement = if *is_negative { magnitude.wrapping_neg() } else { *magnitude };
                self.gen_constant(twos_complement, self.format_for(range, need)?)
            }
            Expr::Binary(operator, left, right) => self.gen_binary(*operator, left, right, range, need),
            Expr::Complement(operand) => self.gen_complement(operand, range, need),
            Expr::SignedCast(operand, width) => self.gen_signed_cast(operand, *width, range),
            Expr::Saturate(operand, width, signed) => self.gen_saturating_cast(operand, *width as u8, *signed, range),
            Expr::Choose(condition, first, second) => self.gen_choice(condition, first, second, range, need),
            Expr::FromBool(condition) => self.gen_bool(condition),
            condition => self.gen_bool(condition),
        }
    }

    /// The slots of a constant.
    pub(super) fn gen_constant(&mut self, value: u128, format: Format) -> Result<Operand, LoadError> {
        let slot = if format.is_wide { self.wide_constant(value)? } else { self.constant(value as u64)? };
        Ok(Operand { slot, format })
    }

    /// Generates `~operand`.
    fn gen_complement(&mut self, operand: &Expr, range: ValueRange, need: Need) -> Result<Operand, LoadError> {
        let format = self.format_for(range, need)?;
        let operand = self.gen_value(operand, need)?;
        let a = self.widen_if(format.is_wide, operand)?;

        let result = self.temp_for(format)?;
        let d = result.slot;
        self.emit(if format.is_wide { Op::WNot { d, a, w: 128 } } else { Op::Not { d, a, w: 64 } });
        Ok(result)
    }

    /// Generates `(int<width>) operand`: the low bits, sign-extended.
    fn gen_signed_cast(&mut self, operand: &Expr, width: u32, range: ValueRange) -> Result<Operand, LoadError> {
        let format = Format::exact(range);
        let operand = self.gen_value(operand, Need::LowBits(width))?;
        let a = self.widen_if(format.is_wide, operand)?;

        let result = self.temp_for(format)?;
        let d = result.slot;
        let w = width as u8;
        self.emit(if format.is_wide { Op::WSext { d, a, w } } else { Op::Sext { d, a, w } });
        Ok(result)
    }

    /// Generates a clamp to the values of a number of `width` bits. It exists only as a wide instruction.
    fn gen_saturating_cast(
        &mut self,
        operand: &Expr,
        width: u8,
        signed: bool,
        range: ValueRange,
    ) -> Result<Operand, LoadError> {
        let operand_range = operand.range();
        self.exact_format(operand_range)?;
        let operand = self.gen_value(operand, Need::Exact)?;
        let a = self.widen_if(true, operand)?;

        let d = self.wide_temp()?;
        let fits_i128 = operand_range.signed || operand_range.bits <= 127;
        if fits_i128 {
            self.emit(Op::WSat { d, a, w: width, signed });
        } else {
            // The operand is never negative, so only the upper limit matters, which has no sign bit.
            self.emit(Op::WSatU { d, a, w: if signed { width - 1 } else { width } });
        }
        Ok(Operand { slot: d, format: Format::exact(range) })
    }

    /// Generates `condition ? first : second`.
    fn gen_choice(
        &mut self,
        condition: &Expr,
        first: &Expr,
        second: &Expr,
        range: ValueRange,
        need: Need,
    ) -> Result<Operand, LoadError> {
        let result = self.temp_for(self.format_for(range, need)?)?;
        let otherwise = self.new_label();
        let done = self.new_label();

        self.gen_jump_unless(condition, otherwise)?;
        self.gen_into(result, first, need)?;
        self.jump(done);

        self.place(otherwise);
        self.gen_into(result, second, need)?;
        self.place(done);
        Ok(result)
    }

    fn gen_into(&mut self, result: Operand, expr: &Expr, need: Need) -> Result<(), LoadError> {
        let value = self.gen_value(expr, need)?;
        let d = result.slot;
        let a = self.widen_if(result.format.is_wide, value)?;
        self.emit(if result.format.is_wide { Op::WMov { d, a, w: 128 } } else { Op::Mov { d, a, w: 64 } });
        Ok(())
    }
}

/// Whether a number is evaluated from its tree at run time. If not, the needed bits of all operands fit 128 bits.
fn is_evaluated_from_tree(expr: &Expr, range: ValueRange, need: Need) -> bool {
    let is_result_too_wide = need == Need::Exact && !range.fits_two_slots();
    match expr {
        Expr::FieldAt { .. }
        | Expr::Varbit(..)
        | Expr::Lookahead { .. }
        | Expr::Register { .. }
        | Expr::BigConst(_) => true,
        Expr::SignedCast(_, width) => *width > 128,
        Expr::Saturate(operand, width, _) => *width > 128 || !operand.range().fits_two_slots(),
        Expr::Binary(BinaryOp::Div | BinaryOp::Rem, left, right) => !fits_u128(left) || !fits_u128(right),
        Expr::Binary(BinaryOp::Shl, _, amount) => is_result_too_wide || !fits_u128(amount),
        Expr::Binary(BinaryOp::Shr, value, amount) => !value.range().fits_two_slots() || !fits_u128(amount),
        Expr::Field(_)
        | Expr::Param(..)
        | Expr::Const(..)
        | Expr::Binary(..)
        | Expr::Complement(_)
        | Expr::Choose(..) => is_result_too_wide,
        _ => false,
    }
}

fn fits_u128(expr: &Expr) -> bool {
    let range = expr.range();
    !range.signed && range.fits_two_slots()
}

/// A field or parameter as an operand. It needs no code, because it is in slots already.
fn stored_operand(slot: Slot, width: u32, range: ValueRange, need: Need) -> Operand {
    let needs_first_slot_only = matches!(need, Need::LowBits(bits) if bits <= 64);
    let is_wide = width > 64 && !needs_first_slot_only;
    let is_complete = if needs_first_slot_only { width <= 64 } else { range.fits_two_slots() };
    Operand { slot, format: Format { is_wide, exact: if is_complete { Some(range) } else { None } } }
}
