//! The storage of headers and fields. The compiler lays them out, and the interpreter and machine code follow it.
//!
//! All data of a packet is in one flat array of `u64`, whose elements are called *slots*:
//!
//! ```text
//!   │ valid │ origin │ field │ field … │ valid │ origin │ field … │ … │ parameters, constants, temporaries │
//!   └─────────── one header ───────────┴───── the next header ────┘
//! ```
//!
//! A field has a slot for each 64 bits, low word first. Signed fields are kept sign-extended. A varbit is stored as the
//! position of its contents in the frame and their length, because a program can move and compare varbits but not
//! compute them. The slots of all fields and validity bits come first. They are 0 when a packet starts.
//!
//! | term | meaning |
//! | --- | --- |
//! | `valid` | the slot that is 1 while a header is part of the packet |
//! | `origin` | the slot with a header's position in the received frame, where the deparser finds unchanged bytes |
//! | varbit | P4's field of variable length; a header has at most one |
//! | part | a header's varbit, or one of its fields of at least one bit |
//! | union, stack | headers of which at most one is valid; an array of headers or unions |
//! | saturating | a field that clamps a value which is too large, instead of wrapping it |

mod headers;
mod stacks;

use std::collections::{HashMap, HashSet};

pub(crate) use self::stacks::Stack;
use self::stacks::StackNames;
use crate::error::LoadError;

/// Index of a slot.
pub(crate) type Slot = u16;

/// The name under which the JSON refers to a header's validity as a field.
pub(crate) const VALIDITY_FIELD: &str = "$valid$";
/// Maximum slots of a program, because slots are numbered in 16 bits.
pub(crate) const MAX_SLOTS: usize = u16::MAX as usize;

/// Number of slots for a value of `width` bits.
pub(crate) fn words(width: u32) -> u16 {
    width.div_ceil(64) as u16
}

/// The storage of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Field {
    pub slot: Slot,
    /// In bits. A `bit<0>` has a slot, too. Nothing writes it, so it is always 0.
    pub width: u32,
    pub signed: bool,
    /// Validity slot of its header; `None` for metadata, which is always valid.
    pub valid: Option<Slot>,
    /// Offset in bits from the start of the header.
    pub bit_offset: u32,
}

impl Field {
    /// An unsigned value that is in no header, such as a temporary.
    pub(crate) fn standalone(slot: Slot, width: u32) -> Self {
        Self { slot, width, signed: false, valid: None, bit_offset: 0 }
    }

    /// Whether the field has more than 64 bits, and so two slots or more.
    pub(crate) fn needs_two_slots(&self) -> bool {
        self.width > 64
    }

    /// Whether the field is unsigned and has 1 to 64 bits, so that a write is a mask and a store.
    pub(crate) fn is_unsigned_word(&self) -> bool {
        !self.signed && (1..=64).contains(&self.width)
    }

    /// The slots, low word first.
    pub(crate) fn slots(&self) -> std::ops::Range<Slot> {
        self.slot..self.slot + words(self.width)
    }
}

/// A value of the packet with its name, for traces.
#[derive(Debug, Clone)]
pub(crate) struct Named {
    pub name: String,
    pub slot: Slot,
    pub width: u32,
}

/// A header or metadata structure.
#[derive(Debug, Clone, Default)]
pub(crate) struct Header {
    /// Index among the JSON's header types.
    pub type_id: usize,
    /// Whether this is metadata, which is never parsed or emitted.
    pub metadata: bool,
    /// Holds 1 while the header is valid.
    pub valid: Slot,
    /// Bytes of all fields except the varbit.
    pub bytes: u32,
    /// Fields of at least one bit, without the varbit.
    pub fields: Vec<Field>,
    /// Holds the header's position in the frame, plus 1; 0 if the program created the header.
    pub origin: Slot,
    /// The reduced set of fields to extract and emit, if not all are needed.
    pub partial: Option<PartialHeader>,
    pub varbit: Option<Varbit>,
    /// The validity slots of the other members of its union, which are cleared when this header becomes valid.
    pub sibling_validities: Box<[Slot]>,
}

/// A header's field of variable length.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Varbit {
    /// Holds the position of the contents in the frame in bits, plus 1; 0 if they are all zeros.
    pub position_slot: Slot,
    /// Holds the length in bits, a multiple of 8.
    pub length_slot: Slot,
    /// Number of the header's fields before the varbit.
    pub fields_before: usize,
    /// Maximum length in bits.
    pub max_bits: u32,
    /// Maximum length of the whole header in bytes; 0 for no limit.
    pub max_bytes: u32,
}

impl Header {
    /// Maximum length of the header in bytes.
    pub(crate) fn longest_bytes(&self) -> usize {
        (self.bytes + self.varbit.map_or(0, |varbit| varbit.max_bits / 8)) as usize
    }

    /// All slots except the validity: those of the fields, of the varbit, and the origin.
    pub(crate) fn content_slots(&self) -> impl Iterator<Item = Slot> {
        self.fields.iter().flat_map(Field::slots).chain(self.varbit_slots()).chain([self.origin])
    }

    /// The two slots of the varbit, if the header has one.
    pub(crate) fn varbit_slots(&self) -> impl Iterator<Item = Slot> {
        self.varbit.into_iter().flat_map(|varbit| [varbit.position_slot, varbit.length_slot])
    }

