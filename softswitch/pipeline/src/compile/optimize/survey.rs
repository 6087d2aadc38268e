//! Three analyses of the whole program, made once before the optimizer (`specialize`) copies code for known values of
//! *slots*, the 64-bit words that hold a packet's fields.
//!
//! | analysis | tells the optimizer |
//! | --- | --- |
//! | [`count_branch_reads`] | whether knowing a slot's value is worth a copy of the code |
//! | [`block_starts`] | where paths may join, so that an existing copy can be reused |
//! | [`max_bits`] | that a truncation is needless, or that a slot which is not 0 must be 1 |

use crate::effects::Access;
use crate::folding::condition;
use crate::layout::words;
use crate::ops::Op;
use crate::program::Program;
use crate::tree::{LValue, Slow};

/// For each slot, the number of instructions that could be removed or simplified if its value were known.
pub(super) fn count_branch_reads(program: &Program) -> Vec<u32> {
    let mut reads = vec![0; program.slot_count];
    for op in &program.code {
        let is_branch = condition(op).is_some();
        // These decide something by their operands, too: the next parser state, whether a header is valid already, or
        // whether there is an error to pass on to ingress.
        let acts_like_branch =
            matches!(op, Op::Select { .. } | Op::AddHeader { .. } | Op::RemoveHeader { .. } | Op::ToIngress);
        if !is_branch && !acts_like_branch {
            continue;
        }
        program.for_each_access(op, &mut |slot, access| {
            if access == Access::Read {
                reads[usize::from(slot)] += 1;
            }
        });
    }
    reads
}

/// For each position, whether a basic block starts there: whether anything but the previous instruction leads to it.
pub(super) fn block_starts(program: &Program) -> Vec<bool> {
    let mut targets = vec![program.start, program.restart, program.reparse];
    targets.extend(program.code.iter().filter_map(|op| op.jump_target()));
    targets.extend(program.action_targets.iter().flat_map(|table| table.targets()));
    targets.extend(program.selects.iter().flat_map(|select| select.targets()));

    let mut starts_block = vec![false; program.code.len() + 1];
    for target in targets {
        starts_block[target as usize] = true;
    }
    starts_block
}

/// For each slot, an upper bound for the number of bits of its values.
pub(super) fn max_bits(program: &Program) -> Vec<u8> {
    let mut bits = declared_bits(program);
    for op in &program.code {
        let Some(result_bits) = result_bits(program, op) else { continue };
        program.for_each_write(op, &mut |slot| {
            let bound = &mut bits[usize::from(slot)];
            *bound = result_bits.max(*bound);
        });
    }
    bits
}

/// The bits of each slot that holds a constant, a field or a parameter; 0 for temporaries.
fn declared_bits(program: &Program) -> Vec<u8> {
    let mut bits = vec![0u8; program.slot_count];
    for (slot, value) in &program.constants {
        bits[usize::from(*slot)] = (64 - value.leading_zeros()) as u8;
    }

    for header in &program.headers {
        bits[usize::from(header.valid)] = 1;
        for slot in header.content_slots() {
            bits[usize::from(slot)] = 64;
        }
        // A signed field is sign-extended, so it uses all 64 bits.
        for field in header.fields.iter().filter(|field| field.is_unsigned_word()) {
            bits[usize::from(field.slot)] = field.width as u8;
        }
    }

    // The arguments in a table fit the widths of their parameters.
    for (info, table) in program.tables.iter().zip(&program.table_runtimes) {
        for (action, table_action) in info.actions.iter().zip(&table.actions) {
            let mut slot = usize::from(table_action.param_base);
            for param in &program.actions[action.0].params {
                let slot_count = usize::from(words(param.width).max(1));
                bits[slot..slot + slot_count].fill(param.width.min(64) as u8);
                slot += slot_count;
            }
        }
    }

    for stack in &program.stacks {
        bits[usize::from(stack.next.slot)] = 64;
    }
    bits[usize::from(program.parser_error_slot)] = 64;
    bits
}

/// The maximum bits that an instruction writes to a slot. `None` if it keeps to the declared width of each.
fn result_bits(program: &Program, op: &Op) -> Option<u8> {
    match *op {
        Op::Mov { w: width, .. }
        | Op::Add { w: width, .. }
        | Op::Sub { w: width, .. }
        | Op::Mul { w: width, .. }
        | Op::And { w: width, .. }
        | Op::Or { w: width, .. }
        | Op::Xor { w: width, .. }
        | Op::Not { w: width, .. }
        | Op::Shl { w: width, .. }
        | Op::Shr { w: width, .. }
        | Op::Sar { w: width, .. }
        | Op::ShlI { w: width, .. }
        | Op::ShrI { w: width, .. }
        | Op::SarI { w: width, .. }
        | Op::Meter { w: width, .. } => Some(width),
        Op::Set { .. } | Op::WSet { .. } => Some(1),

        // These instructions truncate their result to the field's width, or write a validity bit.
        Op::Extract { .. }
        | Op::AddHeader { .. }
        | Op::RemoveHeader { .. }
        | Op::CopyHeader { .. }
        | Op::Hash { .. }
        | Op::Lookahead { .. }
        | Op::UpdateChecksum { .. }
        | Op::EgressClock
        | Op::Apply { .. }
        | Op::ApplyVia { .. }
        | Op::ToIngress
        | Op::SlowExtract { .. }
        | Op::ToEgress
        | Op::Multicast { .. }
        | Op::Cloned { .. }
        | Op::CloneEgress { .. } => None,

        // An operation on an expression tree does so, too, unless it writes a temporary.
        Op::Slow { ix } => match &program.slow[ix as usize] {
            Slow::Assign { to: LValue::Slots { .. }, .. } => Some(64),
            _ => None,
        },
        _ => Some(64),
    }
}
