//! The verifier, which checks the compiler's own output before any packet runs it. Instructions refer to *slots*, the
//! 64-bit words in a packet's array of fields, and to *targets*, the positions of other instructions. The interpreter
//! and machine code use both as indices without bounds checks, so their memory safety rests on this one check at load.

use crate::error::LoadError;
use crate::layout::{Header, Slot};
use crate::ops::Op;
use crate::program::Program;

/// Verifies that every slot of an instruction exists, that every jump target is an instruction, and that the code
/// cannot run past its end. A failure is a bug in the compiler.
pub(super) fn check(program: &Program) -> Result<(), LoadError> {
    let ends_with_terminator = program.code.last().is_some_and(Op::is_terminator);
    if all_slots_exist(program) && all_targets_exist(program) && ends_with_terminator {
        Ok(())
    } else {
        Err(LoadError::invalid("the compiler has generated invalid code; please report this", "program"))
    }
}

fn all_slots_exist(program: &Program) -> bool {
    let mut all_exist = program.field_slot_count <= program.slot_count;
    let mut check_slot = |slot: Slot| all_exist &= usize::from(slot) < program.slot_count;

    for op in &program.code {
        program.for_each_access(op, &mut |slot, _| check_slot(slot));
    }
    for header in &program.headers {
        for_each_header_slot(header, &mut check_slot);
    }

    // The switch also uses these slots outside of any instruction.
    let std_meta = &program.std_meta;
    let metadata = [
        std_meta.ingress_port,
        std_meta.packet_length,
        std_meta.ingress_ts,
        std_meta.egress_ts,
        std_meta.instance_type,
        std_meta.egress_rid,
    ];
    let metadata = metadata.into_iter().flatten().chain(std_meta.egress_fields()).chain(std_meta.queueing_fields());
    let preserved = program.field_lists.iter().flatten().copied();
    for field in metadata.chain(preserved) {
        // A field of 0 bits has a slot, which `slots` does not list.
        check_slot(field.slot);
        field.slots().for_each(&mut check_slot);
    }
    program.requests.slots().for_each(&mut check_slot);
    for (slot, _value) in &program.constants {
        check_slot(*slot);
    }

    all_exist
}

fn for_each_header_slot(header: &Header, visit: &mut dyn FnMut(Slot)) {
    visit(header.valid);
    header.content_slots().for_each(&mut *visit);

    // A header of which only some fields are extracted and written back has lists of these.
    let Some(partial) = &header.partial else { return };
    for window in &partial.read {
        visit(window.slot);
    }
    for field in partial.patches.iter().flat_map(|patch| &patch.fields) {
        visit(field.slot);
    }
}

fn all_targets_exist(program: &Program) -> bool {
    let mut targets = vec![program.start, program.restart, program.reparse];
    targets.extend(program.code.iter().filter_map(|op| op.jump_target()));
    for select in &program.selects {
        targets.extend(select.targets());
        if let Some(narrow) = &select.narrow {
            targets.extend(narrow.cases.iter().map(|case| case.target));
        }
    }
    for table in &program.action_targets {
        targets.extend(table.targets());
    }

    targets.into_iter().all(|target| (target as usize) < program.code.len())
}
