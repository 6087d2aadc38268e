//! The way in which each slot differs between the segments of a train.
//!
//! Checksums differ, too, and programs update them. But the Internet checksum is linear (RFC 1624): if it is correct in
//! the first segment, and changes with the same terms as before, it is correct in all.

use std::ops::Range;

use dmux_wire::offload::{Train, TrainField};

use crate::calc::Input;
use crate::effects::Access;
use crate::exec::interpreter::Machine;
use crate::hashes::Algo;
use crate::layout::{Field, Header, Slot};
use crate::ops::{ChecksumOp, Op, SelectFrom};

/// Bits of a word of the Internet checksum.
const WORD: u32 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variation {
    Constant,
    /// A field as it was received.
    Field(TrainField),
    /// A word: a constant plus a term, in one's complement arithmetic.
    Plus(Term),
    /// The same, minus the term.
    Minus(Term),
    Unknown,
}
use Variation::{Constant, Minus, Plus, Unknown};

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
        let needed = match self {
            Constant => 0,
            Self::Field(TrainField::Sequence) => 2 * WORD,
            _ => WORD,
        };
        if width >= needed { self } else { Unknown }
    }

    /// Whether a field that varies in this way is right in all segments if it is in the first.
    fn satisfies(self, needed: Self) -> bool {
        match needed {
            Self::Field(TrainField::HeaderChecksum | TrainField::Checksum) => self.complement() == needed.complement(),
            Unknown => false,
            _ => self == needed,
        }
    }

    /// The variation of some bits of a train's frames.
    fn of_bits(train: &Train<'_>, start: usize, width: u32) -> Self {
        let bits = start..start + width as usize;
        if bits.end > 8 * train.header_len() {
            return Unknown;
        }
        for field in TrainField::ALL {
            let Some(bytes) = train.position(field) else { continue };
            let own = 8 * bytes.start..8 * bytes.end;
            if own.start < bits.end && bits.start < own.end {
                return if own == bits { Self::Field(field) } else { Unknown };
            }
        }
        Constant
    }
}

/// Whether the IPv4 checksum of a segment is 0, which a verification may tell from the equivalent 0xffff.
pub(super) fn has_zero_checksum(train: &Train<'_>) -> bool {
    let first = train.position(TrainField::HeaderChecksum).and_then(|bytes| train.first()[bytes].try_into().ok());
    // The checksum falls by one from segment to segment.
    first.is_some_and(|first| usize::from(u16::from_be_bytes(first)) < train.frames())
}

/// The variations of all slots, during the run of a train's first segment.
pub(super) struct Variations<'a> {
    train: &'a Train<'a>,
    slots: Vec<Variation>,
}

impl<'a> Variations<'a> {
    pub(super) fn new(train: &'a Train<'a>, slots: usize) -> Self {
        Self { train, slots: vec![Constant; slots] }
    }

    /// Follows the next instruction of a hot path. `None` if it may do something else for another segment.
    pub(super) fn follow(&mut self, op: &Op, m: &Machine<'_, '_>) -> Option<()> {
        let p = m.p;
        match *op {
            Op::Copy { d, a } => self.set(d, self.get(a)),
            Op::Mov { d, a, w } => self.set(d, self.get(a).truncated(w.into())),
            Op::Not { d, a, w } if u32::from(w) == WORD => self.set(d, self.get(a).complement()),
            Op::End => {}
            Op::Extract { h, .. } => self.extract(&p.headers[usize::from(h)], m.pkt.parsed)?,
            Op::Lookahead { ix, .. } => {
                let lookahead = &p.lookaheads[usize::from(ix)];
                self.look_ahead(m, lookahead.bit_offset, lookahead.width)?;
                self.store(lookahead.dst, Constant);
            }
            Op::Select { ix } => {
                for part in &p.selects[ix as usize].parts {
                    if let SelectFrom::Lookahead { bit_offset, width } = part.from {
                        self.look_ahead(m, bit_offset, width)?;
                    }
                }
                self.propagate(op, m).then_some(())?;
            }
            Op::VerifyChecksum { ix } => self.verify(p.checksums[usize::from(ix)], m).then_some(())?,
            Op::UpdateChecksum { ix } => {
                let ChecksumOp { calc, target } = p.checksums[usize::from(ix)];
                self.store(target, self.calculation(calc, m));
            }
            Op::Hash { ix } => {
                let hash = &p.hashes[usize::from(ix)];
                let is_constant = self.propagate(op, m) && !p.calcs[usize::from(hash.calc)].payload;
                self.store(hash.dst, if is_constant { Constant } else { Unknown });
            }
            _ => (self.propagate(op, m) || op.is_pure()).then_some(())?,
        }
        Some(())
    }

