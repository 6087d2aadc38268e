//! An assembler for eBPF (RFC 9669), with labels. Pure.

use std::os::fd::RawFd;

use super::uapi::*;

/// A register. R0 holds results, R1 to R5 arguments; calls keep R6 to R9; R10 is the frame pointer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Register {
    R0 = 0,
    R1,
    R2,
    R3,
    R4,
    R5,
    R6,
    R7,
    R8,
    R9,
    R10,
}

/// The second operand of an instruction.
#[derive(Debug, Clone, Copy)]
pub enum Operand {
    Register(Register),
    Immediate(i32),
}

impl From<Register> for Operand {
    fn from(register: Register) -> Self {
        Self::Register(register)
    }
}

impl From<i32> for Operand {
    fn from(immediate: i32) -> Self {
        Self::Immediate(immediate)
    }
}

/// Width of a memory access.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub enum Size {
    U8 = BPF_B,
    U16 = BPF_H,
    U32 = BPF_W,
    U64 = BPF_DW,
}

/// `struct bpf_insn`.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

/// A target of jumps.
#[derive(Debug, Clone, Copy)]
pub struct Label(usize);

/// A program under construction.
#[derive(Debug, Default)]
pub struct Assembler {
    code: Vec<Instruction>,
    labels: Vec<Option<usize>>,
    jumps: Vec<(usize, Label)>,
}

impl Assembler {
    pub fn label(&mut self) -> Label {
        self.labels.push(None);
        Label(self.labels.len() - 1)
    }

    /// Puts the label before the next instruction.
    pub fn place(&mut self, label: Label) {
        self.labels[label.0] = Some(self.code.len());
    }

    /// An operation on the lower 32 bits, which clears the upper ones.
    pub fn alu32(&mut self, operation: u8, to: Register, operand: impl Into<Operand>) {
        self.with_operand(BPF_ALU | operation, to, operand.into());
    }

    pub fn alu64(&mut self, operation: u8, to: Register, operand: impl Into<Operand>) {
        self.with_operand(BPF_ALU64 | operation, to, operand.into());
    }

    /// Converts the lower `bits` between this machine's byte order and the network's.
    pub fn network_order(&mut self, register: Register, bits: i32) {
        self.push(BPF_ALU | BPF_END | BPF_TO_BE, register as u8, 0, 0, bits);
    }

    pub fn load(&mut self, size: Size, to: Register, (base, offset): (Register, i16)) {
        self.push(BPF_LDX | BPF_MEM | size as u8, to as u8, base as u8, offset, 0);
    }

    pub fn store(&mut self, size: Size, (base, offset): (Register, i16), operand: impl Into<Operand>) {
        match operand.into() {
            Operand::Register(from) => self.push(BPF_STX | BPF_MEM | size as u8, base as u8, from as u8, offset, 0),
            Operand::Immediate(value) => self.push(BPF_ST | BPF_MEM | size as u8, base as u8, 0, offset, value),
        }
    }

    pub fn atomic_add(&mut self, base: Register, value: Register) {
        self.atomic(BPF_ADD, (base, 0), value);
    }

    /// An atomic operation on 64 bits. `BPF_CMPXCHG` compares with R0, and loads it.
    pub fn atomic(&mut self, operation: u8, (base, offset): (Register, i16), value: Register) {
        self.push(BPF_STX | BPF_ATOMIC | BPF_DW, base as u8, value as u8, offset, operation.into());
    }

    pub fn constant(&mut self, to: Register, value: u64) {
        self.push(BPF_LD | BPF_IMM | BPF_DW, to as u8, 0, 0, value as i32);
        self.push(0, 0, 0, 0, (value >> 32) as i32);
    }

    /// Loads the address of a place on the stack.
    pub fn stack_address(&mut self, to: Register, offset: i16) {
        self.alu64(BPF_MOV, to, Register::R10);
        self.alu64(BPF_ADD, to, i32::from(offset));
    }

    /// Loads a map, as the argument of a call.
    pub fn map(&mut self, to: Register, map: RawFd) {
        self.push(BPF_LD | BPF_IMM | BPF_DW, to as u8, BPF_PSEUDO_MAP_FD, 0, map);
        self.push(0, 0, 0, 0, 0);
    }

    /// Loads an address within the only value of an array.
    pub fn map_value(&mut self, to: Register, map: RawFd, offset: i32) {
        self.push(BPF_LD | BPF_IMM | BPF_DW, to as u8, BPF_PSEUDO_MAP_VALUE, 0, map);
        self.push(0, 0, 0, 0, offset);
    }

    /// Jumps if the comparison of the lower 32 bits holds.
    pub fn jump32(&mut self, condition: u8, register: Register, operand: impl Into<Operand>, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.with_operand(BPF_JMP32 | condition, register, operand.into());
    }

    pub fn jump64(&mut self, condition: u8, register: Register, operand: impl Into<Operand>, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.with_operand(BPF_JMP | condition, register, operand.into());
    }

    pub fn jump(&mut self, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.push(BPF_JMP | BPF_JA, 0, 0, 0, 0);
    }

    /// Calls a helper function of the kernel.
    pub fn call(&mut self, helper: Helper) {
        self.push(BPF_JMP | BPF_CALL, 0, 0, 0, helper as i32);
    }

    /// Returns R0.
    pub fn exit(&mut self) {
        self.push(BPF_JMP | BPF_EXIT, 0, 0, 0, 0);
    }

    /// The program, with its jumps resolved.
    ///
    /// # Panics
    /// If a jump goes backwards or too far, or its label was not placed.
    pub fn finish(mut self) -> Vec<Instruction> {
        for (at, label) in self.jumps {
            let distance = self.labels[label.0].and_then(|target| i16::try_from(target.checked_sub(at + 1)?).ok());
            self.code[at].offset = distance.expect("programs are short, and place each label after its jumps");
        }
        self.code
    }

    fn with_operand(&mut self, code: u8, register: Register, operand: Operand) {
        match operand {
            Operand::Register(from) => self.push(code | BPF_X, register as u8, from as u8, 0, 0),
            Operand::Immediate(value) => self.push(code | BPF_K, register as u8, 0, 0, value),
        }
    }

    fn push(&mut self, code: u8, destination: u8, source: u8, offset: i16, immediate: i32) {
        let registers =
            if cfg!(target_endian = "little") { source << 4 | destination } else { destination << 4 | source };
        self.code.push(Instruction { code, registers, offset, immediate });
    }
}
