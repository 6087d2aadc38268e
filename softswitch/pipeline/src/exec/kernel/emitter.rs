//! eBPF for expressions. Results stay in the scratch map, because the stack has only 512 bytes, and writes to it cost
//! barriers against speculation without CAP_PERFMON.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, RawFd};

use dmux_kernel::bpf::assembler::Register::{self, *};
use dmux_kernel::bpf::assembler::{Assembler, Label, Size};
use dmux_kernel::bpf::uapi::*;

use super::graph::{Graph, Guard, Id, Node, Operand};
use super::maps::{Maps, scratch, switch};
use crate::ops::Cc;

pub(super) const CONTEXT: Register = R6;
pub(super) const SCRATCH: Register = R7;
pub(super) const RECORD: Register = R8;
pub(super) const PORT: Register = R9;

/// The address of a word.
pub(super) fn word(base: Register, number: usize) -> (Register, i16) {
    (base, 8 * number as i16)
}

/// The address of a byte of the headers that begin at this word of the scratch map.
pub(super) fn byte(headers: usize, at: usize) -> (Register, i16) {
    (SCRATCH, (8 * headers + at) as i16)
}

pub(super) struct Emitter<'a> {
    pub a: Assembler,
    pub g: Graph,
    pub maps: &'a Maps,
    /// The target of failed guards, lookups and calls.
    pub otherwise: Label,
    pub registers: BTreeMap<u16, RawFd>,
    /// The nodes whose results are in the scratch map.
    computed: BTreeSet<Id>,
}

impl<'a> Emitter<'a> {
    /// Begins a program.
    pub fn new(maps: &'a Maps, g: Graph) -> Self {
        let mut a = Assembler::default();
        let otherwise = a.label();
        a.alu64(BPF_MOV, CONTEXT, R1);
        a.map_value(R2, maps.switch_map, 8 * switch::ZERO as i32);
        let mut emitter = Self { a, g, maps, otherwise, registers: BTreeMap::new(), computed: BTreeSet::new() };
        emitter.find(SCRATCH, maps.scratch.as_raw_fd());
        emitter
    }

    /// Looks up the key that R2 points to.
    fn find(&mut self, to: Register, map: RawFd) {
        self.a.map(R1, map);
        self.a.call(Helper::MapLookupElem);
        self.a.jump64(BPF_JEQ, R0, 0, self.otherwise);
        self.a.alu64(BPF_MOV, to, R0);
    }

    /// Loads the address of a value of an array.
    pub fn lookup(&mut self, to: Register, map: RawFd, index: impl Operand) {
        self.load(R1, index);
        self.a.store(Size::U32, word(SCRATCH, scratch::KEY), R1);
        self.address(R2, word(SCRATCH, scratch::KEY));
        self.find(to, map);
    }

    pub fn address(&mut self, to: Register, (base, offset): (Register, i16)) {
        self.a.alu64(BPF_MOV, to, base);
        self.a.alu64(BPF_ADD, to, i32::from(offset));
    }

    /// Calls a function of the packet that returns 0, with its further arguments from R2 on.
    pub fn call(&mut self, helper: Helper) {
        self.a.alu64(BPF_MOV, R1, CONTEXT);
        self.a.call(helper);
        self.a.jump32(BPF_JNE, R0, 0, self.otherwise);
    }

    pub fn exit(&mut self, result: i32) {
        self.a.alu32(BPF_MOV, R0, result);
        self.a.exit();
    }

    pub fn place(&mut self, label: Label) {
        self.a.place(label);
        self.forget();
    }

    /// Has all nodes computed again, after a join or a change of their inputs.
    pub fn forget(&mut self) {
        self.computed.clear();
    }

    /// Writes a word of the scratch map.
    pub fn set(&mut self, number: usize, value: impl Operand) {
        self.load(R1, value);
        self.a.store(Size::U64, word(SCRATCH, number), R1);
    }

    pub fn require(&mut self, a: impl Operand, cc: Cc, b: impl Operand) {
        let guard = self.g.guard(a, cc, b);
        self.unless(guard, self.otherwise);
    }

    /// Emits code that runs only if a comparison holds.
    pub fn when(&mut self, a: impl Operand, cc: Cc, b: impl Operand, code: impl FnOnce(&mut Self)) {
        let guard = self.g.guard(a, cc, b);
        let after = self.a.label();
        self.unless(guard, after);
        code(self);
        self.place(after);
    }

