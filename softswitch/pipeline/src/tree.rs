//! Expression trees, with the range of values that each node can take.
//!
//! BMv2 evaluates expressions in integers of any size and truncates only where the program requires it. The tree bounds
//! each intermediate value, so the compiler can choose 64 or 128 bits and still compute the same result. Larger values,
//! and stack elements selected by a run-time index, are evaluated from the tree itself (see `exec::tree`).

use super::layout::{Field, Slot};
use num_bigint::{BigInt, Sign};

/// The values of an expression: `-(2^bits)..2^bits` if `neg`, else `0..2^bits`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ty {
    pub neg: bool,
    pub bits: u32,
}

impl Ty {
    /// The value range of a field.
    pub(crate) fn of(width: u32, signed: bool) -> Self {
        if signed { Self::s(width - 1) } else { Self::u(width) }
    }
    pub(crate) fn u(bits: u32) -> Self {
        Self { neg: false, bits }
    }
    pub(crate) fn s(bits: u32) -> Self {
        Self { neg: true, bits }
    }
    /// Fits one slot: as u64, or as i64.
    pub(crate) fn narrow(self) -> bool {
        self.bits <= if self.neg { 63 } else { 64 }
    }
    /// Fits two slots: as u128, or as i128.
    pub(crate) fn fits_two_slots(self) -> bool {
        self.bits <= if self.neg { 127 } else { 128 }
    }
    pub(crate) fn join(self, o: Self) -> Self {
        Self { neg: self.neg || o.neg, bits: self.bits.max(o.bits) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bin {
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rel {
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
    One(usize),
    /// An element of a stack, or a member of an element of a union stack. No header beyond the stack.
    Elem {
        stack: usize,
        member: usize,
        index: Box<Expr>,
    },
}

/// An expression. [`Expr::is_bool`] identifies the boolean variants.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Expr {
    Field(Field),
    /// Sign and magnitude.
    Const(bool, u128),
    /// A constant of more than 128 bits.
    Big(BigInt),
    /// Field number `field` of a header selected at run time; 0 if there is no such header.
    At {
        header: HeaderAt,
        field: usize,
        ty: Ty,
    },
    /// The contents of a header's varbit, and its maximum length in bits.
    Varbit(HeaderAt, u32),
    /// Bits of the packet after the parsed ones. Bits beyond its end read 0.
    Lookahead {
        bit_offset: u32,
        width: u32,
    },
    /// A cell of a register, with its width. Cells beyond the register read 0.
    Register {
        reg: u16,
        index: Box<Expr>,
        width: u32,
    },
    /// A parameter of the action.
    Param(Slot, u32),
    Bin(Bin, Box<Expr>, Box<Expr>),
    Not(Box<Expr>),
    /// A cast to a signed number of this width.
    TwoComp(Box<Expr>, u32),
    /// A clamp to an unsigned (`false`) or signed number of this width.
    Sat(Box<Expr>, u32, bool),
    Choose(Box<Expr>, Box<Expr>, Box<Expr>),
    FromBool(Box<Expr>),

    Bool(bool),
    Valid(Slot),
    ValidAt(HeaderAt),
    /// Whether two headers are both valid and have equal contents.
    Same(HeaderAt, HeaderAt),
    /// Whether the value set with this index contains the values.
    Member(usize, Vec<Expr>),
    Rel(Rel, Box<Expr>, Box<Expr>),
    BoolEq(Box<Expr>, Box<Expr>, bool),
    AndAlso(Box<Expr>, Box<Expr>),
    OrElse(Box<Expr>, Box<Expr>),
    Negate(Box<Expr>),
    NonZero(Box<Expr>),
}

impl Expr {
    pub(crate) fn is_bool(&self) -> bool {
        match self {
            Self::Choose(_, a, _) => a.is_bool(),
            Self::Bool(_)
            | Self::Valid(_)
            | Self::ValidAt(_)
            | Self::Same(..)
            | Self::Member(..)
            | Self::Rel(..)
            | Self::BoolEq(..)
            | Self::AndAlso(..)
            | Self::OrElse(..)
            | Self::Negate(_)
            | Self::NonZero(_) => true,
            _ => false,
        }
    }

    /// The range of values of a number.
    pub(crate) fn ty(&self) -> Ty {
        match self {
            Self::Field(f) => Ty::of(f.width, f.signed),
            Self::Param(_, w) => Ty::u(*w),
            Self::Const(false, m) => Ty::u(128 - m.leading_zeros()),
            // -(2^k) fits k bits
            Self::Const(true, m) => Ty::s(128 - (m - 1).leading_zeros()),
            Self::Big(v) if v.sign() == Sign::Minus => Ty::s((v + 1u32).bits() as u32),
            Self::Big(v) => Ty::u(v.bits() as u32),
            Self::At { ty, .. } => *ty,
            Self::Varbit(_, bits) => Ty::u(*bits),
            Self::Lookahead { width, .. } | Self::Register { width, .. } => Ty::u(*width),
            Self::Bin(op, a, b) => bin_ty(*op, a, b),
            Self::Not(a) => Ty::s(a.ty().bits),
            Self::TwoComp(_, w) | Self::Sat(_, w, true) => Ty::s(w - 1),
            Self::Sat(_, w, false) => Ty::u(*w),
            Self::Choose(_, a, b) => a.ty().join(b.ty()),
            _ => Ty::u(1),
        }
    }

    /// The value of a non-negative constant.
    pub(crate) fn constant(&self) -> Option<u128> {
        match self {
            Self::Const(false, m) => Some(*m),
            _ => None,
        }
    }
}

fn bin_ty(op: Bin, a: &Expr, b: &Expr) -> Ty {
    let (x, y) = (a.ty(), b.ty());
    let j = x.join(y);
    match op {
        Bin::Add => Ty { neg: j.neg, bits: j.bits.saturating_add(1) },
        Bin::Sub => Ty::s(j.bits.saturating_add(1)),
        Bin::Mul => Ty { neg: j.neg, bits: x.bits.saturating_add(y.bits).saturating_add(u32::from(x.neg && y.neg)) },
        Bin::Div => x,
        Bin::Rem => Ty { neg: x.neg, bits: j.bits.min(x.bits) },
        Bin::And => match (x.neg, y.neg) {
            (false, false) => Ty::u(x.bits.min(y.bits)),
            (false, true) => Ty::u(x.bits),
            (true, false) => Ty::u(y.bits),
            (true, true) => j,
        },
        Bin::Or | Bin::Xor => j,
        Bin::Shl => {
            let most = b
                .constant()
                .map_or_else(|| 1u32.checked_shl(y.bits).unwrap_or(u32::MAX), |k| k.try_into().unwrap_or(u32::MAX));
            Ty { neg: x.neg, bits: x.bits.saturating_add(most) }
        }
        Bin::Shr => match b.constant() {
            Some(k) => Ty { neg: x.neg, bits: x.bits.saturating_sub(k.try_into().unwrap_or(u32::MAX)) },
            None => x,
        },
    }
}

/// The destination of an assignment.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LValue {
    Field(Field),
    /// Field number `field` of a header selected at run time. The value is discarded if there is no such header.
    At {
        header: HeaderAt,
        field: usize,
    },
    /// The low words, in two's complement, into consecutive slots.
    Slots {
        slot: Slot,
        words: u16,
    },
    /// A cell of a register. A value for a cell beyond the register is discarded.
    Register {
        reg: u16,
        index: Expr,
    },
}

/// An operation evaluated from a tree at run time: see `exec::tree`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Slow {
    Assign {
        to: LValue,
        value: Expr,
    },
    /// Reads a register of any width into a field. The field keeps its value if the cell does not exist.
    RegRead {
        to: LValue,
        reg: u16,
        index: Expr,
        width: u32,
    },
    /// Copies a header with its validity.
    Copy {
        to: HeaderAt,
        from: HeaderAt,
    },
    /// Makes a header valid, with all fields 0, unless it is valid already.
    Add(HeaderAt),
    Remove(HeaderAt),
    CopyVarbit {
        to: HeaderAt,
        from: HeaderAt,
    },
    /// A random number from `low` to `high`, both included; no write if the range is empty.
    Random {
        to: LValue,
        low: Expr,
        high: Expr,
    },
    /// A log message: text, argument, text, argument, …, text.
    Log {
        texts: Vec<String>,
        args: Vec<Expr>,
    },
    /// Shifts the elements of a stack towards its end (`push`) or its start.
    Shift {
        stack: usize,
        by: Expr,
        push: bool,
    },
}

/// An extraction into the next element of a stack, or into a header with a varbit.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SlowExtract {
    pub to: ExtractTo,
    /// Length of the varbit in bits.
    pub length: Option<Expr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExtractTo {
    One(usize),
    Next { stack: usize, member: usize },
}

impl Expr {
    /// The child expressions of this node, including those in header indices.
    fn parts(&self) -> Vec<&Expr> {
        let mut parts: Vec<&Expr> = Vec::new();
        match self {
            Self::Bin(_, a, b)
            | Self::Rel(_, a, b)
            | Self::BoolEq(a, b, _)
            | Self::AndAlso(a, b)
            | Self::OrElse(a, b) => {
                parts.extend([&**a, b]);
            }
            Self::Choose(c, a, b) => parts.extend([&**c, a, b]),
            Self::Member(_, key) => parts.extend(key),
            Self::Not(a)
            | Self::TwoComp(a, _)
            | Self::Sat(a, _, _)
            | Self::FromBool(a)
            | Self::Negate(a)
            | Self::NonZero(a)
            | Self::Register { index: a, .. } => parts.push(a),
            Self::Field(_)
            | Self::Const(..)
            | Self::Big(_)
            | Self::Param(..)
            | Self::Bool(_)
            | Self::Valid(_)
            | Self::Lookahead { .. }
            | Self::At { .. }
            | Self::Varbit(..)
            | Self::ValidAt(_)
            | Self::Same(..) => {}
        }
        parts.extend(self.headers().filter_map(HeaderAt::index));
        parts
    }

