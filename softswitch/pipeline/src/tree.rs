//! Expression trees, with the range of values that each node can take. `compile` parses them from the JSON.
//!
//! BMv2 evaluates expressions in integers of any size and truncates only where the program requires it. The range
//! bounds each intermediate value, so the compiler can choose instructions on one slot (64 bits) or two, and still
//! compute the same result. Larger values, and stack elements selected by a run-time index, have no instructions. They
//! stay trees, in a [`Slow`] operation, which `exec::tree` evaluates for each packet.
//!
//! A *slot* is one of the 64-bit words that hold a packet's fields. A *stack* is an array of headers or of unions, a
//! *varbit* is a field of variable length, and a *cell* is an element of a register array.

use num_bigint::{BigInt, Sign};

use crate::layout::{Field, Slot};

/// The values that an expression can have: `-(2^bits)..2^bits` if it is signed, else `0..2^bits`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueRange {
    pub signed: bool,
    /// The bits of the magnitude, without the sign.
    pub bits: u32,
}

impl ValueRange {
    /// The range of a `bit<width>` or an `int<width>`.
    pub(crate) fn of_field(width: u32, signed: bool) -> Self {
        if signed { Self::signed(width - 1) } else { Self::unsigned(width) }
    }

    /// `0..2^bits`
    pub(crate) fn unsigned(bits: u32) -> Self {
        Self { signed: false, bits }
    }

    /// `-(2^bits)..2^bits`
    pub(crate) fn signed(bits: u32) -> Self {
        Self { signed: true, bits }
    }

    /// Whether all values fit a `u64`, or an `i64` if they are signed.
    pub(crate) fn fits_one_slot(self) -> bool {
        self.bits <= if self.signed { 63 } else { 64 }
    }

    /// Whether all values fit a `u128`, or an `i128` if they are signed.
    pub(crate) fn fits_two_slots(self) -> bool {
        self.bits <= if self.signed { 127 } else { 128 }
    }

    /// The smallest range that contains both.
    pub(crate) fn union(self, other: Self) -> Self {
        Self { signed: self.signed || other.signed, bits: self.bits.max(other.bits) }
    }

    fn with_more_bits(self, bits: u32) -> Self {
        Self { bits: self.bits.saturating_add(bits), ..self }
    }
}

/// A binary operator on numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BinaryOp {
    Add,
    Sub,
    Mul,
    Div,
    Rem,
    And,
    Or,
    Xor,
    Shl,
    Shr,
}

/// A comparison of numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    Eq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
}

/// A header, or a stack element with a run-time index.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum HeaderAt {
    /// The header with this index in the program.
    Fixed(usize),
    /// An element of a stack, or a member of an element of a union stack. An index beyond the stack selects no header.
    InStack { stack: usize, member: usize, index: Box<Expr> },
}

