//! The [interpreter's](super::interpreter) operations on whole headers and header stacks, and its two instructions for
//! rare cases, `Slow` and `SlowExtract`. These are methods of [`Machine`], the state of one packet's run. Machine code
//! calls the interpreter for these two as well.
//!
//! Most instructions work on [slots](super::slots) (64-bit words of the packet) that the compiler knows. These two are
//! for the rest: an element of a stack that is selected at run time, a varbit (a field of variable length), a value of
//! any width. Their operands are expression trees, which [`tree`](super::tree) evaluates.
//!
//! Beside its fields, a header has a slot for its validity, and one for its `origin`: its position in the received
//! frame plus 1, or 0 if the deparser must build it from the fields alone. A stack has a slot `next`, P4's
//! `nextIndex`: the element that the parser extracts next.
//!
//! `packet.length` is what egress sees as `packet_length`. It follows `add_header` and `remove_header` only, not
//! copies of headers or shifts of stacks, so it need not be the length of the sent frame.

use num_bigint::BigInt;

use super::bytes;
use super::interpreter::Machine;
use crate::layout::{Header, Stack};
use crate::tree::{Expr, ExtractTo, HeaderAt, LValue, Slow, SlowExtract};

/// The `tracing` target of `log_msg` events.
const LOG: &str = "dmux_softswitch::log_msg";
/// Maximum length of a `log_msg` message in characters.
const MAX_MESSAGE: usize = 1024;

impl Machine<'_, '_> {
    /// Locks the shared registers (those that packets both read and write) before the first access, until the run ends:
    /// no other worker's packet can come between a read and a write. BMv2 JSON has no `@atomic` annotations, so every
    /// such access is atomic; BMv2 runs ingress in one thread.
    pub(crate) fn lock_shared_registers(&mut self, register: u16) {
        if self.register_lock.is_none() && self.program.shared_registers[usize::from(register)] {
            self.register_lock = Some(self.dataplane.lock_registers());
            // Machine code cannot read the `Option`, so it has this flag.
            self.holds_register_lock = true;
        }
    }

    /// Runs the operation with this index in `Program::slow`.
    #[inline(never)]
    pub(super) fn run_slow(&mut self, index: u32) {
        let program = self.program;
        match &program.slow[index as usize] {
            Slow::Assign { to, value } => self.assign_expression(to, value),
            Slow::RegRead { to, reg, index, .. } => {
                self.lock_shared_registers(*reg);
                self.assign(to, &self.register_cell(*reg, index));
            }
            Slow::Random { to, low, high } => self.assign_random(to, low, high),
            Slow::Log { texts, args } => self.log(texts, args),

            Slow::SetValid(header) => {
                if let Some(header) = self.selected_header(header) {
                    self.add_header(header);
                }
            }
            Slow::SetInvalid(header) => {
                if let Some(header) = self.selected_header(header) {
                    self.remove_header(header);
                }
            }
            Slow::CopyHeader { to, from } => self.copy_selected(to, from, Self::copy_header),
            Slow::CopyVarbit { to, from } => self.copy_selected(to, from, Self::copy_varbit),

            Slow::ShiftStack { stack, by, push } => {
                let stack = &program.stacks[*stack];
                let by = self.eval_index(by).unwrap_or(usize::MAX).min(stack.elements.len());
                if *push { self.push_front(stack, by) } else { self.pop_front(stack, by) }
            }
        }
    }

    fn assign_expression(&mut self, to: &LValue, expression: &Expr) {
        if let LValue::Register { reg, .. } = to {
            self.lock_shared_registers(*reg);
        }
        let value = if expression.is_bool() {
            BigInt::from(self.eval_condition(expression))
        } else {
            self.eval_number(expression)
        };
        self.assign(to, &value);
    }

    /// Assigns a random number from `low` to `high`, unless that range is empty.
    fn assign_random(&mut self, to: &LValue, low: &Expr, high: &Expr) {
        // BMv2 generates random numbers in 64 bits.
        let low = u64::try_from(self.eval_number(low)).unwrap_or(u64::MAX);
        let high = u64::try_from(self.eval_number(high)).unwrap_or(u64::MAX);
        if low <= high {
            let value = self.scratch.random(low, high);
            self.assign(to, &value.into());
        }
    }