    /// The headers that this node itself refers to.
    pub(crate) fn headers(&self) -> impl Iterator<Item = &HeaderAt> {
        let (a, b) = match self {
            Self::At { header, .. } | Self::Varbit(header, _) | Self::ValidAt(header) => (Some(header), None),
            Self::Same(a, b) => (Some(a), Some(b)),
            _ => (None, None),
        };
        a.into_iter().chain(b)
    }

    /// Calls `f` with this node and all its descendants.
    pub(crate) fn walk<'e>(&'e self, f: &mut dyn FnMut(&'e Expr)) {
        let mut todo = vec![self];
        while let Some(e) = todo.pop() {
            f(e);
            todo.extend(e.parts());
        }
    }
}

impl HeaderAt {
    fn index(&self) -> Option<&Expr> {
        match self {
            Self::One(_) => None,
            Self::Elem { index, .. } => Some(index),
        }
    }
}

impl Slow {
    /// The expressions that the operation evaluates.
    pub(crate) fn exprs(&self) -> Vec<&Expr> {
        match self {
            Self::Assign { to, value } => to.index().into_iter().chain([value]).collect(),
            Self::RegRead { to, index, .. } => to.index().into_iter().chain([index]).collect(),
            Self::Copy { to, from } | Self::CopyVarbit { to, from } => {
                [to, from].into_iter().filter_map(|h| h.index()).collect()
            }
            Self::Add(h) | Self::Remove(h) => h.index().into_iter().collect(),
            Self::Random { to, low, high } => to.index().into_iter().chain([low, high]).collect(),
            Self::Log { args, .. } => args.iter().collect(),
            Self::Shift { by, .. } => vec![by],
        }
    }

    /// Whether the expression reads a field in this slot.
    pub(crate) fn reads(&self, slot: Slot) -> bool {
        let mut found = false;
        for e in self.exprs() {
            e.walk(&mut |e| found |= matches!(e, Expr::Field(f) if f.slot == slot));
        }
        found
    }
}

impl LValue {
    fn index(&self) -> Option<&Expr> {
        match self {
            Self::Field(_) | Self::Slots { .. } => None,
            Self::At { header, .. } => header.index(),
            Self::Register { index, .. } => Some(index),
        }
    }
}