/// An expression. The variants up to `FromBool` are numbers, and those from `Bool` on are conditions.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Expr {
    /// A field of a header that is known at compile time.
    Field(Field),
    /// A constant: whether it is negative, and its magnitude.
    Const(bool, u128),
    /// A constant of more than 128 bits.
    BigConst(BigInt),
    /// Field number `field` of a header selected at run time; 0 if there is no such header.
    FieldAt { header: HeaderAt, field: usize, range: ValueRange },
    /// The contents of a header's varbit, and its maximum length in bits.
    Varbit(HeaderAt, u32),
    /// Bits of the packet after the parsed ones. Bits beyond its end read 0.
    Lookahead { bit_offset: u32, width: u32 },
    /// A cell of a register, with its width. Cells beyond the register read 0.
    Register { reg: u16, index: Box<Expr>, width: u32 },
    /// A parameter of the action: its first slot and its width.
    Param(Slot, u32),
    /// `left <operator> right`
    Binary(BinaryOp, Box<Expr>, Box<Expr>),
    /// The bitwise complement.
    Complement(Box<Expr>),
    /// A cast to a signed number of this width, in two's complement.
    SignedCast(Box<Expr>, u32),
    /// A clamp to an unsigned (`false`) or signed number of this width.
    Saturate(Box<Expr>, u32, bool),
    /// `condition ? first : second`, which is a condition itself if the alternatives are.
    Choose(Box<Expr>, Box<Expr>, Box<Expr>),
    /// A condition as 0 or 1.
    FromBool(Box<Expr>),

    /// `true` or `false`.
    Bool(bool),
    /// Whether the header with this validity slot is valid.
    Valid(Slot),
    /// Whether a header selected at run time is valid.
    ValidAt(HeaderAt),
    /// Whether two headers are both valid and have equal contents.
    HeadersEqual(HeaderAt, HeaderAt),
    /// Whether the value set with this index contains the values.
    InValueSet(usize, Vec<Expr>),
    /// A comparison of two numbers.
    Compare(Relation, Box<Expr>, Box<Expr>),
    /// Whether two conditions are equal (`true`), or differ (`false`).
    BoolEq(Box<Expr>, Box<Expr>, bool),
    /// `left && right`
    AndAlso(Box<Expr>, Box<Expr>),
    /// `left || right`
    OrElse(Box<Expr>, Box<Expr>),
    /// `!condition`
    LogicalNot(Box<Expr>),
    /// `number != 0`
    NonZero(Box<Expr>),
}

impl Expr {
    /// A non-negative constant.
    pub(crate) const fn unsigned(value: u128) -> Self {
        Self::Const(false, value)
    }

    /// A constant of any size.
    pub(crate) fn integer(value: BigInt) -> Self {
        match u128::try_from(value.magnitude()) {
            Ok(magnitude) => Self::Const(value.sign() == Sign::Minus, magnitude),
            Err(_) => Self::BigConst(value),
        }
    }

    /// `left <operator> right`
    pub(crate) fn binary(operator: BinaryOp, left: Self, right: Self) -> Self {
        Self::Binary(operator, Box::new(left), Box::new(right))
    }

    /// `left <relation> right`
    pub(crate) fn comparison(relation: Relation, left: Self, right: Self) -> Self {
        Self::Compare(relation, Box::new(left), Box::new(right))
    }

    /// `self && other`
    pub(crate) fn and(self, other: Self) -> Self {
        Self::AndAlso(Box::new(self), Box::new(other))
    }

    /// `self || other`
    pub(crate) fn or(self, other: Self) -> Self {
        Self::OrElse(Box::new(self), Box::new(other))
    }

    /// `!self`, for a condition.
    pub(crate) fn negated(self) -> Self {
        Self::LogicalNot(Box::new(self))
    }

    /// The expression as a number: a condition becomes 0 or 1.
    pub(crate) fn into_number(self) -> Self {
        if self.is_bool() { Self::FromBool(Box::new(self)) } else { self }
    }

    /// Whether the expression is a condition, and not a number.
    pub(crate) fn is_bool(&self) -> bool {
        match self {
            Self::Choose(_, first, _) => first.is_bool(),
            Self::Bool(_)
            | Self::Valid(_)
            | Self::ValidAt(_)
            | Self::HeadersEqual(..)
            | Self::InValueSet(..)
            | Self::Compare(..)
            | Self::BoolEq(..)
            | Self::AndAlso(..)
            | Self::OrElse(..)
            | Self::LogicalNot(_)
            | Self::NonZero(_) => true,
            _ => false,
        }
    }

