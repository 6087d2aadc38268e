//! The end of a hot path for the first segment of a [train](crate::exec::train).

use std::mem::offset_of;

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

use super::super::fields;
use super::super::flow::{Gen, NONE, own_memory};
use super::Effect;
use crate::exec::train::{Count, CountKind, MAX_COUNTS, TrainReport};

impl Gen<'_, '_> {
    /// Leaves the hot paths with a train.
    pub(in super::super) fn miss_train(&mut self) {
        let report = self.machine(types::I64, fields::TRAIN);
        self.miss_if(report);
    }

    /// Reports a train's path and counts, and returns the length of the emitted headers. Other packets continue.
    pub(super) fn finish_train(&mut self, header_bytes: u32) {
        let Some(tree) = self.tree.as_ref().filter(|_| self.known.effects.len() <= MAX_COUNTS) else {
            return self.miss_train();
        };
        let path = self.number(tree.nodes[tree.current].path as u64);
        let report = self.machine(types::I64, fields::TRAIN);
        let train = self.cold();
        let single = self.b.create_block();
        self.b.ins().brif(report, train, NONE, single, NONE);
        self.b.switch_to_block(train);
        let mut changes = self.b.ins().iconst(types::I8, 0);
        let mut len = 0;
        for effect in self.known.effects.clone() {
            let one = self.number(1);
            let (kind, index, argument, condition) = match effect {
                Effect::DirectCounter(address) => (CountKind::DirectCounter, 0, address, address),
                Effect::Hit { table, cell, condition } => (CountKind::Entry, table.into(), cell, condition),
                Effect::Count { counter, index } => (CountKind::Counter, counter.into(), index, one),
                Effect::Tally(at) => (CountKind::Tally, at as u64, one, one),
                Effect::RegisterWrite { cell, value, .. } => {
                    let old = self.word(cell, 0);
                    let differs = self.b.ins().icmp(IntCC::NotEqual, old, value);
                    changes = self.b.ins().bor(changes, differs);
                    continue;
                }
            };
            let words = [
                (offset_of!(Count, kind), self.number(kind as u64)),
                (offset_of!(Count, index), self.number(index)),
                (offset_of!(Count, argument), argument),
                (offset_of!(Count, condition), condition),
            ];
            for (offset, word) in words {
                self.report(report, offset_of!(TrainReport, counts) + len * size_of::<Count>() + offset, word);
            }
            len += 1;
        }
        let len = self.number(len as u64);
        self.report(report, offset_of!(TrainReport, len), len);
        self.report(report, offset_of!(TrainReport, path), path);
        self.miss_if(changes);
        let result = self.number(header_bytes.into());
        self.b.ins().return_(&[result]);
        self.b.switch_to_block(single);
    }

    fn report(&mut self, report: Value, offset: usize, word: Value) {
        debug_assert_eq!(self.b.func.dfg.value_type(word), types::I64);
        self.b.ins().store(own_memory(), word, report, offset as i32);
    }
}
