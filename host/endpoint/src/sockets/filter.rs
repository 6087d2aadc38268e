//! Checks a control daemon's filter, and translates it from classic BPF into a part of an eBPF program. No IO.
//!
//! A *control daemon* is the process that registers a protocol. Its filter decides which packets the protocol's sockets
//! may send. `protocol` checks it at the registration, and `programs` embeds it in the eBPF program that all outgoing
//! packets pass.
//!
//! Classic BPF (the kernel's Documentation/networking/filter.rst) has an accumulator A, an index register X, and 16
//! words of scratch memory. An instruction has a code, two distances for a conditional jump, and a constant `k`. A
//! filter returns 0 to reject a packet. A checked filter always ends, because it only jumps forwards, and it reads
//! nothing but the packet and its scratch memory.

use dmux_kernel::bpf::assembler::Register::{self, R0, R1, R2, R3, R4, R6, R7, R8, R9, R10};
use dmux_kernel::bpf::assembler::{Assembler, Label, Operand, Size};
use dmux_kernel::bpf::uapi::*;
use dmux_metanet::Instruction;
use thiserror::Error;

/// Maximum number of instructions of a filter.
pub const MAX_FILTER: usize = 512;
/// Maximum offset of a load. Above it are the kernel's extensions, which read more than the packet.
const MAX_OFFSET: u32 = 0xffff;
/// Bytes at the top of the stack that a filter uses: 64 of scratch memory, and 8 for the result of a load.
pub(super) const STACK: i16 = 72;

/// The registers of classic BPF, and the packet's length.
const A: Register = R7;
const X: Register = R8;
const LENGTH: Register = R9;

/// Reason why a filter is refused. Instructions count from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum FilterError {
    #[error("the filter has {0} instructions: shorten it to {MAX_FILTER}")]
    TooLong(usize),
    #[error("the filter does not end after instruction {0}: let all jumps go forwards, and all paths end with `ret`")]
    Endless(usize),
    #[error("instruction {0} of the filter has an unknown code: use classic BPF")]
    Unknown(usize),
    #[error("instruction {0} of the filter reads outside the packet and M[0] to M[15]: use no extensions of Linux")]
    Outside(usize),
    #[error("instruction {0} of the filter divides by zero or shifts by more than 31: correct its operand")]
    Undefined(usize),
    #[error("the filter accepts no packet: return another value than 0 for a valid header")]
    AcceptsNothing,
}

/// A decoded instruction. Jumps have the positions of their targets.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Move(Register, Operand),
    /// A = a number in the packet.
    Load(PacketField),
    /// X = 4 × the lower half of the byte at this offset: the length of an IPv4 header.
    LoadHeaderLength(u32),
    /// Reads the word of the scratch memory with this index.
    LoadMemory(Register, u32),
    StoreMemory(Register, u32),
    /// A = A combined with the operand, by an operator such as `BPF_ADD`.
    Arithmetic(u8, Operand),
    Jump(usize),
    /// Compares A with the operand, by a condition such as `BPF_JEQ`.
    Branch {
        condition: u8,
        operand: Operand,
        yes: usize,
        no: usize,
    },
    /// Accepts the packet, or rejects it.
    Return(bool),
    /// Accepts the packet unless A is 0.
    ReturnA,
}

/// The place of a big-endian number in the packet.
#[derive(Debug, Clone, Copy)]
struct PacketField {
    /// 1, 2 or 4.
    bytes: u8,
    offset: u32,
    /// Whether X is added to the offset.
    is_indexed: bool,
}

impl Operation {
    /// The positions of the instructions that can run after this one, which is at `at`.
    fn successors(self, at: usize) -> Vec<usize> {
        match self {
            Self::Return(_) | Self::ReturnA => vec![],
            Self::Jump(to) => vec![to],
            Self::Branch { yes, no, .. } => vec![yes, no],
            _ => vec![at + 1],
        }
    }

    fn can_accept(&self) -> bool {
        matches!(self, Self::Return(true) | Self::ReturnA)
    }
}

