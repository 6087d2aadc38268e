//! An assembler for eBPF (RFC 9669), with labels. Pure.

use std::os::fd::RawFd;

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
pub enum Size {
    U32 = 0x00,
    U16 = 0x08,
    U8 = 0x10,
    U64 = 0x18,
}

// Operations, which classic BPF encodes in the same way.
pub const ADD: u8 = 0x00;
pub const SUB: u8 = 0x10;
pub const AND: u8 = 0x50;
pub const LSH: u8 = 0x60;
pub const XOR: u8 = 0xa0;
pub const MOV: u8 = 0xb0;
pub const JEQ: u8 = 0x10;
pub const JGT: u8 = 0x20;
pub const JGE: u8 = 0x30;
pub const JSET: u8 = 0x40;
pub const JNE: u8 = 0x50;

const LDX: u8 = 0x61;
const ST: u8 = 0x62;
const STX: u8 = 0x63;
const ALU32: u8 = 0x04;
const JMP: u8 = 0x05;
const JMP32: u8 = 0x06;
const ALU64: u8 = 0x07;
const FROM_REGISTER: u8 = 0x08;
const LOAD_64: u8 = 0x18;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
const ATOMIC_ADD_64: u8 = 0xdb;
const TO_BIG_ENDIAN: u8 = 0xdc;
/// Source registers of [`LOAD_64`] that make the kernel resolve a map's descriptor.
const PSEUDO_MAP: u8 = 1;
const PSEUDO_MAP_VALUE: u8 = 2;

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
        self.with_operand(ALU32 | operation, to, operand.into());
    }

    pub fn alu64(&mut self, operation: u8, to: Register, operand: impl Into<Operand>) {
        self.with_operand(ALU64 | operation, to, operand.into());
    }

    /// Converts the lower `bits` between this machine's byte order and the network's.
    pub fn network_order(&mut self, register: Register, bits: i32) {
        self.push(TO_BIG_ENDIAN, register as u8, 0, 0, bits);
    }

    pub fn load(&mut self, size: Size, to: Register, (base, offset): (Register, i16)) {
        self.push(LDX | size as u8, to as u8, base as u8, offset, 0);
    }

    pub fn store(&mut self, size: Size, (base, offset): (Register, i16), operand: impl Into<Operand>) {
        match operand.into() {
            Operand::Register(from) => self.push(STX | size as u8, base as u8, from as u8, offset, 0),
            Operand::Immediate(value) => self.push(ST | size as u8, base as u8, 0, offset, value),
        }
    }

    pub fn atomic_add(&mut self, base: Register, value: Register) {
        self.push(ATOMIC_ADD_64, base as u8, value as u8, 0, 0);
    }

    /// Loads the address of a place on the stack.
    pub fn stack_address(&mut self, to: Register, offset: i16) {
        self.alu64(MOV, to, Register::R10);
        self.alu64(ADD, to, i32::from(offset));
    }

    /// Loads a map, as the argument of a call.
    pub fn map(&mut self, to: Register, map: RawFd) {
        self.push(LOAD_64, to as u8, PSEUDO_MAP, 0, map);
        self.push(0, 0, 0, 0, 0);
    }

    /// Loads an address within the only value of an array.
    pub fn map_value(&mut self, to: Register, map: RawFd, offset: i32) {
        self.push(LOAD_64, to as u8, PSEUDO_MAP_VALUE, 0, map);
        self.push(0, 0, 0, 0, offset);
    }

    /// Jumps if the comparison of the lower 32 bits holds.
    pub fn jump32(&mut self, condition: u8, register: Register, operand: impl Into<Operand>, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.with_operand(JMP32 | condition, register, operand.into());
    }

    pub fn jump64(&mut self, condition: u8, register: Register, operand: impl Into<Operand>, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.with_operand(JMP | condition, register, operand.into());
    }

    pub fn jump(&mut self, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.push(JMP, 0, 0, 0, 0);
    }

    /// Calls a helper function of the kernel.
    pub fn call(&mut self, helper: i32) {
        self.push(CALL, 0, 0, 0, helper);
    }

    /// Returns R0.
    pub fn exit(&mut self) {
        self.push(EXIT, 0, 0, 0, 0);
    }

    /// The program, with its jumps resolved.
    pub fn finish(mut self) -> Vec<Instruction> {
        for (at, label) in self.jumps {
            let distance = self.labels[label.0].and_then(|target| i16::try_from(target.checked_sub(at + 1)?).ok());
            self.code[at].offset = distance.expect("programs are short, and place each label after its jumps");
        }
        self.code
    }

    fn with_operand(&mut self, code: u8, register: Register, operand: Operand) {
        match operand {
            Operand::Register(from) => self.push(code | FROM_REGISTER, register as u8, from as u8, 0, 0),
            Operand::Immediate(value) => self.push(code, register as u8, 0, 0, value),
        }
    }

    fn push(&mut self, code: u8, destination: u8, source: u8, offset: i16, immediate: i32) {
        let registers =
            if cfg!(target_endian = "little") { source << 4 | destination } else { destination << 4 | source };
        self.code.push(Instruction { code, registers, offset, immediate });
    }
}
