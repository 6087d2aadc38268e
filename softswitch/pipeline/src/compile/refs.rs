//! The operands of the JSON that refer to whole headers, unions or stacks, for `expr` and for the primitives on
//! headers.
//!
//! Such an operand is a name, as in `{"type": "header", "value": "ipv4"}`, or an operation that selects an element of a
//! stack or a member of a union. The result is a [`HeaderAt`]: one header if it is known at compile time, and otherwise
//! a stack with the expression for the index. `depth` counts the enclosing expressions, which are limited.
//!
//! A *stack* is an array of headers or unions, a *union* has at most one valid member, and a *varbit* is a field of
//! variable length. The methods generate no code, but build [`Expr`] trees. Headers and stacks are known by their
//! indices in the [`Layout`](crate::layout::Layout).

use serde_json::Value;

use super::expr::Scope;
use crate::error::LoadError;
use crate::json;
use crate::layout::{Header, Part, VALIDITY_FIELD};
use crate::tree::{BinaryOp, Expr, HeaderAt, Relation, ValueRange};

/// Maximum fields of a header that are compared one by one. The interpreter compares a larger header in a loop.
const MAX_COMPARED_FIELDS: usize = 64;
/// The only value of a field or parameter of type `bit<0>`.
pub(super) const ZERO_WIDTH_VALUE: Expr = Expr::unsigned(0);

/// The operand without the `{"type": "expression", "value": …}` around it.
fn unwrapped(mut operand: &Value) -> &Value {
    while operand_type(operand) == Some("expression")
        && let Some(inner) = operand.get("value")
    {
        operand = inner;
    }
    operand
}

fn operator(operand: &Value) -> Option<&str> {
    json::optional_text(operand, "op")
}

fn operand_type(operand: &Value) -> Option<&str> {
    json::optional_text(operand, "type")
}

