//! Translation of the steps in a flow's record; see [`steps`](super::super::steps).

use super::super::ops::KeyPart;
use super::super::steps::{STAMP_UNIT, Step};
use super::calls::Call;
use super::fields;
use super::flow::{Gen, own_memory};
use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

impl Gen<'_, '_> {
    /// Compares the step at the cursor with a stamp and with the packet's key, calls `record` with `index` if they
    /// differ, and advances the cursor. Returns the address of the step, and its action and hit.
    pub(super) fn cached(&mut self, step: &Step, stamp: Value, record: Call<u64>, index: u16) -> (Value, Value) {
        let key = self.pack(&step.key, step.key_words);
        let (missed, done) = (self.cold(), self.b.create_block());
        let [address, action] = [(); 2].map(|()| self.b.append_block_param(done, types::I64));
        let cursor = self.b.use_var(self.cursor);
        let head = self.word(cursor, 0);
        let found = self.b.ins().isub(head, stamp);
        let is_stale = self.b.ins().icmp_imm_u(IntCC::UnsignedGreaterThanOrEqual, found, STAMP_UNIT as i64);
        self.leave_if(is_stale, missed);
        for (n, own) in key.iter().enumerate() {
            let recorded = self.word(cursor, 1 + n);
            let differs = self.b.ins().icmp(IntCC::NotEqual, *own, recorded);
            self.leave_if(differs, missed);
        }
        self.b.ins().jump(done, &[cursor.into(), found.into()]);

        self.b.switch_to_block(missed);
        if !step.is_packed {
            self.store_operands();
        }
        let cache = self.machine(types::I64, fields::CACHE);
        for (own, at) in key.iter().zip((fields::CACHE_KEY..).step_by(8)) {
            self.b.ins().store(own_memory(), *own, cache, at);
        }
        let recorded = self.call(record, index.into(), cursor);
        let head = self.word(recorded, 0);
        let found = self.b.ins().band_imm_u(head, STAMP_UNIT as i64 - 1);
        self.b.ins().jump(done, &[recorded.into(), found.into()]);

        self.b.switch_to_block(done);
        self.after_call();
        let next = self.b.ins().iadd_imm_u(address, 8 * step.words() as i64);
        self.b.def_var(self.cursor, next);
        (address, action)
    }

    /// Loads a word of an array.
    pub(super) fn word(&mut self, array: Value, n: usize) -> Value {
        self.b.ins().load(types::I64, own_memory(), array, 8 * n as i32)
    }

    /// Generates the words of the packet's key.
    fn pack(&mut self, parts: &[KeyPart], words: usize) -> Vec<Value> {
        let mut words = vec![self.number(0); words];
        for part in parts {
            let mut pieces = vec![(part.slot, part.mask as u64, part.pos)];
            if part.width > 64 {
                pieces.push((part.slot + 1, (part.mask >> 64) as u64, part.pos + 64));
            }
            let valid = part.valid.filter(|v| self.constant_in(*v) != Some(1)).map(|v| self.get(v));
            for (slot, mask, pos) in pieces {
                let mut v = self.get(slot);
                if mask != u64::MAX {
                    v = self.b.ins().band_imm_u(v, mask as i64);
                }
                if let Some(valid) = valid {
                    let zero = self.number(0);
                    v = self.b.ins().select(valid, v, zero);
                }
                let (word, up) = ((pos / 64) as usize, (pos % 64) as u8);
                let low = self.shift_left(v, up);
                self.or_into(&mut words, word, low);
                // Bits that are shifted out at the top belong to the next word.
                if mask.leading_zeros() < u32::from(up) {
                    let high = self.shift_right(v, 64 - up);
                    self.or_into(&mut words, word + 1, high);
                }
            }
        }
        words
    }

    fn or_into(&mut self, words: &mut [Value], at: usize, v: Value) {
        if let Some(word) = words.get_mut(at) {
            *word = self.b.ins().bor(*word, v);
        }
    }
}
