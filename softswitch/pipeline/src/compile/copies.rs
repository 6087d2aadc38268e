//! Code generation for clones, multicast, resubmit, recirculate and digests.
//!
//! A primitive such as `clone` does not act at once. It leaves a request in a *request slot* ([`RequestSlots`]), and an
//! instruction after ingress or egress carries it out:
//!
//! ```text
//!  start ─▶ parser ─▶ checksums ─▶ ingress ─▶ [clone] [learn] [resubmit] [multicast] ─▶ ToEgress
//!  reparse ─▶ parser ─▶ Cloned ──────────────────────────────┐               │             │
//!                                                            ▼               ▼             ▼
//!                            [recirculate] ◀─ checksums ◀─ Leave ◀─ [clone] ◀─ egress ◀────┘
//! ```
//! Each `[…]` is a branch around one instruction, taken while its slot is 0. Only those that the program uses are
//! generated, and the optimizer removes them from paths on which the slot is known to be 0.
//!
//! A slot is a 64-bit word of the packet's data. A request slot is 0 without a request, and otherwise holds:
//!
//! | request | value |
//! | --- | --- |
//! | clone | the field list's index in bits 16 and up, `CLONE_REQUESTED` in bit 15, the clone session below |
//! | digest | the learn list's index, plus 1 |
//! | resubmit, recirculate | the field list's index, plus 1 |
//!
//! A *field list* names the fields whose values the new packet keeps, and a *learn list* those that a digest sends to
//! the controller. A clone from ingress is a copy of the frame as it was received. So it is parsed again, from the
//! entry point `reparse`, and `Cloned` then sends it to egress.

use serde_json::Value;

use super::Compiler;
use super::builder::Label;
use super::primitives::Primitive;
use crate::error::LoadError;
use crate::info::{DigestValue, LearnList};
use crate::json;
use crate::layout::{Field, Slot};
use crate::ops::Op;
use crate::program::{RequestSlots, instance};
use crate::replication::{CLONE_REQUESTED, MAX_SESSION};

/// Maximum field lists, and maximum learn lists, so that an index fits 16 bits of a request slot.
const MAX_LISTS: usize = u16::MAX as usize;
/// The position of the field list's index in the request of a clone. The flag `CLONE_REQUESTED` and the session are
/// below it.
const FIELD_LIST_SHIFT: u32 = 16;

/// What a primitive asks the switch to do at the end of ingress or egress.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Clone,
    Digest,
    Resubmit,
    Recirculate,
}

impl Request {
    /// The request of the primitive with this name, if it makes one.
    pub(super) fn of_primitive(name: &str) -> Option<Self> {
        match name {
            "clone_ingress_pkt_to_egress" | "clone_egress_pkt_to_egress" => Some(Self::Clone),
            "generate_digest" => Some(Self::Digest),
            "resubmit" => Some(Self::Resubmit),
            "recirculate" => Some(Self::Recirculate),
            _ => None,
        }
    }
}

/// Allocates the request slots that the primitives of the program's actions need.
pub(super) fn allocate_request_slots(
    root: &Value,
    alloc: &mut dyn FnMut() -> Result<Slot, LoadError>,
) -> Result<RequestSlots, LoadError> {
    let mut used = Vec::new();
    for action in json::list_or_empty(root, "actions", "program")? {
        let Some(primitives) = action.get("primitives").and_then(Value::as_array) else { continue };
        let names = primitives.iter().filter_map(|primitive| json::optional_text(primitive, "op"));
        used.extend(names.filter_map(Request::of_primitive));
    }

    let mut slots = RequestSlots::default();
    if used.contains(&Request::Clone) {
        slots.clone = Some(alloc()?);
        slots.cloned = Some(alloc()?);
    }
    if used.contains(&Request::Digest) {
        slots.learn = Some(alloc()?);
    }
    if used.contains(&Request::Resubmit) {
        slots.resubmit = Some(alloc()?);
    }
    if used.contains(&Request::Recirculate) {
        slots.recirculate = Some(alloc()?);
    }
    Ok(slots)
}

