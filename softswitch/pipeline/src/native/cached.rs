//! Machine code that reuses the result of a table lookup or a hash from the flow's previous packet. `table` and
//! `externs` generate it in place of the lookup or the hash itself.
//!
//! The worker's flow cache has a *record* for each flow. That is a sequence of [*steps*](crate::steps), one for each
//! lookup and hash of the flow's last packet. The generated code moves a *cursor* from step to step.
//!
//! ```text
//!   cursor ─▶ │ head: stamp + outcome │ key words │ entry's state │ result │ next step …
//! ```
//!
//! The *stamp* is a number that identifies the hash, or the table in its current version. The *outcome* is the action
//! and whether the lookup was a hit. If the step has the expected stamp and the packet's key, its result is still
//! right. Otherwise Rust code does the work and records a new step. The key is packed from the packet's *slots*, the
//! 64-bit words that hold its fields.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. A *block* is a jump target with the straight code
//! after it. Where two ways join, each passes its values as parameters of the common block.

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

use super::calls::Call;
use super::fields;
use super::generator::Generator;
use super::module::aligned_access;
use crate::layout::Slot;
use crate::ops::KeyPart;
use crate::steps::{STAMP_UNIT, Step};

/// A step that is up to date for the packet.
pub(super) struct CurrentStep {
    pub address: Value,
    /// The head without the stamp: twice the index of the table's action, plus 1 for a hit.
    pub outcome: Value,
}

/// At most 64 bits of a key, which come from one slot.
struct KeyPiece {
    slot: Slot,
    mask: u64,
    /// The position of the lowest bit in the key.
    position: u32,
}

impl Generator<'_, '_> {
    /// Generates the check of the step at the cursor, and advances the cursor. If the step is out of date, the code
    /// calls `record` with `index`, which is that of the table or of the hash's calculation.
    pub(super) fn cached_step(&mut self, step: &Step, stamp: Value, record: Call<u64>, index: u16) -> CurrentStep {
        let key = self.pack_key(&step.key, step.key_words);
        let cache_miss = self.cold_block();
        let done = self.builder.create_block();
        let address = self.builder.append_block_param(done, types::I64);
        let outcome = self.builder.append_block_param(done, types::I64);

        // Stamps are multiples of `STAMP_UNIT`, and outcomes are below it. So one subtraction both checks the stamp
        // and leaves the outcome.
        let cursor = self.builder.use_var(self.cursor);
        let head = self.load_word(cursor, 0);
        let cached_outcome = self.builder.ins().isub(head, stamp);
        let is_stale =
            self.builder.ins().icmp_imm_u(IntCC::UnsignedGreaterThanOrEqual, cached_outcome, STAMP_UNIT as i64);
        self.branch_to_block(is_stale, cache_miss);

        for (word_index, packet_word) in key.iter().enumerate() {
            let cached_word = self.load_word(cursor, 1 + word_index);
            let differs = self.builder.ins().icmp(IntCC::NotEqual, *packet_word, cached_word);
            self.branch_to_block(differs, cache_miss);
        }
        self.builder.ins().jump(done, &[cursor.into(), cached_outcome.into()]);

        self.builder.switch_to_block(cache_miss);
        self.hand_over_key(step, &key);
        let new_step = self.call(record, index.into(), cursor);
        let new_head = self.load_word(new_step, 0);
        let new_outcome = self.builder.ins().band_imm_u(new_head, STAMP_UNIT as i64 - 1);
        self.builder.ins().jump(done, &[new_step.into(), new_outcome.into()]);

        self.builder.switch_to_block(done);
        self.forget_values_after_call();
        let next_step = self.builder.ins().iadd_imm_u(address, 8 * step.words() as i64);
        self.builder.def_var(self.cursor, next_step);
        CurrentStep { address, outcome }
    }

    /// Stores the packet's key where the Rust code that records a step reads it.
    fn hand_over_key(&mut self, step: &Step, key: &[Value]) {
        // If the step's key has the format in which the table is searched, the Rust code needs nothing else. Otherwise
        // it reads the key's fields from the slots, so these must be in memory.
        if !step.is_packed {
            self.store_operands();
        }
        let cache = self.load_machine(types::I64, fields::CACHE);
        for (word, offset) in key.iter().zip((fields::CACHE_KEY..).step_by(8)) {
            self.builder.ins().store(aligned_access(), *word, cache, offset);
        }
    }

    /// Generates the words of the packet's key, the low one first.
    fn pack_key(&mut self, parts: &[KeyPart], word_count: usize) -> Vec<Value> {
        let mut words = vec![self.constant(0); word_count];
        for part in parts {
            // A field of an invalid header reads 0. That needs no code if the header is known to be valid.
            let validity = match part.valid {
                Some(slot) if self.constant_in(slot) != Some(1) => Some(self.read_slot(slot)),
                _ => None,
            };

            let low = KeyPiece { slot: part.slot, mask: part.mask as u64, position: part.pos };
            self.pack_piece(&mut words, &low, validity);
            if part.width > 64 {
                let high = KeyPiece { slot: part.slot + 1, mask: (part.mask >> 64) as u64, position: part.pos + 64 };
                self.pack_piece(&mut words, &high, validity);
            }
        }
        words
    }

    /// Adds a piece to the words of the key. It counts as 0 while `validity`, that of its header, is 0.
    fn pack_piece(&mut self, words: &mut [Value], piece: &KeyPiece, validity: Option<Value>) {
        let value = self.read_slot(piece.slot);
        let mut value = self.mask(value, piece.mask);
        if let Some(is_valid) = validity {
            let zero = self.constant(0);
            value = self.builder.ins().select(is_valid, value, zero);
        }

        let index = (piece.position / 64) as usize;
        let shift = (piece.position % 64) as u8;
        let low_bits = self.shift_left(value, shift);
        self.or_into(words, index, low_bits);

        // Bits that are shifted out at the top belong to the next word.
        if piece.mask.leading_zeros() < u32::from(shift) {
            let high_bits = self.shift_right(value, 64 - shift);
            self.or_into(words, index + 1, high_bits);
        }
    }

    fn or_into(&mut self, words: &mut [Value], index: usize, bits: Value) {
        if let Some(word) = words.get_mut(index) {
            *word = self.builder.ins().bor(*word, bits);
        }
    }
}
