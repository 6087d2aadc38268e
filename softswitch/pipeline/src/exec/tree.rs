//! Evaluation of [expression trees](crate::tree) in integers of any size, as BMv2 does for all expressions.
//!
//! The [slow instructions](super::slow) call it where the others do not suffice: for values of more than 128 bits, and
//! for headers selected at run time. A field is in the packet's slots, 64 bits in each and the low word first. A signed
//! field is kept sign-extended.

use num_bigint::{BigInt, Sign};

use super::bytes::{big, sign64};
use super::interpreter::Machine;
use super::mask;
use crate::layout::{Field, Header, Part, Slot, Varbit, words};
use crate::numbers::cut_number;
use crate::tree::{Bin, Expr, HeaderAt, LValue, Rel};

/// A left shift by more gives 0: no field is that wide, and the result of a shift is truncated.
const MAX_SHIFT: u64 = 1 << 16;

impl<'a> Machine<'a, '_> {
    /// The value of an expression. That of a condition is 0 or 1.
    pub(super) fn number(&self, expression: &Expr) -> BigInt {
        if let Some(value) = self.eval_small(expression) {
            return value.into();
        }

        match expression {
            Expr::Const(false, magnitude) => BigInt::from(*magnitude),
            Expr::Const(true, magnitude) => -BigInt::from(*magnitude),
            Expr::Big(value) => value.clone(),

            // Values of the packet. Those of a header beyond its stack are 0.
            Expr::Field(field) => self.field_value(*field),
            Expr::Param(slot, width) => self.slots_value(*slot, *width, false),
            Expr::At { header, field, .. } => match self.part(header, *field) {
                Some(Part::Field(field)) => self.field_value(field),
                _ => BigInt::ZERO,
            },
            Expr::Varbit(header, _) => match self.header(header).and_then(|header| header.varbit) {
                Some(varbit) => self.varbit_value(varbit),
                None => BigInt::ZERO,
            },
            Expr::Lookahead { bit_offset, width } => {
                big(self.packet.frame, self.packet.parsed * 8 + *bit_offset as usize, *width).into()
            }
            Expr::Register { reg, index, .. } => self.register_cell(*reg, index),

            // Operators.
            Expr::Bin(op, left, right) => binary(*op, self.number(left), self.number(right)),
            Expr::Not(operand) => -self.number(operand) - 1,
            Expr::TwoComp(operand, width) => as_signed(&self.number(operand), *width),
            Expr::Sat(operand, width, is_signed) => saturate(self.number(operand), *width, *is_signed),
            Expr::Choose(condition, then, otherwise) => self.number(self.choose(condition, then, otherwise)),
            Expr::FromBool(condition) => BigInt::from(self.eval_condition(condition)),
            condition => BigInt::from(self.eval_condition(condition)),
        }
    }

    /// The value of a simple expression, if it and all intermediate values fit an `i128`. Most indices are such, and so
    /// need no allocation.
    fn eval_small(&self, expression: &Expr) -> Option<i128> {
        match expression {
            Expr::Field(field) if field.width <= 64 => Some(self.narrow_value(*field)),
            Expr::Param(slot, width) if *width <= 64 => Some(i128::from(self.slots.get(*slot))),
            Expr::Const(is_negative, magnitude) => {
                let magnitude = i128::try_from(*magnitude).ok()?;
                Some(if *is_negative { -magnitude } else { magnitude })
            }
            Expr::At { header, field, .. } => match self.part(header, *field) {
                Some(Part::Field(field)) if field.width <= 64 => Some(self.narrow_value(field)),
                Some(_) => None,
                None => Some(0),
            },
            Expr::Bin(op, left, right) => small_binary(*op, self.eval_small(left)?, self.eval_small(right)?),
            _ => None,
        }
    }

    /// The value as an index; `None` if it is negative or too large for any array.
    pub(super) fn index(&self, expression: &Expr) -> Option<usize> {
        match self.eval_small(expression) {
            Some(value) => usize::try_from(value).ok(),
            None => usize::try_from(self.number(expression)).ok(),
        }
    }

    /// The value of a condition. A number is true unless it is 0.
    pub(super) fn eval_condition(&self, expression: &Expr) -> bool {
        match expression {
            Expr::Bool(value) => *value,
            Expr::Valid(slot) => self.slots.get(*slot) != 0,
            Expr::ValidAt(header) => self.header(header).is_some_and(|header| self.is_valid(header)),
            Expr::Same(left, right) => match (self.header(left), self.header(right)) {
                (Some(left), Some(right)) => self.are_valid_and_equal(left, right),
                _ => false,
            },
            Expr::Member(set, key) => self.is_in_value_set(*set, key),
            Expr::Rel(relation, left, right) => compare(*relation, &self.number(left), &self.number(right)),

            // Operators on conditions.
            Expr::BoolEq(left, right, wants_equal) => {
                let are_equal = self.eval_condition(left) == self.eval_condition(right);
                are_equal == *wants_equal
            }
            Expr::AndAlso(left, right) => self.eval_condition(left) && self.eval_condition(right),
            Expr::OrElse(left, right) => self.eval_condition(left) || self.eval_condition(right),
            Expr::Negate(operand) => !self.eval_condition(operand),
            Expr::Choose(condition, then, otherwise) if expression.is_bool() => {
                self.eval_condition(self.choose(condition, then, otherwise))
            }

            Expr::NonZero(number) => self.number(number) != BigInt::ZERO,
            number => self.number(number) != BigInt::ZERO,
        }
    }

    fn choose<'e>(&self, condition: &Expr, then: &'e Expr, otherwise: &'e Expr) -> &'e Expr {
        if self.eval_condition(condition) { then } else { otherwise }
    }

    /// Whether a member of a parser value set matches the values of a `select`'s key.
    fn is_in_value_set(&self, set: usize, key: &[Expr]) -> bool {
        let widths = &self.program.value_sets[set].widths;
        let mut pieces = Vec::with_capacity(key.len());
        for (expression, width) in key.iter().zip(widths) {
            // A signed field is compared by its bits.
            let mut value = self.number(expression);
            if value.sign() == Sign::Minus {
                value += power_of_two(*width);
            }
            pieces.extend(cut_number(value.magnitude(), *width));
        }
        self.dataplane.value_sets[set].contains(widths, &pieces)
    }

    /// The selected header; `None` if its index is beyond its stack.
    pub(super) fn header(&self, selected: &HeaderAt) -> Option<&'a Header> {
        let number = match selected {
            HeaderAt::One(number) => *number,
            HeaderAt::Elem { stack, member, index } => {
                let element = self.program.stacks[*stack].elements.get(self.index(index)?)?;
                *element.get(*member)?
            }
        };
        Some(&self.program.headers[number])
    }

    /// The field or varbit with this number in the selected header.
    fn part(&self, selected: &HeaderAt, number: usize) -> Option<Part> {
        self.header(selected)?.part_by_number(number)
    }

    fn is_valid(&self, header: &Header) -> bool {
        self.slots.get(header.valid) != 0
    }

    fn are_valid_and_equal(&self, left: &Header, right: &Header) -> bool {
        if !self.is_valid(left) || !self.is_valid(right) {
            return false;
        }

        for (left_field, right_field) in left.fields.iter().zip(&right.fields) {
            let mut pairs = left_field.slots().zip(right_field.slots());
            if pairs.any(|(left_slot, right_slot)| self.slots.get(left_slot) != self.slots.get(right_slot)) {
                return false;
            }
        }

        let (Some(left), Some(right)) = (left.varbit, right.varbit) else { return true };
        self.slots.get(left.bits) == self.slots.get(right.bits) && self.varbit_value(left) == self.varbit_value(right)
    }

    /// The contents of a varbit. They are in the frame, and its slot has their bit position plus 1, or 0 for zeros.
    fn varbit_value(&self, varbit: Varbit) -> BigInt {
        match self.slots.get(varbit.at) {
            0 => BigInt::ZERO,
            at => big(self.packet.frame, at as usize - 1, self.slots.get(varbit.bits) as u32).into(),
        }
    }

    /// The value of a field of at most 64 bits.
    fn narrow_value(&self, field: Field) -> i128 {
        let word = self.slots.get(field.slot);
        if field.signed { i128::from(word as i64) } else { i128::from(word) }
    }

    fn field_value(&self, field: Field) -> BigInt {
        self.slots_value(field.slot, field.width, field.signed)
    }

    /// The value of `width` bits in the slots from `first` on.
    fn slots_value(&self, first: Slot, width: u32, is_signed: bool) -> BigInt {
        let bytes: Vec<u8> =
            (first..first + words(width)).flat_map(|slot| self.slots.get(slot).to_le_bytes()).collect();
        if is_signed { BigInt::from_signed_bytes_le(&bytes) } else { BigInt::from_bytes_le(Sign::Plus, &bytes) }
    }

    /// The value of a register's cell; 0 beyond the array.
    pub(super) fn register_cell(&self, register: u16, index: &Expr) -> BigInt {
        let value = self.index(index).and_then(|index| self.dataplane.registers[usize::from(register)].read(index));
        value.map_or(BigInt::ZERO, BigInt::from)
    }

    /// Assigns a value, truncated to the width of the destination. A destination beyond its stack or register discards
    /// the value.
    pub(super) fn assign(&self, to: &LValue, value: &BigInt) {
        match to {
            LValue::Field(field) => self.assign_field(*field, value),
            LValue::At { header, field } => {
                if let Some(Part::Field(field)) = self.part(header, *field) {
                    self.assign_field(field, value);
                }
            }
            LValue::Slots { slot: first, words } => {
                for (slot, word) in (*first..first + words).zip(low_words(value)) {
                    self.slots.set(slot, word);
                }
            }
            LValue::Register { reg, index } => {
                if let Some(index) = self.index(index) {
                    let register = &self.dataplane.registers[usize::from(*reg)];
                    register.write(index, low_bits(value, register.width()).magnitude());
                }
            }
        }
    }

    fn assign_field(&self, field: Field, value: &BigInt) {
        // Only the last slot may have fewer than 64 bits of the field.
        let last_slot = field.slot + words(field.width) - 1;
        let last_width = (field.width - 1) % 64 + 1;
        for (slot, word) in field.slots().zip(low_words(value)) {
            let stored = if slot != last_slot {
                word
            } else if field.signed {
                sign64(word, last_width)
            } else {
                word & mask(last_width as u8)
            };
            self.slots.set(slot, stored);
        }
    }
}