impl Compiler<'_> {
    /// Reads the field lists, which name the fields that a copy preserves, and the learn lists, which name the contents
    /// of digests.
    pub(super) fn read_lists(&mut self) -> Result<(), LoadError> {
        for list in json::list_or_empty(self.root, "field_lists", "program")? {
            self.read_field_list(list)?;
        }
        for list in json::list_or_empty(self.root, "learn_lists", "program")? {
            self.read_learn_list(list)?;
        }
        if self.program.field_lists.len() > MAX_LISTS || self.program.learn_lists.len() > MAX_LISTS {
            return Err(LoadError::unsupported(format!("more than {MAX_LISTS} field lists or learn lists"), "program"));
        }
        Ok(())
    }

    fn read_field_list(&mut self, list: &Value) -> Result<(), LoadError> {
        let id = json::number(list, "id", "field list")?;
        let context = format!("field list {id}");

        let mut fields = Vec::new();
        for element in json::list(list, "elements", &context)? {
            match json::text(element, "type", &context)? {
                "field" => fields.push(self.listed_field(element, &context)?),
                // Constants occur in lists for calculations. Nothing is preserved for them.
                "hexstr" => {}
                other => return Err(LoadError::unsupported(format!("a {other} in a field list"), &context)),
            }
        }

        self.field_list_ids.insert(id, self.program.field_lists.len());
        self.program.field_lists.push(fields);
        Ok(())
    }

    fn read_learn_list(&mut self, list: &Value) -> Result<(), LoadError> {
        let id = json::number(list, "id", "learn list")?;
        let context = format!("learn list {id}");
        let name = json::text(list, "name", &context)?.to_owned();

        let mut members = Vec::new();
        let mut widths = Vec::new();
        for element in json::list(list, "elements", &context)? {
            match json::text(element, "type", &context)? {
                "field" => {
                    let field = self.listed_field(element, &context)?;
                    members.push(DigestValue::Field(field));
                    widths.push(field.width);
                }
                "hexstr" => {
                    let width = json::number(element, "bitwidth", &context)?;
                    if !(1..=128).contains(&width) {
                        return Err(LoadError::unsupported("a constant of that width", &context));
                    }
                    members
                        .push(DigestValue::Constant(json::as_u128(json::get(element, "value", &context)?, &context)?));
                    widths.push(width as u32);
                }
                other => return Err(LoadError::unsupported(format!("a {other} in a learn list"), &context)),
            }
        }

        self.learn_list_ids.insert(id, self.program.learn_lists.len());
        self.program.learn_lists.push(LearnList { name, widths, members });
        Ok(())
    }

    fn listed_field(&self, element: &Value, context: &str) -> Result<Field, LoadError> {
        let (header, field) = json::pair(json::get(element, "value", context)?, context)?;
        if self.builder.layout.varbit(header, field).is_some() {
            return Err(LoadError::unsupported(format!("the varbit {header}.{field} in a list of fields"), context));
        }
        self.builder.layout.field(header, field, context)
    }

    /// Generates a primitive that makes a request. Its last argument is the id of a field list or learn list. The last
    /// request of a kind wins, as in BMv2.
    pub(super) fn gen_request(&mut self, request: Request, primitive: &Primitive<'_>) -> Result<(), LoadError> {
        let Primitive { name, context, .. } = *primitive;
        let Some((list, other_args)) = primitive.args.split_last() else {
            return Err(LoadError::invalid(format!("{name} without a list"), context));
        };
        let Some(list_id) = self.number_arg(primitive, list)?.constant().and_then(|id| u64::try_from(id).ok()) else {
            return Err(LoadError::unsupported(format!("{name} with a list that is not constant"), context));
        };
        let Some(slot) = self.request_slot(request) else {
            return Err(LoadError::unsupported(format!("{name} outside of an action"), context));
        };

        match (request, other_args) {
            (Request::Clone, [session]) => {
                let upper_bits = self.list_index(request, list_id, context)? << FIELD_LIST_SHIFT | CLONE_REQUESTED;
                let session = self.gen_u64_arg(primitive, session)?;
                let session_mask = self.builder.constant(u64::from(MAX_SESSION))?;
                let upper_bits = self.builder.constant(upper_bits)?;
                self.builder.emit(Op::And { d: slot, a: session, b: session_mask, w: 64 });
                self.builder.emit(Op::Or { d: slot, a: slot, b: upper_bits, w: 64 });
                Ok(())
            }
            // The first argument of a digest is a receiver, which BMv2 ignores, too.
            (Request::Digest, [_]) | (Request::Resubmit | Request::Recirculate, []) => {
                // List 0 means no request.
                let value = if list_id == 0 { 0 } else { self.list_index(request, list_id, context)? + 1 };
                self.builder.gen_set(slot, value)
            }
            _ => Err(primitive.unsupported()),
        }
    }

    fn request_slot(&self, request: Request) -> Option<Slot> {
        match request {
            Request::Clone => self.program.requests.clone,
            Request::Digest => self.program.requests.learn,
            Request::Resubmit => self.program.requests.resubmit,
            Request::Recirculate => self.program.requests.recirculate,
        }
    }

    /// The index of a digest's learn list, or of another request's field list.
    fn list_index(&self, request: Request, id: u64, context: &str) -> Result<u64, LoadError> {
        let (ids, kind) = match request {
            Request::Digest => (&self.learn_list_ids, "learn list"),
            _ => (&self.field_list_ids, "field list"),
        };
        ids.get(&id).map(|index| *index as u64).ok_or_else(|| LoadError::unknown(kind, id, context))
    }

    /// Generates code that runs `op` if the request was made, and then withdraws the request.
    fn gen_if_requested(&mut self, request: Request, op: Op) -> Result<(), LoadError> {
        let Some(slot) = self.request_slot(request) else { return Ok(()) };
        let done = self.builder.new_label();
        self.builder.jump_if_zero(slot, done);
        self.builder.emit(op);
        if !op.is_terminator() {
            self.builder.gen_set(slot, 0)?;
        }
        self.builder.place(done);
        Ok(())
    }

    /// Sets a field of the standard metadata, if the program has it.
    fn gen_set_metadata(&mut self, field: Option<Field>, value: u64) -> Result<(), LoadError> {
        let Some(field) = field else { return Ok(()) };
        self.builder.gen_set(field.slot, value)
    }

    /// After the parser: a clone, which has been parsed again, skips ingress and continues at `parsed_clone`.
    pub(super) fn gen_after_parser(&mut self, parsed_clone: Label) {
        if let Some(is_clone) = self.program.requests.cloned {
            self.builder.jump_if_not_zero(is_clone, parsed_clone);
        }
    }

    /// Between ingress and egress, in BMv2's order.
    pub(super) fn gen_after_ingress(&mut self, egress: Label) -> Result<(), LoadError> {
        let metadata = self.program.std_meta;
        self.gen_if_requested(Request::Clone, Op::CloneIngress)?;
        self.gen_if_requested(Request::Digest, Op::Learn)?;
        self.gen_if_requested(Request::Resubmit, Op::Resubmit)?;

        if let Some(group) = metadata.mcast_grp {
            let unicast = self.builder.new_label();
            self.builder.jump_if_zero(group.slot, unicast);
            self.gen_set_metadata(metadata.instance_type, instance::REPLICATION)?;
            self.builder.emit(Op::Multicast { t: egress.0 });
            self.builder.place(unicast);
        }

        self.gen_set_metadata(metadata.instance_type, instance::NORMAL)?;
        self.gen_priority_check()?;

        // This is the queueing metadata of a packet that is not queued.
        for field in [metadata.enq_qdepth, metadata.deq_timedelta, metadata.deq_qdepth] {
            self.gen_set_metadata(field, 0)?;
        }
        if let (Some(queue_id), Some(priority)) = (metadata.qid, metadata.priority) {
            self.builder.emit(Op::Mov { d: queue_id.slot, a: priority.slot, w: queue_id.width as u8 });
        }
        self.builder.emit(Op::ToEgress);
        Ok(())
    }

    /// Generates the drop of a packet whose priority has no queue.
    fn gen_priority_check(&mut self) -> Result<(), LoadError> {
        let Some(priority) = self.program.std_meta.priority else { return Ok(()) };
        let queues = u64::from(self.program.target.priority_queues);
        let every_priority_has_a_queue = priority.width < 64 && queues >= 1 << priority.width;
        if every_priority_has_a_queue {
            return Ok(());
        }

        let has_queue = self.builder.new_label();
        let queues = self.builder.constant(queues)?;
        self.builder.emit(Op::BrLtU { a: priority.slot, b: queues, t: has_queue.0 });
        self.builder.emit(Op::NoQueue);
        self.builder.place(has_queue);
        Ok(())
    }

    /// Between egress and the deparser.
    pub(super) fn gen_after_egress(&mut self, egress: Label) -> Result<(), LoadError> {
        self.gen_if_requested(Request::Clone, Op::CloneEgress { t: egress.0 })
    }

    /// After the checksums, up to the end of the code.
    pub(super) fn gen_end(&mut self, egress: Label, parsed_clone: Label) -> Result<(), LoadError> {
        self.gen_if_requested(Request::Recirculate, Op::Recirculate)?;
        self.builder.emit(Op::End);
        if self.program.requests.cloned.is_some() {
            self.builder.place(parsed_clone);
            self.builder.emit(Op::Cloned { t: egress.0 });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_the_slots_that_it_uses() {
        let root = serde_json::json!({"actions": [{"primitives": [{"op": "resubmit"}, {"op": "assign"}]}]});
        let mut next = 0;
        let asked = allocate_request_slots(&root, &mut || {
            next += 1;
            Ok(next)
        });
        let asked = asked.unwrap();
        assert!(asked.resubmit.is_some());
        assert_eq!(asked.slots().count(), 1);
    }
}
