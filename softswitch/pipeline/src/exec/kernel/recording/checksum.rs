//! The [recording](super) of the instructions that verify and update checksums.
//!
//! An Internet checksum becomes an expression, in which the fields that vary within the flow are terms, and all fixed
//! ones together are one more. For any other algorithm, the inputs are *pinned*: a later packet must have the same
//! values, or else goes to the workers.

use super::{Obstacle, Recording};
use crate::calc::{Calc, Input};
use crate::exec::interpreter::Machine;
use crate::exec::kernel::graph::{Guard, Id, Node};
use crate::hashes::Algo;
use crate::layout::Slot;
use crate::ops::{Cc, ChecksumOp, Op};

impl Recording {
    /// Records the update or the verification of a checksum.
    pub(super) fn checksum(
        &mut self,
        checksum: ChecksumOp,
        op: &Op,
        machine: &Machine<'_, '_>,
    ) -> Result<(), Obstacle> {
        let calc = &machine.program.calcs[usize::from(checksum.calc)];
        let target = checksum.target;
        if calc.payload {
            return Err(Obstacle::Payload);
        }
        let is_internet_checksum = calc.algo == Algo::Csum16 && target.width == 16 && !target.signed;
        if !is_internet_checksum {
            self.pin_operands(op, machine);
            return Ok(());
        }

        let sum = self.internet_checksum(calc, machine)?;
        if matches!(op, Op::UpdateChecksum { .. }) {
            self.set(target.slot, Some(sum));
        } else {
            let field = self.node_of(target.slot, machine);
            let is_right = value_without(calc, &[], machine) == machine.slots.get(target.slot);
            self.guards.push(Guard { cc: Cc::Eq, operands: [sum, field], holds: is_right });
        }
        Ok(())
    }

    /// The expression of an Internet checksum: a term for each varying field, and one for all the rest.
    fn internet_checksum(&mut self, calc: &Calc, machine: &Machine<'_, '_>) -> Result<Id, Obstacle> {
        let mut terms = Vec::new();
        let mut varying_slots = Vec::new();
        // The bit position after the current input.
        let mut end = 0u32;
        for input in &calc.inputs {
            let field = match *input {
                Input::Field(field) => field,
                Input::Varbit(..) => return Err(Obstacle::UnsupportedField),
                Input::Const { width, .. } => {
                    end += width;
                    continue;
                }
            };
            let is_left_out = field.valid.is_some_and(|valid| self.pin(valid, machine) == 0);
            if is_left_out {
                continue;
            }

            end += field.width;
            let can_be_term = field.width <= 32 && !field.signed;
            if can_be_term && let Some(term) = self.expression(field.slot) {
                // The shift puts the field at its position in a 16-bit word.
                terms.push((term, end.wrapping_neg() % 16));
                varying_slots.push(field.slot);
            } else {
                for slot in field.slots() {
                    self.pin(slot, machine);
                }
            }
        }

        let fixed_sum = value_without(calc, &varying_slots, machine) ^ 0xffff;
        terms.push((self.graph.add(Node::Fixed(fixed_sum)), 0));
        Ok(self.graph.add(Node::Checksum(terms)))
    }
}

/// The present value of a calculation if some slots were 0.
fn value_without(calc: &Calc, zeroed: &[Slot], machine: &Machine<'_, '_>) -> u64 {
    let read = |slot| if zeroed.contains(&slot) { 0 } else { machine.slots.get(slot) };
    calc.value(read, &[], &[], &mut Vec::new())
}