/// The words of a value in two's complement, low word first, as an infinite iterator.
fn low_words(value: &BigInt) -> impl Iterator<Item = u64> {
    let bytes = value.to_signed_bytes_le();
    let sign_byte = if value.sign() == Sign::Minus { 0xff } else { 0 };
    (0..).map(move |word| {
        let byte = |index: usize| bytes.get(word * 8 + index).copied().unwrap_or(sign_byte);
        u64::from_le_bytes(std::array::from_fn(byte))
    })
}

fn power_of_two(exponent: u32) -> BigInt {
    BigInt::from(1) << exponent
}

/// The low `width` bits as an unsigned number.
fn low_bits(value: &BigInt, width: u32) -> BigInt {
    value & (power_of_two(width) - 1u8)
}

/// The low `width` bits as a signed number.
fn as_signed(value: &BigInt, width: u32) -> BigInt {
    let unsigned = low_bits(value, width);
    let is_negative = unsigned.bit(u64::from(width) - 1);
    if is_negative { unsigned - power_of_two(width) } else { unsigned }
}

/// The nearest value that a signed or unsigned number of `width` bits can have.
fn saturate(value: BigInt, width: u32, is_signed: bool) -> BigInt {
    if is_signed {
        value.clamp(-power_of_two(width - 1), power_of_two(width - 1) - 1)
    } else {
        value.clamp(BigInt::ZERO, power_of_two(width) - 1)
    }
}