/// A checked filter. Unreachable instructions are `None`, because the kernel refuses programs that have any.
#[derive(Debug, Clone)]
pub(super) struct Filter(Vec<Option<Operation>>);

impl Filter {
    /// Decodes and checks a filter. An empty filter accepts all packets.
    pub(super) fn check(instructions: &[Instruction]) -> Result<Self, FilterError> {
        if instructions.is_empty() {
            return Ok(Self(vec![Some(Operation::Return(true))]));
        }
        if instructions.len() > MAX_FILTER {
            return Err(FilterError::TooLong(instructions.len()));
        }

        // Jumps go forwards, so one pass finds all reachable instructions.
        let mut reachable = vec![false; instructions.len()];
        reachable[0] = true;
        let mut operations = Vec::new();
        for (at, &instruction) in instructions.iter().enumerate() {
            let operation = decode(at, instruction)?;
            let is_reachable = reachable[at];
            for next in operation.successors(at) {
                if next >= instructions.len() {
                    return Err(FilterError::Endless(at));
                }
                reachable[next] |= is_reachable;
            }
            operations.push(if is_reachable { Some(operation) } else { None });
        }

        if !operations.iter().flatten().any(Operation::can_accept) {
            return Err(FilterError::AcceptsNothing);
        }
        Ok(Self(operations))
    }

    /// Appends the filter. It continues after its end for a valid packet, and jumps to `invalid` for any other. R6 must
    /// hold the context and R9 the length of the packet, which begins at `start`. Overwrites R0 to R5, R7 and R8.
    pub(super) fn emit(&self, code: &mut Assembler, start: u32, invalid: Label) {
        let valid = code.label();
        let labels: Vec<_> = self.0.iter().map(|_| code.label()).collect();

        // The registers and the scratch memory start at 0.
        code.alu32(BPF_MOV, A, 0);
        code.alu32(BPF_MOV, X, 0);
        for word in 0..BPF_MEMWORDS {
            if self.reads_memory(word) {
                code.store(Size::U32, memory(word), 0);
            }
        }

        for (operation, &label) in self.0.iter().zip(&labels) {
            let Some(operation) = *operation else { continue };
            code.place(label);
            match operation {
                Operation::Move(to, from) => code.alu32(BPF_MOV, to, from),
                Operation::Load(field) => emit_load(code, A, field, start, invalid),
                Operation::LoadHeaderLength(offset) => {
                    emit_load(code, X, PacketField { bytes: 1, offset, is_indexed: false }, start, invalid);
                    code.alu32(BPF_AND, X, 0xf);
                    code.alu32(BPF_LSH, X, 2);
                }
                Operation::LoadMemory(to, word) => code.load(Size::U32, to, memory(word)),
                Operation::StoreMemory(from, word) => code.store(Size::U32, memory(word), from),
                Operation::Arithmetic(operation, operand) => {
                    // In classic BPF, a division by zero rejects the packet.
                    if matches!((operation, operand), (BPF_DIV | BPF_MOD, Operand::Register(_))) {
                        code.jump32(BPF_JEQ, X, 0, invalid);
                    }
                    code.alu32(operation, A, operand);
                }
                Operation::Jump(to) => code.jump(labels[to]),
                Operation::Branch { condition, operand, yes, no } => {
                    code.jump32(condition, A, operand, labels[yes]);
                    code.jump(labels[no]);
                }
                Operation::Return(is_valid) => code.jump(if is_valid { valid } else { invalid }),
                Operation::ReturnA => {
                    code.jump32(BPF_JEQ, A, 0, invalid);
                    code.jump(valid);
                }
            }
        }
        code.place(valid);
    }

    fn reads_memory(&self, word: u32) -> bool {
        self.0.iter().flatten().any(|operation| matches!(operation, Operation::LoadMemory(_, read) if *read == word))
    }
}