    /// Logs a `log_msg` message, which has an argument after each text but the last. Messages beyond a rate limit are
    /// dropped.
    fn log(&mut self, texts: &[String], args: &[Expr]) {
        if !tracing::enabled!(target: LOG, tracing::Level::INFO) || !self.scratch.may_log(self.packet.now_us) {
            return;
        }

        let mut line = String::new();
        let mut args = args.iter();
        for text in texts {
            line.push_str(text);
            if let Some(arg) = args.next() {
                line.push_str(&self.eval_number(arg).to_string());
            }
        }

        let end = line.char_indices().nth(MAX_MESSAGE).map_or(line.len(), |(at, _)| at);
        tracing::info!(target: LOG, "{}", &line[..end]);
    }

    /// Moves the elements of a stack towards its end, and makes the first `by` invalid.
    fn push_front(&mut self, stack: &Stack, by: usize) {
        let len = stack.elements.len();
        let next = self.slots.get(stack.next.slot) as usize;
        self.slots.set(stack.next.slot, (next + by).min(len) as u64);

        for to in (by..len).rev() {
            self.copy_element(stack, to, to - by);
        }
        for element in 0..by {
            self.invalidate_element(stack, element);
        }
    }

    /// Moves the elements of a stack towards its start, and makes the last `by` invalid.
    fn pop_front(&mut self, stack: &Stack, by: usize) {
        let len = stack.elements.len();
        let next = self.slots.get(stack.next.slot) as usize;
        self.slots.set(stack.next.slot, next.saturating_sub(by) as u64);

        for to in 0..len - by {
            self.copy_element(stack, to, to + by);
        }
        for element in len - by..len {
            self.invalidate_element(stack, element);
        }
    }

    /// An element is one header, or all members of a union.
    fn copy_element(&mut self, stack: &Stack, to: usize, from: usize) {
        let headers = &self.program.headers;
        for (to, from) in stack.elements[to].iter().zip(&stack.elements[from]) {
            self.copy_header(&headers[*to], &headers[*from]);
        }
    }

    fn invalidate_element(&mut self, stack: &Stack, element: usize) {
        for header in &stack.elements[element] {
            self.slots.set(self.program.headers[*header].valid, 0);
        }
    }

    /// Copies between two headers, either of which may be beyond its stack.
    fn copy_selected(&mut self, to: &HeaderAt, from: &HeaderAt, copy: fn(&mut Self, &Header, &Header)) {
        match (self.selected_header(to), self.selected_header(from)) {
            (Some(to), Some(from)) => copy(self, to, from),
            // A missing header is treated as an invalid one.
            (Some(to), None) => self.slots.set(to.valid, 0),
            (None, _) => {}
        }
    }

    /// Makes a header valid, with all fields 0, unless it is valid already.
    pub(super) fn add_header(&mut self, header: &Header) {
        if self.slots.get(header.valid) != 0 {
            return;
        }

        for field in &header.fields {
            self.slots.set_field(*field, 0);
        }
        if let Some(varbit) = header.varbit {
            self.slots.set(varbit.position_slot, 0);
            self.slots.set(varbit.length_slot, 0);
        }

        self.slots.set(header.origin, 0);
        self.make_valid(header);
        self.packet.length = self.packet.length.wrapping_add(u64::from(header.bytes));
    }

    /// Makes a header invalid.
    pub(super) fn remove_header(&mut self, header: &Header) {
        if self.slots.get(header.valid) != 0 {
            self.slots.set(header.valid, 0);
            let varbit_bytes = header.varbit.map_or(0, |varbit| self.slots.get(varbit.length_slot) / 8);
            self.packet.length = self.packet.length.wrapping_sub(u64::from(header.bytes) + varbit_bytes);
        }
    }

