//! The kernel path forwards a busy flow in eBPF, which is made from a [recording](super) of what the P4 program did
//! with one of its packets. This file records the parser's instructions, which give fields the bits of the frame and
//! choose the next state. Each method sees the interpreter's [`Machine`] just before the instruction runs.
//!
//! A field's slot (a 64-bit word) is *fixed* if its bytes are the same in all packets of the flow, and then has no
//! expression. Otherwise it is *varying*, and gets an expression that reads the bits.
//!
//! A `select` on varying bits becomes *guards*: comparisons that a later packet must satisfy, or else the kernel leaves
//! it to the switch. To *pin* or to `require` a value is to add the guard that it is the same as now.

use dmux_kernel::bpf::uapi::*;

use super::{Obstacle, Recording, slots_of};
use crate::exec::bytes;
use crate::exec::interpreter::Machine;
use crate::exec::kernel::frame::{MAX_HEADERS, byte_varies};
use crate::exec::kernel::graph::{Guard, Node};
use crate::layout::{Field, FieldInWord, Header};
use crate::ops::{Cc, Lookahead, NarrowSelect, Op, Select, SelectCase, SelectFrom};

impl Recording {
    /// Records the extraction of a header.
    pub(super) fn extract(&mut self, header: &Header, machine: &Machine<'_, '_>) -> Result<(), Obstacle> {
        let start = 8 * machine.packet.parsed;
        self.read_up_to(start + 8 * header.bytes as usize, machine)?;
        for field in &header.fields {
            self.extract_field(*field, start + field.bit_offset as usize)?;
        }
        self.set_expression(header.valid, None);
        Ok(())
    }

    /// Records the read of unparsed bits into a field.
    pub(super) fn look_ahead(&mut self, lookahead: &Lookahead, machine: &Machine<'_, '_>) -> Result<(), Obstacle> {
        let end = 8 * machine.packet.parsed + (lookahead.bit_offset + lookahead.width) as usize;
        self.read_up_to(end, machine)?;

        // A narrower field gets the last bits, and the rest of a wider one is 0.
        let width = lookahead.width.min(lookahead.dst.width);
        self.set_fixed(lookahead.dst);
        self.extract_field(Field { width, ..lookahead.dst }, end - width as usize)
    }

    /// Gives a field the bits of the frame from `start` on.
    fn extract_field(&mut self, field: Field, start: usize) -> Result<(), Obstacle> {
        for (slot, bits) in slots_of(field, start) {
            let bytes = bits.start / 8..bits.end.div_ceil(8);
            if !bytes.clone().any(byte_varies) {
                self.set_expression(slot, None);
                continue;
            }
            if field.signed || bytes.len() > 8 {
                return Err(Obstacle::UnsupportedField);
            }
            let value = self.graph.add(Node::Bits(bits));
            self.set_expression(slot, Some(value));
        }
        Ok(())
    }

    /// Extends the received headers up to a bit.
    pub(super) fn read_up_to(&mut self, bit: usize, machine: &Machine<'_, '_>) -> Result<(), Obstacle> {
        self.received_len = self.received_len.max(bit.div_ceil(8));
        if self.received_len > machine.packet.frame.len().min(MAX_HEADERS) {
            return Err(Obstacle::LongHeaders);
        }
        Ok(())
    }

    /// Requires that a packet's parser continues in the same state.
    pub(super) fn select(&mut self, select: &Select, op: &Op, machine: &Machine<'_, '_>) -> Result<(), Obstacle> {
        if let Some(narrow) = &select.narrow {
            self.narrow_select(narrow, machine);
            return Ok(());
        }

        // Any other key is pinned as a whole, and its lookaheads 32 bits at a time.
        for part in &select.parts {
            let SelectFrom::Lookahead { bit_offset, width } = part.from else { continue };
            let start = 8 * machine.packet.parsed + bit_offset as usize;
            let end = start + width as usize;
            self.read_up_to(end, machine)?;
            for at in (start..end).step_by(32) {
                let bits = at..end.min(at + 32);
                let value = bytes::read_bits(machine.packet.frame, at, bits.len() as u32);
                self.require(Node::Bits(bits), value as u64);
            }
        }
        self.pin_operands(op, machine);
        Ok(())
    }

    /// Requires that a packet matches the same case first, of a key of at most 64 bits.
    fn narrow_select(&mut self, select: &NarrowSelect, machine: &Machine<'_, '_>) {
        let mut key = 0;
        let mut varying_bits = 0;
        let mut varying_key = None;
        for &FieldInWord { slot, mask, shift } in &select.parts {
            key |= (machine.slots.get(slot) & mask) << shift;
            let Some(part) = self.expression(slot) else { continue };
            let part = self.graph.with_constant(BPF_AND, part, mask);
            let part = self.graph.with_constant(BPF_LSH, part, shift.into());
            varying_key = Some(varying_key.map_or(part, |others| self.graph.binary(BPF_OR, others, part)));
            varying_bits |= mask << shift;
        }
        let Some(varying_key) = varying_key else { return };

        // Each case before the matching one must fail again. One that differs in the fixed bits always does.
        for &SelectCase { value, mask, .. } in &select.cases {
            let differs_in_fixed_bits = ((key & mask) ^ value) & !varying_bits != 0;
            if differs_in_fixed_bits {
                continue;
            }

            let masked = self.graph.with_constant(BPF_AND, varying_key, mask);
            let guard = self.graph.guard(masked, Cc::Eq, Node::Constant(value & varying_bits));
            let is_match = key & mask == value;
            self.guards.push(Guard { holds: is_match, ..guard });
            if is_match {
                break;
            }
        }
    }
}