    /// Whether the deparsed segments differ as the frames of `sent` do.
    pub(super) fn are_those_of(&self, sent: &Train<'_>, m: &Machine<'_, '_>) -> bool {
        let mut emitted = 0;
        let headers = m.p.deparse.iter().map(|h| &m.p.headers[*h]);
        for header in headers.filter(|header| m.s.get(header.valid) != 0) {
            for field in &header.fields {
                let needed = Variation::of_bits(sent, 8 * emitted + field.bit_offset as usize, field.width);
                if !field.slots().all(|slot| self.get(slot).satisfies(needed)) {
                    return false;
                }
            }
            emitted += header.bytes as usize;
        }
        // The unparsed bytes follow the headers unchanged.
        let after = |end: usize, bytes: Option<Range<usize>>| bytes?.end.checked_sub(end + 1);
        let has_moved = |field| after(m.pkt.parsed, self.train.position(field)) != after(emitted, sent.position(field));
        !TrainField::ALL.into_iter().any(has_moved)
    }

    /// Makes the results of an instruction unknown, unless all its operands are constant. Returns whether they are.
    fn propagate(&mut self, op: &Op, m: &Machine<'_, '_>) -> bool {
        let mut is_constant = true;
        m.p.for_each_access(op, &mut |slot, access| {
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

    /// `None` if the header reaches into the payload.
    fn extract(&mut self, header: &Header, at: usize) -> Option<()> {
        for field in &header.fields {
            self.store(*field, Variation::of_bits(self.train, 8 * at + field.bit_offset as usize, field.width));
        }
        (at + header.bytes as usize <= self.train.header_len()).then_some(())
    }

    /// `None` unless these unparsed bits are constant.
    fn look_ahead(&self, m: &Machine<'_, '_>, offset: u32, width: u32) -> Option<()> {
        (Variation::of_bits(self.train, 8 * m.pkt.parsed + offset as usize, width) == Constant).then_some(())
    }

    /// Whether the verification of a checksum has the same result in all segments.
    fn verify(&self, ChecksumOp { calc, target }: ChecksumOp, m: &Machine<'_, '_>) -> bool {
        matches!(
            (self.calculation(calc, m), self.get(target.slot)),
            (Constant, Constant) | (Minus(Term::Identification), Variation::Field(TrainField::HeaderChecksum))
        )
    }

    /// The variation of a calculation's result.
    fn calculation(&self, calc: u16, m: &Machine<'_, '_>) -> Variation {
        let calc = &m.p.calcs[usize::from(calc)];
        let mut result = if calc.payload { Unknown } else { Constant };
        let mut end = 0;
        for input in &calc.inputs {
            match *input {
                Input::Const { width, .. } => end += width,
                Input::Varbit(..) => return Unknown,
                Input::Field(field) if field.valid.is_some_and(|valid| m.s.get(valid) == 0) => {}
                Input::Field(field) if field.slots().all(|slot| self.get(slot) == Constant) => end += field.width,
                Input::Field(field) => {
                    let is_word = field.width == WORD && end % WORD == 0;
                    result = if is_word && result == Constant { self.get(field.slot).complement() } else { Unknown };
                    end += field.width;
                }
            }
        }
        if calc.algo == Algo::Csum16 || result == Constant { result } else { Unknown }
    }

    fn store(&mut self, field: Field, variation: Variation) {
        let is_plain = !field.signed && !field.wide();
        let stored = variation.truncated(if is_plain { field.width } else { 0 });
        field.slots().for_each(|slot| self.set(slot, stored));
    }

    fn get(&self, slot: Slot) -> Variation {
        self.slots[usize::from(slot)]
    }

    fn set(&mut self, slot: Slot, variation: Variation) {
        self.slots[usize::from(slot)] = variation;
    }
}
