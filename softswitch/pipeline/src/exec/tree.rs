//! Evaluation of [expression trees](crate::tree) in integers of any size, as BMv2 does for all expressions.
//!
//! These are methods of [`Machine`], the state of one packet's run. The compiler turns most expressions into plain
//! instructions. It keeps the tree, for a [slow instruction](super::slow), where these do not suffice: for values of
//! more than 128 bits, and for headers selected at run time. A field is in the packet's slots, 64 bits in each and the
//! low word first. A signed field is kept sign-extended.
//!
//! A *stack* is an array of headers, a *varbit* is a field of variable length, and a *part* of a header is a field or
//! its varbit. An index beyond a stack or a register is no error: a read gives 0, and a write does nothing.

use num_bigint::{BigInt, Sign};

use super::bytes::{read_long_bits, sign_extend_64};
use super::interpreter::Machine;
use super::mask;
use crate::layout::{Field, Header, Part, Slot, Varbit, words};
use crate::numbers::cut_number;
use crate::tree::{BinaryOp, Expr, HeaderAt, LValue, Relation};

/// A left shift by more gives 0: no field is that wide, and the result of a shift is truncated.
const MAX_SHIFT: u64 = 1 << 16;

impl<'a> Machine<'a, '_> {
    /// The value of an expression. That of a condition is 0 or 1.
    pub(super) fn eval_number(&self, expression: &Expr) -> BigInt {
        if let Some(value) = self.eval_small(expression) {
            return value.into();
        }

        match expression {
            Expr::Const(false, magnitude) => BigInt::from(*magnitude),
            Expr::Const(true, magnitude) => -BigInt::from(*magnitude),
            Expr::BigConst(value) => value.clone(),

            // Values of the packet. Those of a header beyond its stack are 0.
            Expr::Field(field) => self.field_value(*field),
            Expr::Param(slot, width) => self.slots_value(*slot, *width, false),
            Expr::FieldAt { header, field, .. } => match self.part(header, *field) {
                Some(Part::Field(field)) => self.field_value(field),
                _ => BigInt::ZERO,
            },
            Expr::Varbit(header, _) => match self.selected_header(header).and_then(|header| header.varbit) {
                Some(varbit) => self.varbit_value(varbit),
                None => BigInt::ZERO,
            },
            Expr::Lookahead { bit_offset, width } => {
                read_long_bits(self.packet.frame, self.packet.parsed * 8 + *bit_offset as usize, *width).into()
            }
            Expr::Register { reg, index, .. } => self.register_cell(*reg, index),

            // Operators.
            Expr::Binary(op, left, right) => binary(*op, self.eval_number(left), self.eval_number(right)),
            Expr::Complement(operand) => -self.eval_number(operand) - 1,
            Expr::SignedCast(operand, width) => as_signed(&self.eval_number(operand), *width),
            Expr::Saturate(operand, width, is_signed) => saturate(self.eval_number(operand), *width, *is_signed),
            Expr::Choose(condition, then, otherwise) => self.eval_number(self.choose(condition, then, otherwise)),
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
            Expr::FieldAt { header, field, .. } => match self.part(header, *field) {
                Some(Part::Field(field)) if field.width <= 64 => Some(self.narrow_value(field)),
                Some(_) => None,
                None => Some(0),
            },
            Expr::Binary(op, left, right) => small_binary(*op, self.eval_small(left)?, self.eval_small(right)?),
            _ => None,
        }
    }

    /// The value as an index; `None` if it is negative or too large for any array.
    pub(super) fn eval_index(&self, expression: &Expr) -> Option<usize> {
        match self.eval_small(expression) {
            Some(value) => usize::try_from(value).ok(),
            None => usize::try_from(self.eval_number(expression)).ok(),
        }
    }

    /// The value of a condition. A number is true unless it is 0.
    pub(super) fn eval_condition(&self, expression: &Expr) -> bool {
        match expression {
            Expr::Bool(value) => *value,
            Expr::Valid(slot) => self.slots.get(*slot) != 0,
            Expr::ValidAt(header) => self.selected_header(header).is_some_and(|header| self.is_valid(header)),
            Expr::HeadersEqual(left, right) => match (self.selected_header(left), self.selected_header(right)) {
                (Some(left), Some(right)) => self.are_valid_and_equal(left, right),
                _ => false,
            },
            Expr::InValueSet(set, key) => self.is_in_value_set(*set, key),
            Expr::Compare(relation, left, right) => {
                compare(*relation, &self.eval_number(left), &self.eval_number(right))
            }

            // Operators on conditions.
            Expr::BoolEq(left, right, wants_equal) => {
                let are_equal = self.eval_condition(left) == self.eval_condition(right);
                are_equal == *wants_equal
            }
            Expr::AndAlso(left, right) => self.eval_condition(left) && self.eval_condition(right),
            Expr::OrElse(left, right) => self.eval_condition(left) || self.eval_condition(right),
            Expr::LogicalNot(operand) => !self.eval_condition(operand),
            Expr::Choose(condition, then, otherwise) if expression.is_bool() => {
                self.eval_condition(self.choose(condition, then, otherwise))
            }

            Expr::NonZero(number) => self.eval_number(number) != BigInt::ZERO,
            number => self.eval_number(number) != BigInt::ZERO,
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
            let mut value = self.eval_number(expression);
            if value.sign() == Sign::Minus {
                value += power_of_two(*width);
            }
            pieces.extend(cut_number(value.magnitude(), *width));
        }
        self.dataplane.value_sets[set].contains(widths, &pieces)
    }

    /// The selected header; `None` if its index is beyond its stack.
    pub(super) fn selected_header(&self, selected: &HeaderAt) -> Option<&'a Header> {
        let number = match selected {
            HeaderAt::Fixed(number) => *number,
            HeaderAt::InStack { stack, member, index } => {
                let element = self.program.stacks[*stack].elements.get(self.eval_index(index)?)?;
                *element.get(*member)?
            }
        };
        Some(&self.program.headers[number])
    }

    /// The field or varbit with this number in the selected header.
    fn part(&self, selected: &HeaderAt, number: usize) -> Option<Part> {
        self.selected_header(selected)?.part_by_number(number)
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
        self.slots.get(left.length_slot) == self.slots.get(right.length_slot)
            && self.varbit_value(left) == self.varbit_value(right)
    }

    /// The contents of a varbit. They are in the frame, and its slot has their bit position plus 1, or 0 for zeros.
    fn varbit_value(&self, varbit: Varbit) -> BigInt {
        match self.slots.get(varbit.position_slot) {
            0 => BigInt::ZERO,
            at => read_long_bits(self.packet.frame, at as usize - 1, self.slots.get(varbit.length_slot) as u32).into(),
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
        let value =
            self.eval_index(index).and_then(|index| self.dataplane.registers[usize::from(register)].read(index));
        value.map_or(BigInt::ZERO, BigInt::from)
    }

    /// Assigns a value, truncated to the width of the destination. A destination beyond its stack or register discards
    /// the value.
    pub(super) fn assign(&self, to: &LValue, value: &BigInt) {
        match to {
            LValue::Field(field) => self.assign_field(*field, value),
            LValue::FieldAt { header, field } => {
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
                if let Some(index) = self.eval_index(index) {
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
                sign_extend_64(word, last_width)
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

fn compare(relation: Relation, a: &BigInt, b: &BigInt) -> bool {
    match relation {
        Relation::Eq => a == b,
        Relation::Ne => a != b,
        Relation::Lt => a < b,
        Relation::Le => a <= b,
        Relation::Gt => a > b,
        Relation::Ge => a >= b,
    }
}

/// As [`binary`]; `None` after an overflow, and for the less common operators.
fn small_binary(op: BinaryOp, a: i128, b: i128) -> Option<i128> {
    match op {
        BinaryOp::Add => a.checked_add(b),
        BinaryOp::Sub => a.checked_sub(b),
        BinaryOp::Mul => a.checked_mul(b),
        BinaryOp::And => Some(a & b),
        BinaryOp::Or => Some(a | b),
        BinaryOp::Xor => Some(a ^ b),
        _ => None,
    }
}

fn binary(op: BinaryOp, a: BigInt, b: BigInt) -> BigInt {
    match op {
        BinaryOp::Add => a + b,
        BinaryOp::Sub => a - b,
        BinaryOp::Mul => a * b,
        // Division by 0 stops BMv2.
        BinaryOp::Div | BinaryOp::Rem if b == BigInt::ZERO => BigInt::ZERO,
        BinaryOp::Div => a / b,
        BinaryOp::Rem => a % b,
        BinaryOp::And => a & b,
        BinaryOp::Or => a | b,
        BinaryOp::Xor => a ^ b,
        BinaryOp::Shl => match u64::try_from(b) {
            Ok(by) if by <= MAX_SHIFT => a << by,
            _ => BigInt::ZERO,
        },
        BinaryOp::Shr => match u64::try_from(&b) {
            Ok(by) => a >> by,
            // The language leaves a shift by a negative amount undefined.
            Err(_) if b.sign() == Sign::Minus => BigInt::ZERO,
            // A huge shift leaves only the sign.
            Err(_) if a.sign() == Sign::Minus => BigInt::from(-1),
            Err(_) => BigInt::ZERO,
        },
    }
}