    pub fn unless(&mut self, guard: Guard, target: Label) {
        let [holds, fails] = match guard.cc {
            Cc::Eq => [BPF_JEQ, BPF_JNE],
            Cc::Ne => [BPF_JNE, BPF_JEQ],
            Cc::LtU => [BPF_JLT, BPF_JGE],
            Cc::LeU => [BPF_JLE, BPF_JGT],
            Cc::LtS => [BPF_JSLT, BPF_JSGE],
            Cc::LeS => [BPF_JSLE, BPF_JSGT],
        };
        let second = self.load_both(guard.operands);
        self.a.jump64(if guard.holds { fails } else { holds }, R1, second, target);
    }

    /// Loads the first into R1, and returns the second.
    fn load_both(&mut self, [a, b]: [Id; 2]) -> dmux_kernel::bpf::assembler::Operand {
        self.compute(b);
        self.load(R1, a);
        if let Node::Constant(value) = self.g.0[b]
            && let Ok(small) = i32::try_from(value)
        {
            return small.into();
        }
        self.load(R2, b);
        R2.into()
    }

    /// Changes R0 to R5, unless the node has no operands or is computed.
    pub fn load(&mut self, to: Register, value: impl Operand) {
        let id = value.id(&mut self.g);
        match self.g.0[id].clone() {
            Node::Constant(value) | Node::Fixed(value) => self.a.constant(to, value),
            Node::Record(number) => self.a.load(Size::U64, to, word(RECORD, number)),
            Node::Scratch(number) => self.a.load(Size::U64, to, word(SCRATCH, number)),
            Node::Port(number) => self.a.load(Size::U64, to, word(PORT, number)),
            Node::Context(offset) => self.a.load(Size::U32, to, (CONTEXT, offset)),
            Node::Bits(bits) => {
                self.a.load(Size::U64, to, byte(scratch::RECEIVED, bits.start / 8));
                self.a.network_order(to, 64);
                for (shift, by) in [(BPF_LSH, bits.start % 8), (BPF_RSH, 64 - bits.len())] {
                    if by != 0 {
                        self.a.alu64(shift, to, by as i32);
                    }
                }
            }
            _ if self.compute(id) => self.a.alu64(BPF_MOV, to, R1),
            _ => self.a.load(Size::U64, to, word(SCRATCH, scratch::RESULTS + id)),
        }
    }

    /// Puts the result of a node into the scratch map and into R1. False if nothing had to be done.
    fn compute(&mut self, id: Id) -> bool {
        if !self.computed.insert(id) {
            return false;
        }

        let result = word(SCRATCH, scratch::RESULTS + id);
        match self.g.0[id].clone() {
            Node::Binary(operation, a, b) => {
                let second = self.load_both([a, b]);
                self.a.alu64(operation, R1, second);
            }
            Node::Compare(guard) => {
                // The verifier does not follow values through maps, so it checks the rest once for both results.
                let after = self.a.label();
                self.a.store(Size::U64, result, 0);
                self.unless(guard, after);
                self.a.store(Size::U64, result, 1);
                self.a.place(after);
                self.a.load(Size::U64, R1, result);
            }
            Node::Checksum(terms) => self.checksum(&terms),
            Node::Cell(register, index) => {
                self.lookup(R1, self.registers[&register], index);
                self.a.load(Size::U64, R1, (R1, 0));
            }
            _ => return false,
        }
        self.a.store(Size::U64, result, R1);
        true
    }

    fn checksum(&mut self, terms: &[(Id, u32)]) {
        for (term, _) in terms {
            self.compute(*term);
        }
        self.a.alu64(BPF_MOV, R1, 0);
        for (term, shift) in terms {
            self.load(R2, *term);
            self.a.alu64(BPF_LSH, R2, *shift as i32);
            self.a.alu64(BPF_ADD, R1, R2);
        }

        // Five folds bring any sum down to 16 bits.
        for _ in 0..5 {
            self.a.alu64(BPF_MOV, R2, R1);
            self.a.alu64(BPF_RSH, R2, 16);
            self.a.alu64(BPF_AND, R1, 0xffff);
            self.a.alu64(BPF_ADD, R1, R2);
        }
        self.a.alu64(BPF_XOR, R1, 0xffff);
    }
}
