//! The kernel path forwards a busy flow in eBPF, which is made from a [recording](super) of what the P4 program did
//! with one of its packets. This file records the instructions that verify and update checksums.
//!
//! Each slot (a 64-bit word of the packet's fields) is either *fixed*, the same in all packets of the flow, or
//! *varying*, and then has an expression. An Internet checksum becomes an expression, too, in which the varying fields
//! are terms, and all fixed ones together are one more. A verification becomes a *guard*: a later packet must have the
//! same result, or else the kernel leaves it to the switch.
//!
//! For any other algorithm, the inputs are *pinned*: they get the guard that they have the same values as now.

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
        let target = checksum.field;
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
            self.set_expression(target.slot, Some(sum));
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

        // A checksum is the complement of its sum. So this is the sum of the fixed inputs alone.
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
