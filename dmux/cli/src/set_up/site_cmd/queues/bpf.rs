//! Programs of classic BPF that choose the class of a metalink's frame by its MLI.
//!
//! `u32` cannot read a VLAN tag in the kernel's metadata, and would need a filter for each class. The constants are those
//! of linux/filter.h, and offsets count from the start of the frame.

use dmux_controller::internal::switch_input::FIRST_METALINK_CLASS;

use super::classes::METALINK_CLASSES;

const LOAD_WORD: u8 = 0x20;
const LOAD_HALF_WORD: u8 = 0x28;
const LOAD_BYTE: u8 = 0x30;
const OR: u8 = 0x44;
const AND: u8 = 0x54;
const JUMP_IF_EQUAL: u8 = 0x15;
const RETURN_CONSTANT: u8 = 0x06;
const RETURN_ACCUMULATOR: u8 = 0x16;
/// `SKF_AD_OFF + SKF_AD_VLAN_TAG`.
const VLAN_TAG: u32 = 0xffff_f02c;
/// The result with which the next filter is tried.
const NO_MATCH: u32 = 0;
/// The instructions of a condition, and those that compute and return the class.
const CONDITION_LEN: usize = 3;
const CLASS_LEN: usize = 4;

/// A field of a frame, with its offset.
#[derive(Debug, Clone, Copy)]
pub(super) enum Field {
    U8(u32),
    U16(u32),
    U32(u32),
    /// The tag that the kernel has stripped from the frame.
    VlanTag,
}

/// A condition: the bits of a field that are in `mask` equal `value`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Condition {
    pub field: Field,
    pub mask: u32,
    pub value: u32,
}

impl Condition {
    pub fn equal(field: Field, value: impl Into<u32>) -> Self {
        Self { field, mask: u32::MAX, value: value.into() }
    }
}

/// The bytecode for `tc`. If all conditions hold, the program returns the class of the queue with this handle that
/// belongs to the MLI, which is the low bits of the field `mli`.
pub(super) fn class_by_mli(conditions: &[Condition], mli: Field, handle: u16) -> String {
    let mut instructions = Vec::new();
    for (index, condition) in conditions.iter().enumerate() {
        let later_conditions = conditions.len() - index - 1;
        let to_the_end = later_conditions * CONDITION_LEN + CLASS_LEN;
        instructions.extend([
            load(condition.field),
            statement(AND, condition.mask),
            format!("{JUMP_IF_EQUAL} 0 {to_the_end} {}", condition.value),
        ]);
    }

    let first_class = u32::from(handle) << 16 | u32::from(FIRST_METALINK_CLASS);
    instructions.extend([
        load(mli),
        statement(AND, (METALINK_CLASSES - 1).into()),
        statement(OR, first_class),
        statement(RETURN_ACCUMULATOR, 0),
        statement(RETURN_CONSTANT, NO_MATCH),
    ]);
    format!("{},{}", instructions.len(), instructions.join(","))
}

fn load(field: Field) -> String {
    match field {
        Field::U8(offset) => statement(LOAD_BYTE, offset),
        Field::U16(offset) => statement(LOAD_HALF_WORD, offset),
        Field::U32(offset) => statement(LOAD_WORD, offset),
        Field::VlanTag => statement(LOAD_WORD, VLAN_TAG),
    }
}

/// An instruction that does not jump. The form is "code, jump if true, jump if false, operand".
fn statement(code: u8, operand: u32) -> String {
    format!("{code} 0 0 {operand}")
}
