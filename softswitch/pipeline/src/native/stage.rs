//! Translation of the transitions between parser, ingress, egress and deparser.

use super::super::exec::Verdict;
use super::super::ops::Op;
use super::fields;
use super::flow::{Gen, NONE};
use cranelift_codegen::ir::condcodes::IntCC;
use cranelift_codegen::ir::{InstBuilder, Value, types};

impl Gen<'_, '_> {
    /// Translates the instruction and returns true, or returns `None` if it is of another group.
    pub(super) fn stage(&mut self, op: &Op) -> Option<bool> {
        let (p, std) = (self.p, &self.p.std);
        match *op {
            Op::ToIngress => {
                let (error, checksum, zero) = (self.get(p.error_slot), self.get(p.checksum_slot), self.number(0));
                self.set_field(std.parser_error, error);
                self.set_field(std.checksum_error, checksum);
                self.set(p.exit_slot, zero);
            }
            Op::ToEgress => self.unless_flagged(op, |g, port| {
                let number = g.b.ins().ireduce(types::I16, port);
                g.set_machine(fields::PORT, number);
                if let Some(priority) = std.priority {
                    let priority = g.get(priority.slot);
                    let priority = g.b.ins().ireduce(types::I8, priority);
                    g.set_machine(fields::PRIORITY, priority);
                }
                let (length, now) = (g.machine(types::I64, fields::LENGTH), g.machine(types::I64, fields::NOW_US));
                // BMv2 sets the drop port + 1, which wraps to 0 in nine bits.
                let (spec, zero) = (g.number(u64::from(p.target.drop_port) + 1), g.number(0));
                g.set_field(std.egress_port, port);
                g.set_field(std.egress_spec, spec);
                g.set_field(std.packet_length, length);
                g.set_field(std.enq_timestamp, now);
                g.set(p.exit_slot, zero);
            })?,
            Op::Leave => self.unless_flagged(op, |g, _| {
                let sent = g.b.ins().iconst(types::I8, Verdict::Sent as i64);
                g.set_machine(fields::VERDICT, sent);
            })?,
            _ => return None,
        }
        Some(true)
    }

    /// Drops a packet for the drop port, and generates `ordinary` with the `egress_spec` of any other. The interpreter
    /// runs the instruction for a packet with slow-path flags, which takes no hot path.
    fn unless_flagged(&mut self, op: &Op, ordinary: impl FnOnce(&mut Self, Value)) -> Option<()> {
        let spec = self.p.std.egress_spec?;
        let translate = |g: &mut Self| {
            let port = g.get(spec.slot);
            if g.constant(port).is_none_or(|port| port == u64::from(g.p.target.drop_port)) {
                let is_dropped = g.b.ins().icmp_imm_u(IntCC::Equal, port, i64::from(g.p.target.drop_port));
                g.stop_if(is_dropped);
            }
            ordinary(g, port);
        };
        if self.tree.is_some() {
            translate(self);
            return Some(());
        }
        let (flagged, done) = (self.cold(), self.b.create_block());
        let flags = self.machine(types::I8, fields::FLAGS);
        self.leave_if(flags, flagged);
        let before = self.known.clone();
        translate(self);
        self.b.ins().jump(done, NONE);

        self.b.switch_to_block(flagged);
        let next = self.call_step();
        self.unless_stopped(next);
        self.b.ins().jump(done, NONE);

        self.b.switch_to_block(done);
        self.known = before;
        self.after_call();
        self.forget(op);
        Some(())
    }
}