/// The place of a word of the scratch memory, at the top of the stack.
fn memory(word: u32) -> (Register, i16) {
    (R10, -4 * (word as i16 + 1))
}

/// Decodes the instruction at position `at`.
fn decode(at: usize, Instruction(code, yes, no, k): Instruction) -> Result<Operation, FilterError> {
    let code = u8::try_from(code).map_err(|_| FilterError::Unknown(at))?;
    let class = bpf_class(code);
    let operator = bpf_op(code);
    let reads_packet = matches!(bpf_mode(code), BPF_ABS | BPF_IND);
    let is_comparison = matches!(operator, BPF_JEQ | BPF_JGT | BPF_JGE | BPF_JSET);
    // `BPF_XOR` is the last operator of classic BPF.
    let is_binary_arithmetic = operator <= BPF_XOR && operator != BPF_NEG;

    // The meanings that `k` can have. A meaning's error only counts if the instruction uses that meaning.
    let immediate = Operand::Immediate(k.cast_signed());
    let offset = if k <= MAX_OFFSET { Ok(k) } else { Err(FilterError::Outside(at)) };
    let word = if k < BPF_MEMWORDS { Ok(k) } else { Err(FilterError::Outside(at)) };

    let is_immediate = bpf_src(code) == BPF_K;
    let operand = if is_immediate { immediate } else { X.into() };
    let target = |distance: u32| (at + 1).saturating_add(distance as usize);

    // The bits beside the class are a size and a mode for loads, and an operator and a source for arithmetic and jumps.
    let operation = match (class, code & !class) {
        (BPF_LD, BPF_IMM) => Operation::Move(A, immediate),
        (BPF_LDX, BPF_IMM) => Operation::Move(X, immediate),
        (BPF_LD, BPF_LEN) => Operation::Move(A, LENGTH.into()),
        (BPF_LDX, BPF_LEN) => Operation::Move(X, LENGTH.into()),
        (BPF_MISC, BPF_TAX) => Operation::Move(X, A.into()),
        (BPF_MISC, BPF_TXA) => Operation::Move(A, X.into()),

        (BPF_LD, _) if reads_packet => {
            let bytes = match bpf_size(code) {
                BPF_B => 1,
                BPF_H => 2,
                BPF_W => 4,
                _ => return Err(FilterError::Unknown(at)),
            };
            Operation::Load(PacketField { bytes, offset: offset?, is_indexed: bpf_mode(code) == BPF_IND })
        }
        (BPF_LDX, rest) if rest == BPF_MSH | BPF_B => Operation::LoadHeaderLength(offset?),

        (BPF_LD, BPF_MEM) => Operation::LoadMemory(A, word?),
        (BPF_LDX, BPF_MEM) => Operation::LoadMemory(X, word?),
        (BPF_ST, 0) => Operation::StoreMemory(A, word?),
        (BPF_STX, 0) => Operation::StoreMemory(X, word?),

        (BPF_JMP, BPF_JA) => Operation::Jump(target(k)),
        (BPF_JMP, _) if is_comparison => {
            Operation::Branch { condition: operator, operand, yes: target(yes.into()), no: target(no.into()) }
        }
        (BPF_RET, BPF_K) => Operation::Return(k != 0),
        (BPF_RET, BPF_A) => Operation::ReturnA,

        (BPF_ALU, BPF_NEG) => Operation::Arithmetic(BPF_NEG, 0.into()),
        (BPF_ALU, _) if is_binary_arithmetic => {
            let divides_by_zero = matches!(operator, BPF_DIV | BPF_MOD) && k == 0;
            let shifts_too_far = matches!(operator, BPF_LSH | BPF_RSH) && k >= u32::BITS;
            if is_immediate && (divides_by_zero || shifts_too_far) {
                return Err(FilterError::Undefined(at));
            }
            Operation::Arithmetic(operator, operand)
        }
        _ => return Err(FilterError::Unknown(at)),
    };
    Ok(operation)
}

