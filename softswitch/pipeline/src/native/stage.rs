//! Machine code for the three instructions that take a packet from one stage of P4's v1model architecture to the next.
//! [`Generator::translate`] offers each instruction to `try_stage`.
//!
//! ```text
//!   parser ─ ToIngress ─▶ ingress ─ ToEgress ─▶ egress ─ Leave ─▶ deparser
//! ```
//!
//! They write the standard metadata for the next stage, which is in *slots* (64-bit words) like all fields. `ToEgress`
//! and `Leave` also drop a packet whose `egress_spec` is the drop port. For that the code just stops, because a
//! packet's verdict is "dropped" until `Leave` makes it "sent".
//!
//! A packet has *flags* if it needs more: it is traced, has been cloned or has failed an assertion, or the switch has
//! egress queues. The code then calls the interpreter for `ToEgress` and `Leave`. Such a packet never takes a *hot
//! path*, the separate code for a frequent way through the program, so there the flags need no test.
//!
//! The methods run once, at compile time, and emit code for cranelift, the code generator: `builder.ins().x(…)` appends
//! the instruction `x`, and a `Value` names its result at run time. `load_machine` and `store_machine` access the
//! switch's own state of the packet, which the program cannot see.

use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

use super::fields;
use super::generator::Generator;
use super::module::NO_ARGS;
use crate::exec::Verdict;
use crate::layout::Field;
use crate::ops::Op;

impl Generator<'_, '_> {
    /// Translates a transition. Returns false for any other instruction.
    pub(super) fn try_stage(&mut self, op: &Op) -> bool {
        match (op, self.program.std_meta.egress_spec) {
            (Op::ToIngress, _) => self.enter_ingress(),
            // A packet with flags takes no hot path.
            (Op::ToEgress | Op::Leave, Some(egress_spec)) if self.is_hot() => self.drop_or_pass(op, egress_spec),
            (Op::ToEgress | Op::Leave, Some(egress_spec)) => self.drop_or_pass_unless_flagged(op, egress_spec),
            _ => return false,
        }
        true
    }

    /// Copies the errors of the parser and of the checksums to the standard metadata, and clears the flag that P4's
    /// `exit` sets.
    fn enter_ingress(&mut self) {
        let program = self.program;
        let parser_error = self.read_slot(program.parser_error_slot);
        let checksum_error = self.read_slot(program.checksum_error_slot);
        let zero = self.constant(0);
        self.write_metadata(program.std_meta.parser_error, parser_error);
        self.write_metadata(program.std_meta.checksum_error, checksum_error);
        self.write_slot(program.exit_slot, zero);
    }

    /// Generates [`drop_or_pass`](Self::drop_or_pass) for packets without flags, and a call of the interpreter for the
    /// others.
    fn drop_or_pass_unless_flagged(&mut self, op: &Op, egress_spec: Field) {
        let flagged = self.cold_block();
        let done = self.builder.create_block();
        let flags = self.load_machine(types::I8, fields::FLAGS);
        self.branch_to_block(flags, flagged);
        let known_on_both_sides = self.known.clone();

        self.drop_or_pass(op, egress_spec);
        self.builder.ins().jump(done, NO_ARGS);

        self.builder.switch_to_block(flagged);
        let next_pc = self.call_interpreter();
        self.stop_if_packet_ended(next_pc);
        self.builder.ins().jump(done, NO_ARGS);

        self.builder.switch_to_block(done);
        // Two ways join here, so the generator keeps only what it knew about the slots before they parted, except for
        // the results.
        self.known = known_on_both_sides;
        self.forget_values_after_call();
        self.forget_results(op);
    }

    /// Translates `ToEgress` or `Leave` for a packet without flags.
    fn drop_or_pass(&mut self, op: &Op, egress_spec: Field) {
        let drop_port = self.program.target.drop_port;
        let port = self.read_slot(egress_spec.slot);
        let may_be_dropped = self.as_constant(port).is_none_or(|port| port == u64::from(drop_port));
        if may_be_dropped {
            let is_dropped = self.builder.ins().icmp_imm_u(IntCC::Equal, port, i64::from(drop_port));
            self.stop_if(is_dropped);
        }

        if *op == Op::ToEgress {
            self.enter_egress(port);
        } else {
            let sent = self.builder.ins().iconst(types::I8, Verdict::Sent as i64);
            self.store_machine(fields::VERDICT, sent);
        }
    }

    /// Tells the switch where the packet leaves, and writes the metadata that egress starts with.
    fn enter_egress(&mut self, port: Value) {
        let program = self.program;
        let port_number = self.builder.ins().ireduce(types::I16, port);
        self.store_machine(fields::PORT, port_number);
        if let Some(priority) = program.std_meta.priority {
            let priority = self.read_slot(priority.slot);
            let priority = self.builder.ins().ireduce(types::I8, priority);
            self.store_machine(fields::PRIORITY, priority);
        }

        let length = self.load_machine(types::I64, fields::LENGTH);
        let now = self.load_machine(types::I64, fields::NOW_US);
        // BMv2 resets `egress_spec` to the drop port + 1, which wraps to 0 in nine bits.
        let egress_spec = self.constant(u64::from(program.target.drop_port) + 1);
        let zero = self.constant(0);

        self.write_metadata(program.std_meta.egress_port, port);
        self.write_metadata(program.std_meta.egress_spec, egress_spec);
        self.write_metadata(program.std_meta.packet_length, length);
        self.write_metadata(program.std_meta.enq_timestamp, now);
        // An `exit` in ingress does not end egress.
        self.write_slot(program.exit_slot, zero);
    }
}