impl Scope<'_> {
    /// Parses a header: by its name, as an element of a stack, or as a member of a union.
    pub(super) fn header(&self, operand: &Value, depth: usize) -> Result<HeaderAt, LoadError> {
        let context = self.context;
        let operand = unwrapped(operand);
        match (operator(operand), operand_type(operand)) {
            (Some("dereference_header_stack" | "dereference_stack"), _) => {
                let stack = self.stack(json::get(operand, "left", context)?)?;
                self.element(stack, 0, json::get(operand, "right", context)?, depth)
            }
            (Some("access_union_header"), _) => {
                let members = self.union_members(json::get(operand, "left", context)?, depth)?;
                let index = plain_index(json::get(operand, "right", context)?, context)?;
                members.into_iter().nth(index).ok_or_else(|| LoadError::unknown("member of the union", index, context))
            }
            // P4's `stack.last` is written like a field with the name "last".
            (_, Some("stack_field")) => match json::pair(json::get(operand, "value", context)?, context)? {
                (name, "last") => Ok(self.last_element(self.layout.header_stack(name, context)?, 0)),
                (name, field) => {
                    Err(LoadError::invalid(format!("the field {name}.{field} where a header is needed"), context))
                }
            },
            (_, Some("header")) => {
                Ok(HeaderAt::Fixed(self.layout.header(json::text(operand, "value", context)?, context)?))
            }
            _ => Err(LoadError::unsupported(format!("{operand} where a header is needed"), context)),
        }
    }

    /// Parses a union, by its name or as an element of a stack. Returns its members.
    pub(super) fn union_members(&self, operand: &Value, depth: usize) -> Result<Vec<HeaderAt>, LoadError> {
        let context = self.context;
        let operand = unwrapped(operand);
        match (operator(operand), operand_type(operand)) {
            (Some("dereference_union_stack"), _) => {
                let stack = self.stack(json::get(operand, "left", context)?)?;
                let index = json::get(operand, "right", context)?;
                let member_count = self.layout.stacks[stack].elements[0].len();
                (0..member_count).map(|member| self.element(stack, member, index, depth)).collect()
            }
            (_, Some("header_union")) => {
                let members = self.layout.header_union(json::text(operand, "value", context)?, context)?;
                Ok(members.iter().copied().map(HeaderAt::Fixed).collect())
            }
            _ => Err(LoadError::unsupported(format!("{operand} where a header union is needed"), context)),
        }
    }

    /// The other members of a header's union. A header outside a union has none.
    pub(super) fn other_union_members(&self, header: &HeaderAt) -> Vec<HeaderAt> {
        match header {
            HeaderAt::Fixed(index) => {
                let headers = &self.layout.headers;
                let validities = &headers[*index].sibling_validities;
                let others = (0..headers.len()).filter(|other| validities.contains(&headers[*other].valid));
                others.map(HeaderAt::Fixed).collect()
            }
            HeaderAt::InStack { stack, member, index } => {
                let member_count = self.layout.stacks[*stack].elements[0].len();
                let others = (0..member_count).filter(|other| other != member);
                others.map(|member| HeaderAt::InStack { stack: *stack, member, index: index.clone() }).collect()
            }
        }
    }

    /// Parses a stack of headers or unions. Returns its index.
    pub(super) fn stack(&self, operand: &Value) -> Result<usize, LoadError> {
        let context = self.context;
        let operand = unwrapped(operand);
        match operand_type(operand) {
            Some("header_stack") => self.layout.header_stack(json::text(operand, "value", context)?, context),
            Some("header_union_stack") => self.layout.union_stack(json::text(operand, "value", context)?, context),
            _ => Err(LoadError::unsupported(format!("{operand} where a stack is needed"), context)),
        }
    }

    /// `stack[index].member`. In a stack of headers, `member` is 0.
    fn element(&self, stack: usize, member: usize, index: &Value, depth: usize) -> Result<HeaderAt, LoadError> {
        let index = self.parse_nested(index, depth + 1)?.into_number();
        if let Some(position) = index.constant().and_then(|index| usize::try_from(index).ok())
            && let Some(element) = self.layout.stacks[stack].elements.get(position)
            && let Some(header) = element.get(member)
        {
            return Ok(HeaderAt::Fixed(*header));
        }
        Ok(HeaderAt::InStack { stack, member, index: Box::new(index) })
    }

    /// The element of a stack that was extracted last.
    pub(super) fn last_element(&self, stack: usize, member: usize) -> HeaderAt {
        let next = Expr::Field(self.layout.stacks[stack].next);
        let index = Expr::binary(BinaryOp::Sub, next, Expr::unsigned(1));
        HeaderAt::InStack { stack, member, index: Box::new(index) }
    }

    /// A header of the same type as all those that `at` may select.
    pub(super) fn representative(&self, at: &HeaderAt) -> &Header {
        &self.layout.headers[self.representative_index(at)]
    }

    fn representative_index(&self, at: &HeaderAt) -> usize {
        match at {
            HeaderAt::Fixed(header) => *header,
            HeaderAt::InStack { stack, member, .. } => self.layout.stacks[*stack].elements[0][*member],
        }
    }

    /// A header's field by its number in the type. The number after the last field is the validity.
    pub(super) fn field_by_number(&self, at: HeaderAt, number: usize) -> Result<Expr, LoadError> {
        let header = self.representative(&at);
        // The JSON counts the fields of 0 bits, too. The *parts* of a header are its other fields and its varbit.
        let Some(part_number) = self.layout.part_number(header.type_id, number) else { return Ok(ZERO_WIDTH_VALUE) };
        let part_count = header.fields.len() + header.varbit.iter().count();

        match header.part_by_number(part_number) {
            Some(Part::Field(field)) if matches!(at, HeaderAt::Fixed(_)) => Ok(Expr::Field(field)),
            Some(Part::Field(field)) => Ok(Expr::FieldAt {
                header: at,
                field: part_number,
                range: ValueRange::of_field(field.width, field.signed),
            }),
            Some(Part::Varbit(_)) => Ok(self.varbit(at)),
            None if part_number == part_count => Ok(self.validity(at).into_number()),
            None => Err(LoadError::unknown("field number", part_number, self.context)),
        }
    }

    /// A header's field by its name.
    pub(super) fn field_by_name(&self, at: HeaderAt, name: &str) -> Result<Expr, LoadError> {
        if name == VALIDITY_FIELD {
            return Ok(self.validity(at).into_number());
        }
        let number = self.layout.field_number(self.representative_index(&at), name, self.context)?;
        self.field_by_number(at, number)
    }

    /// The contents of a header's varbit.
    pub(super) fn varbit(&self, at: HeaderAt) -> Expr {
        let max_bits = self.representative(&at).varbit.map_or(0, |varbit| varbit.max_bits);
        Expr::Varbit(at, max_bits)
    }

    /// The condition that a header is valid.
    pub(super) fn validity(&self, at: HeaderAt) -> Expr {
        match at {
            HeaderAt::Fixed(header) => Expr::Valid(self.layout.headers[header].valid),
            element => Expr::ValidAt(element),
        }
    }

    /// The condition `left == right` for headers, unions or stacks; `None` for other operands.
    pub(super) fn equal_aggregates(
        &self,
        left: &Value,
        right: &Value,
        depth: usize,
    ) -> Result<Option<Expr>, LoadError> {
        let inner = unwrapped(left);
        let equal = match (operator(inner), operand_type(inner)) {
            (Some("dereference_header_stack" | "dereference_stack" | "access_union_header"), _)
            | (_, Some("header")) => self.equal_headers(self.header(left, depth)?, self.header(right, depth)?)?,
            (Some("dereference_union_stack"), _) | (_, Some("header_union")) => {
                self.equal_unions(self.union_members(left, depth)?, self.union_members(right, depth)?)?
            }
            (_, Some("header_stack" | "header_union_stack")) => {
                self.equal_stacks(self.stack(left)?, self.stack(right)?)?
            }
            _ => return Ok(None),
        };
        Ok(Some(equal))
    }

    /// Headers are equal, as in BMv2, if both are valid and have equal fields.
    fn equal_headers(&self, left_at: HeaderAt, right_at: HeaderAt) -> Result<Expr, LoadError> {
        let left = self.representative(&left_at);
        let right = self.representative(&right_at);
        if left.type_id != right.type_id {
            return Err(LoadError::invalid("a comparison of headers of different types", self.context));
        }

        let are_known = matches!((&left_at, &right_at), (HeaderAt::Fixed(_), HeaderAt::Fixed(_)));
        let has_few_fixed_fields = left.varbit.is_none() && left.fields.len() <= MAX_COMPARED_FIELDS;
        if !are_known || !has_few_fixed_fields {
            return Ok(Expr::HeadersEqual(left_at, right_at));
        }

        let mut equal = Expr::Valid(left.valid).and(Expr::Valid(right.valid));
        for (left_field, right_field) in left.fields.iter().zip(&right.fields) {
            equal = equal.and(Expr::comparison(Relation::Eq, Expr::Field(*left_field), Expr::Field(*right_field)));
        }
        Ok(equal)
    }

    /// Unions are equal if one of their members is, because at most one is valid.
    fn equal_unions(&self, left: Vec<HeaderAt>, right: Vec<HeaderAt>) -> Result<Expr, LoadError> {
        if left.len() != right.len() {
            return Err(LoadError::invalid("a comparison of unions of different types", self.context));
        }
        let mut equal_members = Vec::new();
        for (left_member, right_member) in left.into_iter().zip(right) {
            equal_members.push(self.equal_headers(left_member, right_member)?);
        }
        Ok(any_of(equal_members))
    }

    /// Stacks are equal if the headers at each position are equal, or both invalid.
    fn equal_stacks(&self, left: usize, right: usize) -> Result<Expr, LoadError> {
        let left = &self.layout.stacks[left].elements;
        let right = &self.layout.stacks[right].elements;
        if left.len() != right.len() {
            return Err(LoadError::invalid("a comparison of stacks of different sizes", self.context));
        }

        let is_invalid = |header: usize| self.validity(HeaderAt::Fixed(header)).negated();
        let mut equal = Expr::Bool(true);
        for (left_element, right_element) in left.iter().zip(right) {
            for (&left_header, &right_header) in left_element.iter().zip(right_element) {
                let both_invalid = is_invalid(left_header).and(is_invalid(right_header));
                let both_equal = self.equal_headers(HeaderAt::Fixed(left_header), HeaderAt::Fixed(right_header))?;
                equal = equal.and(both_invalid.or(both_equal));
            }
        }
        Ok(equal)
    }
}

/// The condition that at least one of the conditions holds.
pub(super) fn any_of(conditions: impl IntoIterator<Item = Expr>) -> Expr {
    conditions.into_iter().reduce(Expr::or).unwrap_or(Expr::Bool(false))
}

/// Parses the index of a field or member, which is written as a JSON number or as a constant operand.
pub(super) fn plain_index(operand: &Value, context: &str) -> Result<usize, LoadError> {
    let number = match (operand.as_u64(), operand.get("value")) {
        (Some(number), _) => Some(u128::from(number)),
        (None, Some(constant)) => Some(json::as_u128(constant, context)?),
        (None, None) => None,
    };
    let index = number.and_then(|number| usize::try_from(number).ok());
    index.ok_or_else(|| LoadError::invalid(format!("{operand} is not an index"), context))
}
