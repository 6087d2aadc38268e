//! Machine code for the verification and the update of Internet checksums (RFC 1071) over header fields.
//! [`Generator::translate`] offers each instruction to `try_checksum`, and leaves other checksums to the interpreter.
//!
//! [`InternetChecksum`] has prepared the sum as a list of *terms*. Each is a field's slot (the 64-bit word that holds
//! it), shifted to the field's position in a 16-bit word. A *plain* term is a whole field, and a *masked* one is up to
//! 32 bits of a wide or signed field. The generated code adds the terms in 64 bits and then folds the carries.
//!
//! The prepared sum is right only while all its headers are valid, because the fields of an invalid header are left
//! out, and the following ones move. The two kinds of machine code deal with that differently:
//! - The *general code* runs any packet. It tests the validity at run time, and calls the interpreter if a header is
//!   invalid.
//! - A *hot path* is one frequent way through the program, so the validity is mostly known at compile time. A packet
//!   that *leaves* the path starts again in the general code.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. A *block* is a jump target with the straight code
//! after it. `brif(c, a, …, b, …)` jumps to the block `a` if `c` is not 0, else to `b`. `self.known` is what the
//! generator knows about the slots at the current position.

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Type, Value, types};

use super::generator::Generator;
use super::module::NO_ARGS;
use crate::calc::{Input, InternetChecksum, MaskedTerm, PlainTerm};
use crate::layout::{Field, Slot};
use crate::ops::Op;

/// Maximum bits of a term, so that the sum of all terms does not overflow.
const MAX_TERM_BITS: u32 = 32;

/// What an instruction does with the checksum that it has computed.
#[derive(Clone, Copy)]
enum Purpose {
    /// Compares it with the checksum field.
    Verify,
    /// Writes it to the checksum field.
    Update,
}

/// A value that is added to the sum after a shift to the left.
struct Term {
    value: Value,
    shift: u8,
}

impl Generator<'_, '_> {
    /// Translates an Internet checksum that covers no payload. Returns false for any other instruction.
    pub(super) fn try_checksum(&mut self, op: &Op) -> bool {
        let (index, purpose) = match *op {
            Op::VerifyChecksum { ix } => (ix, Purpose::Verify),
            Op::UpdateChecksum { ix } => (ix, Purpose::Update),
            _ => return false,
        };
        let checksum = &self.program.checksums[usize::from(index)];
        let calculation = &self.program.calcs[usize::from(checksum.calc)];

        // Several TCP segments may take a hot path as one packet, a *train*. The proof that the path treats them alike
        // is kept for that path, so it holds only if the path alone decides which inputs are left out.
        if self.is_hot() && calculation.inputs.iter().any(|input| self.has_unknown_validity(input)) {
            self.leave_hot_paths_if_train();
        }

        let Some(prepared) = calculation.prepared() else { return false };
        let field = checksum.field;
        if calculation.payload || field.needs_two_slots() || field.signed {
            return false;
        }

        if self.is_hot() {
            return self.try_hot_checksum(&calculation.inputs, field, purpose);
        }
        self.general_checksum(op, prepared, field, purpose);
        true
    }

    fn has_unknown_validity(&self, input: &Input) -> bool {
        validity_slot(input).is_some_and(|slot| self.constant_in(slot).is_none())
    }

    fn is_known_invalid(&self, input: &Input) -> bool {
        validity_slot(input).is_some_and(|slot| self.constant_in(slot) == Some(0))
    }

    /// Translates a checksum in the general code, which checks the validity of the headers at run time.
    fn general_checksum(&mut self, op: &Op, prepared: &InternetChecksum, field: Field, purpose: Purpose) {
        let interpreted = self.cold_block();
        let done = self.builder.create_block();

        // All are read before the first branch, because code after `done` may use the values.
        let validities: Vec<Value> = prepared.validity_slots().iter().map(|slot| self.read_slot(*slot)).collect();
        for is_valid in validities {
            let valid = self.builder.create_block();
            self.builder.ins().brif(is_valid, valid, NO_ARGS, interpreted, NO_ARGS);
            self.builder.switch_to_block(valid);
        }
        let known_on_both_sides = self.known.clone();

        let computed = self.compute_checksum(prepared);
        match purpose {
            Purpose::Verify => {
                let received = self.read_slot(field.slot);
                let wrong = self.cold_block();
                let one = self.constant(1);
                let is_right = self.builder.ins().icmp(IntCC::Equal, computed, received);
                self.builder.ins().brif(is_right, done, NO_ARGS, wrong, NO_ARGS);
                self.builder.switch_to_block(wrong);
                self.write_slot(self.program.checksum_error_slot, one);
            }
            Purpose::Update => self.write_checksum(field, computed),
        }
        self.builder.ins().jump(done, NO_ARGS);

        self.builder.switch_to_block(interpreted);
        self.call_interpreter();
        self.builder.ins().jump(done, NO_ARGS);

        self.builder.switch_to_block(done);
        // Two ways join here, so only what was known before they parted still holds, except for the results.
        self.known = known_on_both_sides;
        self.forget_values_after_call();
        self.forget_results(op);
    }

