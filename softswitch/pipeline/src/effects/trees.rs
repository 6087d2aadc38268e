//! The slots that are read and written by operations which the interpreter evaluates from an [expression
//! tree](crate::tree), because no plain instruction can express them. A *slot* is one of the 64-bit words that hold a
//! packet's fields. The parent module describes all other instructions, and the optimizer relies on both: an access
//! that is missing lets it drop a value that is needed.
//!
//! Each method reports the slots of the thing that it is named after, as `Read`, `Write`, or `MayWrite` if the old
//! value may survive.
//!
//! An operation may choose an element of a header stack by an index that is known only at run time. It then counts as
//! reading all *candidates*, the headers that it could choose, and as perhaps writing each of them.

use super::Access::{MayWrite, Read, Write};
use super::{Access, Accesses};
use crate::layout::{Header, Part, Stack, words};
use crate::program::Program;
use crate::tree::{Expr, ExtractTo, HeaderAt, LValue, Slow, SlowExtract};

impl Accesses<'_, '_> {
    /// An operation in an action, with all reads before all writes.
    pub(super) fn tree_operation(&mut self, operation: &Slow) {
        let program = self.program;
        for expression in operation.exprs() {
            expression.walk(&mut |node| self.node(node));
        }

        match operation {
            Slow::Assign { to, .. } => self.destination(to, Write),
            Slow::RegRead { to, .. } | Slow::Random { to, .. } => self.destination(to, MayWrite),
            Slow::Log { .. } => {}
            Slow::ShiftStack { stack, .. } => self.stack_shift(&program.stacks[*stack]),

            Slow::CopyHeader { to, from } => {
                candidates(program, from).for_each(|header| self.whole_header_read(header));
                candidates(program, to).for_each(|header| self.header_creation(header));
            }
            Slow::SetValid(at) => {
                self.validity(at, Read);
                candidates(program, at).for_each(|header| self.header_creation(header));
            }
            Slow::SetInvalid(at) => {
                for header in candidates(program, at) {
                    self.slot(header.valid, Read);
                    self.slots(header.varbit.map(|varbit| varbit.length_slot), Read);
                }
                self.validity(at, MayWrite);
            }
            Slow::CopyVarbit { to, from } => {
                candidates(program, from).for_each(|header| self.slots(header.varbit_slots(), Read));
                for header in candidates(program, to) {
                    self.slots(header.varbit_slots(), MayWrite);
                    self.slot(header.origin, MayWrite);
                }
            }
        }
    }

    /// An extraction into a stack, or into a header with a varbit.
    pub(super) fn tree_extraction(&mut self, extraction: &SlowExtract) {
        let program = self.program;
        if let Some(length) = &extraction.length {
            length.walk(&mut |node| self.node(node));
        }

        match extraction.to {
            ExtractTo::Fixed(header) => self.header_creation(&program.headers[header]),
            ExtractTo::Next { stack, member } => {
                let stack = &program.stacks[stack];
                for element in &stack.elements {
                    self.header_creation(&program.headers[element[member]]);
                }
                self.slot(stack.next.slot, Read);
                self.slot(stack.next.slot, MayWrite);
            }
        }
        self.slot(program.parser_error_slot, MayWrite);
    }

    /// `push_front` or `pop_front`, which may move any element to any other.
    fn stack_shift(&mut self, stack: &Stack) {
        let headers = &self.program.headers;
        self.slot(stack.next.slot, Read);
        for header in stack.elements.iter().flatten() {
            self.whole_header_read(&headers[*header]);
        }

        for header in stack.elements.iter().flatten() {
            self.header_creation(&headers[*header]);
        }
        self.slot(stack.next.slot, MayWrite);
    }

    /// The reads of one node of an expression, without those of its children.
    fn node(&mut self, node: &Expr) {
        let program = self.program;
        match node {
            Expr::Field(field) => self.field(*field, Read),
            Expr::Param(slot, width) => self.slots(*slot..slot + words(*width), Read),
            Expr::Valid(slot) => self.slot(*slot, Read),
            Expr::FieldAt { header, field, .. } => self.numbered_field(header, *field, Read),
            Expr::Varbit(at, _) => candidates(program, at).for_each(|header| self.slots(header.varbit_slots(), Read)),
            Expr::ValidAt(at) => self.validity(at, Read),
            Expr::HeadersEqual(left, right) => {
                for header in candidates(program, left).chain(candidates(program, right)) {
                    self.whole_header_read(header);
                }
            }
            _ => {}
        }
    }

    fn destination(&mut self, destination: &LValue, access: Access) {
        match destination {
            LValue::Field(field) => self.field(*field, access),
            LValue::Slots { slot, words } => self.slots(*slot..slot + words, access),
            LValue::FieldAt { header, field } => self.numbered_field(header, *field, MayWrite),
            LValue::Register { .. } => {}
        }
    }

    /// The field with this number in each candidate.
    fn numbered_field(&mut self, at: &HeaderAt, number: usize, access: Access) {
        for header in candidates(self.program, at) {
            match header.part_by_number(number) {
                Some(Part::Field(field)) => self.field(field, access),
                Some(Part::Varbit(_)) => self.slots(header.varbit_slots(), access),
                None => {}
            }
        }
    }

    /// The validity of each candidate.
    fn validity(&mut self, at: &HeaderAt, access: Access) {
        self.slots(candidates(self.program, at).map(|header| header.valid), access);
    }

    /// The writes of an operation that may make a header valid and fill it.
    fn header_creation(&mut self, header: &Header) {
        self.contents(header, MayWrite);
        self.slot(header.valid, MayWrite);
        self.rest_of_union(header);
    }
}

/// All headers that `at` may select at run time.
fn candidates<'p>(program: &'p Program, at: &HeaderAt) -> Box<dyn Iterator<Item = &'p Header> + 'p> {
    match *at {
        HeaderAt::Fixed(header) => Box::new(std::iter::once(&program.headers[header])),
        HeaderAt::InStack { stack, member, .. } => {
            Box::new(program.stacks[stack].elements.iter().map(move |element| &program.headers[element[member]]))
        }
    }
}
