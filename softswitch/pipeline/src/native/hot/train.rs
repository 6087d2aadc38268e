//! Machine code for the end of a hot path (a frequent way through the program) if the packet is a
//! [train](crate::exec::train): TCP segments that the kernel has handed over as one packet.
//!
//! Only the first segment runs the path, and `Machine::train` then points to a [`TrainReport`]; for a single packet it
//! is null. The code performs none of the path's *effects* (counts and writes of registers). It lists the counts in the
//! report, so that the caller can count all segments at once. A write of a register is allowed only if it changes
//! nothing.
//!
//! To *leave* the hot paths is to return without any effect. The caller then runs the segments one by one.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. A *block* is a jump target with the straight code
//! after it. `brif(c, a, …, b, …)` jumps to the block `a` if `c` is not 0, else to `b`.

use std::mem::offset_of;

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

use super::Effect;
use crate::exec::train::{Count, CountKind, MAX_COUNTS, TrainReport};
use crate::native::fields;
use crate::native::generator::Generator;
use crate::native::module::{NO_ARGS, aligned_access};

/// A [`Count`] of the report, with the fields that are known only at run time as values.
struct ReportedCount {
    kind: CountKind,
    index: u64,
    argument: Value,
    /// The segments are counted if this is not 0.
    condition: Value,
}

impl Generator<'_, '_> {
    /// Leaves the hot paths if the packet is a train. Single packets continue.
    pub(in crate::native) fn leave_hot_paths_if_train(&mut self) {
        let report = self.load_machine(types::I64, fields::TRAIN);
        self.leave_hot_paths_if(report);
    }

    /// Ends the path if the packet is a train: the code writes the report, and returns the length of the emitted
    /// headers. Single packets continue.
    pub(super) fn finish_if_train(&mut self, header_bytes: u32) {
        let Some(tree) = &self.hot_tree else { return };
        if self.known.effects.len() > MAX_COUNTS {
            self.leave_hot_paths_if_train();
            return;
        }

        let path = self.constant(tree.nodes[tree.current].path as u64);
        let report = self.load_machine(types::I64, fields::TRAIN);
        let train = self.cold_block();
        let single_packet = self.builder.create_block();
        self.builder.ins().brif(report, train, NO_ARGS, single_packet, NO_ARGS);

        self.builder.switch_to_block(train);
        let changes_register = self.report_effects(report);
        self.store_in_report(report, offset_of!(TrainReport, path), path);
        // After a change of a register, the second segment might take another path than the first.
        self.leave_hot_paths_if(changes_register);
        let result = self.constant(header_bytes.into());
        self.builder.ins().return_(&[result]);

        self.builder.switch_to_block(single_packet);
    }

    /// Lists the path's counts in the report. Returns a value that is not 0 if the path would change a register.
    fn report_effects(&mut self, report: Value) -> Value {
        let mut changes_register = self.builder.ins().iconst(types::I8, 0);
        let mut reported = 0;

        for effect in self.known.effects.clone() {
            let one = self.constant(1);
            let count = match effect {
                Effect::DirectCounter(address) => {
                    ReportedCount { kind: CountKind::DirectCounter, index: 0, argument: address, condition: address }
                }
                Effect::Hit { table, cell, is_hit } => {
                    ReportedCount { kind: CountKind::Entry, index: table.into(), argument: cell, condition: is_hit }
                }
                Effect::Count { counter, index } => {
                    ReportedCount { kind: CountKind::Counter, index: counter.into(), argument: index, condition: one }
                }
                Effect::Tally(index) => {
                    ReportedCount { kind: CountKind::Tally, index: index as u64, argument: one, condition: one }
                }
                Effect::RegisterWrite { address, value, .. } => {
                    let old_value = self.load_word(address, 0);
                    let differs = self.builder.ins().icmp(IntCC::NotEqual, old_value, value);
                    changes_register = self.builder.ins().bor(changes_register, differs);
                    continue;
                }
            };
            self.store_count(report, reported, &count);
            reported += 1;
        }

        let len = self.constant(reported as u64);
        self.store_in_report(report, offset_of!(TrainReport, len), len);
        changes_register
    }

    /// Generates `report.counts[position] = count`.
    fn store_count(&mut self, report: Value, position: usize, count: &ReportedCount) {
        let start = offset_of!(TrainReport, counts) + position * size_of::<Count>();
        let kind = self.constant(count.kind as u64);
        let index = self.constant(count.index);
        self.store_in_report(report, start + offset_of!(Count, kind), kind);
        self.store_in_report(report, start + offset_of!(Count, index), index);
        self.store_in_report(report, start + offset_of!(Count, argument), count.argument);
        self.store_in_report(report, start + offset_of!(Count, condition), count.condition);
    }

    fn store_in_report(&mut self, report: Value, offset: usize, word: Value) {
        debug_assert_eq!(self.builder.func.dfg.value_type(word), types::I64);
        self.builder.ins().store(aligned_access(), word, report, offset as i32);
    }
}