    /// The range of values. That of a condition is 0 and 1.
    pub(crate) fn range(&self) -> ValueRange {
        match self {
            Self::Field(field) => ValueRange::of_field(field.width, field.signed),
            Self::FieldAt { range, .. } => *range,
            Self::Param(_, width) | Self::Varbit(_, width) => ValueRange::unsigned(*width),
            Self::Lookahead { width, .. } | Self::Register { width, .. } => ValueRange::unsigned(*width),

            Self::Const(false, magnitude) => ValueRange::unsigned(128 - magnitude.leading_zeros()),
            // -(2^k) still fits k bits, so 1 is taken from the magnitude of a negative constant.
            Self::Const(true, magnitude) => ValueRange::signed(128 - (magnitude - 1).leading_zeros()),
            Self::BigConst(value) if value.sign() == Sign::Minus => ValueRange::signed((value + 1u32).bits() as u32),
            Self::BigConst(value) => ValueRange::unsigned(value.bits() as u32),

            Self::Binary(operator, left, right) => binary_range(*operator, left, right),
            Self::Complement(operand) => ValueRange::signed(operand.range().bits),
            Self::SignedCast(_, width) => ValueRange::of_field(*width, true),
            Self::Saturate(_, width, signed) => ValueRange::of_field(*width, *signed),
            Self::Choose(_, first, second) => first.range().union(second.range()),
            _ => ValueRange::unsigned(1),
        }
    }

    /// The value of a non-negative constant.
    pub(crate) fn constant(&self) -> Option<u128> {
        match self {
            Self::Const(false, magnitude) => Some(*magnitude),
            _ => None,
        }
    }

    /// `n`, if the expression is the constant `2^n - 1`, which masks the low `n` bits.
    pub(crate) fn low_mask_width(&self) -> Option<u32> {
        let mask = self.constant()?;
        let has_other_ones = 128 - mask.leading_zeros() != mask.trailing_ones();
        if has_other_ones { None } else { Some(mask.trailing_ones()) }
    }
}

/// The range of `left <operator> right`.
fn binary_range(operator: BinaryOp, left: &Expr, right: &Expr) -> ValueRange {
    let constant_shift = right.constant().map(|bits| u32::try_from(bits).unwrap_or(u32::MAX));
    let left = left.range();
    let right = right.range();
    let both = left.union(right);

    match operator {
        BinaryOp::Add => both.with_more_bits(1),
        BinaryOp::Sub => ValueRange::signed(both.bits).with_more_bits(1),
        BinaryOp::Mul => {
            let product = ValueRange { signed: both.signed, bits: left.bits.saturating_add(right.bits) };
            // The product of the two lowest values is 2^bits, which is just beyond the range.
            if left.signed && right.signed { product.with_more_bits(1) } else { product }
        }
        BinaryOp::Div | BinaryOp::Rem => left,

        // An unsigned operand clears all bits above its own.
        BinaryOp::And => match (left.signed, right.signed) {
            (false, false) => ValueRange::unsigned(left.bits.min(right.bits)),
            (false, true) => left,
            (true, false) => right,
            (true, true) => both,
        },
        BinaryOp::Or | BinaryOp::Xor => both,

        BinaryOp::Shl => {
            let longest_shift = 1u32.checked_shl(right.bits).unwrap_or(u32::MAX);
            left.with_more_bits(constant_shift.unwrap_or(longest_shift))
        }
        BinaryOp::Shr => ValueRange { bits: left.bits.saturating_sub(constant_shift.unwrap_or(0)), ..left },
    }
}

/// The destination of an assignment.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LValue {
    /// A field of a header that is known at compile time.
    Field(Field),
    /// Field number `field` of a header selected at run time. The value is discarded if there is no such header.
    FieldAt { header: HeaderAt, field: usize },
    /// The low words, in two's complement, into consecutive slots.
    Slots { slot: Slot, words: u16 },
    /// A cell of a register. A value for a cell beyond the register is discarded.
    Register { reg: u16, index: Expr },
}

/// An operation that no plain instruction can express. The interpreter evaluates it from its trees for each packet,
/// which is slow: see `exec::tree`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Slow {
    /// `to = value`
    Assign { to: LValue, value: Expr },
    /// Reads a register of any width into a field. A cell beyond the register reads 0.
    RegRead { to: LValue, reg: u16, index: Expr, width: u32 },
    /// Copies a header with its validity.
    CopyHeader { to: HeaderAt, from: HeaderAt },
    /// Makes a header valid, with all fields 0, unless it is valid already.
    SetValid(HeaderAt),
    /// Makes a header invalid.
    SetInvalid(HeaderAt),
    /// Copies the varbit of one header into that of another.
    CopyVarbit { to: HeaderAt, from: HeaderAt },
    /// A random number from `low` to `high`, both included; no write if the range is empty.
    Random { to: LValue, low: Expr, high: Expr },
    /// A log message: text, argument, text, argument, …, text.
    Log { texts: Vec<String>, args: Vec<Expr> },
    /// Shifts the elements of a stack towards its end (`push`) or its start.
    ShiftStack { stack: usize, by: Expr, push: bool },
}

