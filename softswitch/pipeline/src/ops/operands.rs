//! Operands that are too large for an [instruction](super::Op), which refers to them by an index into a list of the
//! `Program`: the parser's selects, hashes, checksums, and what a table lookup needs at run time. The compiler fills
//! them in, and the interpreter and the translation to machine code read them.
//!
//! A *slot* is one of the 64-bit words that hold a packet's fields. A *target* is the position of an instruction in the
//! code. BMv2 is P4's reference switch, whose behaviour this one follows.

use crate::layout::{Field, FieldInWord, Slot};
use crate::numbers::ones;

/// The transition at the end of a parser state, P4's `select`: a key, and the cases that it is compared with in order.
#[derive(Debug, Clone)]
pub(crate) struct Select {
    /// The parts of the key, the most significant first.
    pub parts: Vec<SelectPart>,
    /// The first case that matches wins.
    pub cases: Vec<SelectCase<u128>>,
    /// The target if no case matches.
    pub default: u32,
    /// A faster form for keys of at most 64 bits that consist of fields only.
    pub narrow: Option<NarrowSelect>,
}

/// A case of a select, which matches if `key & mask == value`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SelectCase<Key> {
    pub value: Key,
    pub mask: Key,
    /// The code of the next parser state.
    pub target: u32,
}

impl Select {
    /// The default, and the target of each case.
    pub(crate) fn targets(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.default).chain(self.cases.iter().map(|case| case.target))
    }

    /// As [`targets`](Self::targets), for changing them. The narrow form is then out of date, until
    /// [`derive_narrow`](Self::derive_narrow).
    pub(crate) fn targets_mut(&mut self) -> impl Iterator<Item = &mut u32> {
        std::iter::once(&mut self.default).chain(self.cases.iter_mut().map(|case| &mut case.target))
    }

    /// Makes `narrow` agree with the other fields.
    pub(crate) fn derive_narrow(&mut self) {
        self.narrow = NarrowSelect::of(self);
    }
}

/// A select whose key fits one word, prepared so that building the key takes a mask and a shift for each field.
#[derive(Debug, Clone)]
pub(crate) struct NarrowSelect {
    /// The key is the bitwise or of these fields.
    pub parts: Box<[FieldInWord]>,
    pub cases: Box<[SelectCase<u64>]>,
}

impl NarrowSelect {
    /// `None` if the key has more than 64 bits, or a lookahead.
    fn of(select: &Select) -> Option<Self> {
        let mut bits_below: u32 = select.parts.iter().map(|part| part.bits).sum();
        if bits_below > 64 {
            return None;
        }

        let mut parts = Vec::new();
        for part in &select.parts {
            bits_below -= part.bits;
            let SelectFrom::Slot { slot, width } = part.from else { return None };
            parts.push(FieldInWord { slot, mask: ones(width) as u64, shift: bits_below as u8 });
        }

        let mut cases = Vec::new();
        for &SelectCase { value, mask, target } in &select.cases {
            // A case with a 1 beyond the key's width never matches.
            if let Ok(value) = u64::try_from(value) {
                cases.push(SelectCase { value, mask: mask as u64, target });
            }
        }
        Some(Self { parts: parts.into(), cases: cases.into() })
    }
}

/// A part of a select's key, padded to whole bytes as in BMv2.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SelectPart {
    pub from: SelectFrom,
    /// Width in the key, padding included.
    pub bits: u32,
}

/// The source of a part of a select's key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SelectFrom {
    /// A field, or a temporary.
    Slot { slot: Slot, width: u32 },
    /// Bits of the frame, counted from the end of the parsed ones.
    Lookahead { bit_offset: u32, width: u32 },
}

/// `dst = packet.lookahead()`, with an offset from the end of the parsed bits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lookahead {
    pub bit_offset: u32,
    pub width: u32,
    pub dst: Field,
}

/// `dst = base + hash(calc) % size`
#[derive(Debug, Clone, Copy)]
pub(crate) struct HashOp {
    /// Index into `Program::calcs`, which has the algorithm and the inputs.
    pub calc: u16,
    pub base: Slot,
    pub size: Slot,
    pub dst: Field,
}

/// A checksum: its field and its calculation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChecksumOp {
    /// Index into `Program::calcs`, which has the algorithm and the inputs.
    pub calc: u16,
    /// The field that holds the checksum.
    pub field: Field,
}

/// One field of a table's key, or at most 128 bits of a wider one (see [`pieces`](crate::pieces)).
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyPart {
    pub slot: Slot,
    pub width: u32,
    /// Validity slot of the header. While it is 0, the key field reads 0, as in BMv2.
    pub valid: Option<Slot>,
    /// The position of its lowest bit in the packed key, which is all parts joined into one number.
    pub pos: u32,
    /// The bits of the field that take part in the match: all, unless the program's key is `field & constant`.
    pub mask: u128,
    /// Index of the key field.
    pub field: u16,
}

/// The slots of an action's parameters, into which a lookup copies the arguments of the entry that it has found.
#[derive(Debug, Clone)]
pub(crate) struct TableAction {
    /// The first slot of the parameters.
    pub param_base: Slot,
    /// The number of their slots.
    pub param_words: u16,
}

/// The code positions after a lookup.
#[derive(Debug, Clone)]
pub(crate) struct ActionTargets {
    /// For each of the table's actions.
    pub actions: Box<[ActionCode]>,
    /// The position after a miss without an action.
    pub no_action: u32,
}

/// The positions of an action's code. They differ if the program continues differently after a hit and after a miss, or
/// counts these.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ActionCode {
    pub on_hit: u32,
    pub on_miss: u32,
}

impl ActionTargets {
    /// All positions, that without an action first.
    pub(crate) fn targets(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.no_action).chain(self.actions.iter().flat_map(|code| [code.on_hit, code.on_miss]))
    }

    /// All positions, that without an action last, for changing them.
    pub(crate) fn targets_mut(&mut self) -> impl Iterator<Item = &mut u32> {
        self.actions.iter_mut().flat_map(|code| [&mut code.on_hit, &mut code.on_miss]).chain([&mut self.no_action])
    }
}

/// The run-time data of a table.
#[derive(Debug, Clone)]
pub(crate) struct TableRuntime {
    pub key: Vec<KeyPart>,
    pub actions: Vec<TableAction>,
    /// Slot and width of the field for the direct meter's colour.
    pub meter: Option<(Slot, u8)>,
    /// `None` if the entries have their actions themselves.
    pub indirect: Option<IndirectRuntime>,
}

/// The run-time data of an indirect table, whose entries refer to members or groups of an action profile.
#[derive(Debug, Clone)]
pub(crate) struct IndirectRuntime {
    /// Index into `Program::profiles`.
    pub profile: usize,
    /// The hash that selects a group's member, as an index into `Program::calcs`; `None` in a profile without groups.
    pub hash: Option<u16>,
    /// For each action of the profile, its index among the table's actions, or `no_op` if the table does not have it.
    pub index_in_table: Box<[u16]>,
    /// The index of the action that does nothing, which is appended to the table's own. It runs for an empty group.
    pub no_op: u16,
}