    /// Translates a checksum on a hot path, where the sum is prepared anew for the headers that are valid there.
    /// Returns false if the path does not decide their validity. A packet with a wrong checksum leaves the path.
    fn try_hot_checksum(&mut self, inputs: &[Input], field: Field, purpose: Purpose) -> bool {
        let included: Vec<Input> = inputs.iter().copied().filter(|input| !self.is_known_invalid(input)).collect();
        let Some(prepared) = InternetChecksum::new(&included) else { return false };
        if prepared.validity_slots().iter().any(|slot| self.constant_in(*slot) != Some(1)) {
            return false;
        }

        let computed = self.compute_checksum(&prepared);
        match purpose {
            Purpose::Verify => {
                let received = self.read_slot(field.slot);
                let is_wrong = self.builder.ins().icmp(IntCC::NotEqual, computed, received);
                self.leave_hot_paths_if(is_wrong);
            }
            Purpose::Update => self.write_checksum(field, computed),
        }
        true
    }

    fn write_checksum(&mut self, field: Field, checksum: Value) {
        let checksum = self.truncate(checksum, field.width as u8);
        self.write_slot(field.slot, checksum);
    }

    /// The complement of the one's complement sum of all 16-bit words.
    fn compute_checksum(&mut self, prepared: &InternetChecksum) -> Value {
        let mut sum = None;
        for &MaskedTerm { slot, right_shift, mask, left_shift } in prepared.masked_terms() {
            let value = self.read_slot(slot);
            let value = self.shift_right(value, right_shift);
            let value = self.builder.ins().band_imm_u(value, i64::from(mask));
            sum = Some(self.add_term(sum, &Term { value, shift: left_shift }));
        }
        for term in self.plain_terms(prepared) {
            sum = Some(self.add_term(sum, &term));
        }

        // The sum of the constant inputs may use all 64 bits, so this addition can overflow.
        let constant = self.constant(prepared.constant());
        let sum = match sum {
            Some(sum) => self.add_with_end_around_carry(sum, constant),
            None => constant,
        };

        let sum = self.fold_halves(sum, types::I32);
        let sum = self.fold_halves(sum, types::I16);
        let complement = self.builder.ins().bnot(sum);
        self.builder.ins().uextend(types::I64, complement)
    }

    /// The plain terms. On a hot path, adjacent fields that the program has not changed become one term, which is read
    /// from the frame.
    fn plain_terms(&mut self, prepared: &InternetChecksum) -> Vec<Term> {
        let mut terms = Vec::new();
        let mut fields = prepared.plain_terms().iter().peekable();
        while let Some(&PlainTerm { slot, left_shift: mut shift }) = fields.next() {
            let Some(first) = self.position_in_frame(slot) else {
                terms.push(Term { value: self.read_slot(slot), shift });
                continue;
            };

            let mut merged = first;
            while let Some(&&PlainTerm { slot: next_slot, left_shift: next_shift }) = fields.peek() {
                let Some(next) = self.position_in_frame(next_slot) else { break };
                let is_adjacent_in_frame = next.start == merged.end();
                // Shifted to its place in the sum, the next field must end where the previous one begins.
                let is_adjacent_in_sum = (u32::from(next_shift) + next.width) % 16 == u32::from(shift);
                let fits = merged.width + next.width <= MAX_TERM_BITS;
                if !(is_adjacent_in_frame && is_adjacent_in_sum && fits) {
                    break;
                }
                merged.width += next.width;
                shift = next_shift;
                fields.next();
            }

            let value = if merged.width == first.width {
                self.read_slot(slot)
            } else {
                // The frame has at least the bytes up to the last of these fields.
                self.load_bits(self.frame, merged.end().div_ceil(8), merged)
            };
            terms.push(Term { value, shift });
        }
        terms
    }

    /// Adds a term to the sum so far, which is `None` before the first term.
    fn add_term(&mut self, sum: Option<Value>, term: &Term) -> Value {
        let shifted = self.shift_left(term.value, term.shift);
        match sum {
            Some(sum) => self.builder.ins().iadd(sum, shifted),
            None => shifted,
        }
    }

    fn add_with_end_around_carry(&mut self, left: Value, right: Value) -> Value {
        let sum = self.builder.ins().iadd(left, right);
        let has_wrapped = self.builder.ins().icmp(IntCC::UnsignedLessThan, sum, right);
        let carry = self.builder.ins().uextend(types::I64, has_wrapped);
        self.builder.ins().iadd(sum, carry)
    }

    /// The one's complement sum of both halves of a value: the upper half of its sum with itself rotated, which gets
    /// the carry of the lower half.
    fn fold_halves(&mut self, value: Value, half: Type) -> Value {
        let rotated = self.builder.ins().rotl_imm_u(value, i64::from(half.bits()));
        let sum = self.builder.ins().iadd(value, rotated);
        let upper = self.builder.ins().ushr_imm_u(sum, i64::from(half.bits()));
        self.builder.ins().ireduce(half, upper)
    }
}

/// The validity slot of the header that an input is a field of. `None` for metadata and for other kinds of input.
fn validity_slot(input: &Input) -> Option<Slot> {
    match input {
        Input::Field(field) => field.valid,
        _ => None,
    }
}
