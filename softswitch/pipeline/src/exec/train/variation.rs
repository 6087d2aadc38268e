//! The analysis whether one way through the program treats all segments of a [*train*](super) alike. A train is
//! consecutive TCP segments of one flow and of one length. If the analysis succeeds, only the first segment has to run,
//! and the others get its headers.
//!
//! The analysis watches the interpreter run the first segment, and tracks the [`Variation`] of each slot (a 64-bit word
//! of the packet's fields and temporary values): how it would differ between the segments.
//!
//! Four fields differ ([`TrainField`]): the IPv4 identification and header checksum, and TCP's sequence number and
//! checksum. They may be copied, but nothing may be decided by them. At the end, the sent headers must differ in just
//! the way that those of a train do.
//!
//! Programs update the checksums. But the Internet checksum is linear (RFC 1624): if it is correct in the first
//! segment, and changes with the same terms as before, it is correct in all. In its arithmetic, the complement of a
//! word is its negative:
//!
//! ```text
//!   IPv4 checksum = constant − identification
//!   TCP checksum  = constant − content (the sequence number and the payload)
//! ```
//! In an instruction, `d` is the destination slot, `a` the operand's slot, and `w` the width of the result.

use std::ops::Range;

use dmux_wire::offload::{Train, TrainField};

use self::Variation::{Constant, Minus, Plus, Unknown};
use crate::calc::Input;
use crate::effects::Access;
use crate::exec::interpreter::Machine;
use crate::hashes::Algo;
use crate::layout::{Field, Header, Slot};
use crate::ops::{ChecksumOp, Lookahead, Op, Select, SelectFrom};

/// Bits of a word of the Internet checksum.
const WORD: u32 = 16;

/// The way in which a value differs between the segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variation {
    /// It is the same in all.
    Constant,
    /// It is a field as that was received.
    Field(TrainField),
    /// It is a word: a constant plus a term, in one's complement arithmetic.
    Plus(Term),
    /// The same, minus the term.
    Minus(Term),
    /// It may differ in any way.
    Unknown,
}

/// The part of a checksum's sum that differs between the segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Term {
    Identification,
    /// The sum over the sequence number and the payload.
    Content,
}

impl Variation {
    /// The variation of the complement of a word.
    fn complement(self) -> Self {
        match self {
            Constant => Constant,
            Self::Field(TrainField::Identification) => Minus(Term::Identification),
            Self::Field(TrainField::HeaderChecksum) => Plus(Term::Identification),
            Self::Field(TrainField::Checksum) => Plus(Term::Content),
            Plus(term) => Minus(term),
            Minus(term) => Plus(term),
            Self::Field(TrainField::Sequence) | Unknown => Unknown,
        }
    }

    /// The variation of the low `width` bits.
    fn truncated(self, width: u32) -> Self {
        let own_width = match self {
            Constant => 0,
            Self::Field(TrainField::Sequence) => 2 * WORD,
            _ => WORD,
        };
        if width >= own_width { self } else { Unknown }
    }

    /// Whether a field that varies in this way is right in all segments if it is in the first.
    fn satisfies(self, needed: Self) -> bool {
        match needed {
            // A received checksum and a computed one have the same complement if they vary alike.
            Self::Field(TrainField::HeaderChecksum | TrainField::Checksum) => self.complement() == needed.complement(),
            Unknown => false,
            _ => self == needed,
        }
    }

    /// The variation of `width` bits of a train's frames, from the bit `start` on.
    fn of_bits(train: &Train<'_>, start: usize, width: u32) -> Self {
        let bits = start..start + width as usize;
        let reaches_into_payload = bits.end > 8 * train.header_len();
        if reaches_into_payload {
            return Unknown;
        }

        for field in TrainField::ALL {
            let Some(bytes) = train.position(field) else { continue };
            let field_bits = 8 * bytes.start..8 * bytes.end;
            let overlaps = field_bits.start < bits.end && bits.start < field_bits.end;
            if overlaps {
                return if field_bits == bits { Self::Field(field) } else { Unknown };
            }
        }
        Constant
    }
}

