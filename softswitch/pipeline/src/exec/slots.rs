//! The slots of one packet, without bounds checks. A slot is a 64-bit word that holds a field, a header's validity, a
//! constant or a temporary value. A wider field has consecutive slots, low word first. Signed fields are kept
//! sign-extended.
//!
//! The interpreter mostly accesses slots. A bounds check for each access, and reloading the slice's address after each
//! store, would cost more than the instructions themselves. `compile::check` verifies all slot numbers once, when a
//! program is loaded.

use std::marker::PhantomData;

use super::bytes::{sign_extend_64, sign_extend_128};
use super::{mask, wide_mask};
use crate::layout::{Field, Slot};

/// The slots of a packet. It is a pointer, so all copies read and write the same slots.
#[derive(Clone, Copy)]
pub(crate) struct Slots<'a> {
    at: *mut u64,
    len: usize,
    owner: PhantomData<&'a mut [u64]>,
}

impl<'a> Slots<'a> {
    /// # Safety
    /// Every slot that is read or written through the result must be less than the length of `words`, and so must the
    /// next one for wide values. `compile::check` verifies this for the slots of a program. No slot may be written
    /// while the result of [`all`](Self::all) is in use.
    pub(super) unsafe fn new(words: &'a mut [u64]) -> Self {
        Self { at: words.as_mut_ptr(), len: words.len(), owner: PhantomData }
    }

    /// The address of the first slot, for machine code.
    pub(crate) fn address(self) -> *mut u64 {
        self.at
    }

    /// Reads a slot.
    #[inline(always)]
    pub(super) fn get(self, slot: Slot) -> u64 {
        debug_assert!(usize::from(slot) < self.len, "slot {slot} of {}", self.len);
        // SAFETY: the caller of `new` guarantees that the slot exists.
        unsafe { *self.at.add(usize::from(slot)) }
    }

    /// Writes a slot.
    #[inline(always)]
    pub(super) fn set(self, slot: Slot, value: u64) {
        debug_assert!(usize::from(slot) < self.len, "slot {slot} of {}", self.len);
        // SAFETY: the caller of `new` guarantees that the slot exists.
        unsafe { *self.at.add(usize::from(slot)) = value }
    }

    /// All slots, for code that indexes them itself. The result must not outlive the next write.
    #[inline(always)]
    pub(super) fn all(&self) -> &[u64] {
        // SAFETY: pointer and length are those of the slice passed to `new`. Its caller guarantees that nothing is
        // written while the result is borrowed.
        unsafe { std::slice::from_raw_parts(self.at, self.len) }
    }

    /// The value of two slots.
    #[inline]
    pub(super) fn wide(self, first: Slot) -> u128 {
        u128::from(self.get(first)) | u128::from(self.get(first + 1)) << 64
    }

    /// Writes a value to two slots.
    #[inline]
    pub(super) fn set_wide(self, first: Slot, value: u128) {
        self.set(first, value as u64);
        self.set(first + 1, (value >> 64) as u64);
    }

    /// Writes a field of any kind, truncated to its width.
    pub(super) fn set_field(self, field: Field, value: u128) {
        if field.width > 128 {
            self.set_wide(field.slot, value);
            field.slots().skip(2).for_each(|slot| self.set(slot, 0));
            return;
        }

        match (field.needs_two_slots(), field.signed) {
            (false, false) => self.set(field.slot, value as u64 & mask(field.width as u8)),
            (false, true) => self.set(field.slot, sign_extend_64(value as u64, field.width)),
            (true, false) => self.set_wide(field.slot, value & wide_mask(field.width as u8)),
            (true, true) => self.set_wide(field.slot, sign_extend_128(value, field.width)),
        }
    }

    /// Writes a standard metadata field, truncated to its width, if the program has it.
    #[inline]
    pub(super) fn set_metadata(self, field: Option<Field>, value: u64) {
        if let Some(field) = field {
            self.set(field.slot, value & mask(field.width as u8));
        }
    }

    /// Reads a standard metadata field; 0 if the program does not have it.
    #[inline]
    pub(super) fn metadata(self, field: Option<Field>) -> u64 {
        field.map_or(0, |field| self.get(field.slot))
    }
}