    /// Copies a header with its validity.
    pub(super) fn copy_header(&mut self, to: &Header, from: &Header) {
        if self.slots.get(from.valid) == 0 {
            self.slots.set(to.valid, 0);
            return;
        }
        let is_same_header = to.valid == from.valid;
        if is_same_header {
            return;
        }

        for (to_field, from_field) in to.fields.iter().zip(&from.fields) {
            for (to_slot, from_slot) in to_field.slots().zip(from_field.slots()) {
                self.slots.set(to_slot, self.slots.get(from_slot));
            }
        }
        self.copy_varbit(to, from);
        self.make_valid(to);
    }

    /// Copies the varbit, if the headers have one. In any case, `to` no longer counts as a part of the received frame.
    fn copy_varbit(&mut self, to: &Header, from: &Header) {
        self.slots.set(to.origin, 0);
        if let (Some(to), Some(from)) = (to.varbit, from.varbit) {
            self.slots.set(to.position_slot, self.slots.get(from.position_slot));
            self.slots.set(to.length_slot, self.slots.get(from.length_slot));
        }
    }

    /// Makes a header valid, and the other members of its union invalid.
    fn make_valid(&mut self, header: &Header) {
        for other in &header.sibling_validities {
            self.slots.set(*other, 0);
        }
        self.slots.set(header.valid, 1);
    }

    /// Extracts into a stack, or a header with a varbit. False if the packet cannot be parsed.
    #[inline(never)]
    pub(super) fn slow_extract(&mut self, index: u32) -> bool {
        let program = self.program;
        let SlowExtract { to, length } = &program.slow_extracts[index as usize];
        match *to {
            ExtractTo::Fixed(header) => self.extract_variable(&program.headers[header], length.as_ref()),
            ExtractTo::Next { stack, member } => {
                let stack = &program.stacks[stack];
                let next = self.slots.get(stack.next.slot);
                let Some(element) = stack.elements.get(next as usize) else {
                    return self.parse_error(program.errors.stack_out_of_bounds);
                };

                let is_extracted = self.extract_variable(&program.headers[element[member]], length.as_ref());
                if is_extracted {
                    self.slots.set(stack.next.slot, next + 1);
                }
                is_extracted
            }
        }
    }

    /// Extracts a header whose varbit, if it has one, is `length` bits long. False after a parser error.
    #[inline]
    fn extract_variable(&mut self, header: &Header, length: Option<&Expr>) -> bool {
        let errors = &self.program.errors;
        // A negative or huge length counts as one that no packet has.
        let varbit_bits = length.map_or(0, |length| self.eval_number(length).try_into().unwrap_or(u64::MAX));
        if !varbit_bits.is_multiple_of(8) && varbit_bits != u64::MAX {
            return self.parse_error(errors.invalid_argument);
        }

        let len = usize::try_from(varbit_bits / 8).unwrap_or(usize::MAX).saturating_add(header.bytes as usize);
        let Some(buf) = self.packet.frame[self.packet.parsed..].get(..len) else {
            return self.parse_error(errors.packet_too_short);
        };

        if let Some(varbit) = header.varbit {
            // P4 calls this error `HeaderTooShort`: the header's declaration is too short for the bits.
            // `max_bytes` is for the whole header, and 0 means no limit.
            if varbit.max_bytes != 0 && len > varbit.max_bytes as usize {
                return self.parse_error(errors.header_too_short);
            }
            let offset = bytes::extract_with_varbit(header, varbit, buf, varbit_bits as usize, self.slots);
            // The contents stay in the frame, and the slot has their bit position plus 1, because 0 means all zeros.
            self.slots.set(varbit.position_slot, (self.packet.parsed * 8 + offset) as u64 + 1);
            self.slots.set(varbit.length_slot, varbit_bits);
        } else {
            bytes::extract(header, buf, self.slots);
        }

        self.slots.set(header.origin, self.packet.parsed as u64 + 1);
        self.make_valid(header);
        self.packet.parsed += len;
        true
    }

    /// Records a parser error, and returns false, as a parser instruction does that has failed.
    #[inline]
    pub(super) fn parse_error(&mut self, error: u64) -> bool {
        self.slots.set(self.program.parser_error_slot, error);
        false
    }
}