/// Appends the load of a field of the packet that begins at `start`. A field beyond its end makes the packet invalid.
fn emit_load(code: &mut Assembler, to: Register, field: PacketField, start: u32, invalid: Label) {
    let PacketField { bytes, offset, is_indexed } = field;

    // R2 = the offset in the frame.
    code.alu32(BPF_MOV, R2, (start + offset).cast_signed());
    if is_indexed {
        // With a larger X, the sum could wrap around, and reach the headers before the packet.
        code.jump32(BPF_JGT, X, MAX_OFFSET.cast_signed(), invalid);
        code.alu32(BPF_ADD, R2, X);
    }

    // bpf_skb_load_bytes(context, offset, destination, length) copies the field to the stack.
    code.alu64(BPF_MOV, R1, R6);
    code.stack_address(R3, -STACK);
    code.alu32(BPF_MOV, R4, i32::from(bytes));
    code.call(Helper::SkbLoadBytes);
    code.jump64(BPF_JNE, R0, 0, invalid);

    let size = match bytes {
        1 => Size::U8,
        2 => Size::U16,
        _ => Size::U32,
    };
    code.load(size, to, (R10, -STACK));
    if bytes > 1 {
        code.network_order(to, i32::from(bytes) * 8);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ACCEPT: Instruction = Instruction(0x06, 0, 0, 1);

    #[test]
    fn filters_that_do_not_end_or_read_beyond_the_packet_are_refused() {
        use FilterError::*;
        for (filter, error) in [
            (vec![Instruction(0x30, 0, 0, 0)], Endless(0)),
            (vec![Instruction(0x05, 0, 0, u32::MAX), ACCEPT], Endless(0)),
            (vec![Instruction(0x00, 0, 0, 0), Instruction(0x15, 0, 1, 0), ACCEPT], Endless(1)),
            (vec![Instruction(0x20, 0, 0, 0xffff_f000), ACCEPT], Outside(0)),
            (vec![Instruction(0x02, 0, 0, 16), ACCEPT], Outside(0)),
            (vec![Instruction(0x34, 0, 0, 0), ACCEPT], Undefined(0)),
            (vec![Instruction(0x64, 0, 0, 32), ACCEPT], Undefined(0)),
            (vec![Instruction(0x85, 0, 0, 1), ACCEPT], Unknown(0)),
            (vec![Instruction(0x106, 0, 0, 1)], Unknown(0)),
            (vec![Instruction(0x06, 0, 0, 0), ACCEPT], AcceptsNothing),
            (vec![ACCEPT; MAX_FILTER + 1], TooLong(MAX_FILTER + 1)),
        ] {
            assert_eq!(Filter::check(&filter).unwrap_err(), error);
        }
    }

    #[test]
    fn jumps_reach_across_the_longest_filter() {
        let mut longest = vec![Instruction(0x40, 0, 0, MAX_OFFSET); MAX_FILTER - 1];
        longest.push(ACCEPT);
        assert!(assemble(&Filter::check(&longest).unwrap()) > MAX_FILTER);
    }

    fn assemble(filter: &Filter) -> usize {
        let mut code = Assembler::default();
        let invalid = code.label();
        filter.emit(&mut code, 42, invalid);
        code.place(invalid);
        code.finish().len()
    }

    proptest! {
        /// The assembler panics on a jump that goes backwards or has no target.
        #[test]
        fn a_checked_filter_only_jumps_forwards(
            instructions in prop::collection::vec((prop::sample::select(&[0x05, 0x15, 0x4d, 0x06, 0x16, 0x48, 0x3c][..]), 0u8..3, 0u8..3, 0u32..3), 0..12),
        ) {
            let mut filter: Vec<_> = instructions.into_iter().map(|(code, yes, no, k)| Instruction(code, yes, no, k)).collect();
            filter.extend([ACCEPT; 3]);
            match Filter::check(&filter) {
                Ok(filter) => prop_assert!(assemble(&filter) > 2),
                Err(error) => prop_assert_eq!(error, FilterError::AcceptsNothing),
            }
        }
    }
}
