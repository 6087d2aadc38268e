//! Code generation for the primitives (BMv2's statements) on whole headers, stacks, unions and varbits. `primitives`
//! calls these methods.
//!
//! A header that is known at compile time has instructions of its own. An element of a stack with a computed index does
//! not: the primitive then becomes a [`Slow`] operation, which the interpreter evaluates from its expression trees.
//!
//! A *stack* is an array of headers or unions, a *union* has at most one valid member, and a *varbit* is a field of
//! variable length. A `gen_…` method appends instructions to the program's code. Its `Value` parameters are the
//! primitive's arguments in the JSON, which a [`Scope`] resolves to headers; the `0` passed there is the depth of
//! nesting so far. In an instruction, `h` is the index of a header, `d` the destination, and `s` or `a` the source.

use serde_json::Value;

use super::Compiler;
use super::expr::{Param, Scope};
use super::primitives::Primitive;
use crate::error::LoadError;
use crate::layout::Stack;
use crate::ops::Op;
use crate::tree::{Expr, HeaderAt, Slow};

impl Compiler<'_> {
    /// Generates `header.setValid()`.
    pub(super) fn gen_add_header(&mut self, primitive: &Primitive<'_>, header: &Value) -> Result<(), LoadError> {
        match self.scope_of(primitive).header(header, 0)? {
            HeaderAt::Fixed(index) => self.builder.emit(Op::AddHeader { h: index as u16 }),
            element => self.builder.gen_slow(Slow::SetValid(element))?,
        }
        Ok(())
    }

    /// Generates `header.setInvalid()`. For a member of a union, P4 makes all members invalid.
    pub(super) fn gen_remove_header(&mut self, primitive: &Primitive<'_>, header: &Value) -> Result<(), LoadError> {
        let scope = self.scope_of(primitive);
        let header = scope.header(header, 0)?;
        let others = scope.other_union_members(&header);

        self.gen_set_invalid(header)?;
        for other in others {
            self.gen_set_invalid(other)?;
        }
        Ok(())
    }

    fn gen_set_invalid(&mut self, header: HeaderAt) -> Result<(), LoadError> {
        match header {
            HeaderAt::Fixed(index) => self.builder.emit(Op::RemoveHeader { h: index as u16 }),
            element => self.builder.gen_slow(Slow::SetInvalid(element))?,
        }
        Ok(())
    }

    /// Generates `to = from` for headers. An invalid `from` leaves the other members of `to`'s union as they are,
    /// although P4 makes them invalid: p4c may turn the assignment of a whole union into one for each member.
    pub(super) fn gen_assign_header(
        &mut self,
        primitive: &Primitive<'_>,
        to: &Value,
        from: &Value,
    ) -> Result<(), LoadError> {
        let scope = self.scope_of(primitive);
        let to = scope.header(to, 0)?;
        let from = scope.header(from, 0)?;
        self.gen_copy_header(primitive, to, from)
    }

    /// Generates `to = from` for unions, member by member.
    pub(super) fn gen_assign_union(
        &mut self,
        primitive: &Primitive<'_>,
        to: &Value,
        from: &Value,
    ) -> Result<(), LoadError> {
        let scope = self.scope_of(primitive);
        let to = scope.union_members(to, 0)?;
        let from = scope.union_members(from, 0)?;
        if to.len() != from.len() {
            return Err(LoadError::invalid("an assignment between unions of different types", primitive.context));
        }

        for (to_member, from_member) in to.into_iter().zip(from) {
            self.gen_copy_header(primitive, to_member, from_member)?;
        }
        Ok(())
    }

    /// Generates `to = from` for stacks: all their headers, and the index of the next element.
    pub(super) fn gen_assign_stack(
        &mut self,
        primitive: &Primitive<'_>,
        to: &Value,
        from: &Value,
    ) -> Result<(), LoadError> {
        let scope = self.scope_of(primitive);
        let to = scope.layout.stacks[scope.stack(to)?].clone();
        let from = scope.layout.stacks[scope.stack(from)?].clone();
        if members_of_each_element(&to) != members_of_each_element(&from) {
            return Err(LoadError::invalid("an assignment between stacks of different types", primitive.context));
        }

        for (to_header, from_header) in to.elements.iter().flatten().zip(from.elements.iter().flatten()) {
            self.gen_copy_header(primitive, HeaderAt::Fixed(*to_header), HeaderAt::Fixed(*from_header))?;
        }
        self.builder.emit(Op::Mov { d: to.next.slot, a: from.next.slot, w: 32 });
        Ok(())
    }

    fn gen_copy_header(&mut self, primitive: &Primitive<'_>, to: HeaderAt, from: HeaderAt) -> Result<(), LoadError> {
        let scope = self.scope_of(primitive);
        if scope.representative(&to).type_id != scope.representative(&from).type_id {
            return Err(LoadError::invalid("an assignment between headers of different types", primitive.context));
        }

        match (to, from) {
            (HeaderAt::Fixed(to), HeaderAt::Fixed(from)) => {
                self.builder.emit(Op::CopyHeader { d: to as u16, s: from as u16 })
            }
            (to, from) => self.builder.gen_slow(Slow::CopyHeader { to, from })?,
        }
        Ok(())
    }

    /// Generates `stack.push_front(count)` or `stack.pop_front(count)`.
    pub(super) fn gen_shift_stack(
        &mut self,
        primitive: &Primitive<'_>,
        stack: &Value,
        count: &Value,
    ) -> Result<(), LoadError> {
        let stack = self.scope_of(primitive).stack(stack)?;
        let count = self.number_arg(primitive, count)?;
        self.builder.gen_slow(Slow::ShiftStack { stack, by: count, push: primitive.name == "push" })
    }

    /// Generates `to = from` for varbit fields, in an action with these parameters or in the parser.
    pub(super) fn gen_assign_varbit(
        &mut self,
        to: &Value,
        from: &Value,
        params: &[Param],
        context: &str,
    ) -> Result<(), LoadError> {
        let scope = self.scope(params, context);
        let to = header_of_varbit(to, &scope)?;
        let from = header_of_varbit(from, &scope)?;
        self.builder.gen_slow(Slow::CopyVarbit { to, from })
    }
}

fn members_of_each_element(stack: &Stack) -> Vec<usize> {
    stack.elements.iter().map(|element| element.len()).collect()
}

fn header_of_varbit(operand: &Value, scope: &Scope<'_>) -> Result<HeaderAt, LoadError> {
    match scope.parse(operand)? {
        Expr::Varbit(header, _) => Ok(header),
        _ => Err(LoadError::invalid("assign_VL of a field that is not a varbit", scope.context)),
    }
}