    /// The part with this number. Fields of 0 bits are not counted; the varbit is.
    pub(crate) fn part_by_number(&self, number: usize) -> Option<Part> {
        match self.varbit {
            Some(varbit) if number == varbit.fields_before => Some(Part::Varbit(varbit)),
            Some(varbit) if number > varbit.fields_before => self.fields.get(number - 1).copied().map(Part::Field),
            _ => self.fields.get(number).copied().map(Part::Field),
        }
    }
}

/// A part of a header.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Part {
    Field(Field),
    Varbit(Varbit),
}

/// A header of which not all fields are needed: it is emitted as received, with the fields that the program may have
/// written patched in.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartialHeader {
    /// The fields that the program reads or writes. Only these are extracted.
    pub read: Box<[Window]>,
    /// Words with fields that the program writes.
    pub patches: Box<[Patch]>,
}

/// A field inside eight bytes of a header: big-endian, shifted by `shift` from the bottom.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    pub slot: Slot,
    /// Position of the first of the eight bytes. All eight lie within the header.
    pub at: u16,
    pub shift: u8,
    pub width: u8,
}

/// Eight bytes of a header of which some bits come from fields.
#[derive(Debug, Clone)]
pub(crate) struct Patch {
    /// Position of the first of the eight bytes in the header.
    pub at: u16,
    /// Mask of the bits that stay as received.
    pub keep: u64,
    /// The fields that replace the other bits.
    pub fields: Box<[FieldInWord]>,
}

/// A field as a part of a 64-bit word, to which it contributes `(the slot's value & mask) << shift`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FieldInWord {
    pub slot: Slot,
    pub mask: u64,
    pub shift: u8,
}

/// All headers of a program, and the slots that are allocated so far. Only the compiler uses it.
///
/// The methods that can fail take `context`, the name of the JSON's object that an error is reported for.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    pub headers: Vec<Header>,
    pub stacks: Vec<Stack>,
    /// First slots of saturating fields.
    pub saturating: HashSet<Slot>,
    /// Number of slots used so far.
    pub slot_count: usize,
    stack_names: StackNames,
    headers_by_name: HashMap<String, usize>,
    /// The index of each header, by its `id` in the JSON.
    headers_by_id: HashMap<u64, usize>,
    /// The header of each varbit, by header and field name.
    varbits: HashMap<(String, String), usize>,
    /// Each field, by header and field name.
    fields: HashMap<(String, String), Field>,
    /// Number of a field in its header type, by type id and name.
    field_numbers: HashMap<(usize, String), usize>,
    /// Numbers of the fields of 0 bits, by type id.
    zero_width_fields: HashMap<usize, Vec<usize>>,
}

impl Layout {
    /// Allocates `count` consecutive slots, and returns the first.
    pub(crate) fn alloc(&mut self, count: usize, context: &str) -> Result<Slot, LoadError> {
        let first = self.slot_count;
        if first + count > MAX_SLOTS {
            return Err(LoadError::unsupported(format!("a program that needs more than {MAX_SLOTS} slots"), context));
        }
        self.slot_count += count;
        Ok(first as Slot)
    }

    /// Allocates the slots of a field or parameter. One of 0 bits gets a slot, too.
    pub(crate) fn alloc_bits(&mut self, width: u32, context: &str) -> Result<Slot, LoadError> {
        self.alloc(usize::from(words(width).max(1)), context)
    }

    /// The field `header.field` (or an alias).
    pub(crate) fn field(&self, header: &str, field: &str, context: &str) -> Result<Field, LoadError> {
        self.find_field(header, field).ok_or_else(|| LoadError::unknown("field", format!("{header}.{field}"), context))
    }

    /// As [`field`](Self::field), for optional fields.
    pub(crate) fn find_field(&self, header: &str, field: &str) -> Option<Field> {
        self.fields.get(&(header.to_owned(), field.to_owned())).copied()
    }

    /// The number of a field in its header's type, as the JSON counts: with the varbit and the fields of 0 bits.
    pub(crate) fn field_number(&self, header: usize, field: &str, context: &str) -> Result<usize, LoadError> {
        let number = self.field_numbers.get(&(self.headers[header].type_id, field.to_owned()));
        number.copied().ok_or_else(|| LoadError::unknown("field", field, context))
    }

    /// Converts a [`field_number`](Self::field_number) to the number for [`Header::part_by_number`]. `None` for a field
    /// of 0 bits, which is no part.
    pub(crate) fn part_number(&self, type_id: usize, field_number: usize) -> Option<usize> {
        let zero_width = self.zero_width_fields.get(&type_id).map_or(&[][..], Vec::as_slice);
        if zero_width.contains(&field_number) {
            return None;
        }
        let skipped = zero_width.iter().filter(|number| **number < field_number).count();
        Some(field_number - skipped)
    }

    /// Every field and validity bit with its name, in no particular order.
    pub(crate) fn names(&self) -> Vec<Named> {
        let mut names = Vec::new();
        for ((header_name, field_name), field) in &self.fields {
            names.push(Named { name: format!("{header_name}.{field_name}"), slot: field.slot, width: field.width });
        }
        names
    }

    /// The index of the header with the varbit `header.field`, if that is a varbit.
    pub(crate) fn varbit(&self, header: &str, field: &str) -> Option<usize> {
        self.varbits.get(&(header.to_owned(), field.to_owned())).copied()
    }

    /// The index of the header `name`.
    pub(crate) fn header(&self, name: &str, context: &str) -> Result<usize, LoadError> {
        self.headers_by_name.get(name).copied().ok_or_else(|| LoadError::unknown("header", name, context))
    }
}