/// Whether the IPv4 checksum of any segment is 0, which a verification may tell from the equivalent 0xffff. The
/// analysis treats the two as equal, so the segments of such a train must run one by one.
pub(super) fn has_zero_checksum(train: &Train<'_>) -> bool {
    let Some(position) = train.position(TrainField::HeaderChecksum) else { return false };
    let Ok(bytes) = train.first()[position].try_into() else { return false };
    // The checksum falls by one from segment to segment.
    usize::from(u16::from_be_bytes(bytes)) < train.frames()
}

/// The variations of all slots, during the run of a train's first segment.
pub(super) struct Variations<'a> {
    train: &'a Train<'a>,
    slots: Vec<Variation>,
}

/// Each method that follows an instruction returns whether it does the same for all segments.
impl<'a> Variations<'a> {
    /// The start of a run with this many slots.
    pub(super) fn new(train: &'a Train<'a>, slots: usize) -> Self {
        Self { train, slots: vec![Constant; slots] }
    }

    /// Follows the next instruction of a hot path (a frequent way through the program), before it runs. False if it may
    /// do something else for another segment.
    pub(super) fn follow(&mut self, op: &Op, machine: &Machine<'_, '_>) -> bool {
        let program = machine.program;
        match *op {
            // Instructions that may decide something.
            Op::Extract { h, .. } => return self.extract(&program.headers[usize::from(h)], machine.packet.parsed),
            Op::Lookahead { ix, .. } => return self.look_ahead(&program.lookaheads[usize::from(ix)], machine),
            Op::Select { ix } => return self.select(&program.selects[ix as usize], op, machine),
            Op::VerifyChecksum { ix } => return self.verify(program.checksums[usize::from(ix)], machine),

            // Instructions that only compute a value, whose variation is known.
            Op::Copy { d, a } => self.set(d, self.get(a)),
            Op::Mov { d, a, w } => self.set(d, self.get(a).truncated(w.into())),
            Op::Not { d, a, w } if u32::from(w) == WORD => self.set(d, self.get(a).complement()),
            Op::UpdateChecksum { ix } => {
                let ChecksumOp { calc, field } = program.checksums[usize::from(ix)];
                self.store(field, self.calculation(calc, machine));
            }
            Op::Hash { ix } => {
                let hash = &program.hashes[usize::from(ix)];
                let has_constant_operands = self.propagate(op, machine);
                // A hash may also cover the payload, which is in no slot and differs between the segments.
                let is_constant = has_constant_operands && !program.calcs[usize::from(hash.calc)].payload;
                self.store(hash.dst, if is_constant { Constant } else { Unknown });
            }
            // It reads the emitted headers, which may vary: `differ_like_frames_of` checks them.
            Op::End => {}

            // An unknown result does no harm until it is used. A branch or an effect needs constant operands.
            _ => {
                let has_constant_operands = self.propagate(op, machine);
                return has_constant_operands || op.is_pure();
            }
        }
        true
    }

    /// Whether the deparsed segments differ as the frames of `sent` do. The run has ended.
    pub(super) fn differ_like_frames_of(&self, sent: &Train<'_>, machine: &Machine<'_, '_>) -> bool {
        let mut emitted = 0;
        let headers = machine.program.emitted_headers.iter().map(|index| &machine.program.headers[*index]);
        for header in headers.filter(|header| machine.slots.get(header.valid) != 0) {
            for field in &header.fields {
                let needed = Variation::of_bits(sent, 8 * emitted + field.bit_offset as usize, field.width);
                if !field.slots().all(|slot| self.get(slot).satisfies(needed)) {
                    return false;
                }
            }
            emitted += header.bytes as usize;
        }

        // The unparsed bytes follow the headers unchanged, so a differing field among them must keep its place there.
        TrainField::ALL.into_iter().all(|field| {
            end_in_rest(self.train.position(field), machine.packet.parsed) == end_in_rest(sent.position(field), emitted)
        })
    }

