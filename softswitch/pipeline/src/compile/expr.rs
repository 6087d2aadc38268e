//! The parser of the JSON's expressions, for all parts of the compiler. It resolves names, and builds an [`Expr`].
//!
//! An expression is an *operand*, or an *operation* on further expressions:
//!
//! ```text
//!   {"type": "field", "value": ["ipv4", "ttl"]}
//!   {"type": "expression", "value": {"op": "+", "left": …, "right": …}}
//! ```
//!
//! A unary operator has only `right`. `depth` counts the enclosing expressions. `refs` parses the operands that are
//! whole headers, unions or stacks.
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. It computes in integers of any size, and keeps conditions
//! apart from numbers. No code is generated here: `values` and `conditions` do that from the tree. A *stack* is an
//! array of headers, a *union* has at most one valid header, and a *varbit* is a field of variable length.

use std::collections::HashMap;

use serde_json::Value;

use super::arrays::Register;
use super::refs::{ZERO_WIDTH_VALUE, any_of, plain_index};
use crate::error::LoadError;
use crate::json;
use crate::layout::{Layout, Slot};
use crate::numbers::MAX_WIDTH;
use crate::tree::{BinaryOp, Expr, HeaderAt, Relation};

/// Maximum nesting of an expression, because the compiler is recursive.
const MAX_DEPTH: usize = 512;
/// Maximum offset of a lookahead: 65,536 bytes.
const MAX_LOOKAHEAD_OFFSET_BITS: u64 = 1 << 19;

/// A parameter of an action.
#[derive(Debug, Clone, Copy)]
pub(super) struct Param {
    /// The first of the slots that hold the argument.
    pub slot: Slot,
    pub width: u32,
}

/// The names that are valid in an expression.
pub(super) struct Scope<'a> {
    pub layout: &'a Layout,
    /// The parameters of the enclosing action.
    pub params: &'a [Param],
    pub registers: &'a HashMap<String, Register>,
    /// The name of the enclosing object of the JSON, for errors.
    pub context: &'a str,
}

impl Scope<'_> {
    /// Parses an expression, which may be a number or a condition.
    pub(super) fn parse(&self, expression: &Value) -> Result<Expr, LoadError> {
        self.parse_nested(expression, 0)
    }

    /// As [`parse`](Self::parse), for a condition.
    pub(super) fn parse_condition(&self, expression: &Value) -> Result<Expr, LoadError> {
        let parsed = self.parse(expression)?;
        // Older compilers use a one-bit field as a condition.
        Ok(if parsed.is_bool() { parsed } else { Expr::NonZero(Box::new(parsed)) })
    }

    /// As [`parse`](Self::parse), for a number.
    pub(super) fn parse_number(&self, expression: &Value) -> Result<Expr, LoadError> {
        Ok(self.parse(expression)?.into_number())
    }

    /// As [`parse`](Self::parse), within `depth` other expressions.
    pub(super) fn parse_nested(&self, expression: &Value, depth: usize) -> Result<Expr, LoadError> {
        let context = self.context;
        if depth > MAX_DEPTH {
            return Err(LoadError::unsupported(format!("an expression nested deeper than {MAX_DEPTH}"), context));
        }

        // An operation is wrapped in {"type": "expression", "value": …}, sometimes twice.
        if expression.get("op").is_some() {
            let operator = json::text(expression, "op", context)?;
            return Operation { scope: self, json: expression, operator, depth }.parse();
        }

        let value = json::get(expression, "value", context)?;
        match json::text(expression, "type", context)? {
            "expression" => self.parse_nested(value, depth + 1),
            "field" => self.field(value, depth),
            "hexstr" => Ok(Expr::integer(json::as_integer(value, context)?)),
            "bool" => value.as_bool().map(Expr::Bool).ok_or_else(|| LoadError::invalid("an invalid bool", context)),
            "local" | "runtime_data" => self.param(value),
            "stack_field" => self.stack_field(value),
            "union_stack_field" => self.union_stack_field(value),
            "lookahead" => {
                let (bit_offset, width) = parse_lookahead(value, context)?;
                Ok(Expr::Lookahead { bit_offset, width })
            }
            "register" => self.register_cell(value, depth),
            other => Err(LoadError::unsupported(format!("an operand of type {other}"), context)),
        }
    }

    /// `[header, field]`, where the header is a name or an expression.
    fn field(&self, value: &Value, depth: usize) -> Result<Expr, LoadError> {
        if let [header, field] = json::as_list(value, "field", self.context)?
            && header.is_object()
        {
            let header = self.header(header, depth)?;
            return self.field_by_name(header, json::as_text(field, "field", self.context)?);
        }

        let (header_name, field_name) = json::pair(value, self.context)?;
        if let Some(header) = self.layout.varbit(header_name, field_name) {
            return Ok(self.varbit(HeaderAt::Fixed(header)));
        }
        let field = self.layout.field(header_name, field_name, self.context)?;
        Ok(if field.width == 0 { ZERO_WIDTH_VALUE } else { Expr::Field(field) })
    }

    /// The action's parameter with this index.
    fn param(&self, index: &Value) -> Result<Expr, LoadError> {
        let position = index.as_u64().and_then(|index| usize::try_from(index).ok());
        let Some(param) = position.and_then(|position| self.params.get(position)) else {
            return Err(LoadError::unknown("action parameter", index, self.context));
        };
        Ok(if param.width == 0 { ZERO_WIDTH_VALUE } else { Expr::Param(param.slot, param.width) })
    }

    /// `[stack, field]`: a field of the element that was extracted last.
    fn stack_field(&self, value: &Value) -> Result<Expr, LoadError> {
        let (stack_name, field_name) = json::pair(value, self.context)?;
        let stack = self.layout.header_stack(stack_name, self.context)?;
        self.field_by_name(self.last_element(stack, 0), field_name)
    }

    /// `[stack, member, field]`: a field of the union that was extracted last.
    fn union_stack_field(&self, value: &Value) -> Result<Expr, LoadError> {
        let context = self.context;
        let [stack, member, field] = json::as_list(value, "union_stack_field", context)? else {
            return Err(LoadError::invalid("expected [stack, member, field]", context));
        };

        let stack_name = json::as_text(stack, "stack", context)?;
        let stack = self.layout.union_stack(stack_name, context)?;
        let member = self.layout.union_member(stack_name, json::as_text(member, "member", context)?, context)?;
        let first_header = self.layout.first_header(stack, member, context)?;
        let number = self.layout.field_number(first_header, json::as_text(field, "field", context)?, context)?;
        self.field_by_number(self.last_element(stack, member), number)
    }

    /// `[register, index]`
    fn register_cell(&self, value: &Value, depth: usize) -> Result<Expr, LoadError> {
        let [name, index] = json::as_list(value, "register", self.context)? else {
            return Err(LoadError::invalid("expected [register, index]", self.context));
        };
        let register = self.register(json::as_text(name, "register", self.context)?)?;
        let index = self.parse_nested(index, depth + 1)?.into_number();
        Ok(Expr::Register { reg: register.index, index: Box::new(index), width: register.width })
    }

    /// The register `name`.
    pub(super) fn register(&self, name: &str) -> Result<Register, LoadError> {
        self.registers.get(name).copied().ok_or_else(|| LoadError::unknown("register", name, self.context))
    }
}