fn compare(relation: Rel, a: &BigInt, b: &BigInt) -> bool {
    match relation {
        Rel::Eq => a == b,
        Rel::Ne => a != b,
        Rel::Lt => a < b,
        Rel::Le => a <= b,
        Rel::Gt => a > b,
        Rel::Ge => a >= b,
    }
}

/// As [`binary`]; `None` after an overflow, and for the less common operators.
fn small_binary(op: Bin, a: i128, b: i128) -> Option<i128> {
    match op {
        Bin::Add => a.checked_add(b),
        Bin::Sub => a.checked_sub(b),
        Bin::Mul => a.checked_mul(b),
        Bin::And => Some(a & b),
        Bin::Or => Some(a | b),
        Bin::Xor => Some(a ^ b),
        _ => None,
    }
}

fn binary(op: Bin, a: BigInt, b: BigInt) -> BigInt {
    match op {
        Bin::Add => a + b,
        Bin::Sub => a - b,
        Bin::Mul => a * b,
        // Division by 0 stops BMv2.
        Bin::Div | Bin::Rem if b == BigInt::ZERO => BigInt::ZERO,
        Bin::Div => a / b,
        Bin::Rem => a % b,
        Bin::And => a & b,
        Bin::Or => a | b,
        Bin::Xor => a ^ b,
        Bin::Shl => match u64::try_from(b) {
            Ok(by) if by <= MAX_SHIFT => a << by,
            _ => BigInt::ZERO,
        },
        Bin::Shr => match u64::try_from(&b) {
            Ok(by) => a >> by,
            // The language leaves a shift by a negative amount undefined.
            Err(_) if b.sign() == Sign::Minus => BigInt::ZERO,
            // A huge shift leaves only the sign.
            Err(_) if a.sign() == Sign::Minus => BigInt::from(-1),
            Err(_) => BigInt::ZERO,
        },
    }
}
