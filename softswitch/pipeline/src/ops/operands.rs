//! Operands that instructions refer to by index: selects, hashes, checksums, and the run-time data of tables.

use super::super::layout::{Field, Slot};

/// The key of a `select`, and its cases in order.
#[derive(Debug, Clone)]
pub(crate) struct Select {
    pub parts: Vec<SelectPart>,
    /// (value, mask, target); the first match wins.
    pub cases: Vec<(u128, u128, u32)>,
    pub default: u32,
    /// A faster form for keys of at most 64 bits that consist of fields only.
    pub narrow: Option<NarrowSelect>,
}

impl Select {
    /// Calls `f` with every target of the wide form, from which the narrow one is derived.
    pub(crate) fn targets(&mut self, f: &mut dyn FnMut(&mut u32)) {
        f(&mut self.default);
        self.cases.iter_mut().for_each(|(_, _, t)| f(t));
    }
}

/// A select with a key of at most 64 bits.
#[derive(Debug, Clone)]
pub(crate) struct NarrowSelect {
    /// (slot, mask of the field, shift)
    pub parts: Box<[(Slot, u64, u8)]>,
    pub cases: Box<[(u64, u64, u32)]>,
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
    Slot { slot: Slot, width: u32 },
    Lookahead { bit_offset: u32, width: u32 },
}

/// `field = packet.lookahead`
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lookahead {
    pub bit_offset: u32,
    pub width: u32,
    pub dst: Field,
}

/// `dst = base + hash(calc) % size`
#[derive(Debug, Clone, Copy)]
pub(crate) struct HashOp {
    pub calc: u16,
    pub base: Slot,
    pub size: Slot,
    pub dst: Field,
}

/// A checksum: its field and its calculation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChecksumOp {
    pub calc: u16,
    pub target: Field,
}

/// One field of a table's key, or one of its [`pieces`](super::super::pieces).
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyPart {
    pub slot: Slot,
    pub width: u32,
    /// Validity slot of the header. While it is 0, the key field reads 0, as in BMv2.
    pub valid: Option<Slot>,
    /// Bit position in the packed key.
    pub pos: u32,
    /// The program's constant mask over the field.
    pub mask: u128,
    /// Index of the key field.
    pub field: u16,
}

/// An action that a table may run.
#[derive(Debug, Clone)]
pub(crate) struct TableAction {
    /// First slot of the parameters; the next field has their length in words.
    pub param_base: Slot,
    pub param_words: u16,
}

/// The code positions after a lookup.
#[derive(Debug, Clone)]
pub(crate) struct ActionTargets {
    /// For each of the table's actions, the position of its code after a hit, and after a miss.
    pub actions: Box<[(u32, u32)]>,
    /// The position after a miss without an action.
    pub none: u32,
}

impl ActionTargets {
    pub(crate) fn targets(&mut self) -> impl Iterator<Item = &mut u32> {
        self.actions.iter_mut().flat_map(|(hit, miss)| [hit, miss]).chain([&mut self.none])
    }
}

/// The run-time data of a table.
#[derive(Debug, Clone)]
pub(crate) struct TableRuntime {
    pub key: Vec<KeyPart>,
    pub actions: Vec<TableAction>,
    /// Slot and width of the field for the direct meter's colour.
    pub meter: Option<(Slot, u8)>,
    /// The run-time data of an indirect table.
    pub via: Option<IndirectRuntime>,
}

/// The run-time data of an indirect table.
#[derive(Debug, Clone)]
pub(crate) struct IndirectRuntime {
    pub profile: usize,
    /// The hash that selects a group's member; `None` in a profile without a selector.
    pub hash: Option<u16>,
    /// Index among the table's actions, by index among the profile's; `empty` for actions that the table does not have.
    pub local: Box<[u16]>,
    /// Index of the no-op action for empty groups.
    pub empty: u16,
}