/// Parses the `[offset, width]` of a lookahead, both in bits.
pub(super) fn parse_lookahead(value: &Value, context: &str) -> Result<(u32, u32), LoadError> {
    if let [offset, width, ..] = json::as_list(value, "lookahead", context)?
        && let Some(offset) = offset.as_u64().filter(|offset| *offset <= MAX_LOOKAHEAD_OFFSET_BITS)
        && let Some(width) = width.as_u64().filter(|width| (1..=u64::from(MAX_WIDTH)).contains(width))
    {
        return Ok((offset as u32, width as u32));
    }
    let feature = format!("the lookahead {value} (offset up to 65536 bytes, width 1 to {MAX_WIDTH})");
    Err(LoadError::unsupported(feature, context))
}

/// An operation that is being parsed. Its methods take the `side` of an operand: "left", "right" or "cond".
struct Operation<'o> {
    scope: &'o Scope<'o>,
    json: &'o Value,
    operator: &'o str,
    depth: usize,
}

impl Operation<'_> {
    fn parse(&self) -> Result<Expr, LoadError> {
        let scope = self.scope;
        let is_unary = json::optional(self.json, "left").is_none();
        Ok(match self.operator {
            "+" if is_unary => self.number("right")?,
            "-" if is_unary => Expr::binary(BinaryOp::Sub, Expr::unsigned(0), self.number("right")?),
            "~" => Expr::Complement(Box::new(self.number("right")?)),
            "+" => self.arithmetic(BinaryOp::Add)?,
            "-" => self.arithmetic(BinaryOp::Sub)?,
            "*" => self.arithmetic(BinaryOp::Mul)?,
            "/" => self.arithmetic(BinaryOp::Div)?,
            "%" => self.arithmetic(BinaryOp::Rem)?,
            "&" => bitwise_and(self.number("left")?, self.number("right")?),
            "|" => self.arithmetic(BinaryOp::Or)?,
            "^" => self.arithmetic(BinaryOp::Xor)?,
            "<<" => self.arithmetic(BinaryOp::Shl)?,
            ">>" => self.arithmetic(BinaryOp::Shr)?,

            // These are casts. "d2b" converts data to a boolean, and "b2d" a boolean to data.
            "two_comp_mod" => Expr::SignedCast(Box::new(self.number("left")?), self.cast_width()?),
            "usat_cast" => Expr::Saturate(Box::new(self.number("left")?), self.cast_width()?, false),
            "sat_cast" => Expr::Saturate(Box::new(self.number("left")?), self.cast_width()?, true),
            "d2b" => Expr::NonZero(Box::new(self.number("right")?)),
            "b2d" => self.condition("right")?.into_number(),

            "valid" => scope.validity(scope.header(self.unparsed("right")?, self.depth)?),
            "valid_union" => {
                let members = scope.union_members(self.unparsed("right")?, self.depth)?;
                any_of(members.into_iter().map(|member| scope.validity(member)))
            }
            "access_field" => {
                let header = scope.header(self.unparsed("left")?, self.depth)?;
                scope.field_by_number(header, plain_index(self.unparsed("right")?, scope.context)?)?
            }
            "size_stack" => self.stack_size()?,
            "last_stack_index" => {
                // BMv2 computes this in 64 bits, so it is 2^64 - 1 for an empty stack.
                let last = Expr::binary(BinaryOp::Sub, self.stack_size()?, Expr::unsigned(1));
                Expr::binary(BinaryOp::And, last, Expr::unsigned(u64::MAX.into()))
            }

            "not" => self.condition("right")?.negated(),
            "and" => self.condition("left")?.and(self.condition("right")?),
            "or" => self.condition("left")?.or(self.condition("right")?),
            "==" => self.equality(Relation::Eq)?,
            "!=" => self.equality(Relation::Ne)?,
            "<" => self.comparison(Relation::Lt)?,
            "<=" => self.comparison(Relation::Le)?,
            ">" => self.comparison(Relation::Gt)?,
            ">=" => self.comparison(Relation::Ge)?,
            "?" => self.choice()?,
            other => return Err(LoadError::unsupported(format!("operator {other}"), scope.context)),
        })
    }

    fn unparsed(&self, side: &str) -> Result<&Value, LoadError> {
        json::get(self.json, side, self.scope.context)
    }

    fn operand(&self, side: &str) -> Result<Expr, LoadError> {
        self.scope.parse_nested(self.unparsed(side)?, self.depth + 1)
    }

    fn number(&self, side: &str) -> Result<Expr, LoadError> {
        Ok(self.operand(side)?.into_number())
    }

    fn condition(&self, side: &str) -> Result<Expr, LoadError> {
        let operand = self.operand(side)?;
        if !operand.is_bool() {
            return Err(LoadError::invalid(
                format!("operator {} needs a truth value", self.operator),
                self.scope.context,
            ));
        }
        Ok(operand)
    }

    /// The right operand of a cast.
    fn cast_width(&self) -> Result<u32, LoadError> {
        match self.operand("right")?.constant() {
            Some(width) if (1..=u128::from(MAX_WIDTH)).contains(&width) => Ok(width as u32),
            _ => {
                let feature = format!("{} to a width that is not 1 to {MAX_WIDTH}", self.operator);
                Err(LoadError::unsupported(feature, self.scope.context))
            }
        }
    }

    /// The number of extracted elements of the stack that is the right operand.
    fn stack_size(&self) -> Result<Expr, LoadError> {
        let stack = self.scope.stack(self.unparsed("right")?)?;
        Ok(Expr::Field(self.scope.layout.stacks[stack].next))
    }

    fn arithmetic(&self, operator: BinaryOp) -> Result<Expr, LoadError> {
        Ok(Expr::binary(operator, self.number("left")?, self.number("right")?))
    }

    fn comparison(&self, relation: Relation) -> Result<Expr, LoadError> {
        Ok(Expr::comparison(relation, self.number("left")?, self.number("right")?))
    }

    /// `==` or `!=`, which also compare headers, unions, stacks and conditions.
    fn equality(&self, relation: Relation) -> Result<Expr, LoadError> {
        let wants_equal = relation == Relation::Eq;
        if let Some(equal) = self.scope.equal_aggregates(self.unparsed("left")?, self.unparsed("right")?, self.depth)? {
            return Ok(if wants_equal { equal } else { equal.negated() });
        }

        let left = self.operand("left")?;
        let right = self.operand("right")?;
        if left.is_bool() && right.is_bool() {
            return Ok(Expr::BoolEq(Box::new(left), Box::new(right), wants_equal));
        }
        Ok(Expr::comparison(relation, left.into_number(), right.into_number()))
    }

    /// `cond ? left : right`
    fn choice(&self) -> Result<Expr, LoadError> {
        let condition = self.condition("cond")?;
        let mut first = self.operand("left")?;
        let mut second = self.operand("right")?;
        if first.is_bool() != second.is_bool() {
            first = first.into_number();
            second = second.into_number();
        }
        Ok(Expr::Choose(Box::new(condition), Box::new(first), Box::new(second)))
    }
}

/// `left & right`, without a mask that has no effect: p4c emits one around nearly every node.
fn bitwise_and(left: Expr, right: Expr) -> Expr {
    if keeps_all_bits(&right, &left) {
        left
    } else if keeps_all_bits(&left, &right) {
        right
    } else {
        Expr::binary(BinaryOp::And, left, right)
    }
}

fn keeps_all_bits(mask: &Expr, value: &Expr) -> bool {
    let Some(kept_bits) = mask.low_mask_width() else { return false };
    let range = value.range();
    kept_bits > 0 && !range.signed && range.bits <= kept_bits
}