    /// Makes the results of an instruction unknown, unless all its operands are constant. Returns whether they are.
    fn propagate(&mut self, op: &Op, machine: &Machine<'_, '_>) -> bool {
        // The reads come before the writes.
        let mut is_constant = true;
        machine.program.for_each_access(op, &mut |slot, access| {
            let variation = &mut self.slots[usize::from(slot)];
            match access {
                Access::Read => is_constant &= *variation == Constant,
                Access::Write if is_constant => *variation = Constant,
                Access::MayWrite if is_constant && *variation == Constant => {}
                Access::Write | Access::MayWrite => *variation = Unknown,
            }
        });
        is_constant
    }

    /// Follows the extraction of a header at a byte offset. It must not reach into the payload.
    fn extract(&mut self, header: &Header, at: usize) -> bool {
        for field in &header.fields {
            self.store(*field, Variation::of_bits(self.train, 8 * at + field.bit_offset as usize, field.width));
        }
        at + header.bytes as usize <= self.train.header_len()
    }

    fn look_ahead(&mut self, lookahead: &Lookahead, machine: &Machine<'_, '_>) -> bool {
        if !self.are_unparsed_bits_constant(lookahead.bit_offset, lookahead.width, machine) {
            return false;
        }
        self.store(lookahead.dst, Constant);
        true
    }

    fn select(&mut self, select: &Select, op: &Op, machine: &Machine<'_, '_>) -> bool {
        for part in &select.parts {
            if let SelectFrom::Lookahead { bit_offset, width } = part.from
                && !self.are_unparsed_bits_constant(bit_offset, width, machine)
            {
                return false;
            }
        }
        self.propagate(op, machine)
    }

    fn are_unparsed_bits_constant(&self, offset: u32, width: u32, machine: &Machine<'_, '_>) -> bool {
        Variation::of_bits(self.train, 8 * machine.packet.parsed + offset as usize, width) == Constant
    }

    /// Whether the verification of a checksum has the same result in all segments.
    fn verify(&self, checksum: ChecksumOp, machine: &Machine<'_, '_>) -> bool {
        let computed = self.calculation(checksum.calc, machine);
        let received = self.get(checksum.field.slot);
        matches!(
            (computed, received),
            (Constant, Constant) | (Minus(Term::Identification), Variation::Field(TrainField::HeaderChecksum))
        )
    }

    /// The variation of the result of a calculation (a hash or a checksum). It is known if all inputs are constant, or
    /// for an Internet checksum in which one whole word varies.
    fn calculation(&self, index: u16, machine: &Machine<'_, '_>) -> Variation {
        let calc = &machine.program.calcs[usize::from(index)];
        let mut result = if calc.payload { Unknown } else { Constant };

        // The bit position of the next input.
        let mut position = 0;
        for input in &calc.inputs {
            match *input {
                Input::Const { width, .. } => position += width,
                Input::Varbit(..) => return Unknown,
                // The fields of invalid headers are left out.
                Input::Field(field) if field.valid.is_some_and(|valid| machine.slots.get(valid) == 0) => {}
                Input::Field(field) => {
                    if !field.slots().all(|slot| self.get(slot) == Constant) {
                        // The checksum is the complement of the sum, so it varies as the complement of this word does.
                        let is_word = field.width == WORD && position % WORD == 0;
                        result =
                            if is_word && result == Constant { self.get(field.slot).complement() } else { Unknown };
                    }
                    position += field.width;
                }
            }
        }

        if calc.algo == Algo::Csum16 || result == Constant { result } else { Unknown }
    }

    /// Writes a field. Only an unsigned one of one slot keeps a variation other than `Constant`.
    fn store(&mut self, field: Field, variation: Variation) {
        let is_plain = !field.signed && !field.needs_two_slots();
        let stored = if is_plain || variation == Constant { variation.truncated(field.width) } else { Unknown };
        for slot in field.slots() {
            self.set(slot, stored);
        }
    }

    fn get(&self, slot: Slot) -> Variation {
        self.slots[usize::from(slot)]
    }

    fn set(&mut self, slot: Slot, variation: Variation) {
        self.slots[usize::from(slot)] = variation;
    }
}

/// The offset of a field's last byte among the bytes after `headers_len`; `None` if it is not there.
fn end_in_rest(field: Option<Range<usize>>, headers_len: usize) -> Option<usize> {
    field?.end.checked_sub(headers_len + 1)
}