/// An extraction into the next element of a stack, or into a header with a varbit.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SlowExtract {
    pub to: ExtractTo,
    /// Length of the varbit in bits.
    pub length: Option<Expr>,
}

/// The header that a [`SlowExtract`] fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExtractTo {
    /// The header with this index in the program.
    Fixed(usize),
    /// The next element of a stack. `member` is 0, unless the elements are unions.
    Next { stack: usize, member: usize },
}

impl Expr {
    /// The child expressions of this node, including the indices of its headers.
    fn children(&self) -> Vec<&Expr> {
        match self {
            Self::Binary(_, left, right)
            | Self::Compare(_, left, right)
            | Self::BoolEq(left, right, _)
            | Self::AndAlso(left, right)
            | Self::OrElse(left, right) => vec![left, right],
            Self::Choose(condition, first, second) => vec![condition, first, second],
            Self::InValueSet(_, key) => key.iter().collect(),
            Self::Complement(operand)
            | Self::SignedCast(operand, _)
            | Self::Saturate(operand, _, _)
            | Self::FromBool(operand)
            | Self::LogicalNot(operand)
            | Self::NonZero(operand)
            | Self::Register { index: operand, .. } => vec![operand],

            Self::FieldAt { header, .. } | Self::Varbit(header, _) | Self::ValidAt(header) => {
                Vec::from_iter(header.index())
            }
            Self::HeadersEqual(left, right) => left.index().into_iter().chain(right.index()).collect(),

            Self::Field(_)
            | Self::Const(..)
            | Self::BigConst(_)
            | Self::Param(..)
            | Self::Bool(_)
            | Self::Valid(_)
            | Self::Lookahead { .. } => Vec::new(),
        }
    }

    /// Calls `visit` with this node and all its descendants.
    pub(crate) fn walk<'e>(&'e self, visit: &mut dyn FnMut(&'e Expr)) {
        let mut pending = vec![self];
        while let Some(node) = pending.pop() {
            visit(node);
            pending.extend(node.children());
        }
    }
}

impl HeaderAt {
    fn index(&self) -> Option<&Expr> {
        match self {
            Self::Fixed(_) => None,
            Self::InStack { index, .. } => Some(index),
        }
    }
}

impl Slow {
    /// The expressions that the operation evaluates.
    pub(crate) fn exprs(&self) -> Vec<&Expr> {
        match self {
            Self::Assign { to, value } => to.index().into_iter().chain([value]).collect(),
            Self::RegRead { to, index, .. } => to.index().into_iter().chain([index]).collect(),
            Self::CopyHeader { to, from } | Self::CopyVarbit { to, from } => {
                to.index().into_iter().chain(from.index()).collect()
            }
            Self::SetValid(header) | Self::SetInvalid(header) => header.index().into_iter().collect(),
            Self::Random { to, low, high } => to.index().into_iter().chain([low, high]).collect(),
            Self::Log { args, .. } => args.iter().collect(),
            Self::ShiftStack { by, .. } => vec![by],
        }
    }

    /// Whether the operation reads the field that begins at this slot.
    pub(crate) fn reads(&self, slot: Slot) -> bool {
        let mut found = false;
        for expression in self.exprs() {
            expression.walk(&mut |node| found |= matches!(node, Expr::Field(field) if field.slot == slot));
        }
        found
    }
}

impl LValue {
    fn index(&self) -> Option<&Expr> {
        match self {
            Self::Field(_) | Self::Slots { .. } => None,
            Self::FieldAt { header, .. } => header.index(),
            Self::Register { index, .. } => Some(index),
        }
    }
}
